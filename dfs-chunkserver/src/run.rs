//! Starts, runs and stops a chunk server.

use std::collections::VecDeque;
use std::sync::{Arc, Weak};
use std::time::Duration;

use anyhow::Context;
use dfs_daemon::notify::{self, Startup, Watchdog};
use dfs_disk::real::{RealDisk, replace_file_at};
use dfs_proto::conn::{
    Acceptor, DURABLE_WRITES, FEATURES, Hello, Listener, Masters, PeerAddr, Role, RoleSet, Welcome,
};
use dfs_proto::control::DiskReport;
use dfs_proto::ids::ClusterId;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{mpsc, watch};
use tokio::time::MissedTickBehavior;

use crate::admin;
use crate::clock;
use crate::config::Config;
use crate::core::Core;
use crate::core::io::{DiskSetup, Identity, Input};
use crate::driver::disks::DiskHandle;
use crate::driver::heap;
use crate::driver::heartbeat::{Link, say_goodbye, since};
use crate::driver::load::{At, LoadMeter, probe};
use crate::driver::maintenance;
use crate::driver::mirror_host::RealHost;
use crate::driver::peers::Peers;
use crate::driver::requests::Public;
use crate::driver::saved_masters;
use crate::driver::server::{REPORTS_MAX, Server};
use crate::driver::startup::{
    Ids, OpenedStore, Ready, StartError, disk_ix, open_disks, open_keyring, public_addr,
};
use crate::exec;
use crate::log_mirror::{MirrorStatus, list, mirroring};
use crate::store::{Mhwm, SHORT_RESERVES};

/// The time limit of a graceful stop. Init systems kill after 10 s at the earliest.
const STOP_LIMIT: Duration = Duration::from_secs(9);
const GOODBYE_LIMIT: Duration = Duration::from_secs(2);
/// Intervals at which disks are measured, and at which their trash is checked.
const SPACE_EVERY: Duration = Duration::from_secs(2);
const TRASH_EVERY: Duration = Duration::from_secs(60);
/// Minimum time between the extra measurements that follow deletions and refused writes.
const REMEASURE_PAUSE: Duration = Duration::from_millis(200);
/// Interval at which a start that waits for the master reports progress.
const WAITING_EVERY: Duration = Duration::from_secs(5);
/// Trash checks that a deleted replica survives, which makes one hour (D3).
const TRASH_CHECKS: usize = 60;

