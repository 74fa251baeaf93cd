pub(super) mod fence;
pub(super) mod finalize;
pub(super) mod clone;
pub(super) mod withdraw;
pub(super) mod remove;
pub(super) mod inventory;
