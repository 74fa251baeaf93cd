//! A program that creates, renames, looks up and unlinks names in its own directory.

use dfs_client::{Error, Queueing};
use dfs_proto::ids::Ino;
use dfs_proto::meta::RenameMode;

use super::{BOTH, Program, ROOT};
use crate::model::names::{Directory, Name, NameOp, NameOutcome};

const NAMES: u64 = 5;

/// Returns the file name for a name of the model.
pub(in crate::sim) fn text(name: Name) -> String {
    format!("name-{name}")
}

pub(super) async fn run(mut program: Program) {
    let Some(home) = home(&mut program).await else { return };
    while !program.is_quiet() {
        step(&mut program, home).await;
        program.pause().await;
    }
}

/// Creates and syncs the program's directory.
async fn home(program: &mut Program) -> Option<Ino> {
    let name = format!("home-{}-{}", program.actor.client, program.actor.stream);
    while !program.is_quiet() {
        let created = match program.client.mkdir(Ino::ROOT, name.as_bytes(), 0o755, ROOT).await {
            Err(Error::Exists) => program.client.lookup(Ino::ROOT, name.as_bytes(), ROOT).await,
            other => other,
        };
        let root = program.client.opendir(Ino::ROOT);
        if let Ok(attr) = created
            && program.client.fsyncdir(&root).await.is_ok()
        {
            let actor = program.actor;
            program.shared.act(|world| {
                world.homes.insert(actor, attr.ino);
                let is_leased = program.queueing.is_some();
                world
                    .directories
                    .insert(actor, if is_leased { Directory::leased() } else { Directory::default() });
            });
            return Some(attr.ino);
        }
        program.pause().await;
    }
    None
}

async fn step(program: &mut Program, home: Ino) {
    let name = |program: &mut Program| Name::try_from(program.below(NAMES)).unwrap_or(0);
    let first = name(program);
    let op = match program.below(10) {
        0..4 => NameOp::Create(first),
        4..6 => NameOp::Unlink(first),
        6..8 => NameOp::Rename(first, name(program)),
        8 => return sync(program, home).await,
        _ => NameOp::Lookup(first),
    };
    let actor = program.actor;
    program.shared.act(|world| {
        world.history.tick();
        if let Some(directory) = world.directories.get_mut(&actor) {
            directory.begin(op);
        }
        world.note([50, u64::from(first), 0], || format!("{actor:?} begins {op:?}"));
    });
    let session = program.client.session();
    let result = match op {
        NameOp::Create(name) if program.below(3) == 0 => create_and_link(program, home, name).await,
        _ => perform(program, home, op).await,
    };
    if outcome_of(result).is_none() {
        program.judge("call on a name", &result, Some(session));
    }
    program.shared.act(|world| {
        world.operations += 1;
        world.note([51, u64::from(first), u64::from(result.is_ok())], || {
            format!("{actor:?} {op:?}: {result:?}")
        });
        world.note_lost_queues();
        let at = world.history.tick();
        let Some(directory) = world.directories.get_mut(&actor) else { return };
        let wrong = match outcome_of(result) {
            Some(outcome) => directory.check_outcome(at, op, outcome),
            None => {
                directory.unknown(op);
                None
            }
        };
        let is_barrier = matches!(op, NameOp::Rename(..)) && program.queueing == Some(Queueing::Changes);
        if is_barrier && result.is_ok() {
            directory.queue_drained(at);
        }
        if let Some(wrong) = wrong {
            world.violate(wrong.oracle, wrong.what);
        }
    });
}

async fn sync(program: &mut Program, home: Ino) {
    let began = program.shared.act(|world| world.history.tick());
    let session = program.client.session();
    let synced = program.client.fsyncdir(&program.client.opendir(home)).await;
    program.judge("fsync of a directory", &synced, Some(session));
    let actor = program.actor;
    program.shared.act(|world| {
        world.note([52, 0, 0], || format!("{actor:?} fsyncs its directory: {synced:?}"));
        world.note_lost_queues();
        if let (Ok(()), Some(directory)) = (synced, world.directories.get_mut(&actor)) {
            directory.synced(began);
        }
    });
}

/// Creates a name as O_TMPFILE and linkat(2) do. The file must outlive any fault that its session survives.
async fn create_and_link(program: &mut Program, home: Ino, name: Name) -> Result<Option<Ino>, Error> {
    let (attr, handle) = program.client.create_unnamed(home, 0o644, BOTH, ROOT).await?;
    program.pause().await;
    let linked = program.client.link_unnamed(attr.ino, home, text(name).as_bytes(), ROOT).await;
    program.release(handle);
    match linked {
        Ok(attr) => Ok(Some(attr.ino)),
        // The file is gone, which says nothing about the name and needs a cause.
        Err(Error::NotFound) => Err(Error::Stale),
        Err(error) => Err(error),
    }
}

async fn perform(program: &Program, home: Ino, op: NameOp) -> Result<Option<Ino>, Error> {
    let client = &program.client;
    match op {
        NameOp::Create(name) => {
            let created = client.create(home, text(name).as_bytes(), 0o644, BOTH, true, false, ROOT).await;
            let (attr, handle) = created?;
            program.release(handle);
            Ok(Some(attr.ino))
        }
        NameOp::Unlink(name) => client.unlink(home, text(name).as_bytes(), ROOT).await.map(|_| None),
        NameOp::Rename(from, to) => {
            let (from, to) = (text(from), text(to));
            let from = (home, from.as_bytes());
            client.rename(from, (home, to.as_bytes()), RenameMode::Replace, ROOT).await.map(|_| None)
        }
        NameOp::Lookup(name) => {
            client.lookup(home, text(name).as_bytes(), ROOT).await.map(|attr| Some(attr.ino))
        }
    }
}

/// Converts a result for the model. Returns `None` if the outcome is unknown.
pub(in crate::sim) fn outcome_of(result: Result<Option<Ino>, Error>) -> Option<NameOutcome> {
    match result {
        Ok(ino) => Some(NameOutcome::Done(ino.map(|ino| ino.0))),
        Err(Error::NotFound) => Some(NameOutcome::NotFound),
        Err(Error::Exists) => Some(NameOutcome::Exists),
        Err(_) => None,
    }
}
