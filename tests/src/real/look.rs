//! Verifies the workload's data through a new client with an empty cache. The data is read, compared among the replicas,
//! made durable and checked against the models. It then becomes the initial state of the next history.

mod members;

use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow, bail};

use super::nodes::{Nodes, Who};
use super::work::{Shared, look_up_all, read_whole, write_back};
use super::{clock, threads};
use crate::model::history::{Flush, FlushKind, History, Outcome};
use crate::model::names::Directory;
use crate::model::register;
use crate::model::stamp::SECTOR;
use crate::model::{Actor, FileNum};

/// The verifying actor. No workload uses its client number.
const VERIFY_ACTOR: Actor = Actor { client: u16::MAX, stream: 0 };

/// The files to verify, and the parameters of the check.
#[derive(Clone, Debug)]
pub struct VerifyOptions {
    /// The new client.
    pub verifier: Who,
    pub files: Vec<FileNum>,
    /// The directory of each server's disk.
    pub disks: Vec<PathBuf>,
    /// The number of servers that have every acknowledged write.
    pub min_write: usize,
    /// The time limit for reading everything.
    pub limit: Duration,
}

/// The results of a verification.
#[derive(Clone, Debug, Default)]
pub struct Verified {
    /// Violations in the workload's results, and in the data that was just read.
    pub violations: Vec<String>,
    pub operations: u64,
    /// The number of acknowledged fsyncs.
    pub synced: u64,
    /// The bytes that the verification read.
    pub bytes: u64,
    /// The whole history, if there is a violation.
    pub timeline: Option<String>,
}

/// Runs `call` on a new thread with a time limit. After a timeout the thread is abandoned, and ends with the mounts.
///
/// # Errors
/// When the call fails or times out.
pub fn with_timeout<T: Send + 'static>(
    what: &str,
    limit: Duration,
    call: impl FnOnce() -> anyhow::Result<T> + Send + 'static,
) -> anyhow::Result<T> {
    let thread = threads::spawn("eyes".to_owned(), call)?;
    if clock::poll(limit, || Ok(thread.is_finished().then_some(())))?.is_none() {
        bail!("not within {limit:?}: {what}");
    }
    let result = thread.join().map_err(|_| anyhow!("{what}: panicked"))?;
    result.with_context(|| what.to_owned())
}

impl Verified {
    /// Saves the history among the files that a failed run leaves in `dir`.
    ///
    /// # Errors
    /// When the file cannot be written.
    pub fn save_timeline(&self, dir: &Path) -> anyhow::Result<()> {
        if let Some(timeline) = &self.timeline {
            File::create(dir.join("story"))?.write_all(timeline.as_bytes())?;
        }
        Ok(())
    }
}

/// Verifies the files and directories. The workload must have ended.
///
/// # Errors
/// When a sync or a read fails or times out, or the members of a chunk differ.
pub fn verify(shared: &Arc<Shared>, nodes: &Nodes, options: &VerifyOptions) -> anyhow::Result<Verified> {
    let files = options.files.clone();
    let owners: Vec<Actor> = shared.record().directories.keys().copied().collect();
    let (theirs, mount, began) = (Arc::clone(shared), nodes.at(options.verifier), clock::now());
    let contents: Vec<_> = with_timeout("everything is read", options.limit, move || {
        let read =
            |file| read_whole(&theirs, VERIFY_ACTOR, &mount, file).with_context(|| format!("{file:?}"));
        files.into_iter().map(|file| Ok((file, read(file)?))).collect()
    })?;
    let left = options.limit.saturating_sub(clock::now().saturating_sub(began));
    // Writing the data back would make differing members equal.
    members::compare(nodes, options)?;
    let (theirs, mount) = (Arc::clone(shared), nodes.at(options.verifier));
    let (found, held) = with_timeout("everything is synced", left, move || {
        let mut found = Vec::new();
        for (file, (bytes, stamps)) in contents {
            write_back(&theirs, VERIFY_ACTOR, &mount, file, &bytes).with_context(|| format!("{file:?}"))?;
            found.push((file, stamps));
        }
        let mut held = Vec::new();
        for owner in owners {
            held.push((owner, look_up_all(&theirs, VERIFY_ACTOR, &mount, owner)?));
        }
        Ok((found, held))
    })?;
    let mut record = shared.record();
    let mut wrong = std::mem::take(&mut record.violations);
    wrong.extend(register::check(&record.history, options.min_write));
    let sectors: usize = found.iter().map(|(_, found)| found.len()).sum();
    let verified = Verified {
        violations: wrong.iter().map(ToString::to_string).collect(),
        operations: std::mem::take(&mut record.operations),
        synced: synced(&record.history),
        bytes: (sectors * SECTOR) as u64,
        timeline: (!wrong.is_empty()).then(|| record.history.timeline()),
    };
    record.has_lost_client = false;
    record.history = record.history.continued(VERIFY_ACTOR, &found);
    record.directories =
        held.into_iter().map(|(owner, names)| (owner, Directory::with_names(names))).collect();
    Ok(verified)
}

fn synced(history: &History) -> u64 {
    let done = |flush: &&Flush| {
        flush.kind == FlushKind::Fsync && flush.returned.is_some_and(|end| end.outcome == Outcome::Done)
    };
    history.flushes.iter().filter(done).count() as u64
}
