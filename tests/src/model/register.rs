//! The Linear and Durable oracles. Every sector is a register. A read must not return a write that another write had
//! certainly overwritten before the read began.
//!
//! A write has certainly taken effect:
//! - from its return, if it was written through or a later flush succeeded;
//! - from the end of another client's read that saw it.
//!
//! A loss that the fault model allows revokes that certainty for an unsynced write, until a read sees it again. A write
//! that failed or never returned may take effect at any time, or never.
//!
//! A read proves nothing if its client had written at a higher offset and then lost that write. The file had that size
//! only on this client, and the sector is beyond the end of the file again.
//!
//! One anomaly is allowed. A write that races with a truncation of its range may be visible, vanish, and reappear
//! before it returns, because the writer cannot tell which of the two came first. The same holds for a write that began
//! before its client learned of another client's truncation: it first goes to the old data. A hole punch is ordered
//! like any write, and gets no such exception.

use std::collections::{BTreeMap, BTreeSet};

use super::history::{Flush, FlushKind, History, Kind, Loss, Outcome, Read, Returned, Write};
use super::stamp::{Found, Stamp};
use super::{FileNum, Tick, Violation};

/// A write, with the facts that the whole history establishes about it.
#[derive(Debug)]
struct Judged<'a> {
    write: &'a Write,
    /// The time from which it is certainly in effect, unless it is lost.
    effective_at: Option<Tick>,
    /// The return of the call that confirmed it. A lost log tail that starts before this time may undo it.
    confirmed_at: Tick,
    /// The time from which it is durable.
    synced: Option<Tick>,
    /// The losses that may have undone it, in order.
    losses: Vec<Tick>,
}

/// Checks every read of the history. `min_write` is how many servers have every acknowledged write.
#[must_use]
pub fn check(history: &History, min_write: usize) -> Vec<Violation> {
    let mut found = Vec::new();
    let files: BTreeSet<FileNum> = history.reads.iter().map(|read| read.file).collect();
    for file in files {
        let writes = judge(history, file, min_write);
        let reads: Vec<&Read> = history.reads.iter().filter(|read| read.file == file).collect();
        for sector in edges(&writes, &reads) {
            Register::new(history, sector, &writes, &reads).check(&mut found);
        }
    }
    found
}

/// Returns the sectors that differ from their predecessor in any write or read. Every other sector has its
/// predecessor's history, and so its verdict.
fn edges(writes: &[Judged<'_>], reads: &[&Read]) -> BTreeSet<u64> {
    let mut edges: BTreeSet<u64> =
        writes.iter().flat_map(|judged| [judged.write.first, judged.write.end]).collect();
    let mut end = 0;
    for read in reads {
        let mut sector = read.first;
        for run in read.found.chunk_by(|a, b| a == b) {
            edges.insert(sector);
            sector += run.len() as u64;
        }
        edges.insert(sector);
        end = end.max(sector);
    }
    edges.retain(|sector| *sector < end);
    edges
}

fn judge<'a>(history: &'a History, file: FileNum, min_write: usize) -> Vec<Judged<'a>> {
    let writes = history.writes.iter().filter(|write| write.file == file);
    let judged = writes.map(|write| {
        let (effective_at, confirmed_at) = effective_at(history, write);
        let losses = losses(&history.losses, write, confirmed_at, min_write);
        let by_others = effective_at.and_then(|_| synced_by_others(history, write, confirmed_at, &losses));
        let synced = synced(history, write).into_iter().chain(by_others).min();
        Judged { write, effective_at, confirmed_at, synced, losses }
    });
    judged.collect()
}

/// Returns the time at which a confirmed write returned, and the return of the call that confirmed it.
fn effective_at(history: &History, write: &Write) -> (Option<Tick>, Tick) {
    let never = (None, Tick(u64::MAX));
    let Some(returned) = write.returned else { return never };
    if returned.outcome == Outcome::Failed {
        return never;
    }
    if write.through {
        return (Some(returned.at), returned.at);
    }
    let failed = first_failure_after(history, write, returned.at);
    let flushes = history.flushes.iter().filter(|flush| same(flush.actor, flush.file, write));
    let done = flushes.filter(|flush| flush.invoke > returned.at);
    let done = done.filter_map(|flush| flush.returned.filter(|end| end.outcome == Outcome::Done));
    match done.map(|end| end.at).min() {
        Some(at) if failed.is_none_or(|failed| failed > at) => (Some(returned.at), at),
        Some(_) | None => never,
    }
}

