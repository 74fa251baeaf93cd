//! Limits the backfills and coding jobs on a server, so that applications come first.

use dfs_proto::ids::{ChunkId, ServerNum};

use super::{BACKFILLS_PER_DISK, Backfills};
use crate::core::replication::{Context, ReplicaView};
use crate::core::state::chunks::ChunkMeta;

/// A server above this utilisation, or slower than usual, is limited to `BACKFILLS_WHILE_BUSY`, or to one for each disk.
/// Applications come first, but the repair still finishes.
const BUSY_PERMILLE: u16 = 700;
const BACKFILLS_WHILE_BUSY: usize = 2;
/// The limit for chunks that have all their replicas, one of them on a draining server. They can wait, and one backfill
/// disturbs writers on the same link less than four. It reads from all members, so it fills a link alone.
const BACKFILLS_FOR_DRAIN: usize = 1;
/// Most backfills of one server, however many disks it has. Each buffers a few MiB, and this many fill any link.
const BACKFILLS_MAX: usize = 128;
/// A server with reflinks takes this many times its limit for urgent chunks of which it has another version. They need little of its link.
const SEEDED_FACTOR: usize = 3;

pub(super) fn seeded_limit(cx: &Context<'_>, server: ServerNum) -> usize {
    BACKFILLS_MAX.min(SEEDED_FACTOR * BACKFILLS_PER_DISK * cx.cluster.disk_count(server))
}

impl Backfills {
    pub(crate) fn is_at_backfill_limit(&self, cx: &Context<'_>, server: ServerNum, most: usize) -> bool {
        let is_busy =
            cx.cluster.utilisation(server) > Some(BUSY_PERMILLE) || cx.cluster.is_slower_than_usual(server);
        let most =
            if is_busy { most.min(BACKFILLS_WHILE_BUSY.max(cx.cluster.disk_count(server))) } else { most };
        self.count_on(server) >= most.min(BACKFILLS_MAX)
    }

    /// Returns whether a conversion must wait: a server that applications keep busy takes one at a time, with pauses.
    pub(crate) fn defers_conversions(&self, cx: &Context<'_>, server: ServerNum) -> bool {
        let is_paused = self.build_pauses.get(&server).is_some_and(|until| cx.now.mono < *until);
        cx.cluster.is_used_by_applications(server) && (is_paused || self.builds_on(server) > 0)
    }

    fn pauses_for_applications(&self, cx: &Context<'_>, server: ServerNum) -> bool {
        // Service times cover the application requests of the last second.
        let is_used = cx.cluster.servers().get(server).is_some_and(|live| live.load.service_p50_us > 0);
        is_used && self.pauses.get(&server).is_some_and(|until| cx.now.mono < *until)
    }

    /// Returns whether the server can start no further repair. `drain_only`: the chunk has all its replicas.
    pub(super) fn is_at_repair_limit(&self, cx: &Context<'_>, server: ServerNum, drain_only: bool) -> bool {
        let disks = cx.cluster.disk_count(server);
        if !drain_only {
            return self.is_at_backfill_limit(cx, server, BACKFILLS_PER_DISK * disks);
        }
        // Conversions must not keep a drain from starting. They pause once it runs.
        let lanes = if cx.cluster.is_used_by_applications(server) { 1 } else { disks };
        let most = BACKFILLS_FOR_DRAIN * lanes + self.builds_on(server);
        self.is_at_backfill_limit(cx, server, most) || self.pauses_for_applications(cx, server)
    }
}

impl ReplicaView<'_> {
    /// Returns whether the server can take a replica of this chunk now. A DELETE of a stale replica that is in flight
    /// would hit the new one.
    pub(crate) fn can_accept_replica(&self, server: ServerNum, chunk: ChunkId, meta: &ChunkMeta) -> bool {
        self.cluster.candidate(server).is_some()
            && !meta.layout.replicas().contains(server)
            && !self.replication.gc.is_deleting(server, chunk)
            && self.conflicts_allow_replica(chunk, server)
            && !self.has_unrecoverable_block(chunk, meta)
    }
}
