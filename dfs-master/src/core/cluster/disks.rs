//! Finds the disks that are far slower than their peers, and passes the drains of single disks on to their servers.

use dfs_proto::control::{DiskReport, DiskState, is_slow, usual_latency_us};
use dfs_proto::ids::{DiskId, ServerNum};
use dfs_proto::units::Micros;

use super::Cluster;
use super::liveness::LiveServer;

/// The interval at which the usual latencies are recomputed.
const USUAL_EVERY_MS: u64 = 2_000;

/// The median latencies of the cluster's flash and rotating disks.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct UsualLatency {
    us: [u64; 2],
    due: Micros,
}

impl UsualLatency {
    /// Sets [`DiskReport::slow`].
    pub(super) fn judge(self, disks: &mut [DiskReport]) {
        for disk in disks {
            disk.slow =
                disk.failed.is_none() && is_slow(disk.latency_us, self.us[usize::from(disk.rotating)]);
        }
    }
}

impl LiveServer {
    /// Drops the orders that the server's report agrees with, and returns the others.
    pub(super) fn open_drain_orders(&mut self) -> Vec<(DiskId, bool)> {
        let disks = &self.disks;
        self.drains
            .retain(|id, drain| disks.iter().any(|disk| disk.disk == *id && disk.is_leaving() != *drain));
        self.drains.iter().map(|(id, drain)| (*id, *drain)).collect()
    }

    pub(crate) fn is_draining_a_disk(&self) -> bool {
        self.disks.iter().any(|disk| disk.state == Some(DiskState::Draining))
    }

    /// Returns whether a new replica would land on a slow disk, because no other has space.
    pub(super) fn is_slow(&self) -> bool {
        let mut with_space = self.usable_disks().filter(|disk| disk.free_bytes > 0);
        with_space.clone().any(|disk| disk.slow) && with_space.all(|disk| disk.slow)
    }
}

impl Cluster {
    pub(super) fn update_usual_latency(&mut self, now: Micros) {
        if now < self.usual_latency.due {
            return;
        }
        let us = [false, true].map(|rotating| {
            let peers = self.disks_up(now).filter(|disk| disk.rotating == rotating && disk.failed.is_none());
            usual_latency_us(peers.map(|disk| disk.latency_us))
        });
        self.usual_latency = UsualLatency { us, due: now.plus_ms(USUAL_EVERY_MS) };
    }

    /// Returns the disks of the servers that are up.
    pub(crate) fn disks_up(&self, now: Micros) -> impl Iterator<Item = &DiskReport> {
        self.servers.iter_up(now).flat_map(|(_, live)| &live.disks)
    }

    /// Returns whether a disk of the server shares the blocks that a chunk's versions have in common.
    pub(crate) fn has_reflinks(&self, server: ServerNum) -> bool {
        self.servers.get(server).is_some_and(|live| live.disks.iter().any(|disk| disk.reflinks == Some(true)))
    }

    /// Returns the number of the server's usable disks, and at least 1.
    pub(crate) fn disk_count(&self, server: ServerNum) -> usize {
        self.servers.get(server).map_or(1, |live| live.usable_disks().count().max(1))
    }

    pub(crate) fn order_disk_drain(&mut self, server: ServerNum, disk: DiskId, drain: bool) {
        self.servers.expect(server).drains.insert(disk, drain);
    }
}
