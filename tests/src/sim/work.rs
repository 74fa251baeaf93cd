//! The programs that run on the clients during chaos, and the script of a whole run.
//!
//! Every operation is recorded with its outcome, which the models check. A program runs one operation at a time, on a
//! file that it has opened once.

pub(super) mod appends;
mod copies;
mod crashes;
pub(super) mod data;
mod inspect;
mod journal;
pub(in crate::sim) mod locks;
pub(super) mod logs;
pub(super) mod names;
mod publish;
pub(super) mod races;
mod versions;
mod restarts;
mod shared;
mod stall;
pub(super) mod teams;
pub(super) mod trees;
pub(super) mod turns;

use std::sync::Arc;
use std::time::Duration;

use dfs_client::net::NetError;
use dfs_client::{
    Caller, Client, Config, Error, FileHandle, Hedging, NoUpcalls, Patience, Queueing, Upcalls,
};
use dfs_proto::conn::Role;
use dfs_proto::ids::{Ino, ServerNum, SessionId};
use dfs_proto::meta::Access;
use dfs_proto::security::PrincipalRole;
use dfs_sim_disk::Rng;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::task::JoinSet;

use super::Shared;
use super::client::SimNet;
use super::copies::Backfill;
use super::fabric::Node;
use super::geometry::Geometry;
use super::kernel::Kernel;
use super::membership::Membership;
use super::operator;
use super::protection::{self, JOURNALS, Quotas};
use super::schedule;
use super::security;
use super::users;
use super::verify;
use super::world::NewClient;
use crate::model::{Actor, FileNum};

/// The caller of all programs but those of [`teams`].
pub(super) const ROOT: Caller = Caller { uid: 0, gid: 0, pid: 1 };
pub(super) const BOTH: Access = Access { read: true, write: true };
pub(super) const READ: Access = Access { read: true, write: false };
/// The time limit for the programs to end after healing.
const END_LIMIT_US: u64 = 60_000_000;
/// The time limit for each setup step, with or without faults.
const SETUP_LIMIT_US: u64 = 120_000_000;

/// See [`Program::only_reads`].
const READ_CYCLE_US: u64 = 4_000_000;
const READ_ONLY_US: u64 = 2_700_000;
/// The interval at which programs check for a backfill, which takes only milliseconds.
const BACKFILL_POLL_US: u64 = 2_000;
/// Beyond this backlog, handles are released without a delay. Programs can close them faster than the delays allow.
const LATE_RELEASES_MAX: usize = 64;

/// One program on a client.
#[derive(Clone, Debug)]
pub(super) struct Program {
    pub(super) shared: Arc<Shared>,
    pub(super) client: Client<SimNet>,
    pub(super) actor: Actor,
    pub(super) rng: Rng,
    pub(super) geometry: Geometry,
    pub(super) crowded: bool,
    /// Its mount is `soft`, so calls time out after some seconds.
    soft: bool,
    /// `None` if its client uses no directory leases.
    queueing: Option<Queueing>,
    closed: UnboundedSender<FileHandle>,
}

impl Program {
    pub(super) fn below(&mut self, bound: u64) -> u64 {
        self.rng.below(bound)
    }

    fn pick<T: Clone>(&mut self, choices: &[T]) -> Option<T> {
        choices.get(usize::try_from(self.below(choices.len().max(1) as u64)).ok()?).cloned()
    }

    fn net(&self) -> SimNet {
        SimNet::new(Arc::clone(&self.shared), Node::Client(self.actor.client))
    }

    /// Closes the last descriptor. See [`release_closed`].
    pub(super) fn release(&self, handle: FileHandle) {
        // The receiver ends with the client.
        let _ = self.closed.send(handle);
    }

