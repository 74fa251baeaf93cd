//! A program that writes, reads, truncates, punches and syncs the shared files.

use std::sync::atomic::{AtomicBool, Ordering};

use dfs_client::data_cache::WarmAction;
use dfs_client::{CacheState, Error, FileHandle, SetAttrs};
use dfs_proto::ids::{Ino, SessionId};
use dfs_proto::units::ChunkIndex;

use super::{BOTH, Program, READ, ROOT};
use crate::model::history::{FlushKind, Outcome};
use crate::model::stamp::{Found, SECTOR, Stamp, fill, parse_sector};
use crate::model::{FileNum, Tick};
use crate::sim::geometry::BLOCK_SECTORS;

const SECTOR_U64: u64 = SECTOR as u64;

/// An open file of a program.
pub(super) struct Open {
    file: FileNum,
    ino: Ino,
    pub(super) handle: FileHandle,
    writable: bool,
    /// The session in which the file was opened.
    session: SessionId,
    /// It has written since its last successful flush.
    unflushed: AtomicBool,
}

impl Open {
    /// Judges a call that the client repeats after a reopen: the session's end excuses an error only if the handle has failed.
    fn outcome_of<T>(&self, program: &Program, call: &str, result: &Result<T, Error>) -> Outcome {
        self.judge(program, call, result, self.handle.is_stale().then_some(self.session))
    }

    fn judge<T>(
        &self,
        program: &Program,
        call: &str,
        result: &Result<T, Error>,
        session: Option<SessionId>,
    ) -> Outcome {
        program.judge(call, result, session);
        let (failed, ended) = (self.handle.is_stale(), program.client.session() != self.session);
        program.shared.act(|world| {
            world.calls_after_reopen += u64::from(ended && !failed && result.is_ok() && call != "flush");
            // These handles take no locks, and their files are never deleted.
            if failed && !self.unflushed.load(Ordering::Relaxed) {
                world.violate("reopen", format!("{:?}'s handle failed without losing data", program.actor));
            }
        });
        outcome_of(result)
    }
}

/// Whether the program keeps using the handle.
#[derive(PartialEq, Eq)]
pub(super) enum Next {
    Go,
    /// A call failed, so the handle is closed.
    Close,
}

pub(super) async fn run(mut program: Program) {
    while !program.is_quiet() {
        if program.below(6) == 0 {
            read_all(&mut program).await;
        } else if let Some(open) = open(&mut program).await {
            let count = 1 + program.below(12);
            for _ in 0..count {
                let elsewhere = backfilled_file(&program).is_some_and(|(_, ino)| ino != open.ino);
                if program.is_quiet() || elsewhere || step(&mut program, &open).await == Next::Close {
                    break;
                }
                program.pause().await;
            }
            close(&mut program, open).await;
        }
        program.pause().await;
    }
}

/// Reads the last file again and again, and rarely changes it. Other programs leave it alone, so that it is mostly cached.
pub(super) async fn reread(mut program: Program) {
    let Some(file) = program.shared.act(|world| world.files.last().copied()) else { return };
    while !program.is_quiet() {
        // With a listing, a small file is opened under its directory's lease.
        if program.below(4) == 0 {
            _ = program.client.readdir(&program.client.opendir(Ino::ROOT), 0).await;
        }
        let writable = program.below(24) == 0;
        if let Some(open) = open_as(&mut program, file, writable, false).await {
            for _ in 0..if writable { 10 } else { 4 } {
                let next = match program.below(4) {
                    0 => warm(&mut program, &open).await,
                    1 | 2 if writable => step(&mut program, &open).await,
                    _ => read(&mut program, &open).await,
                };
                if next == Next::Close || program.is_quiet() {
                    break;
                }
            }
            close(&mut program, open).await;
        }
        program.pause().await;
    }
}

/// Reads the files in directory order, so that the client prefetches their opens.
async fn read_all(program: &mut Program) {
    let files = program.shared.act(|world| world.files.clone());
    let Ok(page) = program.client.readdir(&program.client.opendir(Ino::ROOT), 0).await else { return };
    for entry in page.entries {
        let Some((file, ino)) = files.iter().find(|(_, ino)| *ino == entry.ino) else { continue };
        if program.is_quiet() {
            return;
        }
        if let Some(open) = open_as(program, (*file, *ino), false, false).await {
            read(program, &open).await;
            close(program, open).await;
        }
    }
}

