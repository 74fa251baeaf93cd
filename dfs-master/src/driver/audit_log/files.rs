//! The audit log's directory: its files of lines, their expiry, and the file `position`.
//!
//! Only age deletes a file, so that a storm of changes cannot push earlier ones out.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use dfs_disk::real::replace_file_at;
use dfs_proto::group::AuditHealth;
use dfs_proto::ids::{ClusterId, LogIndex};

use super::lines::time_text;
use crate::config::AuditArgs;
use crate::driver::clock;
use crate::driver::line_file::LineFile;

const POSITION: &str = "position";
const PREFIX: &str = "audit-";
const SUFFIX: &str = ".jsonl";
/// A new file is begun each day, and at this fraction of the size limit.
const FILES: u64 = 32;
/// The length of the prefix and the date in a file's name.
const DAY_LEN: usize = "audit-20270101".len();
/// Lines are written in pieces of about this size.
const BUFFER_BYTES: usize = 64 << 10;

#[derive(Default)]
pub(super) struct Files {
    pub(super) dir: PathBuf,
    cluster: ClusterId,
    limit_bytes: u64,
    keep: Duration,
    used_bytes: u64,
    /// The directory, locked against other masters. `None` while the log is closed.
    lock: Option<File>,
    /// The file that gets new lines, and its name.
    current: Option<(String, LineFile)>,
    buffer: Vec<u8>,
    is_synced: bool,
    position: Option<LogIndex>,
    /// The position at which `current` was opened.
    opened_at: Option<LogIndex>,
    /// Another program may have destroyed the lines after this record, in this way.
    pub(super) destroyed: Option<(LogIndex, &'static str)>,
}

fn new_name() -> String {
    format!("{PREFIX}{}{SUFFIX}", time_text(clock::now().wall).replace(['-', ':'], ""))
}

impl Files {
    pub(super) fn new(dir: &Path, args: &AuditArgs, cluster: ClusterId) -> Files {
        let (dir, limit_bytes, keep) = (dir.to_owned(), args.audit_log_bytes, args.audit_log_keep);
        Files { dir, cluster, limit_bytes, keep, is_synced: true, ..Files::default() }
    }

    pub(super) fn usage(&self) -> AuditHealth {
        AuditHealth { used_bytes: self.used_bytes, limit_bytes: self.limit_bytes, ..AuditHealth::default() }
    }

    pub(super) fn is_closed(&self) -> bool {
        self.lock.is_none()
    }

    pub(super) fn close(&mut self) {
        (self.lock, self.current, self.is_synced) = (None, None, true);
        self.buffer.clear();
    }

    /// Opens the log and removes a torn last line. Returns its position, or `None` if it has none for this cluster.
    pub(super) fn open(&mut self) -> io::Result<Option<LogIndex>> {
        DirBuilder::new().recursive(true).mode(0o700).create(&self.dir)?;
        let lock = File::open(&self.dir)?;
        lock.try_lock().map_err(|_| io::Error::other("another master uses this directory"))?;
        if let Some(name) = self.review()?.pop() {
            // logrotate may have created it for another user.
            self.current = LineFile::open(&self.dir, &name, 0o600).ok().map(|file| (name, file));
        }
        self.position = match fs::read(self.dir.join(POSITION)) {
            Ok(bytes) => {
                let text = String::from_utf8_lossy(&bytes);
                // An unreadable position must give a gap, and not a fresh start.
                let (cluster, index) = text.trim().split_once(' ').unwrap_or(("", ""));
                let is_foreign = !cluster.is_empty() && cluster != self.cluster.to_string();
                (!is_foreign).then(|| LogIndex(index.parse().unwrap_or(0)))
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                self.current.as_ref().map(|_| LogIndex(0))
            }
            Err(error) => return Err(error),
        };
        (self.lock, self.opened_at) = (Some(lock), self.position);
        Ok(self.position)
    }

    /// Deletes the expired files, and measures the others. Returns their names, oldest first.
    fn review(&mut self) -> io::Result<Vec<String>> {
        let (mut names, mut used_bytes) = (Vec::new(), 0);
        for entry in fs::read_dir(&self.dir)? {
            let (entry, is_log) =
                (entry?, |name: &String| name.starts_with(PREFIX) && name.ends_with(SUFFIX));
            // An operator may be moving the file away.
            let (Some(name), Ok(stat)) =
                (entry.file_name().into_string().ok().filter(is_log), entry.metadata())
            else {
                continue;
            };
            if stat.modified()?.elapsed().is_ok_and(|age| age > self.keep) {
                fs::remove_file(entry.path())?;
            } else {
                used_bytes += stat.len();
                names.push(name);
            }
        }
        names.sort();
        self.used_bytes = used_bytes;
        Ok(names)
    }

    /// Appends the whole lines that `write` adds to its argument.
    pub(super) fn append(&mut self, write: impl FnOnce(&mut Vec<u8>)) -> io::Result<()> {
        if self.used_bytes >= self.limit_bytes {
            return Err(io::Error::other("the audit log has reached --audit-log-size"));
        }
        write(&mut self.buffer);
        if self.buffer.len() >= BUFFER_BYTES { self.flush() } else { Ok(()) }
    }

    /// Leaves the current file if another program, such as logrotate, has moved, removed or truncated it.
    pub(super) fn check_current(&mut self) -> io::Result<()> {
        let Some((name, file)) = &self.current else { return Ok(()) };
        let own = file.metadata()?;
        let destroyed = if own.len() != file.bytes() {
            // Nothing tells when it was copied, if at all.
            Some((self.opened_at, "another program truncated or wrote the newest file"))
        } else if own.nlink() == 0 && !self.is_synced {
            Some((self.position, "the newest file was removed while it was being written"))
        } else if fs::metadata(self.dir.join(name)).is_ok_and(|named| named.ino() == own.ino()) {
            return Ok(());
        } else {
            None
        };
        self.destroyed = self.destroyed.or(destroyed.map(|(after, how)| (after.unwrap_or_default(), how)));
        self.current.take().map_or(Ok(()), |(_, file)| file.sync())
    }

    fn flush(&mut self) -> io::Result<()> {
        if self.buffer.is_empty() {
            return Ok(());
        }
        self.check_current()?;
        let name = new_name();
        let is_done = |(current, file): &mut (String, LineFile)| {
            file.bytes() >= self.limit_bytes / FILES || current.get(..DAY_LEN) != name.get(..DAY_LEN)
        };
        self.current.take_if(is_done).map_or(Ok(()), |(_, file)| file.sync())?;
        let (_, file) = match &mut self.current {
            Some(current) => current,
            none => {
                self.opened_at = self.position;
                none.insert((name.clone(), LineFile::open(&self.dir, &name, 0o600)?))
            }
        };
        file.append(&self.buffer)?;
        (self.used_bytes, self.is_synced) = (self.used_bytes + self.buffer.len() as u64, false);
        self.buffer.clear();
        Ok(())
    }

    /// Makes all lines durable, and then the position.
    pub(super) fn sync(&mut self, position: LogIndex) -> io::Result<()> {
        self.flush()?;
        if let Some((_, file)) = self.current.as_ref().filter(|_| !self.is_synced) {
            file.sync()?;
        }
        self.check_current()?;
        self.is_synced = true;
        self.review()?;
        if self.position != Some(position) {
            let line = format!("{} {}\n", self.cluster, position.0);
            replace_file_at(&self.dir.join(POSITION), line.as_bytes())?;
            self.position = Some(position);
        }
        Ok(())
    }
}