    /// Checks that an error has a valid cause. A condition that the client can wait out is none. `session` is the
    /// session that the call depends on, if any.
    pub(super) fn judge<T>(&self, call: &str, result: &Result<T, Error>, session: Option<SessionId>) {
        let Err(error) = result else { return };
        let ended = session.is_some_and(|session| session != self.client.session());
        self.shared.act(|world| {
            let has_cause = match error {
                _ if world.revocations.has_begun(Node::Client(self.actor.client)) => true,
                Error::Io | Error::Stale | Error::NotFound | Error::Exists
                    if world.has_lost_queue(self.actor.client) =>
                {
                    true
                }
                Error::TimedOut => self.soft,
                Error::NoSpace => world.may_lack_space(),
                // A soft mount abandons the writes that it could not flush before a recall. No call waits for a removed server.
                Error::Io if self.soft || world.needs_removed_server() => true,
                Error::Io if world.refused_for_removal.contains(&Node::Client(self.actor.client)) => true,
                // A write in doubt is not repeated on servers that have lost their record of it.
                Error::Io
                    if matches!(call, "write" | "punch" | "journal step")
                        && world.history.has_restarted_server() =>
                {
                    true
                }
                Error::Io | Error::Stale => ended || world.may_have_lost(),
                Error::NotFound => world.tails_lost > 0,
                _ => false,
            };
            if !has_cause {
                world.violate("cause", format!("{:?}'s {call} fails without a cause: {error}", self.actor));
            }
        });
    }

    pub(super) fn is_quiet(&self) -> bool {
        self.shared.act(|world| world.quiet)
    }

    /// Returns whether this is a read-only phase. Chunks that are being written get no extra replicas, and are not
    /// encoded, so in runs with heat or coding all programs regularly stop writing for some seconds.
    pub(super) fn only_reads(&self) -> bool {
        self.shared.act(|world| {
            (world.shape.heat || world.shape.coding.is_some())
                && world.fabric.now_us() % READ_CYCLE_US < READ_ONLY_US
        })
    }

    /// Sleeps for a random time between operations.
    pub(super) async fn pause(&mut self) {
        let us = match self.rng.below(8) {
            0 => self.rng.below(300_000),
            1..4 => self.rng.below(30_000),
            _ => self.rng.below(3_000),
        };
        let mut us = if self.crowded { us / 8 } else { us };
        if self.shared.act(|world| world.shape.heat) {
            // Wake up early when a backfill begins.
            while us > BACKFILL_POLL_US && self.backfill().is_none() {
                self.shared.sleep_us(BACKFILL_POLL_US).await;
                us -= BACKFILL_POLL_US;
            }
            us = if self.backfill().is_some() { self.below(300) } else { us.min(BACKFILL_POLL_US) };
        }
        self.shared.sleep_us(us).await;
    }

    /// Returns the chunk that a load-driven backfill is copying.
    pub(super) fn backfill(&self) -> Option<Backfill> {
        self.shared.act(|world| world.backfills.now())
    }
}

/// Releases closed handles after a delay, as a kernel does. The program may have reopened the file by then.
async fn release_closed(
    shared: Arc<Shared>,
    client: Client<SimNet>,
    mut rng: Rng,
    mut closed: UnboundedReceiver<FileHandle>,
) {
    while let Some(handle) = closed.recv().await {
        let most = [300, 3_000, 60_000][usize::try_from(rng.below(3)).unwrap_or(0)];
        if closed.len() < LATE_RELEASES_MAX {
            shared.sleep_us(rng.below(most)).await;
        }
        client.release(handle);
    }
}

/// Returns a client's settings.
fn config_of(new: &NewClient, soft: bool, geometry: Geometry) -> Config {
    Config {
        patience: if soft { Patience::Soft(geometry.soft_timeout) } else { Patience::Hard },
        memory_bytes: geometry.memory_bytes,
        connect_timeout: Duration::from_secs(30),
        master_deadline: geometry.master_deadline,
        chunk_deadline: geometry.chunk_deadline,
        keepalive: geometry.keepalive,
        idle_grants: geometry.idle_grants,
        items_per_request: geometry.items_per_request,
        owed_files: geometry.owed_files,
        // A run has only a few dozen reads, and some of them should be hedged.
        hedging: Hedging { known_after: 3, one_in: 2 },
        ..Config::new(format!("{:?}", new.node), new.os_boot, new.seed)
    }
}

