pub(super) mod read_only;
