pub(super) mod completions;
pub(super) mod master;
