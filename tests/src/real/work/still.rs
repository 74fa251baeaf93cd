//! A program that reads idle files, bypassing the kernel's cache. Its latency shows how long no server could serve a
//! read.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

use rustix::fs::{Advice, fadvise};

use super::{Kind, Program, offset_of, path_of};
use crate::model::stamp::{Found, SECTOR, Stamp, fill, parse_sector};
use crate::model::{FileNum, Violation};

/// The same size as the files that are written.
const SECTORS: u64 = 384;
const AT_ONCE: u64 = 16;
/// A stamp that no recorded write has.
const STAMP: Stamp = Stamp(u64::MAX);

/// Creates, writes and syncs an idle file.
///
/// # Errors
/// When a call on the mount fails.
pub fn write_idle(mount: &Path, file: FileNum) -> anyhow::Result<()> {
    let handle = File::create_new(path_of(mount, file))?;
    handle.write_all_at(&fill(STAMP, file, 0, SECTORS), offset_of(file, 0))?;
    Ok(handle.sync_all()?)
}

pub(super) fn run(mut program: Program) {
    while !program.shared.is_quiet() {
        step(&mut program);
        program.pause();
    }
}

fn step(program: &mut Program) {
    let at = usize::try_from(program.rng.below(program.files.len() as u64)).unwrap_or(0);
    let Some(file) = program.files.get(at).map(|file| file.num) else { return };
    let first = program.rng.below(SECTORS / AT_ONCE) * AT_ONCE;
    let path = path_of(&program.mount, file);
    let mut bytes = [0; SECTOR * 16];
    let what = format!("reads {file:?} at {first}, which nobody writes");
    let read = program.shared.call(program.actor, Kind::Idle, what, || {
        let handle = File::open(path)?;
        fadvise(&handle, 0, None, Advice::DontNeed)?;
        handle.read_exact_at(&mut bytes, offset_of(file, first))
    });
    let right = |(sector, bytes): (u64, &[u8])| parse_sector(bytes, file, sector) == Found::Stamp(STAMP);
    if read.is_ok() && !(first..).zip(bytes.chunks(SECTOR)).all(right) {
        let what = format!("{:?} read {file:?} at {first}: other bytes than were synced", program.actor);
        program.shared.record().violations.push(Violation::new("durable", None, what));
    }
}
