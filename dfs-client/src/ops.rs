//! The `ops` folder.

mod copy;
mod data;
mod lock;
mod open;

pub use self::copy::Place;
