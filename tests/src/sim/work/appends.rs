//! A program that appends records to a log shared by all clients, truncates the log and reads it.
//!
//! The log starts just below a request boundary, so records are split into several requests. A read must find only whole
//! records, each once, including all that were acknowledged since the last truncation. A failed or unfinished change can
//! leave part of a record, so reads are judged only up to the first such change, or the first fault that may lose data.

use std::collections::BTreeSet;
use std::ops::Range;

use dfs_client::{FileHandle, Result, SetAttrs};
use dfs_proto::ids::Ino;

use super::{BOTH, Program, ROOT};
use crate::model::{Tick, Violation};

/// A record repeats its number this many times.
const WORDS: usize = 375;
const RECORD: usize = WORDS * size_of::<u64>();
const NEVER: Tick = Tick(u64::MAX);

/// The history of the shared log.
#[derive(Debug, Default)]
pub(in crate::sim) struct AppendLog {
    changes: Vec<Change>,
    /// Each read's records; `None` stands for a torn record or a hole.
    reads: Vec<(Range<Tick>, Vec<Option<u64>>)>,
}

#[derive(Debug)]
struct Change {
    /// The number of the appended record, or `None` for a truncation.
    record: Option<u64>,
    /// Ends at [`NEVER`] unless the change succeeded.
    during: Range<Tick>,
}

impl AppendLog {
    /// Returns the first read that contradicts the changes.
    pub(in crate::sim) fn check(&self) -> Option<Violation> {
        self.reads.iter().find_map(|(during, found)| {
            let why = self.judge(during, found)?;
            Some(Violation::new("append", Some(during.end), format!("{why} in {found:?}, read {during:?}")))
        })
    }

    fn judge(&self, read: &Range<Tick>, found: &[Option<u64>]) -> Option<String> {
        let begun = || self.changes.iter().filter(|change| change.during.start < read.end);
        let truncated =
            begun().filter(|change| change.record.is_none()).map(|change| change.during.end).max()?;
        if truncated > read.start || begun().any(|change| change.during.end == NEVER) {
            return None;
        }
        let distinct: BTreeSet<u64> = found.iter().flatten().copied().collect();
        if distinct.len() < found.len() {
            return Some("a hole, a torn record or a duplicate".to_owned());
        }
        let due = begun().filter(|change| truncated < change.during.start && change.during.end < read.start);
        let missing = due.filter_map(|change| change.record).find(|record| !distinct.contains(record))?;
        Some(format!("record {missing} is missing"))
    }
}

pub(super) async fn run(mut program: Program) {
    let start = program.geometry.request_bytes() - (RECORD + RECORD / 2) as u64;
    // The first truncation extends the new file to the start of the log.
    let mut extended = false;
    while !program.is_quiet() && !program.shared.act(|world| world.may_have_lost()) {
        let created = program.client.create(Ino::ROOT, b"log", 0o644, BOTH, false, false, ROOT).await;
        let Ok((_, handle)) = created else { return };
        let mut outcome = Ok(());
        for _ in 0..=program.below(12) {
            outcome = match program.below(6) {
                0..2 if extended => read(&program, &handle, start).await,
                2..5 if extended => change(&program, &handle, None).await,
                _ => change(&program, &handle, Some(start)).await,
            };
            if outcome.is_err() || program.is_quiet() {
                break;
            }
            extended = true;
            program.pause().await;
        }
        program.release(handle);
        if outcome.is_err() {
            return;
        }
        program.pause().await;
    }
}

/// Truncates the log to `size`, or appends a record and flushes it.
async fn change(program: &Program, handle: &FileHandle, size: Option<u64>) -> Result<()> {
    let (client, actor) = (&program.client, program.actor);
    let (slot, number) = program.shared.act(|world| {
        let now = world.history.tick();
        world.note([80, now.0, 0], || format!("{actor:?} begins log change {}, size {size:?}", now.0));
        world.appends.changes.push(Change { record: size.is_none().then_some(now.0), during: now..NEVER });
        (world.appends.changes.len() - 1, now.0)
    });
    if size.is_some() {
        client.setattr(handle.ino(), Some(handle), SetAttrs { size, ..SetAttrs::default() }, ROOT).await?;
    } else {
        client.write(handle, 0, number.to_le_bytes().repeat(WORDS).into(), true).await?;
        client.flush(handle).await?;
    }
    program.shared.act(|world| {
        world.operations += 1;
        world.note([81, number, 0], || format!("{actor:?} ends log change {number}"));
        world.appends.changes[slot].during.end = world.history.tick();
    });
    Ok(())
}

async fn read(program: &Program, handle: &FileHandle, start: u64) -> Result<()> {
    let began = program.shared.act(|world| world.history.tick());
    let bytes = program.client.read(handle, start, u32::MAX).await?;
    let parse = |record: &[u8]| {
        let word = record.first_chunk().filter(|word| *record == word.repeat(WORDS))?;
        Some(u64::from_le_bytes(*word)).filter(|number| *number > 0)
    };
    let found: Vec<_> = bytes.chunks(RECORD).map(parse).collect();
    program.shared.act(|world| {
        world.operations += 1;
        world.note([82, began.0, 0], || {
            format!("{:?} read the log since {}: {found:?}", program.actor, began.0)
        });
        if !world.may_have_lost() {
            world.appends.reads.push((began..world.history.tick(), found));
        }
    });
    Ok(())
}
