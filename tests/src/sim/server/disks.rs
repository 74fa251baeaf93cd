//! A server's disks, and the changes that make it move replicas between two of them.
//!
//! Each disk is a directory of the machine's one simulated device, so a power cut, an old image or a fault affects all of them.

use std::io;

use dfs_chunkserver::core::io::{DiskIx, DiskSetup, Input, ScrubMark};
use dfs_chunkserver::store::Store;
use dfs_disk::{Disk, Entry, Open, Space};
use dfs_proto::control::{DiskReport, DiskState};
use dfs_proto::ids::ChunkId;
use dfs_sim_disk::{SimDisk, SimFile};

use super::super::fabric::{Fabric, Node};
use super::{Running, Setup, Todo};

/// The directory of the second disk. The first has the device's root.
pub(super) const SECOND: &str = "second";

/// One disk of a server.
#[derive(Clone, Debug)]
pub struct Partition {
    device: SimDisk,
    root: &'static str,
}

impl Partition {
    pub(super) fn all(setup: Setup, device: &SimDisk) -> Vec<Partition> {
        let roots = ["", SECOND].into_iter().take(1 + usize::from(setup.two_disks));
        roots.map(|root| Partition { device: device.clone(), root }).collect()
    }

    pub(super) fn flip_bit(&self, path: &str, offset: u64) -> bool {
        self.device.flip_bit(&self.locate(path), offset, 0)
    }

    /// Returns the path on the device.
    pub(super) fn locate(&self, path: &str) -> String {
        format!("{}/{path}", self.root).trim_matches('/').to_owned()
    }
}

impl Disk for Partition {
    type File = SimFile;

    fn open(&self, path: &str, how: Open) -> io::Result<SimFile> {
        self.device.open(&self.locate(path), how)
    }

    fn create_dir_all(&self, path: &str) -> io::Result<()> {
        self.device.create_dir_all(&self.locate(path))
    }

    fn list(&self, dir: &str) -> io::Result<Vec<Entry>> {
        self.device.list(&self.locate(dir))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.device.rename(&self.locate(from), &self.locate(to))
    }

    fn remove(&self, path: &str) -> io::Result<()> {
        self.device.remove(&self.locate(path))
    }

    fn exists(&self, path: &str) -> io::Result<bool> {
        self.device.exists(&self.locate(path))
    }

    fn sync_dir(&self, dir: &str) -> io::Result<()> {
        self.device.sync_dir(&self.locate(dir))
    }

    fn syncfs(&self) -> io::Result<()> {
        self.device.syncfs()
    }

    fn space(&self) -> io::Result<Space> {
        self.device.space()
    }

    fn lock(&self) -> io::Result<()> {
        self.device.lock()
    }
}

/// A disk that a process has open.
#[derive(Debug)]
pub(super) struct OpenDisk {
    pub(super) ix: DiskIx,
    pub(super) partition: Partition,
    pub(super) store: Store<Partition>,
    reported_read_only: bool,
    /// Its measurements show no free space.
    seems_full: bool,
}

impl OpenDisk {
    pub(super) fn new(ix: DiskIx, partition: Partition, store: Store<Partition>) -> OpenDisk {
        OpenDisk { ix, partition, store, reported_read_only: false, seems_full: false }
    }
}

impl Running {
    /// Returns `None` for the former number of a disk that has returned to service.
    pub(super) fn store(&self, ix: DiskIx) -> Option<&Store<Partition>> {
        self.disks.iter().find(|disk| disk.ix == ix).map(|disk| &disk.store)
    }

    pub(super) fn stores(&self) -> impl Iterator<Item = &Store<Partition>> {
        self.disks.iter().map(|disk| &disk.store)
    }

    /// Returns the disk from which the chunk is served, or else any that has it, or else the first.
    pub(super) fn disk_of(&self, chunk: ChunkId) -> &OpenDisk {
        let served = self.core.disk_of(chunk);
        let is_it = |disk: &&OpenDisk| served.map_or_else(|| disk.store.contains(chunk), |ix| ix == disk.ix);
        self.disks.iter().find(is_it).unwrap_or(&self.disks[0])
    }

