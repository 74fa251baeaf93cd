//! TODO

pub(crate) mod session_table;
pub(crate) mod grants;
pub(crate) mod metadata_leases;
pub(crate) mod complete_dirs;
pub(crate) mod reader_callbacks;
pub(crate) mod abandoned_writes;
pub(crate) mod locks;
pub(crate) mod sessions;
