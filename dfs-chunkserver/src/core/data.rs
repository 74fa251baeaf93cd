pub(super) mod read;
pub(super) mod write;
pub(super) mod primary;
pub(super) mod secondary;
pub(super) mod sync;
pub(super) mod truncate;
pub mod copy_range;
pub(super) mod streams;
