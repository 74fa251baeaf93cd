//! TODO

pub(crate) mod registration;
pub(crate) mod unknown;
pub(crate) mod server_events;
