//! A program that acquires, waits for and releases locks, and its oracle: two programs never hold
//! conflicting locks. A client whose session has expired holds no locks, and can tell that by its own clock.
//!
//! It locks the shared data files, and files of its own. Those are often open on one client only, whose locks are then local.

use std::time::Duration;

use dfs_client::{Client, Error, FileHandle, LockAsk};
use dfs_proto::ids::Ino;
use dfs_proto::locks::{LockClass, LockKind, Range};

use super::super::client::SimNet;
use super::super::fabric::Node;
use super::{BOTH, Program, READ, ROOT};
use crate::model::Actor;

const BYTES: u64 = 6;
const LOCK_FILES: [&[u8]; 2] = [b"lock-0", b"lock-1"];

/// A granted lock.
#[derive(Clone, Debug)]
pub(in crate::sim) struct Holder {
    actor: Actor,
    file: Ino,
    range: Range,
    kind: LockKind,
    class: LockClass,
    node: Node,
    client: Client<SimNet>,
    handle: FileHandle,
}

impl Holder {
    fn conflicts_with(&self, other: &Holder) -> bool {
        let strict = self.kind == LockKind::Write || other.kind == LockKind::Write;
        self.class == other.class
            && self.actor != other.actor
            && self.file == other.file
            && self.range.overlaps(other.range)
            && strict
    }

    /// Returns whether the holder may still rely on its lock.
    fn is_valid(&self) -> bool {
        !self.handle.is_stale() && !self.client.lease_left().is_zero()
    }
}

pub(super) async fn run(mut program: Program, node: Node) {
    while !program.is_quiet() {
        if let Some((file, handle)) = open(&mut program).await {
            for _ in 0..=program.below(5) {
                if program.is_quiet() || !step(&mut program, node, file, &handle).await {
                    break;
                }
                program.pause().await;
            }
            close(&program, handle).await;
        }
        program.pause().await;
    }
}

/// Closes a handle, which releases all its locks.
pub(super) async fn close(program: &Program, handle: FileHandle) {
    for class in [LockClass::Fcntl, LockClass::Flock] {
        record_release(program, class, Range::ALL);
    }
    program.client.announce_close(&handle).await;
    program.release(handle);
}

/// Records that the program holds its locks through a new client.
pub(super) fn inherit(program: &Program, handle: &FileHandle) {
    program.shared.act(|world| {
        for holder in world.locks.iter_mut().filter(|holder| holder.actor == program.actor) {
            (holder.client, holder.handle) = (program.client.clone(), handle.clone());
        }
    });
}

/// Creates the files that only lock programs open. The caller syncs the root.
pub(super) async fn create_files(client: &Client<SimNet>) -> Option<()> {
    for name in LOCK_FILES {
        client.release(client.create(Ino::ROOT, name, 0o644, BOTH, false, false, ROOT).await.ok()?.1);
    }
    Some(())
}

pub(super) async fn open(program: &mut Program) -> Option<(Ino, FileHandle)> {
    let (ino, access) = if program.below(2) == 0 {
        let files = program.shared.act(|world| world.files.clone());
        let at = usize::try_from(program.below(files.len() as u64)).unwrap_or(0);
        (files.get(at)?.1, READ)
    } else {
        let name = LOCK_FILES[usize::from(program.rng.coin())];
        let access = if program.below(4) == 0 { READ } else { BOTH };
        (program.client.lookup(Ino::ROOT, name, ROOT).await.ok()?.ino, access)
    };
    Some((ino, program.client.open(ino, access, false, ROOT).await.ok()?))
}

