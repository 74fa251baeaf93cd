//! A program that makes concurrent calls of different kinds on one file, after a guest on another client has appended to it.
//!
//! A round creates a few logs in a new directory, and draws the state that their race starts from: whether the directory is granted,
//! and whether either client still has the logs open, or the guest has unmounted. The link to the master can also break at a reply.
//!
//! A read must return whole records, each once, including all whose fsync had returned when it began. A size must cover those too.
//! A round is judged only if its calls succeeded, no session ended, and no fault may have lost data.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use dfs_client::{Error, FileHandle, Result, SetAttrs};
use dfs_disk::sim::Rng;
use dfs_proto::ids::{Ino, SessionId};
use dfs_proto::meta::{RenameMode, SetTime};
use dfs_proto::request::Op;
use tokio::sync::{Notify, oneshot};
use tokio::task::JoinSet;

use super::{BOTH, Program, READ, ROOT, within};
use crate::sim::World;
use crate::sim::fabric::Node;

/// A record repeats its number this many times.
const WORDS: usize = 3;
const RECORD: usize = WORDS * size_of::<u64>();
const LOGS_MAX: u64 = 6;
/// An idle directory grant is returned within this time. One that is recalled instead is refused for the rest of the round.
const GRANT_IDLE_US: u64 = 1_300_000;
/// A round is abandoned if the guest takes longer, because it may have been killed or cut off.
const GUEST_LIMIT_US: u64 = 5_000_000;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Call {
    /// Opens the log, appends a record, syncs it and reads the log.
    Append,
    /// Opens the log and reads it.
    Read,
    /// The same two, through the descriptor that was left open.
    AppendKept,
    Follow,
    Stat,
    Rename,
    Chmod,
    Utime,
    Link,
    Unlink,
}

/// Each race has one of these, and one or two of [`OTHERS`].
const DATA_CALLS: [Call; 5] = [Call::Append, Call::Append, Call::Read, Call::AppendKept, Call::Follow];
const OTHERS: [Call; 10] = [
    Call::Append,
    Call::Read,
    Call::Follow,
    Call::Stat,
    Call::Rename,
    Call::Rename,
    Call::Chmod,
    Call::Utime,
    Call::Link,
    Call::Unlink,
];
/// The replies at which a link breaks.
const BREAKS: [Op; 6] = [Op::Open, Op::Open, Op::Open, Op::ApplyChanges, Op::MapWrite, Op::Commit];

/// The work that the guest has yet to take, and the number of races that were judged.
#[derive(Debug, Default)]
pub(in crate::sim) struct Races {
    errand: Option<Errand>,
    posted: Arc<Notify>,
    pub(in crate::sim) judged: u64,
}

