//! The `ops` folder.

mod copy;
mod unnamed;

pub use self::copy::Place;
pub(crate) use self::copy::{OpenPlace, PARTS};
