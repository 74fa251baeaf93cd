//! The `rpc` folder.

mod admission;
mod chunk_servers;
mod hedge;
mod master;
mod retry;
mod route;

pub(crate) use self::admission::{Admission, Assignment};
pub(crate) use self::chunk_servers::Directory;
pub(crate) use self::hedge::Timed;
pub(crate) use self::master::{Answer, Refused, Scope};
pub(crate) use self::retry::{Backoff, ChunkNext, after_chunk};