fn same(actor: super::Actor, file: FileNum, write: &Write) -> bool {
    actor == write.actor && file == write.file
}

/// Returns the first failed write, truncation or flush after `after`. It reports that earlier buffered data may be
/// lost.
fn first_failure_after(history: &History, write: &Write, after: Tick) -> Option<Tick> {
    let flushes = history.flushes.iter().filter(|flush| same(flush.actor, flush.file, write));
    let writes = history.writes.iter().filter(|other| same(other.actor, other.file, write));
    let ends = flushes.map(|flush| flush.returned).chain(writes.map(|write| write.returned));
    let failed = ends.flatten().filter(|end| end.outcome == Outcome::Failed && end.at > after);
    failed.map(|end| end.at).min()
}

/// Returns the end of the first successful fsync that began after the write returned, unless an error in between may
/// have reported the write's loss.
fn synced(history: &History, write: &Write) -> Option<Tick> {
    let returned = write.returned.filter(|end| end.outcome == Outcome::Done)?;
    let done = |flush: &&Flush| flush.returned.is_some_and(|end| end.outcome == Outcome::Done);
    let syncs = history.flushes.iter().filter(|flush| flush.kind == FlushKind::Fsync);
    let syncs = syncs.filter(|flush| same(flush.actor, flush.file, write) && flush.invoke > returned.at);
    let first = syncs.filter(done).min_by_key(|flush| flush.returned.map(|end| end.at))?;
    let at = first.returned?.at;
    // Data that was written through is not buffered, so only an fsync can report its loss.
    let failed = if write.through {
        first_failed_fsync_after(history, write, returned.at)
    } else {
        first_failure_after(history, write, returned.at)
    };
    let reported = failed.is_some_and(|failed| failed < at)
        || reported_elsewhere(history, write, returned.at, first.invoke);
    (!reported).then_some(at)
}

/// Returns the end of another client's first successful fsync that began when all members had the write, unless a loss
/// before that end may have undone it (F3).
fn synced_by_others(history: &History, write: &Write, confirmed_at: Tick, losses: &[Tick]) -> Option<Tick> {
    let syncs = history.flushes.iter().filter(|flush| flush.kind == FlushKind::Fsync);
    let others = syncs.filter(|flush| flush.file == write.file && flush.actor.client != write.actor.client);
    let done = others.filter(|flush| flush.invoke > confirmed_at).filter_map(|flush| flush.returned);
    let at = done.filter(|end| end.outcome == Outcome::Done).map(|end| end.at).min()?;
    // A loss during the write counts too, because the acknowledgement may already have been sent.
    losses.iter().all(|loss| *loss > at).then_some(at)
}

fn first_failed_fsync_after(history: &History, write: &Write, after: Tick) -> Option<Tick> {
    let syncs = history.flushes.iter().filter(|flush| flush.kind == FlushKind::Fsync);
    let ends = syncs.filter(|flush| same(flush.actor, flush.file, write)).filter_map(|flush| flush.returned);
    ends.filter(|end| end.outcome == Outcome::Failed && end.at > after).map(|end| end.at).min()
}

/// Returns whether the descriptor that was synced at `sync` was opened only after the client had reported a failure on
/// another one. Every open descriptor reports a loss once; one that is opened later need not (F4).
fn reported_elsewhere(history: &History, write: &Write, after: Tick, sync: Tick) -> bool {
    let opens = history.opens.iter().filter(|open| same(open.actor, open.file, write) && open.at < sync);
    let Some(opened) = opens.map(|open| open.at).max() else { return false };
    let mine = |client: u16, file: FileNum| client == write.actor.client && file == write.file;
    let flushes = history.flushes.iter().filter(|flush| mine(flush.actor.client, flush.file));
    let writes = history.writes.iter().filter(|other| mine(other.actor.client, other.file));
    let ends = flushes.map(|flush| flush.returned).chain(writes.map(|write| write.returned));
    ends.flatten().any(|end| end.outcome == Outcome::Failed && after < end.at && end.at < opened)
}

fn losses(losses: &[Loss], write: &Write, confirmed_at: Tick, min_write: usize) -> Vec<Tick> {
    let mut servers = BTreeSet::new();
    let mut ticks = Vec::new();
    for loss in losses.iter().filter(|loss| loss.at() > write.invoke) {
        match loss {
            Loss::Server { server, at } => {
                servers.insert(*server);
                if servers.len() >= min_write {
                    ticks.push(*at);
                }
            }
            Loss::Tail { since, at } if confirmed_at > *since => ticks.push(*at),
            Loss::Process { .. } | Loss::Tail { .. } => {}
        }
    }
    ticks
}

