//! A job that appends to its log without flushing, and programs on other clients that follow the log or read it once.
//!
//! Each byte of a log is a function of its offset, and is never zero. A read must return those bytes, up to at least the length that the
//! job's returned writes had when it began. Only the end of the job's session excuses less.

use dfs_client::{CacheState, FileHandle, Result};
use dfs_proto::ids::{Ino, SessionId};

use super::{BOTH, Program, READ, ROOT};
use crate::sim::World;
use crate::sim::fabric::Node;

/// One job's log.
#[derive(Debug)]
pub(in crate::sim) struct Log {
    ino: Ino,
    client: u16,
    session: SessionId,
    /// The length after the last write that has returned.
    len: u64,
    /// The handles that are following it now.
    followers: u32,
    /// A call of the job has failed.
    has_failed: bool,
}

fn byte_at(ino: Ino, offset: u64) -> u8 {
    u8::try_from((ino.0 + offset + offset / 251) % 255).unwrap_or(0) + 1
}

/// Writes one log after another. A `soft` mount may abandon buffered writes without a call that fails.
pub(super) async fn write(mut program: Program) {
    while !program.is_quiet() && !program.soft {
        let name = format!("job-{}-{}", program.actor.client, program.rng.bits());
        let (client, session) = (program.client.clone(), program.client.session());
        let Ok((attr, file)) =
            client.create(Ino::ROOT, name.as_bytes(), 0o644, BOTH, true, false, ROOT).await
        else {
            return;
        };
        let log = Log {
            ino: attr.ino,
            client: program.actor.client,
            session,
            len: 0,
            followers: 0,
            has_failed: false,
        };
        let index = program.shared.act(|world| {
            world.logs.push(log);
            world.logs.len() - 1
        });
        let written = append(&mut program, index, &file).await;
        program.shared.act(|world| world.logs[index].has_failed = written.is_err());
        program.release(file);
        program.shared.clone().sleep_us(program.below(2_000_000)).await;
    }
}

async fn append(program: &mut Program, index: usize, file: &FileHandle) -> Result<()> {
    let (ino, mut len, mut was_shared) = (file.ino(), 0, false);
    for _ in 0..20 + program.below(200) {
        if program.is_quiet() {
            break;
        }
        // A long write leaves in several batches, which can complete in any order.
        let more = if program.below(40) == 0 { program.below(200_000) } else { program.below(300) } + 1;
        let data: Vec<u8> = (len..len + more).map(|offset| byte_at(ino, offset)).collect();
        program.client.write(file, len, data.into(), program.rng.coin()).await?;
        len += more;
        let is_shared = program.client.cache_state(ino) == CacheState::Shared;
        program.shared.act(|world| {
            let log = &mut world.logs[index];
            log.len = len;
            world.leases.reached.regained_grants += u64::from(was_shared && !is_shared);
            world.leases.reached.followed_writes += u64::from(log.followers > 0 && !is_shared);
            world.operations += 1;
            world.note([120, ino.0, len], || format!("log {ino} has {len} bytes; shared {is_shared}"));
        });
        was_shared = is_shared;
        program.shared.clone().sleep_us(program.below(30_000)).await;
    }
    program.client.flush(file).await
}

/// Reads the newest log of another client, for a while or just once.
pub(super) async fn follow(mut program: Program) {
    while !program.is_quiet() {
        let me = program.actor.client;
        let found = program.shared.act(|world| {
            let index = world.logs.iter().rposition(|log| log.client != me)?;
            Some((index, world.logs[index].ino))
        });
        if let Some((index, ino)) = found
            && let Ok(file) = program.client.open(ino, READ, false, ROOT).await
        {
            program.shared.act(|world| world.logs[index].followers += 1);
            _ = read(&mut program, index, &file).await;
            program.shared.act(|world| world.logs[index].followers -= 1);
            program.release(file);
        }
        program.shared.clone().sleep_us(program.below(1_000_000)).await;
    }
}

async fn read(program: &mut Program, index: usize, file: &FileHandle) -> Result<()> {
    let (ino, mut at) = (file.ino(), 0);
    for _ in 0..if program.below(3) == 0 { 1 } else { program.below(120) } {
        if program.is_quiet() {
            break;
        }
        let (due, len) = (program.shared.act(|world| world.logs[index].len), 256 << 10);
        let data = match program.below(100) {
            0 => program.client.read(file, at, len).await?,
            _ => program.client.read_uncached(file, at, len).await?,
        };
        let end = at + data.len() as u64;
        let is_short = end < due.min(at + u64::from(len));
        let wrong = (at..end).zip(&data).find(|(offset, byte)| **byte != byte_at(ino, *offset));
        let me = program.actor;
        program.shared.act(|world| {
            world.operations += 1;
            world.note([121, at, end], || format!("{me:?} reads {at}..{end} of log {ino}"));
            if (is_short || wrong.is_some()) && !may_have_lost(world, index) {
                let what =
                    format!("{me:?} reads {at}..{end} of log {ino}, which had {due} bytes; wrong: {wrong:?}");
                world.violate("follow", what);
            }
        });
        at = end;
        program.shared.clone().sleep_us(program.below(40_000)).await;
    }
    Ok(())
}

fn may_have_lost(world: &World, index: usize) -> bool {
    let log = &world.logs[index];
    let has_ended = world.masters.state().is_none_or(|state| state.sessions.get(log.session).is_none());
    log.has_failed
        || has_ended
        || world.may_have_lost()
        || world.tails_lost > 0
        || world.revocations.has_begun(Node::Client(log.client))
}
