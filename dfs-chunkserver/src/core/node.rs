pub(super) mod lease;
