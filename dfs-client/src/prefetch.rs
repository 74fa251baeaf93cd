//! The `prefetch` folder.

mod open;
mod tree;

pub(crate) use self::open::Early;
pub(crate) use self::tree::Walks;
