//! TODO

pub(crate) mod goals;
pub(crate) mod reports;
pub(crate) mod audit;
pub(crate) mod drain;
pub(crate) mod fsck;
pub(crate) mod scrub;
