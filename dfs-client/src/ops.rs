//! The public methods on open files. Most run an operation of `io` or `lock`, and repeat it on the reopened file if the
//! session ends.
//!
//! Owns no state. May use `namespace` and the folders below it.

mod copy;
mod data;
mod locations;
mod lock;
mod open;
mod publish;

pub use self::copy::Place;
pub use self::locations::ChunkLocation;
pub use self::publish::Publication;