/// Returns the shared file that a load-driven backfill is copying.
fn backfilled_file(program: &Program) -> Option<(FileNum, Ino)> {
    let backfill = program.backfill()?;
    program.shared.act(|world| world.files.iter().copied().find(|(_, ino)| *ino == backfill.ino))
}

pub(super) async fn open(program: &mut Program) -> Option<Open> {
    let files = program.shared.act(|world| world.files.clone());
    let of_rereads = program.shared.act(|world| u64::from(world.shape.caches));
    let at = usize::try_from(program.below(files.len() as u64 - of_rereads)).unwrap_or(0);
    let (file, ino) = backfilled_file(program).or_else(|| files.get(at).copied())?;
    let writable = program.below(4) > 0 && !program.only_reads();
    let one_in = if program.crowded { 4 } else { 24 };
    let truncate = writable && program.below(one_in) == 0 && may_make_hole(program);
    open_as(program, (file, ino), writable, truncate).await
}

async fn open_as(
    program: &mut Program,
    (file, ino): (FileNum, Ino),
    writable: bool,
    truncate: bool,
) -> Option<Open> {
    let access = if writable { BOTH } else { READ };
    let actor = program.actor;
    let truncation = truncate.then(|| {
        program
            .shared
            .act(|world| world.history.write(actor, file, Stamp::ZERO, 0, program.geometry.file_sectors()))
    });
    let session = program.client.session();
    let opened = program.client.open(ino, access, truncate, ROOT).await;
    // With a truncation, the end of the session leaves the outcome unknown, which excuses an error.
    program.judge("open", &opened, truncate.then_some(session));
    let outcome = outcome_of(&opened);
    program.shared.act(|world| {
        world.operations += 1;
        if let Some(truncation) = truncation {
            world.history.write_returned(truncation, outcome, true);
        }
        if outcome == Outcome::Done {
            world.history.opened(actor, file);
        }
        world.note([40, u64::from(file.0), u64::from(truncate)], || {
            format!(
                "{actor:?} opened {file:?} write {writable} truncate {truncate}: {:?}",
                opened.as_ref().err()
            )
        });
    });
    Some(Open {
        file,
        ino,
        handle: opened.ok()?,
        writable,
        session: program.client.session(),
        unflushed: AtomicBool::new(false),
    })
}

fn outcome_of<T, E>(result: &Result<T, E>) -> Outcome {
    if result.is_ok() { Outcome::Done } else { Outcome::Failed }
}

fn may_make_hole(program: &mut Program) -> bool {
    program.rng.below(program.shared.act(|world| world.shape.content.hole_rarity())) == 0
}

pub(super) async fn step(program: &mut Program, open: &Open) -> Next {
    let is_copied = program.backfill().is_some_and(|backfill| backfill.ino == open.ino);
    match program.below(20) {
        // Mostly read a file during its backfill.
        _ if is_copied && program.below(16) > 0 => read(program, open).await,
        0..9 if open.writable => write(program, open).await,
        9 if open.writable && may_make_hole(program) => truncate(program, open).await,
        10..12 => flush(program, open, FlushKind::Fsync).await,
        12 if open.writable => flush(program, open, FlushKind::Close).await,
        13 if open.writable && may_make_hole(program) => punch(program, open).await,
        14 if open.writable => unchecked_close(program, open).await,
        15 if program.shared.act(|world| world.shape.caches) => warm(program, open).await,
        _ => read(program, open).await,
    }
}

/// Loads the whole file into the client's cache, or sometimes evicts it.
async fn warm(program: &mut Program, open: &Open) -> Next {
    let action = if program.below(8) == 0 { WarmAction::Evict } else { WarmAction::Fetch };
    let warmed =
        program.client.warm(&open.handle, 0..program.geometry.file_sectors() * SECTOR_U64, action).await;
    program.shared.act(|world| {
        world.note([131, 0, 0], || format!("{:?}: {action:?} of {:?}: {warmed:?}", program.actor, open.file))
    });
    if open.outcome_of(program, "warm", &warmed) == Outcome::Done { Next::Go } else { Next::Close }
}

