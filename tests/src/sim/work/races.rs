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
use dfs_proto::ids::{Ino, SessionId};
use dfs_proto::meta::{RenameMode, SetTime};
use dfs_proto::request::Op;
use dfs_sim_disk::Rng;
use tokio::sync::{Notify, oneshot};
use tokio::task::JoinSet;

use super::{BOTH, Program, READ, ROOT, within};
use crate::sim::fabric::Node;
use crate::sim::faults::Fault;
use crate::sim::geometry::Geometry;
use crate::sim::world::Shape;
use crate::sim::{Options, World};

/// A record repeats its number this many times.
const WORDS: usize = 3;
const RECORD: usize = WORDS * size_of::<u64>();
const LOGS_MAX: u64 = 24;
/// A busy client receives nothing for up to twice this time. It exceeds the wait of a queued change for others.
const BUSY_MIN_US: u64 = 8_000;
const SLOW_FOR_US: u64 = 200_000;
/// The default length of a run that has only races.
const CHAOS_MS: u64 = 15_000;
/// An idle directory grant is returned within this time. One that is recalled instead is refused for the rest of the round.
const GRANT_IDLE_US: u64 = 1_600_000;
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

const DATA_CALLS: [Call; 4] = [Call::Append, Call::Read, Call::AppendKept, Call::Follow];
/// The changes that a directory grant lets the client queue.
const QUEUED_CALLS: [Call; 4] = [Call::Rename, Call::Chmod, Call::Utime, Call::Unlink];
/// The replies at which a link breaks.
const BREAKS: [Op; 4] = [Op::Open, Op::ApplyChanges, Op::MapWrite, Op::Commit];

/// Narrows the draws of a round. Two themes aim at states that need many draws to coincide.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Theme {
    /// An open races a queued change, and needs no recall.
    Rotation,
    /// The reply that brings a grant is lost, while an older descriptor is in use.
    Reconnection,
    Any,
}

/// A round of reconnections takes several times as long as the others.
const THEMES: [Theme; 6] =
    [Theme::Rotation, Theme::Rotation, Theme::Rotation, Theme::Reconnection, Theme::Any, Theme::Any];

impl Theme {
    fn draw_calls(self, program: &mut Program) -> Vec<Call> {
        let all = [&DATA_CALLS[..], &QUEUED_CALLS, &[Call::Stat, Call::Link]].concat();
        let (opening, kept) = DATA_CALLS.split_at(2);
        let choices: Vec<&[Call]> = match self {
            Theme::Rotation => vec![opening, &QUEUED_CALLS[..]],
            Theme::Reconnection => vec![opening, kept],
            Theme::Any if program.rng.coin() => vec![&DATA_CALLS[..], &all[..]],
            Theme::Any => vec![&DATA_CALLS[..], &all[..], &all[..]],
        };
        choices.iter().filter_map(|calls| program.pick(calls)).collect()
    }
}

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

