//! The ordered history of file operations and their results. It only records; other modules check it.

use std::collections::BTreeSet;

use dfs_sim_disk::Rng;

use super::stamp::{Content, Found, Stamp};
use super::{Actor, FileNum, Tick};

/// How an operation ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Outcome {
    Done,
    /// It returned an error. A write may still take effect, now or later.
    Failed,
}

/// The time and outcome of a return.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Returned {
    pub at: Tick,
    pub outcome: Outcome,
}

/// The effect of an operation on its sectors.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Kind {
    Bytes,
    /// A truncation discards them.
    Truncate,
    /// They are zeroed in place, ordered like a write. With `grows`, the file is extended to their end.
    Hole {
        grows: bool,
    },
}

/// The sectors that one write, truncation or hole punch changes.
#[derive(Clone, Debug)]
pub struct Write {
    pub kind: Kind,
    pub actor: Actor,
    pub file: FileNum,
    /// [`Stamp::ZERO`] unless the kind is [`Kind::Bytes`]. A write that repeats earlier data has its stamp.
    pub stamp: Stamp,
    pub first: u64,
    /// The exclusive end of the sector range.
    pub end: u64,
    pub invoke: Tick,
    /// `None` while it is in flight, and forever if its actor died.
    pub returned: Option<Returned>,
    /// It was on the servers when it returned, so it survives its actor's death.
    pub through: bool,
}

/// The guarantee of a flush.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FlushKind {
    /// The data is on all replicas.
    Close,
    /// The data is on the disks of all replicas.
    Fsync,
}

#[derive(Clone, Debug)]
pub struct Flush {
    pub actor: Actor,
    pub file: FileNum,
    pub kind: FlushKind,
    pub invoke: Tick,
    pub returned: Option<Returned>,
}

/// A successful open. An actor has one descriptor at a time.
#[derive(Clone, Copy, Debug)]
pub struct Opened {
    pub actor: Actor,
    pub file: FileNum,
    pub at: Tick,
}

/// A read that returned.
#[derive(Clone, Debug)]
pub struct Read {
    pub actor: Actor,
    pub file: FileNum,
    pub first: u64,
    /// One entry per sector. Sectors beyond the end of the file count as zeros.
    pub found: Vec<Found>,
    pub invoke: Tick,
    pub at: Tick,
    /// It may have been served from the client's cache.
    pub cached: bool,
}

/// An event that may lose unsynced data.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Loss {
    /// A chunk server lost its unsynced data in a power cut or a disk failure.
    Server { server: u16, at: Tick },
    /// A chunk server's process ended, which loses its record of completed writes.
    Process { server: u16, at: Tick },
    /// The master lost the records that it wrote after `since`.
    Tail { since: Tick, at: Tick },
}

impl Loss {
    #[must_use]
    pub fn at(self) -> Tick {
        match self {
            Loss::Server { at, .. } | Loss::Process { at, .. } | Loss::Tail { at, .. } => at,
        }
    }
}

/// Identifies a recorded write, so that its return can be recorded.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct WriteRef(usize);
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FlushRef(usize);

/// The history of one run.
#[derive(Clone, Debug, Default)]
pub struct History {
    tick: u64,
    last_stamp: Stamp,
    content: Content,
    pub writes: Vec<Write>,
    pub flushes: Vec<Flush>,
    pub opens: Vec<Opened>,
    pub reads: Vec<Read>,
    pub losses: Vec<Loss>,
}

impl History {
    #[must_use]
    pub fn new(content: Content) -> History {
        History { content, ..History::default() }
    }

    #[must_use]
    pub fn content(&self) -> Content {
        self.content
    }

    /// Advances to the next tick and returns it.
    pub fn tick(&mut self) -> Tick {
        self.tick += 1;
        Tick(self.tick)
    }

    /// Returns the latest tick.
    #[must_use]
    pub fn now(&self) -> Tick {
        Tick(self.tick)
    }

    /// Allocates a new stamp.
    pub fn stamp(&mut self) -> Stamp {
        self.last_stamp = self.content.stamp_after(self.last_stamp);
        self.last_stamp
    }