/// Returns whether `truncation` is a truncation that overlapped `write`, and `at` is before the write's return.
fn races_with_truncation(write: &Write, truncation: &Write, at: Tick) -> bool {
    let end = |write: &Write| write.returned.map_or(Tick(u64::MAX), |end| end.at);
    truncation.kind == Kind::Truncate
        && at < end(write)
        && truncation.invoke < end(write)
        && end(truncation) > write.invoke
}

/// Returns whether all of these hold:
/// - another client truncated the file before `write` began;
/// - the writer's client got no reply about the file in between;
/// - `at` is before the write's return.
fn follows_unseen_truncation(history: &History, write: &Write, truncation: &Write, at: Tick) -> bool {
    let end = |returned: Option<Returned>| returned.map_or(Tick(u64::MAX), |end| end.at);
    let since = end(truncation.returned);
    if truncation.kind != Kind::Truncate
        || truncation.actor.client == write.actor.client
        || since > write.invoke
        || at > end(write.returned)
    {
        return false;
    }
    let is_reply_between = |client: u16, file: FileNum, from: Tick, to: Tick| {
        client == write.actor.client && file == write.file && from > since && to < write.invoke
    };
    let reads = history.reads.iter();
    let writes = history.writes.iter();
    !reads.filter(|read| !read.cached).any(|r| is_reply_between(r.actor.client, r.file, r.invoke, r.at))
        && !writes
            .filter(|w| w.through)
            .any(|w| is_reply_between(w.actor.client, w.file, w.invoke, end(w.returned)))
}

/// Returns the write that a read of `stamp` must have seen. Zeros, and data that was written twice, identify none.
fn only_source<'a>(writes: &[&'a Judged<'a>], stamp: Stamp) -> Option<&'a Judged<'a>> {
    let mut sources = writes.iter().filter(|judged| judged.write.stamp == stamp);
    sources.next().copied().filter(|_| stamp != Stamp::ZERO && sources.next().is_none())
}

/// One sector, with all writes and reads that cover it.
struct Register<'a> {
    sector: u64,
    writes: Vec<&'a Judged<'a>>,
    reads: Vec<(&'a Read, Found)>,
    /// For each write, the reads of other clients that saw it: their earliest fetch time and their end.
    seen: BTreeMap<Stamp, Vec<(Tick, Tick)>>,
}

impl<'a> Register<'a> {
    fn new(history: &History, sector: u64, writes: &'a [Judged<'a>], reads: &[&'a Read]) -> Register<'a> {
        let covers = |judged: &&Judged<'_>| (judged.write.first..judged.write.end).contains(&sector);
        let lost_extension = |read: &Read| {
            let lost =
                writes.iter().filter(|judged| judged.effective_at.is_none()).map(|judged| judged.write);
            lost.filter(|write| write.end > sector && write.invoke < read.at)
                .any(|write| write.actor.client == read.actor.client && write.kind == Kind::Bytes)
        };
        let writes: Vec<&Judged<'_>> = writes.iter().filter(covers).collect();
        let value = |read: &&'a Read| {
            let at = usize::try_from(sector.checked_sub(read.first)?).ok()?;
            read.found.get(at).map(|found| (*read, *found))
        };
        let reads: Vec<(&Read, Found)> = reads.iter().filter_map(value).collect();
        let mut seen: BTreeMap<Stamp, Vec<(Tick, Tick)>> = BTreeMap::new();
        for (read, found) in &reads {
            if let Found::Stamp(stamp) = found
                && let Some(w) = only_source(&writes, *stamp)
                && w.write.actor.client != read.actor.client
                && !lost_extension(read)
                && !writes.iter().any(|truncation| {
                    races_with_truncation(w.write, truncation.write, read.at)
                        || follows_unseen_truncation(history, w.write, truncation.write, read.at)
                })
            {
                seen.entry(*stamp).or_default().push((history.fetched_since(read), read.at));
            }
        }
        Register { sector, writes, reads, seen }
    }

    fn check(&self, out: &mut Vec<Violation>) {
        for (read, found) in &self.reads {
            if let Some(why) = self.judge(read, *found) {
                let (file, sector) = (read.file.0, self.sector);
                let what = format!("read of file {file} sector {sector} by {:?}: {why}", read.actor);
                out.push(Violation::new("linear", Some(read.at), what));
            }
        }
    }

