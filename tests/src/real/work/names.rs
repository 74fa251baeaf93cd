//! A program that creates, renames, looks up and unlinks names in its own directory.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use super::{Kind, Program, Shared, close, home_of};
use crate::model::Actor;
use crate::model::names::{Name, NameOp, NameOutcome};
use crate::real::clock;

const NAMES: u8 = 5;

fn text(name: Name) -> String {
    format!("name-{name}")
}

pub(super) fn run(mut program: Program) {
    let home = home_of(&program.mount, program.actor);
    while !program.shared.is_quiet() {
        step(&mut program, &home);
        program.pause();
    }
}

fn step(program: &mut Program, home: &Path) {
    let name = |program: &mut Program| Name::try_from(program.rng.below(u64::from(NAMES))).unwrap_or(0);
    let first = name(program);
    let op = match program.rng.below(10) {
        0..4 => NameOp::Create(first),
        4..6 => NameOp::Unlink(first),
        6..8 => NameOp::Rename(first, name(program)),
        8 => return sync(&program.shared, program.actor, home),
        _ => NameOp::Lookup(first),
    };
    run_op(&program.shared, program.actor, program.actor, home, op);
}

/// Runs an operation and records it in the model of `owner`'s directory. Returns its result, if that is known.
fn run_op(shared: &Shared, actor: Actor, owner: Actor, home: &Path, op: NameOp) -> Option<NameOutcome> {
    // Use a descriptor: while the client is down, the path leads to the empty directory under the mount point.
    let opened =
        shared.call(actor, Kind::Name, format!("opens {}", home.display()), || File::open(home)).ok()?;
    let dir = PathBuf::from(format!("/proc/thread-self/fd/{}", opened.as_raw_fd()));
    {
        let mut record = shared.record();
        record.history.tick();
        if let Some(directory) = record.directories.get_mut(&owner) {
            directory.begin(op);
        }
    }
    let what = format!("{op:?} in {}", home.display());
    let outcome = outcome_of(&shared.call(actor, Kind::Name, what, || perform(&dir, op)));
    let mut record = shared.record();
    let at = record.history.tick();
    let may_be_cached = clock::now() < record.cached_until;
    let directory = record.directories.get_mut(&owner)?;
    let wrong = match outcome {
        Some(outcome) if may_be_cached => directory.check_cached_outcome(at, op, outcome),
        Some(outcome) => directory.check_outcome(at, op, outcome),
        None => {
            directory.unknown(op);
            None
        }
    };
    // The kernel answers a rename of a name to itself.
    if matches!((op, outcome), (NameOp::Rename(from, to), Some(NameOutcome::Done(_))) if from != to) {
        directory.queue_drained(at);
    }
    if let Some(mut wrong) = wrong {
        wrong.what = format!("{actor:?} in the directory of {owner:?}: {}", wrong.what);
        record.violations.push(wrong);
    }
    outcome
}

fn sync(shared: &Shared, actor: Actor, home: &Path) {
    let began = shared.record().history.tick();
    let what = format!("fsync of {}", home.display());
    let synced = shared.call(actor, Kind::Name, what, || File::open(home)?.sync_all());
    let mut record = shared.record();
    let counts = synced.is_ok() && !record.dying;
    if let (true, Some(directory)) = (counts, record.directories.get_mut(&actor)) {
        directory.synced(began);
    }
}

fn perform(dir: &Path, op: NameOp) -> io::Result<Option<u64>> {
    match op {
        NameOp::Create(name) => {
            let file = File::create_new(dir.join(text(name)))?;
            let ino = file.metadata()?.ino();
            // The file exists on the master once it is closed.
            close(file)?;
            Ok(Some(ino))
        }
        NameOp::Unlink(name) => fs::remove_file(dir.join(text(name))).map(|()| None),
        NameOp::Rename(from, to) => fs::rename(dir.join(text(from)), dir.join(text(to))).map(|()| None),
        NameOp::Lookup(name) => fs::metadata(dir.join(text(name))).map(|meta| Some(meta.ino())),
    }
}

/// Converts a result for the model. Returns `None` if the outcome is unknown.
fn outcome_of(result: &io::Result<Option<u64>>) -> Option<NameOutcome> {
    match result {
        Ok(ino) => Some(NameOutcome::Done(*ino)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Some(NameOutcome::NotFound),
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Some(NameOutcome::Exists),
        Err(_) => None,
    }
}

/// Syncs `owner`'s directory through this mount, then looks up all names. Returns those that exist.
///
/// # Errors
/// When a call fails with an unknown outcome.
pub fn look_up_all(
    shared: &Shared,
    actor: Actor,
    mount: &Path,
    owner: Actor,
) -> anyhow::Result<BTreeMap<Name, u64>> {
    let home = home_of(mount, owner);
    let what = format!("fsync of {}", home.display());
    shared.call(actor, Kind::Name, what, || File::open(&home)?.sync_all())?;
    let mut names = BTreeMap::new();
    for name in 0..NAMES {
        match run_op(shared, actor, owner, &home, NameOp::Lookup(name)) {
            Some(NameOutcome::Done(Some(ino))) => {
                names.insert(name, ino);
            }
            Some(NameOutcome::Done(None) | NameOutcome::NotFound | NameOutcome::Exists) => {}
            None => anyhow::bail!("looking up {} gets no answer", home.join(text(name)).display()),
        }
    }
    Ok(names)
}