/// Runs one lock or unlock. Returns whether the handle is still usable.
pub(super) async fn step(program: &mut Program, node: Node, file: Ino, handle: &FileHandle) -> bool {
    let start = program.below(BYTES);
    let is_flock = program.below(3) == 0;
    let (class, range) = if is_flock {
        (LockClass::Flock, Range::ALL)
    } else {
        (LockClass::Fcntl, Range { start, end: start + program.below(BYTES - start) })
    };
    let kind = if program.below(2) == 0 { LockKind::Read } else { LockKind::Write };
    let actor = program.actor;
    let owner = u64::from(actor.stream);
    if program.below(3) == 0 {
        record_release(program, class, range);
        let unlocked = if is_flock {
            program.client.funlock(handle).await
        } else {
            program.client.unlock(handle, owner, range).await
        };
        note(program, || format!("{actor:?} unlocks {range:?} of {file:?}: {unlocked:?}"));
        return unlocked.is_ok();
    }
    // A downgrade, and any flock conversion, can release the old lock before the call returns.
    if kind == LockKind::Read || is_flock {
        record_release(program, class, range);
    }
    let request = LockAsk { owner, pid: class.tag(1), range, kind };
    let timeout = Duration::from_micros(20_000 + program.below(3_000_000));
    let interrupted = if program.below(2) == 0 { Some(tokio::time::sleep(timeout)) } else { None };
    let locked = if is_flock {
        program.client.flock(handle, 1, kind, interrupted).await
    } else {
        program.client.lock(handle, request, interrupted).await
    };
    note(program, || format!("{actor:?} locks {range:?} of {file:?} {kind:?}: {locked:?}"));
    match locked {
        Ok(()) => {
            let client = program.client.clone();
            record_grant(
                program,
                Holder { actor, file, range, kind, class, node, client, handle: handle.clone() },
            );
            if is_flock {
                check_independence(program, handle, request).await;
            }
            true
        }
        Err(error) => matches!(error, Error::Locked | Error::Deadlock | Error::Interrupted),
    }
}

/// Takes an fcntl lock on a byte that only this program uses, while it holds a flock.
async fn check_independence(program: &Program, handle: &FileHandle, request: LockAsk) {
    let actor = program.actor;
    let byte = 2 * BYTES + (u64::from(actor.client) << 8) + u64::from(actor.stream);
    let range = Range { start: byte, end: byte };
    // A read lock, because an evicted session of this client may still hold the byte.
    let request = LockAsk { pid: LockClass::Fcntl.tag(1), range, kind: LockKind::Read, ..request };
    if program.client.lock(handle, request, None::<std::future::Pending<()>>).await == Err(Error::Locked) {
        program.shared.act(|world| world.violate("lock", format!("a flock blocks {actor:?}'s fcntl lock")));
    }
}

fn note(program: &Program, what: impl FnOnce() -> String) {
    program.shared.act(|world| {
        world.operations += 1;
        world.note([50, u64::from(program.actor.client), u64::from(program.actor.stream)], what);
    });
}

/// Records that the program no longer holds any lock that overlaps the range.
fn record_release(program: &Program, class: LockClass, range: Range) {
    let actor = program.actor;
    program.shared.act(|world| {
        world
            .locks
            .retain(|holder| holder.actor != actor || holder.class != class || !holder.range.overlaps(range));
    });
}

fn record_grant(program: &Program, new: Holder) {
    let others = program.shared.act(|world| {
        let others: Vec<Holder> =
            world.locks.iter().filter(|holder| holder.conflicts_with(&new)).cloned().collect();
        others.into_iter().filter(|holder| world.is_alive(holder.node)).collect::<Vec<_>>()
    });
    // `Holder::is_valid` reads its clock through the world, so it must run outside `act`.
    let other = others.into_iter().find(Holder::is_valid).filter(|_| new.is_valid());
    program.shared.act(|world| {
        if let Some(Holder { actor, range, kind, .. }) = other {
            world.violate(
                "lock",
                format!(
                    "{:?} has {:?} of {:?} {:?}, and {actor:?} has {range:?} {kind:?}",
                    new.actor, new.range, new.file, new.kind
                ),
            );
        }
        world.locks.push(new);
    });
}
