//! Keeps a value that the master sends in a file on a disk.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::sync::watch;

/// The pause after a failed write.
const RETRY: Duration = Duration::from_secs(60);

/// Stores every change of a value on one disk. Each disk has its own task, so a hung disk delays no other.
///
/// The caller keeps the sender alive.
pub(crate) async fn keep_current<T: Clone + Send + Sync + 'static>(
    path: PathBuf,
    mut changes: watch::Receiver<T>,
    what: &str,
    store: fn(&Path, T) -> io::Result<()>,
) {
    loop {
        let (value, root) = (changes.borrow_and_update().clone(), path.clone());
        let Ok(written) = tokio::task::spawn_blocking(move || store(&root, value)).await else { return };
        if let Err(error) = &written {
            log::warn!(disk:% = path.display(); "cannot save {what}: {error}");
        }
        tokio::select! {
            _ = changes.changed() => {}
            () = tokio::time::sleep(RETRY), if written.is_err() => {}
        }
    }
}