    pub(super) fn check_disks(&mut self, fabric: &mut Fabric) {
        for at in 0..self.disks.len() {
            let OpenDisk { ix, store, reported_read_only, .. } = &mut self.disks[at];
            if store.suspect() && !std::mem::replace(reported_read_only, true) {
                let input = Input::DiskReadOnly { disk: *ix };
                self.step(fabric, input);
            }
        }
    }

    pub(super) fn measure(&mut self, fabric: &mut Fabric) {
        for at in 0..self.disks.len() {
            let OpenDisk { ix: disk, ref store, seems_full, .. } = self.disks[at];
            if let Ok(space) = store.space() {
                let (total_bytes, free_bytes) = (space.total, if seems_full { 0 } else { space.free });
                self.step(fabric, Input::DiskSpace { disk, total_bytes, free_bytes, reclaimable_bytes: 0 });
            }
        }
    }

    /// Returns both disks to service, and then drains or fills one until the next call. Does nothing once the cluster has healed.
    pub(super) fn unsettle(&mut self, fabric: &mut Fabric) {
        if !fabric.moves_replicas || self.disks.len() < 2 {
            return;
        }
        self.settle(fabric);
        let (victim, drains) = (usize::from(fabric.rng.coin()), fabric.rng.coin());
        if self.core.disk_state(self.disks[1 - victim].ix) == DiskState::InService {
            self.disks[victim].seems_full = !drains;
            self.step(fabric, Input::DiskDraining { disk: self.disks[victim].ix, is_draining: drains });
            self.measure(fabric);
        }
        let delay = fabric.between(20_000, 1_000_000);
        self.later(fabric, delay, Todo::Unsettle);
    }

    /// Undoes [`Running::unsettle`].
    pub(super) fn settle(&mut self, fabric: &mut Fabric) {
        if self.disks.len() > 1 {
            (0..2).for_each(|at| self.return_to_service(fabric, at));
            self.measure(fabric);
        }
    }

    /// Ends a drain. As in the real server, a drained disk returns under a new number, and only if it is empty.
    fn return_to_service(&mut self, fabric: &mut Fabric, at: usize) {
        let (now, disk) = (self.now(fabric), &mut self.disks[at]);
        disk.seems_full = false;
        if self.core.disk_state(disk.ix) == DiskState::Drained
            && disk.store.count() == 0
            && !disk.store.suspect()
        {
            let setup = DiskSetup {
                id: disk.store.label().disk,
                free_bytes: 0,
                reflinks: true,
                scrub: ScrubMark::default(),
            };
            disk.ix = self.core.add_disk(now, setup);
        }
        let disk = disk.ix;
        self.step(fabric, Input::DiskDraining { disk, is_draining: false });
    }

    pub(super) fn disk_reports(&self, fabric: &Fabric) -> Vec<DiskReport> {
        self.disks.iter().map(|disk| self.disk_report(fabric, disk)).collect()
    }

    fn disk_report(&self, fabric: &Fabric, disk: &OpenDisk) -> DiskReport {
        let OpenDisk { ix, partition, store, seems_full, .. } = disk;
        let (space, is_odd) =
            (store.space().ok(), matches!(self.node, Node::Server(index) if index % 2 == 1));
        let reported_bytes = fabric.disks_of.map(|bytes| bytes * if is_odd { 2 } else { 1 });
        DiskReport {
            disk: store.label().disk,
            path: partition.locate("sim"),
            total_bytes: reported_bytes.or(space.as_ref().map(|space| space.total)).unwrap_or(0),
            free_bytes: reported_bytes
                // Other programs leave the servers unequal, and each replica counts as the smallest chunk file.
                .map(|bytes| {
                    let left = bytes / 100 * if is_odd { 80 } else { 72 };
                    left.saturating_sub(store.count() * (16 << 10)).max(bytes / 5)
                })
                .or(space.as_ref().map(|space| space.free.saturating_sub(space.reserve)))
                .filter(|_| !seems_full)
                .unwrap_or(0),
            replicas: store.count(),
            failed: store.suspect().then(|| "a sync failed".to_owned()),
            stalled: fabric.now_us() < self.hangs_until,
            state: Some(self.core.disk_state(*ix)),
            wants_budget: self.core.wants_budget(*ix),
            ..DiskReport::default()
        }
    }
}
