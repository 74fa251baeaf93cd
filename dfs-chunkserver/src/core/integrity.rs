pub(super) mod repair;
pub(super) mod repair_peer;
pub(super) mod scrub;
pub(super) mod compare;
