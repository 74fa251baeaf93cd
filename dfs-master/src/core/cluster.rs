//! TODO

pub(crate) mod liveness;
pub(crate) mod event_queue;
pub(crate) mod candidates;
pub(crate) mod maintenance;
pub(crate) mod removal;
