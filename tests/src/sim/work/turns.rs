//! Programs on all clients that append to one log in turns, and read it.
//!
//! A read must find whole records, each once and after those that had returned before it began. It must find all that had returned
//! before the read, except those that were not flushed when their session ended. After a failed call, the programs begin a new log.

use std::collections::BTreeMap;

use dfs_client::{CacheState, FileHandle, Result};
use dfs_proto::ids::{SessionId, Term};

use super::{Program, READ, ROOT};
use crate::sim::World;
use crate::sim::fabric::Node;
use crate::sim::faults::Fault;

/// A record repeats its number this many times. It is no divisor of a block.
const WORDS: usize = 45;
const RECORD: usize = WORDS * size_of::<u64>();

/// The appends to the current log.
#[derive(Debug, Default)]
pub(in crate::sim) struct Turns {
    /// Names the log.
    generation: u64,
    /// By the time at which they began, which is their number.
    appends: BTreeMap<u64, Append>,
    /// The client that has buffered the last append, and the term that it knew.
    holder: Option<(u16, Term)>,
    /// A client was killed early in its turn, which random faults seldom do.
    has_crashed: bool,
}

#[derive(Clone, Copy, Debug)]
struct Append {
    client: u16,
    session: SessionId,
    returned: Option<u64>,
    is_flushed: bool,
}

pub(super) async fn run(mut program: Program) {
    // A `soft` mount may abandon buffered writes without a call that fails.
    while !program.is_quiet() && !program.soft {
        let generation = program.shared.act(|world| world.turns.generation);
        if use_log(&mut program, generation).await.is_err() {
            program.shared.act(|world| {
                if world.turns.generation == generation {
                    world.turns = Turns { generation: generation + 1, ..Turns::default() };
                }
            });
        }
        program.shared.clone().sleep_us(program.below(200_000)).await;
    }
}

async fn use_log(program: &mut Program, generation: u64) -> Result<()> {
    let (client, name) = (program.client.clone(), format!("turns-{generation}"));
    let (_, file) = client
        .create_to_append(dfs_proto::ids::Ino::ROOT, name.as_bytes(), 0o644, (false, false), ROOT)
        .await?;
    let written = write_bursts(program, generation, &file).await;
    let ino = file.ino();
    program.release(file);
    written?;
    let file = client.open(ino, READ, false, ROOT).await?;
    let began = program.shared.act(|world| world.history.tick()).0;
    let bytes = client.read(&file, 0, u32::MAX).await;
    program.release(file);
    let (bytes, actor) = (bytes?, program.actor);
    program.shared.act(|world| {
        world.operations += 1;
        world.note([150, began, bytes.len() as u64], || {
            format!("{actor:?} reads {} bytes of {name}, inode {ino}", bytes.len())
        });
        if world.turns.generation == generation
            && !(world.may_have_lost() || world.may_lack_space() || world.tails_lost > 0)
            && let Some(wrong) = judge(world, began, &bytes)
        {
            world.violate("turns", format!("{actor:?} reads {name}, inode {ino}: {wrong}"));
        }
    });
    Ok(())
}

async fn write_bursts(program: &mut Program, generation: u64, file: &FileHandle) -> Result<()> {
    let mut unflushed = Vec::new();
    for left in (0..=program.below(20)).rev() {
        for _ in 0..=program.below(8) {
            unflushed.push(append(program, generation, file).await?);
            program.shared.clone().sleep_us(program.below(3_000)).await;
        }
        let is_last = left == 0 || program.is_quiet();
        match program.below(12) {
            0 => program.client.fsync(file, false).await?,
            _ if is_last => program.client.flush(file).await?,
            _ => {
                program.shared.clone().sleep_us(program.below(300_000)).await;
                continue;
            }
        }
        program.shared.act(|world| {
            for number in unflushed.drain(..) {
                world.turns.appends.entry(number).and_modify(|append| append.is_flushed = true);
            }
        });
        if is_last {
            break;
        }
    }
    Ok(())
}

async fn append(program: &Program, generation: u64, file: &FileHandle) -> Result<u64> {
    let (client, me) = (&program.client, program.actor.client);
    let append = Append { client: me, session: client.session(), returned: None, is_flushed: false };
    let number = program.shared.act(|world| {
        let number = 1 + world.history.tick().0;
        world.turns.appends.extend((world.turns.generation == generation).then_some((number, append)));
        number
    });
    client.write(file, 0, number.to_le_bytes().repeat(WORDS).into(), true).await?;
    let holder = (client.cache_state(file.ino()) != CacheState::Shared).then(|| (me, client.term()));
    let session = client.session();
    program.shared.act(|world| {
        let now = world.history.tick().0;
        world.operations += 1;
        world.note([151, number, now], || {
            format!("client {me} has appended {number} to {}; holder {holder:?}", file.ino())
        });
        world
            .turns
            .appends
            .entry(number)
            .and_modify(|append| (append.session, append.returned) = (session, Some(now)));
        if let (Some(before), Some(after)) = (std::mem::replace(&mut world.turns.holder, holder), holder) {
            world.leases.reached.passed_turns += u64::from(before.0 != after.0);
            world.leases.reached.turns_after_failover += u64::from(before.0 != after.0 && before.1 < after.1);
            if before.0 != after.0
                && number.is_multiple_of(3)
                && world.injects_faults
                && !world.quiet
                && !world.turns.has_crashed
            {
                world.turns.has_crashed = true;
                world.plan.add(&mut world.fabric, number * 997 % 20_000, Fault::Crash(Node::Client(me)));
            }
        }
    });
    Ok(number)
}

/// Returns what is wrong with a read that `began` then.
fn judge(world: &mut World, began: u64, bytes: &[u8]) -> Option<String> {
    let (mut missing, mut latest) = (world.turns.appends.clone(), 0);
    for (nth, record) in bytes.chunks(RECORD).enumerate() {
        let word = record.first_chunk().filter(|word| *record == word.repeat(WORDS));
        let Some((number, append)) = word.and_then(|word| missing.remove_entry(&u64::from_le_bytes(*word)))
        else {
            return Some(format!("record {nth} is torn, unknown or repeated"));
        };
        if append.returned.is_some_and(|returned| returned + 1 < latest) {
            return Some(format!("append {number} follows {latest}, which began after it had returned"));
        }
        latest = latest.max(number);
    }
    missing.retain(|_, append| append.returned.is_some_and(|returned| returned < began));
    world.leases.reached.lost_turns += u64::from(!missing.is_empty());
    let has_ended = |append: &Append| {
        world.masters.state().is_none_or(|state| state.sessions.get(append.session).is_none())
            || world.revocations.has_begun(Node::Client(append.client))
    };
    let lost = missing.iter().find(|(_, append)| append.is_flushed || !has_ended(append))?;
    Some(format!("append {lost:?} is missing"))
}
