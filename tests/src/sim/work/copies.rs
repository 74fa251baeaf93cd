//! A program that copies, writes and truncates its own files, and tracks their expected contents. Two files that share
//! chunks must stay independent, whichever is written, truncated or removed first.
//!
//! Every change is synced, so it must survive later faults. After a failed change, the file's contents are unknown, and
//! a new file replaces it.

use std::future::pending;

use bytes::Bytes;
use dfs_client::{Error, FileHandle, Result, SetAttrs};
use dfs_proto::ids::Ino;

use super::{BOTH, Program, READ, ROOT};

const FILES: usize = 3;
const WRITE_MAX: u64 = 40_000;
const IDLE_US: u64 = 3_000_000;

/// A file and its expected contents.
#[derive(Debug)]
struct TrackedFile {
    name: String,
    ino: Ino,
    bytes: Vec<u8>,
}

#[derive(Clone, Copy, Debug)]
enum Change {
    Write,
    Truncate,
    Punch,
    /// Copies another file, from the offset `from` to its end, to the offset `to`.
    Copy {
        from: u64,
        to: u64,
    },
    Remove,
}

/// Returns the size limit of the files: three requests. Copies make files dense, so longer ones would be slow.
fn size_max(program: &Program) -> u64 {
    3 * program.geometry.request_bytes()
}

pub(super) async fn run(mut program: Program) {
    let mut files: [Option<TrackedFile>; FILES] = [None, None, None];
    let mut created = 0;
    while !program.is_quiet() {
        let at = usize::try_from(program.below(FILES as u64)).unwrap_or(0);
        if files[at].is_none() {
            created += 1;
            files[at] = create(&program, created).await;
        } else if program.below(2) == 0 {
            verify(&program, files[at].as_ref()).await;
        } else {
            change(&mut program, &mut files, at).await;
        }
        program.pause().await;
        if program.below(3) == 0 {
            // Chunks can be shared only after they have been idle for a while.
            let us = program.below(IDLE_US);
            program.shared.sleep_us(us).await;
        }
    }
}

async fn create(program: &Program, number: u64) -> Option<TrackedFile> {
    let name = format!("copy-{}-{}-{number}", program.actor.client, program.actor.stream);
    let created = program.client.create(Ino::ROOT, name.as_bytes(), 0o644, BOTH, true, false, ROOT).await;
    let (attr, handle) = created.ok()?;
    program.release(handle);
    Some(TrackedFile { name, ino: attr.ino, bytes: Vec::new() })
}

async fn change(program: &mut Program, files: &mut [Option<TrackedFile>; FILES], at: usize) {
    let from = (at + 1 + usize::try_from(program.below(2)).unwrap_or(0)) % FILES;
    let what = match program.below(12) {
        0..3 => Change::Write,
        3 => Change::Truncate,
        4 => Change::Remove,
        10.. => Change::Punch,
        // Random offsets are not chunk-aligned, so this copy shares no chunks.
        5..7 => Change::Copy {
            from: program.below(program.geometry.request_bytes()),
            to: program.below(WRITE_MAX),
        },
        _ => {
            let boundary = program.below(2) * u64::from(program.geometry.chunk_size.bytes());
            let boundary = if boundary < size_max(program) { boundary } else { 0 };
            Change::Copy { from: boundary, to: boundary }
        }
    };
    let Some(mut file) = files[at].take() else { return };
    let tails_lost = program.shared.act(|world| world.tails_lost);
    let source = files[from].as_ref();
    let session = program.client.session();
    let done = perform(program, &mut file, source, what).await;
    program.judge("change of a copy", &done, Some(session));
    let known = program.shared.act(|world| {
        world.operations += 1;
        world.note([70, file.ino.0, u64::from(done.is_ok())], || format!("{} {what:?}: {done:?}", file.name));
        // A lost log tail may have undone the change, even though the sync after it succeeded.
        world.tails_lost == tails_lost
    });
    files[at] = matches!(done, Ok(true)).then_some(file).filter(|_| known);
}