    /// Draws a write's data and records its start. Returns its stamp, its first sector and its length.
    ///
    /// Most writes put new data into `range`, and some put zeros there. Others ignore it and bring back overwritten data.
    pub fn draw_write(
        &mut self,
        rng: &mut Rng,
        actor: Actor,
        file: FileNum,
        range: (u64, u64),
    ) -> (WriteRef, Stamp, (u64, u64)) {
        let special = match rng.below(16) {
            0 => self.last_overwritten(file),
            1 if self.content == Content::Mixed => Some((Stamp::ZERO, range)),
            _ => None,
        };
        let (stamp, (first, len)) = special.unwrap_or_else(|| (self.stamp(), range));
        (self.begin(Kind::Bytes, actor, file, stamp, (first, first + len)), stamp, (first, len))
    }

    /// Returns the stamp and range of data that the file's last write has replaced.
    fn last_overwritten(&self, file: FileNum) -> Option<(Stamp, (u64, u64))> {
        let mut writes =
            self.writes.iter().rev().filter(|write| write.file == file && write.kind == Kind::Bytes);
        let new = writes.next()?;
        let old = writes.find(|old| old.first < new.end && new.first < old.end)?;
        let first = old.first.max(new.first);
        Some((old.stamp, (first, old.end.min(new.end) - first)))
    }

    /// Records the start of a write, or of a truncation if `stamp` is [`Stamp::ZERO`].
    pub fn write(&mut self, actor: Actor, file: FileNum, stamp: Stamp, first: u64, end: u64) -> WriteRef {
        let kind = if stamp == Stamp::ZERO { Kind::Truncate } else { Kind::Bytes };
        self.begin(kind, actor, file, stamp, (first, end))
    }

    /// Records the start of a hole punch.
    pub fn hole(&mut self, actor: Actor, file: FileNum, first: u64, end: u64, grows: bool) -> WriteRef {
        self.begin(Kind::Hole { grows }, actor, file, Stamp::ZERO, (first, end))
    }

    fn begin(
        &mut self,
        kind: Kind,
        actor: Actor,
        file: FileNum,
        stamp: Stamp,
        (first, end): (u64, u64),
    ) -> WriteRef {
        let invoke = self.tick();
        let (returned, through) = (None, false);
        self.writes.push(Write { kind, actor, file, stamp, first, end, invoke, returned, through });
        WriteRef(self.writes.len() - 1)
    }

    pub fn write_returned(&mut self, which: WriteRef, outcome: Outcome, through: bool) {
        let at = self.tick();
        let write = &mut self.writes[which.0];
        write.returned = Some(Returned { at, outcome });
        write.through = through;
    }

    pub fn opened(&mut self, actor: Actor, file: FileNum) {
        let at = self.tick();
        self.opens.push(Opened { actor, file, at });
    }

    pub fn flush(&mut self, actor: Actor, file: FileNum, kind: FlushKind) -> FlushRef {
        let invoke = self.tick();
        self.flushes.push(Flush { actor, file, kind, invoke, returned: None });
        FlushRef(self.flushes.len() - 1)
    }

    pub fn flush_returned(&mut self, which: FlushRef, outcome: Outcome) {
        let at = self.tick();
        self.flushes[which.0].returned = Some(Returned { at, outcome });
    }

    pub fn read(
        &mut self,
        actor: Actor,
        file: FileNum,
        first: u64,
        found: Vec<Found>,
        invoke: Tick,
        cached: bool,
    ) {
        let at = self.tick();
        self.reads.push(Read { actor, file, first, found, invoke, at, cached });
    }

    /// Returns the earliest time at which a read may have fetched its data from the servers. Cached data can be as old
    /// as the client's first open.
    #[must_use]
    pub fn fetched_since(&self, read: &Read) -> Tick {
        let opens = self.opens.iter().filter(|open| read.cached && open.actor.client == read.actor.client);
        opens.map(|open| open.at).min().unwrap_or(read.invoke)
    }

