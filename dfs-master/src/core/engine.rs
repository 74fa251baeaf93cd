//! TODO

pub(crate) mod log;
pub(crate) mod reply;
pub(crate) mod safe_mode;
pub(crate) mod events;
pub(crate) mod lease;
