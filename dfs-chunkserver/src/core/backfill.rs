pub(super) mod source;
pub(super) mod target;
pub(super) mod pull;
