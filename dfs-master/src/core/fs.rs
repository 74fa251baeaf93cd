//! TODO

pub(crate) mod namei;
pub(crate) mod size_query;
pub(crate) mod open;
pub(crate) mod locate;
pub(crate) mod commit;
pub(crate) mod truncate;
pub(crate) mod reflink;
pub(crate) mod holes;
