//! Shorthands for the namespace tests.

use dfs_master::core::state::State;
use dfs_master::core::state::checkpoint::{CheckpointDecoder, StateCheckpoint};
use dfs_master::core::state::command::{Command, CommandResult, Record};
use dfs_master::core::state::namespace::{Caller, Namespace, RootSpec};
use dfs_master::core::state::ops::{Create, Mkdir, NsCommand, NsOutcome, Setattr, TruncateBy};
use dfs_master::wal::ConfState;
use dfs_proto::ids::Ino;
use dfs_proto::ids::{ClusterId, Generation, LogIndex};
use dfs_proto::meta::Attr;
use dfs_proto::status::Status;
use dfs_proto::units::{ChunkSize, Timespec};

pub(crate) const CHUNK: u64 = 64 << 10;

pub(crate) fn at(sec: i64) -> Timespec {
    Timespec { sec, nsec: 5 }
}

pub(crate) fn root() -> Caller {
    Caller { uid: 0, gid: 0, groups: Some(Vec::new()) }
}

pub(crate) fn user(uid: u32, groups: &[u32]) -> Caller {
    Caller { uid, gid: uid, groups: Some(groups.to_vec()) }
}

/// Returns a namespace with small chunks and a world-writable root.
pub(crate) fn fresh() -> Namespace {
    let chunk_size = ChunkSize::try_from(u32::try_from(CHUNK).unwrap()).unwrap();
    Namespace::new(chunk_size, RootSpec { uid: 0, gid: 0, mode: 0o777, now: at(1) })
}

pub(crate) fn create(parent: Ino, name: &str, mode: u16, by: Caller) -> NsCommand {
    NsCommand::Create(Create {
        parent,
        name: name.as_bytes().to_vec().into(),
        mode: mode.into(),
        now: at(10),
        by,
    })
}

pub(crate) fn mkdir(parent: Ino, name: &str, mode: u16, by: Caller) -> NsCommand {
    NsCommand::Mkdir(Mkdir {
        parent,
        name: name.as_bytes().to_vec().into(),
        mode: mode.into(),
        now: at(10),
        by,
    })
}

/// Returns a request that changes nothing until its fields are set.
pub(crate) fn setattr(ino: Ino, by: Caller) -> Setattr {
    Setattr { ino, mode: None, uid: None, gid: None, atime: None, mtime: None, now: at(20), by }
}

pub(crate) fn by_path(caller: Caller) -> TruncateBy {
    TruncateBy { caller, by_handle: false }
}

/// Applies a command that returns attributes.
pub(crate) fn attr(ns: &mut Namespace, command: &NsCommand) -> Result<Attr, Status> {
    match ns.apply(command)? {
        NsOutcome::Attr(attr) => Ok(attr),
        other => panic!("no attributes but {other:?}"),
    }
}

/// Returns a cluster's state after its first record.
pub(crate) fn genesis() -> State {
    let (mut state, chunk_size) = (State::empty(), fresh().chunk_size());
    log(
        &mut state,
        Command::Genesis { cluster: ClusterId(1), generation: Generation(1), chunk_size, goal: 1 },
    );
    state
}

/// Applies the next record.
pub(crate) fn log(state: &mut State, command: Command) -> CommandResult {
    state.apply(LogIndex(state.applied.0 + 1), &Record { origin: None, wall: at(1), command }).result
}

/// Returns the state as a master loads it from a checkpoint.
pub(crate) fn reloaded(state: &State) -> State {
    let image = StateCheckpoint::new(state.clone(), ConfState::default());
    let mut reader = CheckpointDecoder::new(&image.sections()).unwrap();
    image.write(&mut |section, block| reader.block(section, block)).unwrap();
    reader.finish().unwrap().into_state()
}

/// Returns a hash of the namespace's encoding.
pub(crate) fn state_hash(ns: &Namespace) -> u128 {
    let mut hash = xxhash_rust::xxh3::Xxh3::new();
    ns.write_sections(&mut |block| {
        hash.update(&(block.len() as u64).to_le_bytes());
        hash.update(block);
    });
    hash.digest128()
}