    /// Describes why the read must not have returned `found`, if that is so.
    fn judge(&self, read: &Read, found: Found) -> Option<String> {
        let stamp = match found {
            Found::Garbage => return Some("bytes that were never written".to_owned()),
            Found::Stamp(stamp) => stamp,
        };
        let candidates: Vec<&&Judged<'_>> =
            self.writes.iter().filter(|w| w.write.stamp == stamp && w.write.invoke < read.at).collect();
        if stamp == Stamp::ZERO && self.overwriter(read, Tick(0)).is_none() {
            return None;
        }
        if stamp != Stamp::ZERO && candidates.is_empty() {
            return Some(format!("{stamp:?} was not written yet"));
        }
        let is_current = |w: &&&&Judged<'a>| self.overwriter(read, self.certain_since(w, read)).is_none();
        if let Some(w) = candidates.iter().find(is_current) {
            return self.check_reappearance(w, read);
        }
        let last = candidates.iter().map(|w| self.certain_since(w, read)).max().unwrap_or(Tick(0));
        let newer = self.overwriter(read, last)?;
        let kind = if newer.synced.is_some_and(|at| at < read.invoke) { "fsynced" } else { "acknowledged" };
        Some(format!(
            "{stamp:?} is older than {:?} of {:?} (begun {}, {kind} {}, settled by {}), read began {} ended {}",
            newer.write.stamp,
            newer.write.actor,
            newer.write.invoke.0,
            self.certain_since(newer, read).0,
            newer.confirmed_at.0,
            read.invoke.0,
            read.at.0
        ))
    }

    /// Describes a violation if `w` reappears: an earlier read that began when `w` was in effect found another value.
    /// That value is ordered after `w`, even if the two writes were concurrent.
    fn check_reappearance(&self, w: &Judged<'_>, read: &Read) -> Option<String> {
        only_source(&self.writes, w.write.stamp)?;
        let from = self.certain_since(w, read);
        let lost = |other: &Judged<'_>| other.losses.iter().any(|loss| *loss < read.at);
        // A client sees its own buffered writes before they take effect, and they may be lost with it.
        let effective = |by: &Read, found: Found| match found {
            Found::Garbage => false,
            Found::Stamp(stamp) => {
                let mut writes = self.writes.iter().filter(|other| other.write.stamp == stamp);
                writes.all(|other| {
                    let own = other.write.actor.client == by.actor.client && other.write.kind == Kind::Bytes;
                    !own && !lost(other)
                })
            }
        };
        let earlier = self.reads.iter().find(|(by, found)| {
            by.invoke > from
                && by.at < read.invoke
                && *found != Found::Stamp(w.write.stamp)
                && effective(by, *found)
        });
        let (by, found) = earlier?;
        Some(format!(
            "{:?} is back, which stood from {} on: the read from {} to {} by {:?} had found {found:?}",
            w.write.stamp, from.0, by.invoke.0, by.at.0, by.actor
        ))
    }

    /// Returns a write that began after `at` and was certainly in effect before the read began.
    fn overwriter(&self, read: &Read, at: Tick) -> Option<&Judged<'a>> {
        let overwriter = |w: &&&Judged<'_>| w.write.invoke > at && self.certain_since(w, read) < read.invoke;
        self.writes.iter().find(overwriter).copied()
    }

    /// Returns the time from which the write is certainly in effect for `read`, or the maximum tick if there is none.
    fn certain_since(&self, judged: &Judged<'_>, read: &Read) -> Tick {
        if let (Some(synced), Some(effective_at)) = (judged.synced, judged.effective_at)
            && synced < read.invoke
        {
            return effective_at;
        }
        let lost = judged.losses.iter().rev().find(|loss| **loss < read.at).copied();
        // A read that was in flight during the loss, or was cached, may have fetched its data earlier. It does not
        // prove that the write survived.
        let after = |(since, _): &&(Tick, Tick)| lost.is_none_or(|lost| *since > lost);
        let seen =
            self.seen.get(&judged.write.stamp).into_iter().flatten().filter(after).map(|(_, end)| *end);
        // A loss during the write counts too: it may fall between the servers' acknowledgement and the call's return.
        let effective_at = judged.effective_at.filter(|_| lost.is_none());
        effective_at.into_iter().chain(seen).min().unwrap_or(Tick(u64::MAX))
    }
}

#[cfg(test)]
mod tests;
