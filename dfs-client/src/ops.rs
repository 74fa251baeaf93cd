//! The public methods of [`Client`](crate::Client). They sequence steps across folders. Most methods on an open file run
//! an operation of `io` or `lock`, and repeat it on the reopened file if the session ends.
//!
//! Owns no state. May use every folder below it.

mod attrs;
mod copy;
mod data;
mod dir;
mod handover;
mod inspect;
mod locations;
mod lock;
mod merge;
mod namei;
mod open;
mod publish;
mod upload;
mod statfs;
mod sync_all;
mod validity;
mod warm;
mod xattrs;

pub use self::copy::Place;
pub use self::data::AppendLock;
pub use self::handover::Successor;
pub use self::locations::ChunkLocation;
pub use self::merge::Merged;
pub use self::publish::Publication;
pub use self::xattrs::CAPABILITY;