/// Runs all phases: setup, chaos, healing and verification.
pub(super) async fn script(shared: Arc<Shared>) {
    let shape = shared.act(|world| world.shape);
    if shape.secure
        && let Err(late) = within(&shared, SETUP_LIMIT_US, security::join_servers(&shared)).await
    {
        return shared
            .act(|world| world.violate("alive", format!("the servers do not join within {late} us")));
    }
    let mut membership = (shape.masters > 1).then(|| Membership::new(&shared));
    if let Some(membership) = membership.as_mut().filter(|_| !shape.grows_late)
        && let Err(late) = within(&shared, SETUP_LIMIT_US, membership.tend(&shared, false)).await
    {
        return shared.act(|world| world.violate("alive", format!("no group forms within {late} us")));
    }
    if let Some(crowd) = shape.crowd {
        return crowd.run(&shared).await;
    }
    if shape.restores_metadata {
        return super::restore::run(&shared).await;
    }
    if shape.stalls {
        return stall::run(&shared).await;
    }
    let chaos_ends_us = shared.act(|world| {
        world.plan.schedule(&mut world.fabric);
        world.fabric.now_us() + shape.chaos_us
    });
    if let Err(late) = within(&shared, SETUP_LIMIT_US, setup(Arc::clone(&shared))).await {
        shared.act(|world| world.violate("alive", format!("no files could be made within {late} us")));
        return;
    }
    let mut slots = JoinSet::new();
    if let Some(mut membership) = membership {
        let shared = Arc::clone(&shared);
        slots.spawn(async move { membership.tend(&shared, true).await });
    }
    let of_trees = [Slot::Builder, Slot::Watcher].into_iter().filter(|_| shape.trees);
    let of_races = [Slot::Racer, Slot::Guest].into_iter().filter(|_| shape.races);
    let restarted = shape.restarts.then_some(Slot::Restarted);
    for slot in (0..shape.clients).map(Slot::Mixed).chain(of_trees).chain(of_races).chain(restarted) {
        slots.spawn(run_slot(Arc::clone(&shared), slot));
    }
    let drains = shared.act(|world| world.fabric.one_in(3));
    start_operators(&shared, &mut slots, drains);
    let now_us = shared.act(|world| world.fabric.now_us());
    shared.sleep_us(chaos_ends_us.saturating_sub(now_us)).await;
    shared.act(|world| {
        world.heal();
        world.quiet = true;
    });
    let ended = within(&shared, END_LIMIT_US, async { while slots.join_next().await.is_some() {} }).await;
    if let Err(late) = ended {
        let open = shared.act(|world| verify::unfinished(world));
        shared.act(|world| world.violate("alive", format!("programs hang {late} us after healing: {open}")));
        return;
    }
    judge_healed(&shared, drains).await;
}

/// Starts the administrators' tasks that the run's shape asks for.
fn start_operators(shared: &Arc<Shared>, slots: &mut JoinSet<()>, drains: bool) {
    let shape = shared.act(|world| world.shape);
    let super::world::Shape { heat, maintains, goals, evicts, secure, .. } = shape;
    let duties = operator::Duties { drains, heat, maintains, goals, evicts, secure };
    if drains || heat || maintains || goals || evicts || secure {
        slots.spawn(operator::run(Arc::clone(shared), duties));
    }
    if shape.rate_limits {
        slots.spawn(users::change_limits(Arc::clone(shared)));
    }
    if let Some(settings) = shape.coding {
        slots.spawn(super::coding::run(Arc::clone(shared), settings));
    }
    if shape.protection.snapshots || shape.protection.quotas != Quotas::None {
        slots.spawn(protection::operator::run(Arc::clone(shared)));
    }
}

/// Ends the operator's measures and runs the oracles of the healed cluster.
async fn judge_healed(shared: &Arc<Shared>, drains: bool) {
    // Files in the trash or in a snapshot keep a raised goal, which can make a drain impossible.
    let purges_first = shared.act(|world| world.shape.goals);
    if purges_first {
        protection::finish::run(shared).await;
    }
    // A drain needs at least as many other servers as the goal.
    let drained = shared.act(|world| {
        let (servers, goal) = (world.shape.servers, u16::from(world.shape.goal));
        let which = u16::try_from(world.fabric.rng.below(u64::from(servers))).unwrap_or(0);
        (drains && servers > goal && world.fabric.rng.coin()).then_some(ServerNum(1 + which))
    });
    if !leave_drained(shared, drained).await {
        return;
    }
    verify::verify(shared).await;
    if !purges_first {
        protection::finish::run(shared).await;
    }
    if shared.act(|world| world.shape.protection.degraded) {
        // That phase requires success beside a bad server, for which the others must accept replicas.
        if drained.is_some() && !leave_drained(shared, None).await {
            return;
        }
        protection::degraded::run(shared).await;
    } else if shared.act(|world| world.fabric.one_in(3)) {
        super::conflicts::run(shared).await;
    }
    if shared.act(|world| world.shape.scale.log_mirrors.is_some()) {
        super::mirrors::verify(shared).await;
    }
    shared.act(super::world::World::end);
}

