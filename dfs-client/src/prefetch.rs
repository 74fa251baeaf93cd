//! Opens files and lists directories before the application asks. Removing this folder would change only performance.
//!
//! Owns the predictions and the prefetched handles and pages. May use `file` and the folders below it.

mod open;
mod tree;

use std::sync::Mutex;

use self::open::Early;
use self::tree::Walks;

/// The state of this folder.
#[derive(Debug, Default)]
pub(crate) struct Prefetch {
    early_opens: Mutex<Early>,
    walks: Mutex<Walks>,
}