/// Applies and syncs a change. Returns whether the file still exists.
async fn perform(
    program: &mut Program,
    file: &mut TrackedFile,
    source: Option<&TrackedFile>,
    what: Change,
) -> Result<bool> {
    let client = program.client.clone();
    if matches!(what, Change::Remove) {
        client.unlink(Ino::ROOT, file.name.as_bytes(), ROOT).await?;
        return Ok(false);
    }
    let handle = client.open(file.ino, BOTH, false, ROOT).await?;
    let changed = match what {
        Change::Write => write(program, file, &handle).await,
        Change::Punch => punch(program, file, &handle).await,
        Change::Truncate => truncate(program, file, &handle).await,
        Change::Copy { from, to } => match source {
            Some(source) => copy(program, file, &handle, source, (from, to)).await,
            None => Ok(()),
        },
        Change::Remove => Ok(()),
    };
    let synced = match changed {
        Ok(()) => client.fsync(&handle, false).await,
        Err(error) => Err(error),
    };
    program.release(handle);
    synced.map(|()| true)
}

async fn write(program: &mut Program, file: &mut TrackedFile, handle: &FileHandle) -> Result<()> {
    let offset = program.below(size_max(program) - WRITE_MAX);
    let len = 1 + program.below(WRITE_MAX);
    let seed = program.below(251);
    let bytes: Vec<u8> = (0..len).map(|at| u8::try_from((at / 512 + seed) % 251).unwrap_or(0)).collect();
    program.client.write(handle, offset, Bytes::from(bytes.clone()), false).await?;
    overlay(&mut file.bytes, offset, &bytes);
    Ok(())
}

async fn truncate(program: &mut Program, file: &mut TrackedFile, handle: &FileHandle) -> Result<()> {
    let size = program.below(size_max(program));
    let set = SetAttrs { size: Some(size), ..SetAttrs::default() };
    program.client.setattr(file.ino, Some(handle), set, ROOT).await?;
    file.bytes.resize(usize::try_from(size).map_err(|_| Error::TooBig)?, 0);
    Ok(())
}

async fn punch(program: &mut Program, file: &mut TrackedFile, handle: &FileHandle) -> Result<()> {
    let size = file.bytes.len() as u64;
    let (offset, len) = (program.below(size), 1 + program.below(size));
    program.client.punch(handle, offset, len).await?;
    let within = usize::try_from(len.min(size - offset)).map_err(|_| Error::TooBig)?;
    overlay(&mut file.bytes, offset, &vec![0; within]);
    Ok(())
}

async fn copy(
    program: &Program,
    file: &mut TrackedFile,
    handle: &FileHandle,
    source: &TrackedFile,
    (start, to): (u64, u64),
) -> Result<()> {
    let client = &program.client;
    let from = client.open(source.ino, READ, false, ROOT).await?;
    let (mut at, most) = (0, size_max(program).saturating_sub(to));
    let copied = loop {
        let len = (most - at).min(program.geometry.chunk_size.bytes().into());
        match client.copy((&from, start + at), (handle, to + at), len, &mut pending::<()>()).await {
            Ok(0) => break Ok(()),
            Ok(more) => at += more,
            Err(error) => break Err(error),
        }
    };
    program.release(from);
    copied?;
    let start = usize::try_from(start).map_err(|_| Error::TooBig)?;
    if let Some(bytes) = source.bytes.get(start..).filter(|bytes| !bytes.is_empty()) {
        overlay(&mut file.bytes, to, &bytes[..bytes.len().min(usize::try_from(most).unwrap_or(0))]);
    }
    Ok(())
}

fn overlay(onto: &mut Vec<u8>, offset: u64, bytes: &[u8]) {
    let start = usize::try_from(offset).unwrap_or(usize::MAX);
    let end = start.saturating_add(bytes.len());
    onto.resize(onto.len().max(end), 0);
    onto[start..end].copy_from_slice(bytes);
}

async fn verify(program: &Program, file: Option<&TrackedFile>) {
    let Some(TrackedFile { name, ino, bytes }) = file else { return };
    let Ok(handle) = program.client.open(*ino, READ, false, ROOT).await else { return };
    // Read one extra byte, to check the file's size.
    let len = u32::try_from(bytes.len()).unwrap_or(u32::MAX).saturating_add(1);
    let session = program.client.session();
    let found = program.client.read(&handle, 0, len).await;
    program.judge("read of a copy", &found, Some(session));
    program.release(handle);
    program.shared.act(|world| {
        world.operations += 1;
        let Ok(found) = found else { return };
        world.note([71, ino.0, found.len() as u64], || format!("{name} has {} bytes", found.len()));
        if found[..] != bytes[..] {
            let at = found.iter().zip(bytes).position(|(found, expected)| found != expected);
            let what = match at {
                Some(at) => format!("{name} has {} at {at}, and {} was written", found[at], bytes[at]),
                None => format!("{name} has {} bytes of {}", found.len(), bytes.len()),
            };
            world.violate("copy", what);
        }
    });
}
