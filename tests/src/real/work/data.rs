//! A program that writes, reads, truncates, punches and syncs files, as the simulator's does, with one descriptor at a time.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use rustix::fs::{FallocateFlags, fallocate};

use super::{Kind, PACKED_BYTES, Program, Shared, WorkFile, bytes_of, close, offset_of, path_of};
use crate::model::history::{FlushKind, Outcome};
use crate::model::stamp::{Found, SECTOR, Stamp, fill, parse_sector};
use crate::model::{Actor, FileNum};

/// The boundaries of chunks and the limit of packs lie at multiples of this.
const THIRD_SECTORS: u64 = PACKED_BYTES / SECTOR as u64;
/// The number of sectors that the workload uses in each file.
pub const FILE_SECTORS: u64 = 3 * THIRD_SECTORS;
const BLOCK_SECTORS: u64 = 8;

/// An open file of a program.
struct Open {
    file: WorkFile,
    handle: File,
    writable: bool,
}

/// Whether the program keeps using the descriptor.
#[derive(PartialEq, Eq)]
enum Next {
    Go,
    /// A call failed, so the descriptor is closed.
    Close,
}

pub(super) fn run(mut program: Program) {
    while !program.shared.is_quiet() {
        if let Some(open) = open(&mut program) {
            let count = 1 + program.rng.below(12);
            for _ in 0..count {
                if program.shared.is_quiet() || step(&mut program, &open) == Next::Close {
                    break;
                }
                program.pause();
            }
            let file = open.file.num;
            flushed(&program, file, FlushKind::Close, || close(open.handle));
        }
        program.pause();
    }
}

fn open(program: &mut Program) -> Option<Open> {
    let at = usize::try_from(program.rng.below(program.files.len() as u64)).unwrap_or(0);
    let file = *program.files.get(at)?;
    let writable = program.rng.below(4) > 0;
    let truncate = writable && program.rng.below(24) == 0 && may_make_hole(program);
    let actor = program.actor;
    let truncation = truncate
        .then(|| program.shared.record().history.write(actor, file.num, Stamp::ZERO, 0, FILE_SECTORS));
    let path = path_of(&program.mount, file.num);
    let what = format!("opens {:?} write {writable} truncate {truncate}", file.num);
    let opened = program.shared.call(actor, Kind::Name, what, || {
        OpenOptions::new().read(true).write(writable).truncate(truncate).open(path)
    });
    let mut record = program.shared.record();
    if let Some(truncation) = truncation {
        record.history.write_returned(truncation, outcome_of(&opened), true);
    }
    if opened.is_ok() {
        record.history.opened(actor, file.num);
    }
    Some(Open { file, handle: opened.ok()?, writable })
}

fn outcome_of<T>(result: &io::Result<T>) -> Outcome {
    if result.is_ok() { Outcome::Done } else { Outcome::Failed }
}

fn may_make_hole(program: &mut Program) -> bool {
    program.rng.below(program.shared.record().history.content().hole_rarity()) == 0
}

fn step(program: &mut Program, open: &Open) -> Next {
    let (file, handle) = (open.file.num, &open.handle);
    match program.rng.below(20) {
        0..9 if open.writable => write(program, open),
        9 if open.writable && may_make_hole(program) => truncate(program, open),
        10 if open.writable => flushed(program, file, FlushKind::Fsync, || handle.sync_data()),
        11 if open.writable => flushed(program, file, FlushKind::Fsync, || handle.sync_all()),
        13 if open.writable && may_make_hole(program) => punch(program, open),
        // Closing any descriptor of a file flushes it.
        12 if open.writable => flushed(program, file, FlushKind::Close, || close(handle.try_clone()?)),
        _ => {
            let range = draw_range(program);
            // A failed read tells the model nothing.
            drop(read_at(&program.shared, program.actor, handle, file, range));
            Next::Go
        }
    }
}