async fn write(program: &mut Program, open: &Open) -> Next {
    let range = program.geometry.range(&mut program.rng);
    let (actor, file) = (program.actor, open.file);
    let before = program.client.cache_state(open.ino);
    let (record, stamp, (first, len)) = program.shared.act(|world| {
        let drawn @ (_, stamp, (first, len)) = world.history.draw_write(&mut program.rng, actor, file, range);
        world.note([41, stamp.0, first], || {
            format!("{actor:?} writes {stamp:?} to {file:?} at {first}+{len}")
        });
        drawn
    });
    let bytes = fill(stamp, file, first, len);
    let count = bytes.len();
    open.unflushed.store(true, Ordering::Relaxed);
    let began_in = program.client.session();
    let wrote = program.client.write(&open.handle, first * SECTOR_U64, bytes.into(), false).await;
    let through = before == CacheState::Shared && program.client.cache_state(open.ino) == CacheState::Shared;
    // A write-through is not repeated if its session ends while its data is on its way.
    let session = if open.handle.is_stale() { Some(open.session) } else { through.then_some(began_in) };
    let outcome = open.judge(program, "write", &wrote, session);
    program.shared.act(|world| {
        world.operations += 1;
        world.history.write_returned(record, outcome, through);
        world.note([42, stamp.0, u64::from(through)], || {
            format!("{actor:?} wrote {stamp:?}: {wrote:?} through {through}")
        });
        if wrote.is_ok_and(|wrote| wrote != count) {
            world.violate("posix", format!("a write of {count} bytes wrote {wrote:?}"));
        }
    });
    if outcome == Outcome::Done { Next::Go } else { Next::Close }
}

async fn truncate(program: &mut Program, open: &Open) -> Next {
    let sectors = match program.below(4) {
        0 => 0,
        1 => program.geometry.chunk_start(&mut program.rng),
        2 => program.geometry.sector(&mut program.rng) / BLOCK_SECTORS * BLOCK_SECTORS,
        _ => program.geometry.sector(&mut program.rng),
    };
    let (actor, file) = (program.actor, open.file);
    let record = program.shared.act(|world| {
        world.note([43, sectors, 0], || format!("{actor:?} truncates {file:?} to {sectors}"));
        world.history.write(actor, file, Stamp::ZERO, sectors, program.geometry.file_sectors())
    });
    let set = SetAttrs { size: Some(sectors * SECTOR_U64), ..SetAttrs::default() };
    let truncation = program.client.setattr(open.ino, Some(&open.handle), set, ROOT).await;
    // A truncation whose outcome is unknown fails.
    let outcome = open.judge(program, "truncation", &truncation, Some(open.session));
    program.shared.act(|world| {
        world.operations += 1;
        world.history.write_returned(record, outcome, true);
        world.note([44, sectors, 0], || {
            format!("{actor:?} truncated {file:?} to {sectors}: {:?}", truncation.as_ref().err())
        });
    });
    if outcome == Outcome::Done { Next::Go } else { Next::Close }
}

/// Zeroes a range, often of whole chunks, and sometimes extends the file to the range's end.
async fn punch(program: &mut Program, open: &Open) -> Next {
    let (first, len) = match program.below(5) {
        // Up to the end of the file, which may be in the middle of a chunk.
        0 => (program.geometry.chunk_start(&mut program.rng), program.geometry.file_sectors()),
        1 => (program.geometry.chunk_start(&mut program.rng), program.geometry.chunk_sectors()),
        _ => program.geometry.range(&mut program.rng),
    };
    let len = len.min(program.geometry.file_sectors() - first);
    let grows = program.below(4) == 0;
    let (actor, file) = (program.actor, open.file);
    let record = program.shared.act(|world| {
        world.note([49, first, len], || format!("{actor:?} punches {file:?} at {first}+{len} grows {grows}"));
        world.history.hole(actor, file, first, first + len, grows)
    });
    let (offset, bytes) = (first * SECTOR_U64, len * SECTOR_U64);
    open.unflushed.store(true, Ordering::Relaxed);
    let began_in = program.client.session();
    let mut done = program.client.punch(&open.handle, offset, bytes).await;
    if grows && done.is_ok() {
        done = program.client.extend(&open.handle, offset + bytes).await;
    }
    // Like a write-through, a punch is not repeated if its session ends while its zeros are on their way.
    let session = if open.handle.is_stale() { open.session } else { began_in };
    let outcome = open.judge(program, "punch", &done, Some(session));
    program.shared.act(|world| {
        world.operations += 1;
        // Zeros are not buffered.
        world.history.write_returned(record, outcome, true);
        world.note([52, first, len], || format!("{actor:?} punched {file:?} at {first}+{len}: {done:?}"));
    });
    if outcome == Outcome::Done { Next::Go } else { Next::Close }
}

/// Flushes the handle and ignores the result, as happens when a child process closes its inherited descriptors.
async fn unchecked_close(program: &mut Program, open: &Open) -> Next {
    let (actor, file) = (program.actor, open.file);
    let closed = program.client.flush(&open.handle).await;
    program.shared.act(|world| {
        world.operations += 1;
        world.note([53, 0, 0], || format!("a copy of {actor:?}'s {file:?} is closed: {closed:?}"));
    });
    Next::Go
}

