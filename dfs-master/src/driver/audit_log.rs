//! Writes the audit log on a separate thread.
//!
//! Invariant: every change is in a line, or in the range of a `gap` line. The master never waits for this disk, except that a
//! checkpoint does for a while.
//!
//! The log's position is the record up to which that is true on the disk. A restart repeats the changes after it from the metadata
//! log, so a crash loses no line and can repeat those of its last second.

mod files;
mod lines;
#[cfg(test)]
mod tests;

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use dfs_master::core::Recovered;
use dfs_master::core::state::audit::Audited;
use dfs_master::core::state::namespace::Change;
use dfs_proto::group::AuditHealth;
use dfs_proto::ids::{ClusterId, LogIndex};
use dfs_proto::units::Micros;
use parking_lot::{Condvar, Mutex};

use self::files::Files;
use super::clock;
use crate::config::AuditArgs;

/// The most ordinary lines that wait for the writer: some seconds of a storm, and about 60 MB.
const QUEUED_MAX: usize = 1 << 18;
const WRITE_EVERY: Duration = Duration::from_millis(100);
const SYNC_EVERY_MS: u64 = 1_000;
/// A checkpoint or a stop waits this long for the writer. A later start then finds a gap. A writer that is stuck for as long counts
/// as failing.
const SYNC_WAIT: Duration = Duration::from_secs(10);
/// A gap raises an alert for this long.
const GAP_ALERT_MS: u64 = 3_600_000;

const CAUGHT_UP: &str = "this master caught up from the leader's checkpoint";

#[derive(Debug)]
enum Item {
    Records(Vec<Audited>),
    /// The changes up to this record are lost, for this reason.
    Skipped(LogIndex, &'static str),
    /// Sync now. No record up to this one has further changes.
    Sync(Option<LogIndex>),
}

#[derive(Debug, Default)]
struct Inbox {
    items: Vec<Item>,
    changes: usize,
    /// The batches of items that the writer has taken and finished.
    taken: u64,
    finished: u64,
    /// When it took the batch that it is working on.
    busy_since: Option<Micros>,
    health: AuditHealth,
}

#[derive(Debug, Default)]
struct Shared {
    inbox: Mutex<Inbox>,
    changed: Condvar,
}

/// Queues changes for the writer thread.
#[derive(Debug)]
pub(crate) struct AuditLog(Arc<Shared>);

impl AuditLog {
    /// Starts the audit log, and returns the first record whose changes it needs. A directory that cannot be
    /// used raises an alert, and is tried again.
    pub(crate) fn start(
        dir: &Path,
        args: &AuditArgs,
        cluster: ClusterId,
        log: &Recovered,
    ) -> anyhow::Result<(AuditLog, LogIndex)> {
        let checkpoint = log.checkpoint.as_ref().map_or(LogIndex(0), |checkpoint| checkpoint.index);
        let last = log.entries.last().map_or(checkpoint, |entry| entry.index);
        let mut writer = Writer::new(Files::new(dir, args, cluster), checkpoint, last);
        let (from, shared) = (LogIndex(writer.received.0 + 1), Arc::new(Shared::default()));
        shared.inbox.lock().health = writer.write(vec![Item::Sync(None)], clock::mono());
        let log = AuditLog(Arc::clone(&shared));
        let thread = std::thread::Builder::new().name("audit-log".into()).spawn(move || writer.run(&shared));
        thread.context("cannot start the audit log's thread")?;
        Ok((log, from))
    }

    pub(crate) fn push(&self, records: Vec<Audited>) {
        let (mut inbox, Some(last)) = (self.0.inbox.lock(), records.last()) else { return };
        if inbox.changes < QUEUED_MAX {
            inbox.changes +=
                records.iter().flat_map(|record| &record.changes).map(Change::lines).sum::<usize>();
            return inbox.items.push(Item::Records(records));
        }
        inbox.items.pop_if(|item| matches!(item, Item::Skipped(..)));
        inbox.items.push(Item::Skipped(last.index, "the disk was too slow"));
    }

    pub(crate) fn skip(&self, index: LogIndex) {
        self.0.inbox.lock().items.push(Item::Skipped(index, CAUGHT_UP));
    }

    pub(crate) fn sync(&self, index: Option<LogIndex>) {
        let mut inbox = self.0.inbox.lock();
        inbox.items.push(Item::Sync(index));
        let batch = inbox.taken + 1;
        self.0.changed.notify_all();
        self.0.changed.wait_while_for(&mut inbox, |inbox| inbox.finished < batch, SYNC_WAIT);
    }

