//! Opens and closes disks while the server runs.
//!
//! A reload opens the configured disks that are not open. A disk is closed once it is drained, so that it can be unmounted.
//! Only disks without replicas come and go, so the master needs no new inventory.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use dfs_disk::real::RealDisk;
use dfs_proto::conn::{Keyring, Masters};
use dfs_proto::control::{DiskReport, DiskState};
use dfs_proto::ids::{DiskId, OsBootId};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::{JoinSet, spawn_blocking};

use crate::clock;
use crate::config::Config;
use crate::core::io::{DiskIx, DiskSetup, Input};
use crate::driver::disks::{DiskHandle, Ticket, Tuning};
use crate::driver::server::Server;
use crate::driver::startup::{disk_ix, open_added};
use crate::driver::{housekeeping, maintenance, saved_masters, saved_revocations};
use crate::log_mirror::{MirrorSet, MirrorStatus, list};
use crate::store::{DRAINING, Label, Mhwm};

/// The interval at which a closing disk is checked for remaining users.
const CLOSE_POLL: Duration = Duration::from_millis(20);

pub(crate) struct Hotplug {
    pub(crate) server: Arc<Server>,
    config: Config,
    /// The label of any of the server's disks.
    label: Label,
    os_boot: OsBootId,
    masters: Masters,
    keyring: Keyring,
    pub(crate) mirror_status: MirrorStatus,
    pub(crate) mirrors: Arc<Mutex<MirrorSet<RealDisk>>>,
    /// The tasks of each open disk. Dropping them ends them.
    tasks: BTreeMap<DiskIx, JoinSet<()>>,
    /// The last logged failure to open a disk. The master repeats its orders every second.
    failure: String,
}

fn shown(path: &Path) -> String {
    path.display().to_string()
}

impl Hotplug {
    /// Opens the log mirrors on the server's disks, and loads their revocations.
    pub(crate) fn new(
        server: &Arc<Server>,
        config: &Config,
        os_boot: OsBootId,
        masters: &Masters,
        keyring: &Keyring,
    ) -> anyhow::Result<Hotplug> {
        let disks = server.disks();
        let label = *disks.first().context("the server has no disk")?.store.label();
        let roots = disks.iter().map(|disk| RealDisk::new(&disk.path)).collect::<Result<_, _>>()?;
        disks.iter().for_each(|disk| saved_revocations::load(&disk.path, keyring));
        Ok(Hotplug {
            server: Arc::clone(server),
            config: config.clone(),
            label,
            os_boot,
            masters: masters.clone(),
            keyring: keyring.clone(),
            mirror_status: MirrorStatus::default(),
            mirrors: Arc::new(Mutex::new(MirrorSet::open(roots, label.cluster))),
            tasks: BTreeMap::new(),
            failure: String::new(),
        })
    }

    /// Measures an open disk, resumes its drain and starts its tasks.
    pub(crate) fn attend(&mut self, disk: &Arc<DiskHandle>) {
        let (server, mut tasks) = (&self.server, JoinSet::new());
        let (path, cluster) = (disk.path.clone(), self.label.cluster);
        tasks.spawn(saved_masters::keep_current(path, cluster, self.masters.learned()));
        tasks.spawn(saved_revocations::keep_current(disk.path.clone(), self.keyring.clone()));
        tasks.spawn(list::keep_current(disk.path.clone(), self.mirror_status.clone()));
        tasks.spawn(maintenance::run(Arc::clone(server), Arc::clone(disk)));
        housekeeping::measure(server, disk);
        tasks.spawn(housekeeping::run(Arc::clone(server), Arc::clone(disk)));
        server.input(Input::DiskDraining { disk: disk.ix, is_draining: disk.store.is_draining() });
        self.tasks.insert(disk.ix, tasks);
    }

    /// Follows the configured paths and the master's orders, which come with every heartbeat, until the server stops.
    pub(crate) async fn run(
        mut self,
        mut paths: watch::Receiver<Vec<PathBuf>>,
        mut drains: watch::Receiver<Vec<(DiskId, bool)>>,
    ) {
        loop {
            tokio::select! {
                Ok(()) = paths.changed() => {
                    self.config.disks = paths.borrow_and_update().clone();
                    self.reload().await;
                }
                changed = drains.changed() => {
                    let Ok(()) = changed else { return };
                    let orders = drains.borrow_and_update().clone();
                    for (id, is_draining) in orders {
                        self.set_draining(id, is_draining).await;
                    }
                    self.close_drained();
                }
            }
        }
    }

    async fn reload(&mut self) {
        let (configured, open) = (self.config.disks.clone(), self.server.disks());
        for disk in open.iter().filter(|disk| !configured.contains(&disk.path)) {
            log::warn!(
                "disk {} is no longer configured, and stays in use until a restart; empty it first with `dfs server drain --disk`",
                disk.path.display()
            );
        }
        self.server.closed.lock().retain(|disk| configured.iter().any(|path| shown(path) == disk.path));
        let added: BTreeSet<_> =
            configured.iter().filter(|path| open.iter().all(|disk| disk.path != **path)).collect();
        drop(open);
        for path in added {
            let is_drained = |disk: &DiskReport| disk.path == shown(path) && disk.is_leaving();
            if !self.server.closed.lock().iter().any(is_drained) || !path.join(DRAINING).exists() {
                self.open(path, false).await;
            }
        }
    }