async fn flush(program: &mut Program, open: &Open, kind: FlushKind) -> Next {
    let (actor, file) = (program.actor, open.file);
    let record = program.shared.act(|world| {
        world.note([45, 0, 0], || format!("{actor:?} begins {kind:?} of {file:?}"));
        world.history.flush(actor, file, kind)
    });
    let done = match kind {
        FlushKind::Close => program.client.flush(&open.handle).await,
        FlushKind::Fsync => {
            let datasync = program.rng.coin();
            program.client.fsync(&open.handle, datasync).await
        }
    };
    // A flush also reports writes that other handles lost.
    let outcome = open.judge(program, "flush", &done, Some(open.session));
    if outcome == Outcome::Done && !open.handle.is_stale() {
        open.unflushed.store(false, Ordering::Relaxed);
    }
    program.shared.act(|world| {
        world.operations += 1;
        world.history.flush_returned(record, outcome);
        world.note([46, 0, 0], || format!("{actor:?} {kind:?} of {file:?}: {done:?}"));
    });
    if outcome == Outcome::Done { Next::Go } else { Next::Close }
}

/// Parses the data of a read, one entry per sector. Sectors beyond the end of the file count as zeros.
pub(in crate::sim) fn found_in(bytes: &[u8], file: FileNum, first: u64, count: u64) -> Vec<Found> {
    let mut found: Vec<Found> = Vec::new();
    let (sectors, rest) = bytes.as_chunks::<SECTOR>();
    for (sector, bytes) in (first..).zip(sectors) {
        found.push(parse_sector(bytes, file, sector));
    }
    if !rest.is_empty() {
        found.push(Found::Garbage);
    }
    found.resize(usize::try_from(count).unwrap_or(0), Found::Stamp(Stamp::ZERO));
    found
}

async fn read(program: &mut Program, open: &Open) -> Next {
    let backfill = program.backfill().filter(|backfill| backfill.ino == open.ino);
    let chunk_sectors = program.geometry.chunk_sectors();
    let (first, count) = match backfill {
        Some(backfill) => {
            let within = (program.geometry.sector(&mut program.rng) % chunk_sectors).min(chunk_sectors - 16);
            (backfill.index.0 * chunk_sectors + within, 1 + program.below(16))
        }
        None => program.geometry.range(&mut program.rng),
    };
    let (actor, file) = (program.actor, open.file);
    let index = ChunkIndex(first / chunk_sectors);
    let (invoke, met): (Tick, bool) = program.shared.act(|world| {
        world.note([47, first, count], || format!("{actor:?} reads {file:?} at {first}+{count}"));
        (world.history.tick(), world.backfills.is_copying(open.ino, index))
    });
    let len = u32::try_from(count * SECTOR_U64).unwrap_or(u32::MAX);
    let before = program.client.cache_state(open.ino);
    let read = program.client.read(&open.handle, first * SECTOR_U64, len).await;
    open.outcome_of(program, "read", &read);
    let cached = before != CacheState::Shared || program.client.cache_state(open.ino) != CacheState::Shared;
    program.shared.act(|world| {
        world.operations += 1;
        world.backfills.met += u64::from(met || world.backfills.is_copying(open.ino, index));
        let sum = read.as_ref().map_or(0, |bytes| bytes.len() as u64);
        world.note([48, first, sum], || match &read {
            Ok(bytes) => {
                format!("{actor:?} read {file:?} at {first}: {}", brief(&found_in(bytes, file, first, count)))
            }
            Err(error) => format!("{actor:?} read {file:?} at {first}: {error:?}"),
        });
        if let Ok(bytes) = &read {
            world.history.read(actor, file, first, found_in(bytes, file, first, count), invoke, cached);
        }
    });
    Next::Go
}

/// Formats runs of equal stamps for the trace.
pub(in crate::sim) fn brief(found: &[Found]) -> String {
    let runs = found.chunk_by(|a, b| a == b).map(|run| match run[0] {
        Found::Stamp(stamp) => format!("{}x{}", stamp.0, run.len()),
        Found::Garbage => format!("GARBAGEx{}", run.len()),
    });
    runs.collect::<Vec<_>>().join(" ")
}

pub(super) async fn close(program: &mut Program, open: Open) {
    flush(program, &open, FlushKind::Close).await;
    program.release(open.handle);
}