/// Replaces the parts of a seed's shape that a run of nothing but races depends on.
pub(in crate::sim) fn shape(drawn: Shape, options: &Options) -> Shape {
    Shape {
        races: true,
        clients: 0,
        chaos_us: options.chaos_ms.unwrap_or(CHAOS_MS) * 1000,
        // An evicted inode has no old state for a race to expose.
        geometry: Geometry { idle_grants: 4096, ..drawn.geometry },
        heat: false,
        small_disks: false,
        two_disks: false,
        restarts: false,
        outage: false,
        evicts: false,
        trees: false,
        restores: false,
        coding: None,
        ..drawn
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
    let theme = program.pick(&THEMES).unwrap_or(Theme::Any);
    let dir = client.mkdir(Ino::ROOT, name.as_bytes(), 0o755, ROOT).await?.ino;
    let mut logs = Vec::new();
    // Among other programs and faults, only a short round is likely to be judged.
    let most = if program.shared.act(|world| world.shape.clients == 0) { LOGS_MAX } else { LOGS_MAX / 6 };
    for number in 0..most {
        let name = format!("log-{number}");
        let (attr, file) = client.create(dir, name.as_bytes(), 0o644, BOTH, true, false, ROOT).await?;
        kept.push(Some(file));
        logs.push(Arc::new(Log { dir, name, ino: attr.ino, history: Mutex::default() }));
    }
    let first = logs.iter().zip(&*kept).map(|(log, file)| (log, Call::AppendKept, file.clone()));
    together(program, first.collect()).await;
    for file in kept.iter_mut() {
        let closes = theme == Theme::Rotation || (theme == Theme::Any && program.rng.coin());
        file.take_if(|_| closes).into_iter().for_each(|file| program.release(file));
    }
    if theme == Theme::Rotation || (theme == Theme::Any && program.rng.coin()) {
        program.shared.sleep_us(GRANT_IDLE_US).await;
    }
    let then = match theme {
        Theme::Rotation => Some(Afterwards::Unmount),
        Theme::Reconnection => None,
        Theme::Any => program.pick(&[Afterwards::Stay, Afterwards::Close, Afterwards::Unmount]),
    };
    ask_guest(program, &logs, Call::Append, then.unwrap_or(Afterwards::Close)).await?;
    for (nth, (log, file)) in logs.iter().zip(&*kept).enumerate() {
        // A slow race lets the grant go idle.
        if nth % 6 == 0 && theme != Theme::Reconnection {
            burst(program, dir).await?;
        }
        if program.is_quiet() {
            break;
        }
        let calls = theme.draw_calls(program);
        disturb(program, theme);
        together(program, calls.into_iter().map(|call| (log, call, file.clone())).collect()).await;
    }
    // The racer's own reads can be judged without the guest, which ends with the faults.
    _ = ask_guest(program, &logs, Call::Read, Afterwards::Close).await;
    program.shared.act(|world| logs.iter().for_each(|log| log.judge(world)));
    Ok(())
}

/// Makes enough changes in a directory to get its grant.
async fn burst(program: &Program, dir: Ino) -> Result<()> {
    for _ in 0..2 {
        program.client.symlink(dir, b"current", b"log-0", ROOT).await?;
        program.client.unlink(dir, b"current", ROOT).await?;
    }
    Ok(())
}

/// Prepares the link to the master for the next race.
fn disturb(program: &mut Program, theme: Theme) {
    let node = Node::Client(program.actor.client);
    let lost = match theme {
        Theme::Rotation => None,
        Theme::Reconnection => Some(Op::Open),
        Theme::Any => program.pick(&BREAKS).filter(|_| program.below(4) == 0),
    };
    let (is_busy, us) =
        (theme == Theme::Rotation || program.rng.coin(), BUSY_MIN_US + program.below(BUSY_MIN_US));
    program.shared.act(|world| {
        if let Some(op) = lost {
            // A slow link leaves time for calls between the resume and the repeated request.
            world.break_at_reply(node, op);
            world.fabric.set_slow(node, us / 4);
            world.plan.add(&mut world.fabric, SLOW_FOR_US, Fault::Fast(node));
        } else if is_busy {
            // The replies then arrive together.
            world.fabric.pause(node);
            world.plan.add(&mut world.fabric, us, Fault::Resume(node));
        }
    });
}

/// Makes each call in a task of its own, at about the same time.
async fn together(program: &mut Program, calls: Vec<(&Arc<Log>, Call, Option<FileHandle>)>) {
    let mut tasks = JoinSet::new();
    for (log, call, kept) in calls {
        let (rng, log) = (Rng::new(program.rng.bits()), Arc::clone(log));
        let mut caller = Program { rng, ..program.clone() };
        program.net().spawn(&mut tasks, async move {
            if caller.below(4) == 0 {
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
        for log in logs.iter().filter(|_| then == Afterwards::Stay) {
            kept.extend(program.client.open(log.ino, BOTH, false, ROOT).await);
        }
        together(&mut program, logs.iter().map(|log| (log, call, None)).collect()).await;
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
