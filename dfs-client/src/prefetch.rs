//! The `prefetch` folder.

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