/// Serves until the process is signalled to stop.
///
/// # Errors
/// Fails if the server cannot start. The message names the remedy.
pub async fn run(config: Config) -> anyhow::Result<()> {
    dfs_daemon::heap::configure(heap::SPARE_BYTES);
    let startup = Startup::begin("starting")?;
    let keyring = open_keyring(&config)?;
    let listeners = Listener::bind_all(&config.listen)?;
    let admin_port = config.admin.bind(Some(admin::USUAL))?;
    let addr = listeners[0].local_addr().clone();
    let ready = open_disks(&config, &keyring, &addr, &startup).await?;
    // Bind only now. A socket without a listener proves to peers that the previous process is dead, and opening the
    // disks can take long after a crash.
    let unix = bind_unix(&config).await?;
    let (reports, reports_out) = mpsc::channel(REPORTS_MAX);
    let Ready { ids, cluster, masters, advertise, stores, missing } = ready;
    let config = Config { advertise, ..config };
    let server = build_server(&config, ids, stores, reports)?;
    let public = Arc::new(Public(Arc::clone(&server)));
    let hello = Hello::new(Role::ChunkServer, config.name.clone(), Some(cluster)).with_keyring(&keyring);
    if let Some(port) = admin_port {
        admin::serve(port, &server, &keyring)?;
    }
    let host = Arc::new(RealHost::new(&server, &config, ids, &masters, hello.clone()));
    server.set_peers(Peers::new(hello, public.clone(), ids.os_boot));
    let copy = MirrorStatus::default();
    start_background_tasks(&server, cluster, &masters, &copy);
    let (is_ready, mut wait_ready) = watch::channel(false);
    let (conn, master) = watch::channel(None);
    tokio::spawn(probe::run(Arc::clone(&server), public_addr(&config, &addr), master.clone()));
    let link = Link {
        server: Arc::clone(&server),
        config: config.clone(),
        ids,
        cluster,
        masters,
        keyring: keyring.clone(),
        addr: addr.clone(),
        ready: is_ready,
        conn,
        cores: std::thread::available_parallelism().map_or(1, |cores| cores.get() as u64),
        copy,
        missing: missing.clone(),
    };
    let disks = server.disks.iter().map(|disk| RealDisk::new(&disk.path)).collect::<Result<_, _>>()?;
    tokio::spawn(mirroring(disks, cluster, master.clone(), link.copy.clone(), host));
    // Accepting before the first registration is safe: without a lease everything is refused.
    let welcome = Welcome::new(config.name.clone(), cluster, ids.boot);
    let acceptor = Acceptor {
        welcome: Welcome { keyring, features: FEATURES | DURABLE_WRITES, ..welcome },
        roles: RoleSet::of(&[Role::Client, Role::ChunkServer, Role::Tool]),
        handler: public,
    };
    for listener in listeners.into_iter().chain(unix) {
        tokio::spawn(listener.serve(acceptor.clone()));
    }
    tokio::spawn(link.run(reports_out));
    let (mut terminate, mut interrupt) = (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
    let is_serving = tokio::select! {
        // This fails only if the link ends, which it never does.
        ready = async { wait_ready.wait_for(|ready| *ready).await.is_ok() } => ready,
        _ = terminate.recv() => false,
        _ = interrupt.recv() => false,
        () = wait_for_master(&config, &startup) => false,
    };
    if is_serving {
        announce_ready(&config, &addr, &missing)?;
        drop(startup);
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
    }
    // A server that is still sending its inventory also has a lease to release.
    let conn = master.borrow().clone();
    stop(&server, conn, ids).await
}

async fn bind_unix(config: &Config) -> anyhow::Result<Option<Listener>> {
    let Some(path) = &config.unix else { return Ok(None) };
    Ok(Some(Listener::bind(&PeerAddr::Unix(path.clone())).await?))
}

/// Returns whether [`run`] failed because of its credential, which a restart does not change.
#[must_use]
pub fn needs_credential(error: &anyhow::Error) -> bool {
    matches!(error.downcast_ref(), Some(StartError::BadCredential(_) | StartError::Denied { .. }))
}

fn start_background_tasks(
    server: &Arc<Server>,
    cluster: ClusterId,
    masters: &Masters,
    mirror: &MirrorStatus,
) {
    for (at, disk) in server.disks.iter().enumerate() {
        tokio::spawn(saved_masters::keep_current(disk.path.clone(), cluster, masters.learned()));
        tokio::spawn(list::keep_current(disk.path.clone(), mirror.clone()));
        tokio::spawn(maintenance::run(Arc::clone(server), Arc::clone(disk)));
        measure(server, at);
    }
    server.check_disk_health();
    tokio::spawn(Arc::clone(server).run_timers());
    tokio::spawn(housekeeping(Arc::clone(server)));
    tokio::spawn(watch(Arc::clone(server)));
}

/// Starts the disks' threads, and builds the core from the replicas found on the disks.
fn build_server(
    config: &Config,
    ids: Ids,
    stores: Vec<OpenedStore>,
    reports: mpsc::Sender<crate::driver::server::Report>,
) -> anyhow::Result<Arc<Server>> {
    let runtime = tokio::runtime::Handle::current();
    let mut disks = Vec::with_capacity(stores.len());
    let mut setups = Vec::with_capacity(stores.len());
    let mut lists = Vec::with_capacity(stores.len());
    let mut marks = Mhwm::default();
    let incomplete = stores.len() < config.disks.len() || stores.iter().any(|(_, _, opened)| opened.unlisted);
    for (path, store, opened) in stores {
        marks = marks.raised_to(store.mhwm());
        setups.push(DiskSetup {
            id: store.label().disk,
            free_bytes: store.space().map_or(0, |space| space.free),
            scrub: exec::scrub_mark(&store, clock::wall_s()),
        });
        lists.push(opened);
        let disk = DiskHandle::start(store, path, ids.os_boot, config.io_threads, &runtime)
            .context("cannot start the disk I/O threads")?;
        disks.push(Arc::new(disk));
    }
    let stores: Vec<_> = disks.iter().map(|disk| Arc::downgrade(&disk.store)).collect();
    dfs_daemon::descriptors::reclaim_with(move || {
        stores.iter().filter_map(Weak::upgrade).for_each(|store| store.close_synced_files());
    });
    let Mhwm { generation, max_term, max_meta_index: max_index } = marks;
    let identity = Identity { boot: ids.boot, generation, max_term, max_index };
    let found =
        lists.iter().enumerate().flat_map(|(at, opened)| exec::found(opened, disk_ix(at), ids.os_boot));
    let mut core = Core::new(identity, setups, found);
    core.set_scrub_period_ms(config.scrub_period_ms);
    if incomplete {
        core.mark_incomplete();
    }
    let load = LoadMeter::new(
        config.capacity_bytes_per_s,
        At { now: clock::now(), cpu: clock::cpu(), worker_busy: clock::worker_busy() },
    );
    Ok(Arc::new(Server::new(core, disks, load, reports, runtime)))
}

/// Reports startup progress forever. A missing master is a reason to wait, not to exit.
async fn wait_for_master(config: &Config, startup: &Startup) {
    startup.stage(&format!("registering with the master at {}", config.master));
    loop {
        tokio::time::sleep(WAITING_EVERY).await;
        startup.step();
    }
}

/// Feeds the service manager's watchdog. This shows that the serving runtime runs tasks, and that no hung thread holds
/// the core's lock.
async fn watch(server: Arc<Server>) {
    let mut watchdog = Watchdog::from_env();
    loop {
        watchdog.due().await;
        server.with_core(|core| core.server_num());
        watchdog.alive();
    }
}

fn announce_ready(config: &Config, addr: &PeerAddr, missing: &[DiskReport]) -> anyhow::Result<()> {
    log::info!("ready: serving at {addr}");
    for DiskReport { path, failed, .. } in missing {
        log::error!(
            "serving without disk {path} ({}); its chunks will be re-replicated. Check the kernel log, fix \
             or replace the disk, then restart this server",
            failed.as_deref().unwrap_or_default()
        );
    }
    notify::ready(&format!("serving at {addr}"));
    let Some(path) = &config.port_file else { return Ok(()) };
    replace_file_at(path, format!("{addr}\n").as_bytes())
        .with_context(|| format!("cannot write {}", path.display()))
}

/// Measures free space and empties the trash, until the process exits. The trash's hour counts in this process's
/// running time, so setting the clock forward does not shorten it.
async fn housekeeping(server: Arc<Server>) {
    let mut space = tokio::time::interval(SPACE_EVERY);
    let mut trash = tokio::time::interval(TRASH_EVERY);
    trash.set_missed_tick_behavior(MissedTickBehavior::Delay);
    // The disks' trash marks at each check, oldest first.
    let mut history: VecDeque<Vec<u64>> = VecDeque::with_capacity(TRASH_CHECKS + 1);
    loop {
        tokio::select! {
            _ = space.tick() => (0..server.disks.len()).for_each(|at| measure_on_thread(&server, at)),
            () = server.remeasure.notified() => {
                // Extra jobs must not pile up on a disk that hangs.
                let responds = |at: &usize| server.disks[*at].overdue_s(clock::now()).is_none();
                (0..server.disks.len()).filter(responds).for_each(|at| measure_on_thread(&server, at));
                tokio::time::sleep(REMEASURE_PAUSE).await;
            }
            _ = trash.tick() => {
                history.push_back(server.disks.iter().map(|disk| disk.store.trash_mark()).collect());
                if history.len() > TRASH_CHECKS && let Some(marks) = history.pop_front() {
                    empty_old_trash(&server, &marks);
                }
            }
        }
    }
}

fn measure_on_thread(server: &Arc<Server>, at: usize) {
    let (Some(disk), on) = (server.disks.get(at), Arc::clone(server)) else { return };
    // A disk with a full queue is measured next time.
    let _queued = disk.try_submit(move || measure(&on, at));
}

/// Reports a disk's free space to the core. Trash counts as free, so a disk that is short of space empties it at once.
fn measure(server: &Arc<Server>, at: usize) {
    let Some(disk) = server.disks.get(at) else { return };
    let mut space = disk.measure();
    if space.as_ref().is_ok_and(|space| space.trash > 0 && space.free < SHORT_RESERVES * space.reserve) {
        empty_trash(disk, u64::MAX);
        space = disk.measure();
    }
    match space {
        Ok(space) => server.input(Input::DiskSpace {
            disk: disk_ix(at),
            total_bytes: space.total,
            free_bytes: space.free,
        }),
        Err(error) => log::warn!(disk:% = disk.path.display(); "{error}"),
    }
}

fn empty_old_trash(server: &Server, marks: &[u64]) {
    for (disk, &mark) in server.disks.iter().zip(marks) {
        let on = Arc::clone(disk);
        let _queued = disk.try_submit(move || empty_trash(&on, mark));
    }
}

fn empty_trash(disk: &DiskHandle, mark: u64) {
    if let Err(error) = disk.store.empty_trash(mark) {
        log::warn!(disk:% = disk.path.display(); "cannot empty the trash: {error}; retrying later");
    }
}

/// Releases the lease, waits for operations in flight, and syncs the disks and marks them clean.
async fn stop(server: &Arc<Server>, master: Option<dfs_proto::conn::Conn>, ids: Ids) -> anyhow::Result<()> {
    let began = clock::now();
    log::info!("stopping");
    notify::stopping();
    server.input(Input::Stop);
    say_goodbye(master, ids, GOODBYE_LIMIT).await;
    if let Some(peers) = server.peers() {
        peers.close();
    }
    while !server.disks.iter().all(|disk| disk.is_idle()) && since(began) < STOP_LIMIT / 2 {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    let (done, mut all_done) = mpsc::channel::<()>(1);
    let mut busy: Vec<&Arc<DiskHandle>> = server.disks.iter().collect();
    loop {
        busy.retain(|disk| !ends_clean(disk, done.clone()));
        if busy.is_empty() || since(began) >= STOP_LIMIT {
            break;
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    for disk in busy {
        log::warn!(disk:% = disk.path.display(); "unclean shutdown: the disk is busy; the next start will take longer");
    }
    drop(done);
    if tokio::time::timeout(STOP_LIMIT.saturating_sub(since(began)), all_done.recv()).await.is_err() {
        log::warn!("timed out syncing a disk; the next start will run crash recovery");
    }
    log::info!("stopped");
    Ok(())
}

/// Queues the job that syncs the disk and marks it clean. Returns false if the disk is busy, because the sync would
/// miss later writes. `done` is dropped when the job ends.
fn ends_clean(disk: &Arc<DiskHandle>, done: mpsc::Sender<()>) -> bool {
    let on = Arc::clone(disk);
    disk.end_with(move || {
        if let Err(error) = on.store.mark_clean_shutdown() {
            log::warn!(disk:% = on.path.display(); "unclean shutdown: {error}; the next start will take longer");
        }
        drop(done);
    })
}
