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

/// The events that the RPC layer reports upwards. The dispatcher implements this.
pub(crate) trait RpcEvents {
    /// Reports that the link to the master is gone, and with it the master's callbacks.
    fn on_link_lost(&self);

    /// Reports that a mutation was abandoned and may have taken effect. The master sends no callback for a client's own change.
    fn on_outcome_unknown(&self);
}
