//! Detects and repairs corruption.
//!
//! Owns the scrub passes and the hash jobs. May use `data` and the layers below it. A repair holds block locks, so it calls `dispatch` to
//! resume the requests that waited for it.

mod repair;
mod repair_peer;
pub(super) mod scrub;
pub(super) mod hashing;
mod conflicts;