/// Draws the first sector and the length of a call. Most cover whole blocks, as page-based applications do.
fn draw_range(program: &mut Program) -> (u64, u64) {
    let (most, rng) = (FILE_SECTORS, &mut program.rng);
    let (first, len) = match rng.below(10) {
        0 => (rng.below(most), 1 + rng.below(20)),
        1 => (rng.below(most / BLOCK_SECTORS) * BLOCK_SECTORS, 8 + rng.below(most / 2)),
        _ => (rng.below(most / BLOCK_SECTORS) * BLOCK_SECTORS, BLOCK_SECTORS * (1 + rng.below(4))),
    };
    (first, len.min(most - first))
}

fn write(program: &mut Program, open: &Open) -> Next {
    let range = draw_range(program);
    let (actor, file) = (program.actor, open.file);
    let (written, stamp, (first, len)) =
        program.shared.record().history.draw_write(&mut program.rng, actor, file.num, range);
    let bytes = fill(stamp, file.num, first, len);
    let what = format!("writes {stamp:?} to {:?} at {first}+{len}", file.num);
    let write = || open.handle.write_all_at(&bytes, offset_of(file.num, first));
    let outcome = outcome_of(&program.shared.call(actor, Kind::Write, what, write));
    program.shared.record().history.write_returned(written, outcome, file.through);
    if outcome == Outcome::Done { Next::Go } else { Next::Close }
}

/// Returns where a truncation or a punch begins. At sector 0 it includes the leading hole, and so whole chunks.
fn start_of(file: FileNum, sector: u64) -> u64 {
    if sector == 0 { 0 } else { offset_of(file, sector) }
}

fn truncate(program: &mut Program, open: &Open) -> Next {
    let rng = &mut program.rng;
    let sectors = match rng.below(4) {
        0 => 0,
        1 => rng.below(3) * THIRD_SECTORS,
        2 => rng.below(FILE_SECTORS / BLOCK_SECTORS) * BLOCK_SECTORS,
        _ => rng.below(FILE_SECTORS),
    };
    let (actor, file) = (program.actor, open.file.num);
    let truncation = program.shared.record().history.write(actor, file, Stamp::ZERO, sectors, FILE_SECTORS);
    let what = format!("truncates {file:?} to {sectors}");
    let set = program.shared.call(actor, Kind::Write, what, || open.handle.set_len(start_of(file, sectors)));
    let outcome = outcome_of(&set);
    program.shared.record().history.write_returned(truncation, outcome, true);
    if outcome == Outcome::Done { Next::Go } else { Next::Close }
}

/// Zeroes a range, often of whole chunks. Some calls may also extend the file.
fn punch(program: &mut Program, open: &Open) -> Next {
    let (first, len) = match program.rng.below(4) {
        0 => (program.rng.below(3) * THIRD_SECTORS, FILE_SECTORS),
        1 => (program.rng.below(3) * THIRD_SECTORS, THIRD_SECTORS),
        _ => draw_range(program),
    };
    let len = len.min(FILE_SECTORS - first);
    let grows = program.rng.below(4) == 0;
    let mode = if grows {
        FallocateFlags::ZERO_RANGE
    } else {
        FallocateFlags::PUNCH_HOLE.union(FallocateFlags::KEEP_SIZE)
    };
    let (actor, file) = (program.actor, open.file.num);
    let hole = program.shared.record().history.hole(actor, file, first, first + len, grows);
    let what = format!("punches {file:?} at {first}+{len} grows {grows}");
    let start = start_of(file, first);
    let punch = || Ok(fallocate(&open.handle, mode, start, offset_of(file, first + len) - start)?);
    let outcome = outcome_of(&program.shared.call(actor, Kind::Write, what, punch));
    // Zeros are not buffered.
    program.shared.record().history.write_returned(hole, outcome, true);
    if outcome == Outcome::Done { Next::Go } else { Next::Close }
}