    async fn set_draining(&mut self, id: DiskId, is_draining: bool) {
        let Some(disk) = self.server.disks().into_iter().find(|disk| disk.store.label().disk == id) else {
            let is_wanted = |disk: &&DiskReport| disk.disk == id && disk.state == Some(DiskState::Drained);
            let path = self.server.closed.lock().iter().find(is_wanted).map(|disk| PathBuf::from(&disk.path));
            if let Some(path) = path.filter(|_| !is_draining) {
                self.open(&path, true).await;
            }
            return;
        };
        let (server, on) = (Arc::clone(&self.server), Arc::clone(&disk));
        server.input(Input::DiskDraining { disk: disk.ix, is_draining });
        let _queued = disk.try_submit(Ticket::UPKEEP, move || {
            let is_draining = server.with_core(|core| core.disk_state(on.ix)) != DiskState::InService;
            if let Err(error) = on.store.mark_draining(is_draining) {
                log::warn!(disk:% = on.path.display(); "cannot record the drain, so a restart ends it: {error}");
            }
        });
    }

    async fn open(&mut self, path: &Path, ends_drain: bool) {
        match self.try_open(path, ends_drain).await {
            Ok(()) => log::info!("added disk {}", path.display()),
            Err(error) if ends_drain && self.failure == format!("{error:#}") => {}
            Err(error) => {
                self.failure = format!("{error:#}");
                log::error!("cannot add a disk: {}", self.failure);
            }
        }
    }

    async fn try_open(&mut self, path: &Path, ends_drain: bool) -> anyhow::Result<()> {
        let starts = self.server.disks().iter().map(|disk| disk.store.hb_ctr()).max().unwrap_or(0);
        let (generation, max_term, max_meta_index) = self.server.with_core(|core| core.high_water());
        let (config, at, owner) = (self.config.clone(), path.to_owned(), (self.label, self.os_boot));
        let open = move || {
            let store = open_added(&config, &at, owner, starts)?;
            store.set_mhwm(Mhwm { generation, max_term, max_meta_index }).with_context(|| shown(&at))?;
            if ends_drain {
                store.mark_draining(false).with_context(|| shown(&at))?;
            }
            anyhow::Ok((store, RealDisk::new(&at).with_context(|| shown(&at))?))
        };
        let (store, root) = spawn_blocking(open).await??;
        let ix = disk_ix(self.server.with_core(|core| core.count_replicas().len()));
        let setup =
            DiskSetup { id: store.label().disk, reflinks: store.traits().reflinks, ..DiskSetup::default() };
        let disk =
            DiskHandle::start(store.into(), (path.to_owned(), ix), self.os_boot, Tuning::of(&self.config));
        let disk = Arc::new(disk.context("cannot start its I/O thread")?);
        {
            let mut closed = self.server.closed.lock();
            closed.retain(|disk| disk.path != shown(path));
            self.server.set_disk(ix, Some(Arc::clone(&disk)));
            self.server.with_core(|core| core.add_disk(clock::now(), setup));
        }
        self.attend(&disk);
        let mirrors = Arc::clone(&self.mirrors);
        spawn_blocking(move || mirrors.lock().add_disk(ix.0.into(), root));
        Ok(())
    }

    fn close_drained(&mut self) {
        for disk in self.server.disks() {
            if self.server.with_core(|core| core.disk_state(disk.ix)) == DiskState::Drained
                && self.tasks.remove(&disk.ix).is_some()
            {
                tokio::spawn(close(Arc::clone(&self.server), Arc::clone(&self.mirrors), disk));
            }
        }
    }
}

/// Closes all files of a drained disk, and only then reports it as drained.
async fn close(server: Arc<Server>, mirrors: Arc<Mutex<MirrorSet<RealDisk>>>, disk: Arc<DiskHandle>) {
    let (id, ix, path, store) =
        (disk.store.label().disk, disk.ix, shown(&disk.path), Arc::downgrade(&disk.store));
    let state = Some(DiskState::Draining);
    let report = DiskReport { disk: id, path: path.clone(), state, ..DiskReport::default() };
    {
        let mut closed = server.closed.lock();
        closed.push(report);
        server.set_disk(ix, None);
    }
    let _ended = spawn_blocking(move || mirrors.lock().abandon_disk(ix.0.into())).await;
    // Operations that began before the disk left the list still hold it.
    while Arc::strong_count(&disk) > 1 || !disk.end_with(finish(&disk)) {
        tokio::time::sleep(CLOSE_POLL).await;
    }
    drop(disk);
    while store.strong_count() > 0 {
        tokio::time::sleep(CLOSE_POLL).await;
    }
    // The last owner is closing the files at this moment.
    tokio::time::sleep(CLOSE_POLL).await;
    for report in server.closed.lock().iter_mut().filter(|report| report.disk == id) {
        report.state = Some(DiskState::Drained);
    }
    log::info!("disk {path} is drained and closed");
}

/// Returns a disk's last job. The disk has no replicas, so a failure costs nothing.
fn finish(disk: &DiskHandle) -> impl FnOnce() + Send + 'static {
    let store = Arc::clone(&disk.store);
    move || {
        let _marked = store.mark_draining(true);
        let _synced = store.mark_clean_shutdown();
    }
}