/// Reverts the operator's orders, so that only `drained` is draining. Returns false after a violation.
async fn leave_drained(shared: &Arc<Shared>, drained: Option<ServerNum>) -> bool {
    let result = within(shared, END_LIMIT_US, operator::revert_orders(shared, drained)).await;
    if let Err(late) = result {
        shared.act(|world| world.violate("alive", format!("no order gets through for {late} us")));
    }
    result.is_ok()
}

/// Runs a future with a time limit. On timeout, returns the limit as the error.
pub(super) async fn within<T>(
    shared: &Shared,
    limit_us: u64,
    what: impl Future<Output = T>,
) -> Result<T, u64> {
    tokio::select! {
        biased;
        done = what => Ok(done),
        () = shared.sleep_us(limit_us) => Err(limit_us),
    }
}

/// Connects a client. Returns `None` if it gets no session in time.
pub(super) async fn connect(shared: &Arc<Shared>, new: &NewClient, soft: bool) -> Option<Client<SimNet>> {
    mount(shared, new, soft, Arc::new(NoUpcalls)).await
}

/// Like [`connect`], with a kernel that receives the client's upcalls.
async fn mount(
    shared: &Arc<Shared>,
    new: &NewClient,
    soft: bool,
    kernel: Arc<dyn Upcalls>,
) -> Option<Client<SimNet>> {
    security::join(shared, new.node, new.node, PrincipalRole::Client).await;
    let config = config_of(new, soft, shared.act(|world| world.shape.geometry));
    let net = SimNet::new(Arc::clone(shared), new.node);
    match Client::connect(config, net, kernel).await {
        Ok(client) => Some(client),
        Err(dfs_client::client::ConnectError::NoMaster(NetError::Malformed)) => {
            shared.act(|world| world.violate("connect", "a malformed session".to_owned()));
            None
        }
        Err(_) => None,
    }
}

/// Creates and syncs the shared files.
async fn setup(shared: Arc<Shared>) {
    let (files, snapshots) = shared.act(|world| (world.shape.files, world.shape.protection.snapshots));
    loop {
        let new = shared.act(|world| world.new_client(Role::Client, None));
        let (_alive, never) = tokio::sync::oneshot::channel();
        let NewClient { node, os_boot, mut killed, seed } = new;
        let new = NewClient { node, os_boot, killed: never, seed };
        let make = async {
            let client = connect(&shared, &new, false).await?;
            if !snapshots {
                locks::create_files(&client).await?;
            }
            let created = create_files(&client, files).await?;
            let dir = make_directory(&client, b"shared").await?;
            let journals =
                if snapshots { Some(make_directory(&client, JOURNALS.as_bytes()).await?) } else { None };
            Some((client, created, dir, journals))
        };
        let created = tokio::select! {
            biased;
            _ = &mut killed => None,
            created = make => created,
        };
        if let Some((client, created, dir, journals)) = created {
            // The result of the shutdown does not matter, because nothing is buffered.
            tokio::select! {
                biased;
                _ = &mut killed => {}
                _ = client.shutdown(Duration::from_secs(5)) => {}
            }
            shared.act(|world| {
                world.files = created;
                world.shared_dir = Some(dir);
                world.protection.journals_dir = journals;
                world.stop(node, false);
            });
            return;
        }
        shared.act(|world| world.stop(node, false));
    }
}

