//! TODO

pub(crate) mod load;
pub(crate) mod rebalance;