/// One call that the guest makes on each log.
#[derive(Debug)]
struct Errand {
    logs: Vec<Arc<Log>>,
    call: Call,
    then: Afterwards,
    done: oneshot::Sender<()>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Afterwards {
    /// The guest keeps the logs open until its next errand.
    Stay,
    Close,
    Unmount,
}

#[derive(Debug)]
struct Log {
    dir: Ino,
    name: String,
    ino: Ino,
    history: Mutex<History>,
}

#[derive(Debug, Default)]
struct History {
    /// The records whose fsync has returned.
    synced: Vec<u64>,
    /// The sessions in which calls began.
    sessions: BTreeSet<SessionId>,
    may_be_unlinked: bool,
    has_failed: bool,
    /// The first result that contradicts `synced`.
    wrong: Option<String>,
}

impl Log {
    fn history(&self) -> MutexGuard<'_, History> {
        self.history.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn judge(&self, world: &mut World) {
        let history = self.history();
        let is_live = |id: &SessionId| world.masters.state().is_some_and(|it| it.sessions.get(*id).is_some());
        if history.has_failed || world.may_have_lost() || !history.sessions.iter().all(is_live) {
            return;
        }
        world.races.judged += 1;
        if let Some(wrong) = &history.wrong {
            world.violate("race", format!("log {}: {wrong}", self.ino));
        }
    }
}

pub(super) async fn run(mut program: Program) {
    while !program.is_quiet() && !program.shared.act(|world| world.may_have_lost()) {
        let mut kept = Vec::new();
        let played = round(&mut program, &mut kept).await;
        kept.into_iter().flatten().for_each(|file| program.release(file));
        if played.is_err() {
            program.shared.sleep_us(GRANT_IDLE_US).await;
        }
    }
}

/// Plays one round. `kept` gets the descriptor of each log that stays open here.
async fn round(program: &mut Program, kept: &mut Vec<Option<FileHandle>>) -> Result<()> {
    let (client, name) = (program.client.clone(), format!("races-{}", program.rng.bits()));
    let dir = client.mkdir(Ino::ROOT, name.as_bytes(), 0o755, ROOT).await?.ino;
    let mut logs = Vec::new();
    for number in 0..=program.below(LOGS_MAX) {
        let name = format!("log-{number}");
        let (attr, file) = client.create(dir, name.as_bytes(), 0o644, BOTH, true, false, ROOT).await?;
        let log = Arc::new(Log { dir, name, ino: attr.ino, history: Mutex::default() });
        make(program, &log, Call::AppendKept, Some(&file)).await;
        if program.below(3) == 0 {
            kept.push(Some(file));
        } else {
            kept.push(None);
            program.release(file);
        }
        logs.push(log);
    }
    if program.below(4) > 0 {
        program.shared.sleep_us(GRANT_IDLE_US).await;
    }
    let then = program.pick(&[Afterwards::Stay, Afterwards::Close, Afterwards::Unmount, Afterwards::Unmount]);
    ask_guest(program, &logs, Call::Append, then.unwrap_or(Afterwards::Close)).await?;
    for (log, file) in logs.iter().zip(&*kept) {
        if program.below(8) > 0 {
            burst(program, log).await?;
        }
        race(program, log, file.as_ref()).await;
    }
    ask_guest(program, &logs, Call::Read, Afterwards::Close).await?;
    program.shared.act(|world| logs.iter().for_each(|log| log.judge(world)));
    Ok(())
}

/// Makes enough changes in the log's directory to get its grant.
async fn burst(program: &Program, log: &Log) -> Result<()> {
    for _ in 0..2 {
        program.client.symlink(log.dir, b"current", log.name.as_bytes(), ROOT).await?;
        program.client.unlink(log.dir, b"current", ROOT).await?;
    }
    Ok(())
}

async fn race(program: &mut Program, log: &Arc<Log>, kept: Option<&FileHandle>) {
    let mut calls = Vec::from_iter(program.pick(&DATA_CALLS));
    for _ in 0..=program.below(2) {
        calls.extend(program.pick(&OTHERS));
    }
    let node = Node::Client(program.actor.client);
    if let Some(op) = program.pick(&BREAKS).filter(|_| program.below(5) == 0) {
        program.shared.act(|world| world.break_at_reply(node, op));
    }
    let mut tasks = JoinSet::new();
    for call in calls {
        let mut caller = Program { rng: Rng::new(program.rng.bits()), ..program.clone() };
        let (log, kept) = (Arc::clone(log), kept.cloned());
        program.net().spawn(&mut tasks, async move {
            if caller.below(3) == 0 {
                let us = caller.below(8_000);
                caller.shared.sleep_us(us).await;
            }
            make(&mut caller, &log, call, kept.as_ref()).await;
        });
    }
    while tasks.join_next().await.is_some() {}
}

async fn ask_guest(program: &Program, logs: &[Arc<Log>], call: Call, then: Afterwards) -> Result<()> {
    let (done, ended) = oneshot::channel();
    program.shared.act(|world| {
        world.races.errand = Some(Errand { logs: logs.to_vec(), call, then, done });
        world.races.posted.notify_one();
    });
    within(&program.shared, GUEST_LIMIT_US, ended)
        .await
        .ok()
        .and_then(|ended| ended.ok())
        .ok_or(Error::TimedOut)
}

/// Runs errands until one ends with an unmount. The slot then mounts again.
pub(super) async fn guest(mut program: Program) {
    let (posted, mut kept) = (program.shared.act(|world| Arc::clone(&world.races.posted)), Vec::new());
    while !program.is_quiet() {
        let Some(Errand { logs, call, then, done }) = program.shared.act(|world| world.races.errand.take())
        else {
            _ = within(&program.shared, GRANT_IDLE_US, posted.notified()).await;
            continue;
        };
        kept.drain(..).for_each(|file| program.release(file));
        for log in &logs {
            if then == Afterwards::Stay {
                kept.extend(program.client.open(log.ino, BOTH, false, ROOT).await);
            }
            make(&mut program, log, call, None).await;
        }
        if then == Afterwards::Unmount {
            // Its records are synced, so the end of its session excuses nothing.
            logs.iter().for_each(|log| _ = log.history().sessions.remove(&program.client.session()));
            _ = program.client.shutdown(Duration::from_secs(5)).await;
            _ = done.send(());
            return;
        }
        _ = done.send(());
    }
    kept.into_iter().for_each(|file| program.release(file));
}

/// Makes one call, and records its outcome.
async fn make(program: &mut Program, log: &Log, call: Call, kept: Option<&FileHandle>) {
    let (actor, ino, session) = (program.actor, log.ino, program.client.session());
    log.history().may_be_unlinked |= call == Call::Unlink;
    program
        .shared
        .act(|world| world.note([140, ino.0, call as u64], || format!("{actor:?}: {call:?} of {ino}")));
    let result = attempt(program, log, call, kept).await;
    program.shared.act(|world| {
        world.operations += 1;
        world.note([141, ino.0, call as u64], || format!("{actor:?}: {call:?} of {ino} ends: {result:?}"));
    });
    let mut history = log.history();
    history.sessions.insert(session);
    history.has_failed |= match result {
        Ok(()) => false,
        // Another call of the race has taken the name.
        Err(Error::NotFound | Error::Exists) if matches!(call, Call::Rename | Call::Link | Call::Unlink) => {
            false
        }
        Err(Error::NotFound | Error::Stale) => !history.may_be_unlinked,
        Err(_) => true,
    };
}

async fn attempt(program: &mut Program, log: &Log, call: Call, kept: Option<&FileHandle>) -> Result<()> {
    let (client, name) = (program.client.clone(), log.name.as_bytes());
    let (old, second) = (format!("{}.old", log.name), format!("{}.link", log.name));
    let set = |set| client.setattr(log.ino, None, set, ROOT);
    match (call, kept) {
        (Call::AppendKept, Some(file)) => append(program, log, file).await,
        (Call::Follow, Some(file)) => follow(program, log, file).await,
        (Call::Append | Call::AppendKept | Call::Read | Call::Follow, _) => {
            let writes = matches!(call, Call::Append | Call::AppendKept);
            let file = client.open(log.ino, if writes { BOTH } else { READ }, false, ROOT).await?;
            let done =
                if writes { append(program, log, &file).await } else { read(program, log, &file).await };
            program.release(file);
            done
        }
        (Call::Stat, _) => stat(program, log).await,
        (Call::Rename, _) => client
            .rename((log.dir, name), (log.dir, old.as_bytes()), RenameMode::Replace, ROOT)
            .await
            .map(drop),
        (Call::Chmod, _) => set(SetAttrs { mode: Some(0o640), ..SetAttrs::default() }).await.map(drop),
        (Call::Utime, _) => {
            set(SetAttrs { mtime: Some(SetTime::Now), ..SetAttrs::default() }).await.map(drop)
        }
        (Call::Link, _) => client.link(log.ino, log.dir, second.as_bytes(), ROOT).await.map(drop),
        (Call::Unlink, _) => client.unlink(log.dir, name, ROOT).await.map(drop),
    }
}

async fn append(program: &Program, log: &Log, file: &FileHandle) -> Result<()> {
    let number = 1 + program.shared.act(|world| world.history.tick()).0;
    program.client.write(file, 0, number.to_le_bytes().repeat(WORDS).into(), true).await?;
    program.client.fsync(file, false).await?;
    log.history().synced.push(number);
    read(program, log, file).await
}

/// Reads the log for long enough that the master may offer a grant.
async fn follow(program: &mut Program, log: &Log, file: &FileHandle) -> Result<()> {
    for _ in 0..=program.below(40) {
        read(program, log, file).await?;
        let us = program.below(4_000);
        program.shared.sleep_us(us).await;
    }
    Ok(())
}

async fn read(program: &Program, log: &Log, file: &FileHandle) -> Result<()> {
    let due = log.history().synced.clone();
    let bytes = program.client.read(file, 0, 4096).await?;
    let parse = |record: &[u8]| {
        let word = record.first_chunk().filter(|word| *record == word.repeat(WORDS))?;
        Some(u64::from_le_bytes(*word)).filter(|number| *number > 0)
    };
    let found: Vec<Option<u64>> = bytes.chunks(RECORD).map(parse).collect();
    let distinct: BTreeSet<u64> = found.iter().flatten().copied().collect();
    if distinct.len() < found.len() || !due.iter().all(|number| distinct.contains(number)) {
        contradict(program, log, format!("reads the records {found:?} after the fsync of {due:?}"));
    }
    Ok(())
}

async fn stat(program: &Program, log: &Log) -> Result<()> {
    let due = log.history().synced.len() * RECORD;
    let size = program.client.getattr(log.ino).await?.size;
    if size < due as u64 {
        contradict(program, log, format!("sees a size of {size} after the fsync of {due} bytes"));
    }
    Ok(())
}

fn contradict(program: &Program, log: &Log, what: String) {
    let what = format!("{:?} {what}", program.actor);
    program.shared.act(|world| world.note([142, log.ino.0, 0], || format!("log {}: {what}", log.ino)));
    log.history().wrong.get_or_insert(what);
}