async fn create_files(client: &Client<SimNet>, count: u32) -> Option<Vec<(FileNum, Ino)>> {
    let mut files = Vec::new();
    for num in 0..count {
        let name = format!("file-{num}");
        let (attr, handle) =
            client.create(Ino::ROOT, name.as_bytes(), 0o644, BOTH, false, false, ROOT).await.ok()?;
        client.flush(&handle).await.ok()?;
        client.release(handle);
        files.push((FileNum(num), attr.ino));
    }
    client.fsyncdir(&client.opendir(Ino::ROOT)).await.ok()?;
    Some(files)
}

/// Creates and syncs a directory in the root.
async fn make_directory(client: &Client<SimNet>, name: &[u8]) -> Option<Ino> {
    let ino = match client.mkdir(Ino::ROOT, name, 0o755, ROOT).await {
        Err(Error::Exists) => client.lookup(Ino::ROOT, name, ROOT).await.ok()?.ino,
        created => created.ok()?.ino,
    };
    client.fsyncdir(&client.opendir(Ino::ROOT)).await.ok()?;
    Some(ino)
}

/// The programs that a client runs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Slot {
    Mixed(u16),
    Builder,
    /// It only visits trees, so its directory leases can expire.
    Watcher,
    Racer,
    /// It works on the racer's files.
    Guest,
    /// Its client hands over to successors.
    Restarted,
}

impl Slot {
    fn draw_queueing(self, rng: &mut Rng) -> Option<Queueing> {
        match (self, rng.below(8)) {
            (Slot::Mixed(_), 0..3) | (Slot::Builder | Slot::Racer, 0) | (Slot::Restarted, _) => None,
            (Slot::Guest, 0..6) => None,
            (Slot::Mixed(_), 3) | (Slot::Watcher, 0..4) => Some(Queueing::Off),
            (_, 0..4 | 6 | 7) => Some(Queueing::Changes),
            _ => Some(Queueing::WriteBehind),
        }
    }
}

/// Keeps one client running during chaos, by replacing each killed client with a new one.
async fn run_slot(shared: Arc<Shared>, slot: Slot) {
    while !shared.act(|world| world.quiet) {
        let new = shared.act(|world| {
            let servers = u64::from(world.shape.servers);
            let host = u16::try_from(world.fabric.rng.below(servers)).unwrap_or(0);
            // A host without power runs no client.
            let host = Some(host).filter(|host| world.fabric.has_kernel(Node::Server(*host)));
            let host = host.filter(|_| world.fabric.rng.coin());
            world.new_client(Role::Client, host)
        });
        run_client(&shared, slot, new).await;
        shared.sleep_us(100_000).await;
    }
}

async fn run_client(shared: &Arc<Shared>, slot: Slot, new: NewClient) {
    let NewClient { node, os_boot, mut killed, seed } = new;
    let (_alive, never) = tokio::sync::oneshot::channel();
    let new = NewClient { node, os_boot, killed: never, seed };
    tokio::select! {
        biased;
        _ = &mut killed => {}
        () = schedule::on_client(Arc::clone(shared), node, run_programs(shared, slot, &new)) => {}
    }
    shared.act(|world| world.is_alive(node).then(|| world.stop(node, false)));
}