    /// Starts a new history in which the contents of `files` are durable, as if `actor` had written and synced them.
    /// Stamps are not reused, and earlier losses no longer count.
    #[must_use]
    pub fn continued(&self, actor: Actor, files: &[(FileNum, Vec<Found>)]) -> History {
        let mut next = History { tick: self.tick, last_stamp: self.last_stamp, ..History::new(self.content) };
        for (file, found) in files {
            let mut first = 0;
            for run in found.chunk_by(|a, b| a == b) {
                let end = first + run.len() as u64;
                if let Found::Stamp(stamp) = run[0]
                    && stamp != Stamp::ZERO
                {
                    let written = next.write(actor, *file, stamp, first, end);
                    next.write_returned(written, Outcome::Done, true);
                }
                first = end;
            }
            let synced = next.flush(actor, *file, FlushKind::Fsync);
            next.flush_returned(synced, Outcome::Done);
        }
        next
    }

    /// Formats all events in order, one per line, for debugging.
    #[must_use]
    pub fn timeline(&self) -> String {
        let end = |returned: Option<Returned>| match returned {
            Some(Returned { at, outcome }) => format!("until {} {outcome:?}", at.0),
            None => "without an end".to_owned(),
        };
        let mut lines: Vec<(Tick, String)> = Vec::new();
        for Write { kind, actor, file, stamp, first, end: end_sector, invoke, returned, .. } in &self.writes {
            let what = match kind {
                Kind::Bytes => format!("writes {stamp:?}"),
                Kind::Truncate => "cuts".to_owned(),
                Kind::Hole { grows } => format!("punches (grows {grows})"),
            };
            let what = format!("{file:?} {actor:?} {what} {first}..{end_sector} {}", end(*returned));
            lines.push((*invoke, what));
        }
        for Flush { actor, file, kind, invoke, returned } in &self.flushes {
            lines.push((*invoke, format!("{file:?} {actor:?} {kind:?} {}", end(*returned))));
        }
        for Opened { actor, file, at } in &self.opens {
            lines.push((*at, format!("{file:?} {actor:?} has it open")));
        }
        for Read { actor, file, first, found, invoke, at, .. } in &self.reads {
            let mut sector = *first;
            let runs = found.chunk_by(|a, b| a == b).map(|run| {
                let from = sector;
                sector += run.len() as u64;
                format!(" {from}..{sector} {:?}", run[0])
            });
            let what = runs.collect::<String>();
            lines.push((*invoke, format!("{file:?} {actor:?} reads until {}:{what}", at.0)));
        }
        lines.extend(self.losses.iter().map(|loss| (loss.at(), format!("{loss:?}"))));
        lines.sort();
        lines.into_iter().map(|(at, line)| format!("{} {line}\n", at.0)).collect()
    }

    /// Returns whether a fault after `since` may have lost unsynced changes. `min_write` servers have every acknowledged write.
    #[must_use]
    pub fn may_have_lost_since(&self, since: Tick, min_write: usize) -> bool {
        let mut servers = BTreeSet::new();
        self.losses.iter().filter(|loss| loss.at() > since).any(|loss| match loss {
            Loss::Server { server, .. } => servers.insert(*server) && servers.len() >= min_write,
            Loss::Process { .. } => false,
            Loss::Tail { .. } => true,
        })
    }

    pub fn server_lost_power(&mut self, server: u16) {
        let at = self.tick();
        self.losses.push(Loss::Server { server, at });
    }

    pub fn server_ended(&mut self, server: u16) {
        let at = self.tick();
        self.losses.push(Loss::Process { server, at });
    }

    /// Returns whether a chunk server has lost its memory.
    #[must_use]
    pub fn has_restarted_server(&self) -> bool {
        self.losses.iter().any(|loss| matches!(loss, Loss::Process { .. } | Loss::Server { .. }))
    }

    pub fn tail_lost(&mut self, since: Tick) {
        let at = self.tick();
        self.losses.push(Loss::Tail { since, at });
    }
}
