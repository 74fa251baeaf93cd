//! TODO

pub(crate) mod confirmations;
pub(crate) mod recovery;
pub(crate) mod rereplicate;
pub(crate) mod repair_events;
pub(crate) mod remove_member;
pub(crate) mod finalize;
pub(crate) mod failure_detector;
pub(crate) mod read_only;
pub(crate) mod damage;
pub(crate) mod gc;
pub(crate) mod backrefs;