async fn run_programs(shared: &Arc<Shared>, slot: Slot, new: &NewClient) {
    let mut rng = Rng::new(new.seed);
    let (soft, queueing) = (rng.below(4) == 0, slot.draw_queueing(&mut rng));
    if slot == Slot::Watcher || (queueing.is_some() && rng.below(4) == 0) {
        shared.act(|world| world.leases.slow.insert(new.node));
    }
    let net = SimNet::new(Arc::clone(shared), new.node);
    let kernel = Kernel::new(net.clone());
    let upcalls = Arc::clone(&kernel) as Arc<dyn Upcalls>;
    let Some(client) = mount(shared, new, soft, upcalls).await else { return };
    let Node::Client(number) = new.node else { return };
    shared.act(|world| {
        world.note([109, number.into(), 0], || {
            format!("{:?} runs {slot:?}, soft {soft}, queueing {queueing:?}", new.node)
        });
        queueing.inspect(|queueing| world.leases.add(number, &client, *queueing));
    });
    queueing.inspect(|queueing| client.lease_directories(*queueing));
    super::caches::attach(shared, new.node, &client);
    let mut programs = JoinSet::new();
    let (closed, receiver) = unbounded_channel();
    net.spawn(
        &mut programs,
        release_closed(Arc::clone(shared), client.clone(), Rng::new(rng.bits()), receiver),
    );
    let program = |stream, rng: &mut Rng| Program {
        shared: Arc::clone(shared),
        client: client.clone(),
        actor: Actor { client: number, stream },
        rng: Rng::new(rng.bits()),
        geometry: shared.act(|world| world.shape.geometry),
        crowded: shared.act(|world| world.shape.crowded),
        soft,
        queueing,
        closed: closed.clone(),
    };
    match slot {
        Slot::Mixed(_) => spawn_mixed(shared, &mut programs, program, rng, (new.node, &net, kernel)),
        Slot::Builder => users::spawn(&net, &mut programs, trees::build::run(program(40, &mut rng))),
        Slot::Watcher => users::spawn(&net, &mut programs, trees::visit::run(program(41, &mut rng), true)),
        Slot::Racer => users::spawn(&net, &mut programs, races::run(program(45, &mut rng))),
        Slot::Guest => users::spawn(&net, &mut programs, races::guest(program(46, &mut rng))),
        Slot::Restarted => {
            let config = config_of(new, soft, shared.act(|world| world.shape.geometry));
            users::spawn(&net, &mut programs, restarts::run(program(0, &mut rng), new.node, config));
            let config = config_of(new, false, shared.act(|world| world.shape.geometry));
            users::spawn(&net, &mut programs, crashes::run(program(47, &mut rng), config));
        }
    }
    drop(closed);
    while programs.join_next().await.is_some() {}
    // Flushed data is safe, and failed flushes are already recorded.
    let has_drained = client.shutdown(Duration::from_secs(20)).await.is_ok();
    shared.act(|world| world.end_queue(number, has_drained));
}

fn spawn_mixed(
    shared: &Shared,
    programs: &mut JoinSet<()>,
    program: impl Fn(u8, &mut Rng) -> Program,
    mut rng: Rng,
    (node, net, kernel): (Node, &SimNet, Arc<Kernel>),
) {
    let more = if shared.act(|world| world.shape.crowded) { 2 } else { 0 };
    for stream in 0..=u8::from(rng.coin()) + more {
        users::spawn(net, programs, data::run(program(stream, &mut rng)));
    }
    if shared.act(|world| world.shape.protection.snapshots) {
        // These run instead of the lock programs, which keeps the cost of a seed about the same.
        for stream in 30..=30 + u8::from(rng.coin()) {
            users::spawn(net, programs, journal::run(program(stream, &mut rng)));
        }
        users::spawn(net, programs, inspect::run(program(32, &mut rng)));
    } else {
        for stream in 10..10 + u8::try_from(rng.below(3)).unwrap_or(0) {
            users::spawn(net, programs, locks::run(program(stream, &mut rng), node));
        }
    }
    if rng.coin() {
        users::spawn(net, programs, names::run(program(9, &mut rng)));
    }
    if rng.coin() {
        users::spawn(net, programs, shared::run(program(8, &mut rng), kernel));
    }
    if rng.below(3) == 0 {
        users::spawn(net, programs, copies::run(program(7, &mut rng)));
    }
    if shared.act(|world| world.shape.caches) {
        users::spawn(net, programs, data::reread(program(5, &mut rng)));
    }
    if shared.act(|world| world.shape.appends) {
        for stream in [20, 21] {
            users::spawn(net, programs, appends::run(program(stream, &mut rng)));
        }
    }
    if rng.below(3) == 0 {
        users::spawn(net, programs, publish::run(program(6, &mut rng)));
    }
    if shared.act(|world| world.shape.trees) && rng.coin() {
        users::spawn(net, programs, trees::visit::run(program(41, &mut rng), false));
    }
    if shared.act(|world| world.shape.sharing) {
        users::spawn(net, programs, teams::run(program(42, &mut rng)));
        users::spawn(net, programs, logs::follow(program(43, &mut rng)));
        if rng.coin() {
            users::spawn(net, programs, logs::write(program(44, &mut rng)));
        }
        users::spawn(net, programs, turns::run(program(49, &mut rng)));
    }
}
