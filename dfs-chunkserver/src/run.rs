//! Starts, runs and stops a chunk server.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use dfs_daemon::notify::{self, Startup, Watchdog};
use dfs_disk::real::replace_file_at;
use dfs_proto::conn::{Acceptor, Hello, Listener, PeerAddr, Role, RoleSet, Welcome};
use dfs_proto::control::DiskReport;
use dfs_proto::ids::DiskId;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{mpsc, watch};

use crate::admin;
use crate::clock;
use crate::config::Config;
use crate::core::Core;
use crate::core::io::{DiskSetup, Identity, Input};
use crate::driver::disks::{DiskHandle, Tuning};
use crate::driver::heap;
use crate::driver::heartbeat::{Link, say_goodbye};
use crate::driver::hotplug::Hotplug;
use crate::driver::housekeeping;
use crate::driver::load::{At, LoadMeter, probe};
use crate::driver::mirror_host::RealHost;
use crate::driver::peers::Peers;
use crate::driver::requests::Public;
use crate::driver::server::{REPORTS_MAX, Server};
use crate::driver::startup::{
    Ids, OpenedStore, Ready, StartError, disk_ix, open_disks, open_keyring, public_addr,
};
use crate::exec;
use crate::log_mirror::mirroring_on;
use crate::store::Mhwm;

/// The time limit of a graceful stop. Init systems kill after 10 s at the earliest.
const STOP_LIMIT: Duration = Duration::from_secs(9);
const GOODBYE_LIMIT: Duration = Duration::from_secs(2);
/// Interval at which a start that waits for the master reports progress.
const WAITING_EVERY: Duration = Duration::from_secs(5);

/// Serves until the process is signalled to stop. `paths` delivers the configured disks after each reload.
///
/// # Errors
/// Fails if the server cannot start. The message names the remedy.
pub async fn run(config: Config, paths: watch::Receiver<Vec<PathBuf>>) -> anyhow::Result<()> {
    dfs_daemon::heap::configure(heap::SPARE_BYTES);
    let startup = Startup::begin("starting")?;
    let keyring = open_keyring(&config)?;
    let mut listeners = Listener::bind_all(&config.listen)?;
    let admin_port = config.admin.bind(Some(admin::USUAL))?;
    let ready = open_disks(&config, &keyring, &mut listeners, &startup).await?;
    let addr = listeners[0].local_addr().clone();
    // Bind only now. A socket without a listener proves to peers that the previous process is dead, and opening the
    // disks can take long after a crash.
    let unix = bind_unix(&config).await?;
    let (reports, reports_out) = mpsc::channel(REPORTS_MAX);
    let Ready { ids, cluster, masters, advertise, stores, missing } = ready;
    let config = Config { advertise, ..config };
    let server = build_server(&config, ids, stores, reports)?;
    let public = Arc::new(Public(Arc::clone(&server)));
    let hello = Hello::new(Role::ChunkServer, config.name.clone(), Some(cluster)).with_keyring(&keyring);
    let host = Arc::new(RealHost::new(&server, &config, ids, &masters, hello.clone()));
    server.set_peers(Peers::new(hello, public.clone(), ids.os_boot));
    if let Some(port) = admin_port {
        admin::serve(port, &server, &keyring)?;
    }
    server.closed.lock().clone_from(&missing);
    let hotplug = Hotplug::new(&server, &config, ids.os_boot, &masters, &keyring)?;
    let (copy, mirrors) = (hotplug.mirror_status.clone(), Arc::clone(&hotplug.mirrors));
    let drains = start_background_tasks(hotplug, paths);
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
        drains,
    };
    tokio::spawn(mirroring_on(mirrors, master.clone(), link.copy.clone(), host));
    // Accepting before the first registration is safe: without a lease everything is refused.
    let welcome = Welcome::new(config.name.clone(), cluster, ids.boot);
    let acceptor = Acceptor {
        welcome: Welcome { keyring, ..welcome },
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

/// Starts the tasks of the server and of its disks. Returns the sender of the master's orders for them.
fn start_background_tasks(
    mut hotplug: Hotplug,
    paths: watch::Receiver<Vec<PathBuf>>,
) -> watch::Sender<Vec<(DiskId, bool)>> {
    let (server, (drains, orders)) = (Arc::clone(&hotplug.server), watch::channel(Vec::new()));
    server.disks().iter().for_each(|disk| hotplug.attend(disk));
    tokio::spawn(hotplug.run(paths, orders));
    server.check_disk_health();
    tokio::spawn(Arc::clone(&server).run_timers());
    tokio::spawn(housekeeping::remeasure(Arc::clone(&server)));
    tokio::spawn(watch(server));
    drains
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
            reflinks: store.traits().reflinks,
            scrub: store.progress(clock::wall_s()),
        });
        lists.push(opened);
        let disk = DiskHandle::start(store, (path, disk_ix(disks.len())), ids.os_boot, Tuning::of(config))
            .context("cannot start the disk I/O threads")?;
        disks.push(Arc::new(disk));
    }
    let Mhwm { generation, max_term, max_meta_index: max_index } = marks;
    let identity = Identity { boot: ids.boot, generation, max_term, max_index };
    let found =
        lists.iter().enumerate().flat_map(|(at, opened)| exec::found(opened, disk_ix(at), ids.os_boot));
    let mut core = Core::new(identity, setups, found);
    core.set_scrub_period_ms(config.scrub_period_ms);
    if incomplete {
        core.mark_incomplete();
    }
    let load = LoadMeter::new(config.capacity_bytes_per_s, At::measure(clock::now()));
    let server = Arc::new(Server::new(core, disks, load, reports, runtime));
    let weak = Arc::downgrade(&server);
    dfs_daemon::descriptors::reclaim_with(move || {
        for disk in weak.upgrade().iter().flat_map(|server| server.disks()) {
            disk.store.close_synced_files();
        }
    });
    Ok(server)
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
             the disk and restart this server, or replace the disk and reload it",
            failed.as_deref().unwrap_or_default()
        );
    }
    notify::ready(&format!("serving at {addr}"));
    let Some(path) = &config.port_file else { return Ok(()) };
    replace_file_at(path, format!("{addr}\n").as_bytes())
        .with_context(|| format!("cannot write {}", path.display()))
}

/// Releases the lease, waits for operations in flight, and syncs the disks and marks them clean.
async fn stop(server: &Arc<Server>, master: Option<dfs_proto::conn::Conn>, ids: Ids) -> anyhow::Result<()> {
    let began = clock::now();
    let elapsed = || Duration::from_micros(clock::since(began).0);
    log::info!("stopping");
    notify::stopping();
    server.input(Input::Stop);
    say_goodbye(master, ids, GOODBYE_LIMIT).await;
    server.peers().close();
    let disks = server.disks();
    while !disks.iter().all(|disk| disk.is_idle()) && elapsed() < STOP_LIMIT / 2 {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    let (done, mut all_done) = mpsc::channel::<()>(1);
    let mut busy: Vec<&Arc<DiskHandle>> = disks.iter().collect();
    loop {
        busy.retain(|disk| !ends_clean(disk, done.clone()));
        if busy.is_empty() || elapsed() >= STOP_LIMIT {
            break;
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    for disk in busy {
        log::warn!(disk:% = disk.path.display(); "unclean shutdown: the disk is busy; the next start will take longer");
    }
    drop(done);
    if tokio::time::timeout(STOP_LIMIT.saturating_sub(elapsed()), all_done.recv()).await.is_err() {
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
