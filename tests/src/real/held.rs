//! Keeps files open on several mounts from a separate thread, so that they stay shared.

use std::fs::File;
use std::path::PathBuf;
use std::sync::mpsc::{Sender, channel};
use std::thread::JoinHandle;

use anyhow::{Context, anyhow};

use super::threads;

/// Open files. Dropping this closes them without waiting, because a close can block until the cluster replies or the
/// mount ends.
#[derive(Debug)]
pub struct Held {
    thread: JoinHandle<()>,
    release: Sender<()>,
}

impl Held {
    /// Opens all files for reading and writing.
    ///
    /// # Errors
    /// When a file cannot be opened.
    pub fn open(paths: Vec<PathBuf>) -> anyhow::Result<Held> {
        let (opened, result) = channel();
        let (release, released) = channel::<()>();
        let thread = threads::spawn("holder".to_owned(), move || {
            let open = |path: &PathBuf| {
                let file = File::options().read(true).write(true).open(path);
                file.with_context(|| path.display().to_string())
            };
            let files: anyhow::Result<Vec<File>> = paths.iter().map(open).collect();
            let (files, outcome) = match files {
                Ok(files) => (files, Ok(())),
                Err(error) => (Vec::new(), Err(error)),
            };
            // If the owner is gone, the send or the receive fails at once.
            if opened.send(outcome).is_ok() {
                released.recv().ok();
            }
            drop(files);
        })?;
        result.recv().map_err(|_| anyhow!("the holder ended"))??;
        Ok(Held { thread, release })
    }

    /// Closes the files and waits for the thread.
    ///
    /// # Errors
    /// When the thread panicked.
    pub fn close(self) -> anyhow::Result<()> {
        drop(self.release);
        self.thread.join().map_err(|_| anyhow!("the holder panicked"))
    }
}