fn flushed(
    program: &Program,
    file: FileNum,
    kind: FlushKind,
    flush: impl FnOnce() -> io::Result<()>,
) -> Next {
    let actor = program.actor;
    let begun = program.shared.record().history.flush(actor, file, kind);
    let done = program.shared.call(actor, Kind::Write, format!("{kind:?} of {file:?}"), flush);
    let mut record = program.shared.record();
    let outcome = if record.dying { Outcome::Failed } else { outcome_of(&done) };
    record.history.flush_returned(begun, outcome);
    drop(record);
    if outcome == Outcome::Done { Next::Go } else { Next::Close }
}

fn read_at(
    shared: &Shared,
    actor: Actor,
    handle: &File,
    file: FileNum,
    (first, count): (u64, u64),
) -> io::Result<(Vec<u8>, Vec<Found>)> {
    let invoke = shared.record().history.tick();
    let mut bytes = vec![0; usize::try_from(bytes_of(count)).unwrap_or(0)];
    let what = format!("reads {file:?} at {first}+{count}");
    let read = shared.call(actor, Kind::Read, what, || read_full(handle, &mut bytes, offset_of(file, first)));
    bytes.truncate(read?);
    let found = found_in(&bytes, file, first, count);
    // The kernel may have served it from its cache.
    shared.record().history.read(actor, file, first, found.clone(), invoke, true);
    Ok((bytes, found))
}

/// Reads until the buffer is full or the file ends.
fn read_full(file: &File, buf: &mut [u8], offset: u64) -> io::Result<usize> {
    let mut done = 0;
    while done < buf.len() {
        match file.read_at(&mut buf[done..], offset + done as u64)? {
            0 => break,
            n => done += n,
        }
    }
    Ok(done)
}

/// Parses the data of a read, one entry per sector. Sectors beyond the end of the file count as zeros.
fn found_in(bytes: &[u8], file: FileNum, first: u64, count: u64) -> Vec<Found> {
    let (sectors, rest) = bytes.as_chunks::<SECTOR>();
    let mut found: Vec<Found> =
        (first..).zip(sectors).map(|(sector, bytes)| parse_sector(bytes, file, sector)).collect();
    if !rest.is_empty() {
        found.push(Found::Garbage);
    }
    found.resize(usize::try_from(count).unwrap_or(0), Found::Stamp(Stamp::ZERO));
    found
}

/// Reads a whole file. Returns its bytes and their stamps.
///
/// # Errors
/// When the file cannot be opened or read.
pub fn read_whole(
    shared: &Shared,
    actor: Actor,
    mount: &Path,
    file: FileNum,
) -> io::Result<(Vec<u8>, Vec<Found>)> {
    let open = || OpenOptions::new().read(true).write(true).open(path_of(mount, file));
    let handle = shared.call(actor, Kind::Name, format!("opens {file:?}"), open)?;
    let read = read_at(shared, actor, &handle, file, (0, FILE_SECTORS))?;
    close(handle).map(|()| read)
}

/// Writes a file's data back and syncs it. The data is then durable, even if the client that wrote it never synced it.
///
/// After a client's crash, it first truncates the file to its own size. An extension in the next round could otherwise expose
/// uncommitted data of this one (`docs/reference/known-issues.md`).
///
/// # Errors
/// When the file cannot be opened, written or synced.
pub fn write_back(
    shared: &Shared,
    actor: Actor,
    mount: &Path,
    file: FileNum,
    bytes: &[u8],
) -> io::Result<()> {
    let has_lost_client = shared.record().has_lost_client;
    shared.call(actor, Kind::Write, format!("writes and syncs {file:?}"), || {
        let handle = OpenOptions::new().write(true).open(path_of(mount, file))?;
        if has_lost_client {
            handle.set_len(handle.metadata()?.len())?;
        }
        handle.write_all_at(bytes, offset_of(file, 0))?;
        handle.sync_all()?;
        close(handle)
    })
}