    pub(crate) fn health(&self) -> AuditHealth {
        let inbox = self.0.inbox.lock();
        let busy_ms = inbox.busy_since.map_or(0, |since| clock::mono().ms_since(since));
        let is_stuck = Duration::from_millis(busy_ms) >= SYNC_WAIT;
        AuditHealth { is_failing: inbox.health.is_failing || is_stuck, ..inbox.health }
    }
}

struct Writer {
    files: Files,
    /// The records up to this one have arrived or were skipped.
    received: LogIndex,
    /// The position of the lines that are written, synced or not. `None` before the first.
    written: Option<LogIndex>,
    /// Why the changes between `written` and `received` are missing, if they are.
    lost: Option<String>,
    failure: Option<String>,
    last_sync: Micros,
    last_gap: Option<Micros>,
}

impl Writer {
    /// Opens the audit log, and notes a gap if the metadata log cannot continue it. That log has the records after `checkpoint`, to `last`.
    fn new(mut files: Files, checkpoint: LogIndex, last: LogIndex) -> Writer {
        let written = files.open().ok().flatten();
        let (received, lost) = match written {
            Some(at) if at > last => (last, Some("the metadata went back to an earlier record")),
            Some(at) if at >= checkpoint => (at, None),
            Some(_) => (checkpoint, Some("the master ran without this audit log")),
            None => (last, Some("the audit log could not be opened")),
        };
        let lost = lost.map(str::to_owned);
        Writer { files, received, written, lost, failure: None, last_sync: Micros(0), last_gap: None }
    }

    fn run(&mut self, shared: &Shared) {
        let mut inbox = shared.inbox.lock();
        loop {
            if !inbox.items.iter().any(|item| matches!(item, Item::Sync(_))) {
                shared.changed.wait_for(&mut inbox, WRITE_EVERY);
            }
            let (items, now) = (std::mem::take(&mut inbox.items), clock::mono());
            (inbox.changes, inbox.taken, inbox.busy_since) = (0, inbox.taken + 1, Some(now));
            inbox.health = parking_lot::MutexGuard::unlocked(&mut inbox, || self.write(items, now));
            (inbox.finished, inbox.busy_since) = (inbox.taken, None);
            shared.changed.notify_all();
        }
    }

    /// Writes a batch, and syncs if that is due. While it fails, it tries the disk only when a sync is due.
    fn write(&mut self, items: Vec<Item>, now: Micros) -> AuditHealth {
        let is_due = now.ms_since(self.last_sync) >= SYNC_EVERY_MS
            || items.iter().any(|it| matches!(it, Item::Sync(_)));
        if is_due && self.files.is_closed() {
            let reopened = self.reopen(now);
            self.note_result(reopened);
        }
        for item in items {
            if self.failure.is_none() {
                let appended = self.append(&item, now);
                self.note_result(appended);
            }
            match item {
                Item::Records(records) => {
                    self.advance(records.last().map(|it| it.index), self.failure.clone())
                }
                Item::Sync(index) => self.advance(index, None),
                Item::Skipped(index, _) if index <= self.received => {}
                Item::Skipped(index, reason) => self.advance(Some(index), Some(reason.to_owned())),
            }
        }
        if is_due && self.failure.is_none() {
            let reported = self.files.check_current().and_then(|()| self.report_loss(now));
            let synced = reported.and_then(|()| self.files.sync(self.received));
            self.note_result(synced);
        }
        self.last_sync = if is_due { now } else { self.last_sync };
        let has_recent_gap = self.last_gap.is_some_and(|at| now.ms_since(at) < GAP_ALERT_MS);
        AuditHealth { is_failing: self.failure.is_some(), has_recent_gap, ..self.files.usage() }
    }

    fn advance(&mut self, to: Option<LogIndex>, lost: Option<String>) {
        self.received = self.received.max(to.unwrap_or_default());
        self.lost = self.lost.take().or(lost);
        if self.lost.is_none() {
            self.written = Some(self.received);
        }
    }

    fn append(&mut self, item: &Item, now: Micros) -> io::Result<()> {
        let Item::Records(records) = item else { return Ok(()) };
        self.report_loss(now)?;
        records.iter().try_for_each(|record| self.files.append(|out| lines::changes(out, record)))
    }

    /// Continues from the position on the disk, because a failure may have lost the lines after it.
    fn reopen(&mut self, now: Micros) -> io::Result<()> {
        self.written = self.files.open()?;
        self.lost =
            self.lost.take().or_else(|| self.failure.clone()).filter(|_| self.written != Some(self.received));
        self.report_loss(now)?;
        self.files.sync(self.received)
    }

    /// Writes the `start` or `gap` line that is due.
    fn report_loss(&mut self, now: Micros) -> io::Result<()> {
        if let Some((after, how)) = self.files.destroyed.take() {
            self.written = Some(self.written.map_or(after, |written| written.min(after)));
            self.lost = Some(how.to_owned());
        }
        let Some(reason) = &self.lost else { return Ok(()) };
        let (time, to) = (clock::now().wall, self.received);
        // A new member of a group starts at record 0, and always gets a checkpoint first.
        match self.written.filter(|at| at.0 > 0 || reason != CAUGHT_UP) {
            None => self.files.append(|out| lines::start(out, time, to))?,
            Some(after) => {
                log::warn!("the audit log has a gap between records {after} and {to}: {reason}");
                self.files.append(|out| lines::gap(out, time, (after, to), reason))?;
                self.last_gap = Some(now);
            }
        }
        (self.written, self.lost) = (Some(to), None);
        Ok(())
    }

    fn note_result(&mut self, result: io::Result<()>) {
        let failure = result.err().map(|error| error.to_string());
        match (&failure, &self.failure) {
            (Some(why), None) => {
                log::error!("cannot write the audit log in {}: {why}", self.files.dir.display())
            }
            (None, Some(_)) => log::info!("the audit log is being written again"),
            _ => {}
        }
        failure.iter().for_each(|_| self.files.close());
        self.failure = failure;
    }
}
