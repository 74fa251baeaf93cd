//! Writes and rotates the load log on a separate thread. The current file is `load.jsonl`. Older files are numbered,
//! and `load.jsonl.1` is the newest of them.
//!
//! Invariant: the master never blocks on this disk I/O. Records are dropped if the queue is full or a write fails. The
//! loss is reported once, and the load log records how many seconds are missing.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::{fs, io};

use dfs_master::core::LoadSecond;
use dfs_master::load_log::{Begins, Encoder};

use super::line_file::LineFile;

/// The queue's capacity in seconds, enough for a transient disk stall. A busy second takes a few hundred KiB.
const QUEUE: usize = 30;
/// The number of files that share the size limit, so that a rotation deletes only a small part of the log.
const FILES: u64 = 8;
const NAME: &str = "load.jsonl";

/// Queues the core's per-second records for the writer thread.
#[derive(Debug)]
pub(crate) struct LoadLog {
    queue: SyncSender<Box<LoadSecond>>,
    lost: Arc<AtomicU64>,
}

impl LoadLog {
    /// Starts a load log of at most `bytes` in `dir`.
    pub(crate) fn start(dir: &Path, bytes: u64) -> io::Result<LoadLog> {
        let (queue, seconds) = sync_channel(QUEUE);
        let lost = Arc::new(AtomicU64::new(0));
        let files = Files { dir: dir.to_owned(), max_bytes: bytes / FILES, open: None };
        let writer = Writer { files, encoder: Encoder::default(), lost: Arc::clone(&lost), failing: false };
        // The thread ends when the queue closes or the process exits. Lines are unbuffered, so it needs no join.
        std::thread::Builder::new().name("load-log".into()).spawn(move || writer.run(&seconds))?;
        Ok(LoadLog { queue, lost })
    }

    pub(crate) fn push(&self, second: Box<LoadSecond>) {
        // The thread can end early only by a panic, which aborts the process. An error therefore means a full queue.
        if self.queue.try_send(second).is_err() && self.lost.fetch_add(1, Ordering::Relaxed) == 0 {
            log::warn!("dropping load log samples: the disk is too slow");
        }
    }
}

struct Writer {
    files: Files,
    encoder: Encoder,
    lost: Arc<AtomicU64>,
    failing: bool,
}

impl Writer {
    fn run(mut self, seconds: &Receiver<Box<LoadSecond>>) {
        while let Ok(second) = seconds.recv() {
            let lost = self.lost.swap(0, Ordering::Relaxed);
            match self.write(&second, lost) {
                Ok(()) => {
                    if std::mem::take(&mut self.failing) {
                        log::info!("load log resumed; {lost} s of samples were dropped");
                    }
                }
                Err(error) => {
                    self.lost.fetch_add(lost + 1, Ordering::Relaxed);
                    self.files.open = None;
                    if !std::mem::replace(&mut self.failing, true) {
                        log::warn!("cannot write the load log: {error}; will retry");
                    }
                }
            }
        }
    }

    fn write(&mut self, second: &LoadSecond, lost: u64) -> io::Result<()> {
        let begins = if second.first {
            Some(Begins::Leader)
        } else if self.files.open.is_none() {
            Some(Begins::Gap)
        } else if self.files.is_full() {
            Some(Begins::Rotated)
        } else {
            None
        };
        let file = self.files.ready()?;
        if begins.is_some() {
            self.encoder = Encoder::default();
        }
        file.append(&self.encoder.line(second, begins, lost))
    }
}

struct Files {
    dir: PathBuf,
    /// The size at which a file is rotated.
    max_bytes: u64,
    open: Option<LineFile>,
}

impl Files {
    fn is_full(&self) -> bool {
        self.open.as_ref().is_some_and(|open| open.bytes() >= self.max_bytes)
    }

    /// Returns the file to append to, after opening or rotating it if necessary.
    fn ready(&mut self) -> io::Result<&mut LineFile> {
        if self.is_full() {
            self.open = None;
            self.rotate()?;
        }
        if self.open.is_none() {
            fs::create_dir_all(&self.dir)?;
            let open = LineFile::open(&self.dir, NAME, 0o666)?;
            if open.bytes() >= self.max_bytes {
                drop(open);
                self.rotate()?;
            }
        }
        match &mut self.open {
            Some(open) => Ok(open),
            none => Ok(none.insert(LineFile::open(&self.dir, NAME, 0o666)?)),
        }
    }

