//! The public methods on open files. Most run an operation of `io` or `lock`, and repeat it on the reopened file if the
//! session ends.
//!
//! Owns no state. May use `namespace` and the folders below it.

mod copy;
mod data;
mod lock;
mod open;

pub use self::copy::Place;