    /// Shifts each file to the next higher number, which overwrites the oldest.
    fn rotate(&self) -> io::Result<()> {
        let older = |number: u64| self.dir.join(format!("{NAME}.{number}"));
        for number in (1..FILES - 1).rev() {
            rename_if_exists(&older(number), &older(number + 1))?;
        }
        rename_if_exists(&self.dir.join(NAME), &older(1))
    }
}

fn rename_if_exists(from: &Path, to: &Path) -> io::Result<()> {
    match fs::rename(from, to) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        Ok(()) | Err(_) => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use std::fs::{File, OpenOptions};
    use std::io::Write;

    use dfs_master::core::Rest;
    use dfs_master::core::policy::{Limits, Pace, Thresholds};
    use dfs_master::load_log::Decoder;
    use dfs_proto::units::{Micros, Timespec};

    use super::*;

    fn second(at: u64, first: bool) -> LoadSecond {
        let thresholds = Thresholds::default();
        let limits: Limits = thresholds.limits(&[]);
        LoadSecond {
            at: Micros(at * 1_000_000),
            wall: Timespec { sec: 1_800_000_000, nsec: 0 },
            first,
            thresholds,
            limits,
            pace: Pace::default(),
            budget_bytes: 1 << 30,
            chunks: Vec::new(),
            rest: Rest::default(),
            gone: Vec::new(),
            servers: Vec::new(),
            decisions: Vec::new(),
        }
    }

    fn writer(dir: &Path, max_bytes: u64) -> Writer {
        let files = Files { dir: dir.to_owned(), max_bytes, open: None };
        Writer { files, encoder: Encoder::default(), lost: Arc::default(), failing: false }
    }

    /// Each file decodes on its own, and their number stays within the limit.
    #[test]
    fn files_are_bounded_and_self_contained() {
        let dir = tempfile::tempdir().unwrap();
        let mut writer = writer(dir.path(), 2_000);
        (1..=400).for_each(|at| writer.write(&second(at, at == 1), 0).unwrap());
        let files: Vec<PathBuf> =
            fs::read_dir(dir.path()).unwrap().map(|file| file.unwrap().path()).collect();
        assert_eq!(files.len() as u64, FILES);
        for file in &files {
            let bytes = fs::read(file).unwrap();
            assert!(bytes.len() < 2_600, "{}", bytes.len());
            let mut decoder = Decoder::default();
            for line in bytes.split_inclusive(|byte| *byte == b'\n') {
                decoder.line(line).unwrap();
            }
        }
    }

    #[test]
    fn torn_last_line_is_dropped() {
        let dir = tempfile::tempdir().unwrap();
        writer(dir.path(), 1 << 20).write(&second(1, true), 0).unwrap();
        let at = dir.path().join(NAME);
        let intact = fs::read(&at).unwrap();
        let mut file = OpenOptions::new().append(true).open(&at).unwrap();
        file.write_all(b"{\"version\":1,\"at").unwrap();
        writer(dir.path(), 1 << 20).write(&second(2, true), 3).unwrap();
        let bytes = fs::read(&at).unwrap();
        assert_eq!(bytes[..intact.len()], intact);
        let decoded = Decoder::default().line(&bytes[intact.len()..]).unwrap();
        assert_eq!((decoded.lost_seconds, decoded.begins), (3, Some(Begins::Leader)));
    }

    /// A failing disk does not block the master, and the log records the gap.
    #[test]
    fn failing_disk_drops_samples_without_blocking() {
        let dir = tempfile::tempdir().unwrap();
        let blocked = dir.path().join("load");
        File::create(&blocked).unwrap();
        let mut writer = writer(&blocked, 1 << 20);
        assert!(writer.write(&second(1, true), 0).is_err());
        fs::remove_file(&blocked).unwrap();
        writer.write(&second(2, false), 1).unwrap();
        let decoded = Decoder::default().line(&fs::read(blocked.join(NAME)).unwrap()).unwrap();
        assert_eq!((decoded.lost_seconds, decoded.begins), (1, Some(Begins::Gap)));

        let (queue, held) = sync_channel(QUEUE);
        let log = LoadLog { queue, lost: Arc::default() };
        (0..QUEUE as u64 + 5).for_each(|at| log.push(Box::new(second(at, false))));
        assert_eq!(log.lost.load(Ordering::Relaxed), 5);
        drop(held);
    }
}
