//! The leader's record of each chunk server: incarnation, lease, load and undelivered events.

use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::control::{
    CopyReport, DiskReport, DiskState, PACED_INVENTORY_PART, ScrubReport, ServerEvent, ServerLoad,
};
use dfs_proto::ids::{BootId, DiskId, LogIndex, ServerNum};
use dfs_proto::key::IssuedKey;
use dfs_proto::units::Micros;

use super::event_queue::EventQueue;
use crate::core::engine::lease::Lease;
use crate::core::io::ConnId;
use crate::core::placement::FULL_PARTS;

/// The progress of a registered server's inventory.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Inventory {
    Awaited,
    /// All parts have arrived.
    Complete,
}

/// The leader's soft state for one server of the registry.
#[derive(Clone, Debug)]
pub(crate) struct LiveServer {
    pub(crate) conn: Option<ConnId>,
    /// The connection of its last registration, even if closed. A message over an older connection is late.
    pub(crate) last_conn: ConnId,
    /// The boot that registered with this leader.
    pub(crate) boot: Option<BootId>,
    /// The log named another boot when this one first registered, so no previous leader has confirmed it for any chunk.
    pub(crate) boot_is_new: bool,
    /// Its disks were restored from an older image, so its replicas may lack acknowledged writes.
    pub(crate) is_restored: bool,
    /// Its previous process was confirmed for all its chunks and stopped cleanly, so a bad block is corrupt and not torn (B3).
    pub(crate) follows_clean_stop: bool,
    /// Its kernel has run since it was confirmed for all its chunks, so it still has every file that it has created.
    pub(crate) has_kept_files: bool,
    /// Increases with each registration, and is 0 before the first. After registering, a server serves nothing until it
    /// is confirmed again.
    pub(crate) incarnation: Incarnation,
    /// The first incarnation of this boot.
    pub(crate) boot_since: Incarnation,
    /// When this boot first registered with this leader.
    pub(crate) boot_registered: Micros,
    pub(crate) lease: Lease,
    /// The time of the last heartbeat or registration, or else of this leader's election.
    pub(crate) heard: Micros,
    /// It has sent a heartbeat to this leader.
    pub(crate) has_heartbeat: bool,
    pub(crate) load: ServerLoad,
    pub(crate) disks: Vec<DiskReport>,
    /// The drains of single disks that are ordered (true) or cancelled, until its report agrees.
    pub(crate) drains: BTreeMap<DiskId, bool>,
    /// From its last heartbeat.
    pub(crate) scrub: ScrubReport,
    pub(crate) copy: CopyReport,
    pub(crate) inventory: Inventory,
    /// It serves before its inventory is complete; see [`dfs_proto::control::Registered::continued`].
    pub(crate) continued: bool,
    /// It can report replicas ahead of its inventory: it continues a registration, or has sent a heartbeat.
    pub(crate) reports_on_demand: bool,
    pub(crate) events: EventQueue,
    /// The newest key that the server is known to have. The MACs of its capabilities use it.
    pub(crate) key: Option<IssuedKey>,
    /// Boots that are known to be dead. Their late messages are refused.
    pub(crate) dead_boots: BTreeSet<BootId>,
    /// A push of events is in flight.
    pub(crate) pushing: bool,
}

/// Most dead boots kept per server. Late messages arrive within seconds, not many restarts later.
const DEAD_BOOTS_MAX: usize = 16;
/// Most waiting events of a server with which inventories continue.
const BACKLOG_MAX: usize = PACED_INVENTORY_PART;

/// Whether a server can serve.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Liveness {
    /// It is connected and registered, and has a valid lease.
    Up,
    /// It is unreachable or has sent no heartbeat yet, but may still serve.
    Unresponsive,
    /// Its lease has ended, so it is certain not to serve.
    Gone,
}

impl LiveServer {
    fn new(elected: Micros, lease_ms: u64) -> LiveServer {
        LiveServer {
            conn: None,
            last_conn: ConnId(0),
            boot: None,
            boot_is_new: false,
            is_restored: false,
            follows_clean_stop: false,
            has_kept_files: false,
            incarnation: Incarnation(0),
            boot_since: Incarnation(0),
            boot_registered: elected,
            lease: Lease::unknown(elected, lease_ms),
            heard: elected,
            has_heartbeat: false,
            load: ServerLoad::default(),
            disks: Vec::new(),
            drains: BTreeMap::new(),
            scrub: ScrubReport::default(),
            copy: CopyReport::default(),
            inventory: Inventory::Awaited,
            continued: false,
            reports_on_demand: false,
            events: EventQueue::default(),
            key: None,
            dead_boots: BTreeSet::new(),
            pushing: false,
        }
    }

    /// Records a registration. The caller supplies `boot_is_new`, because the log already names this boot.
    pub(super) fn registered(&mut self, conn: ConnId, boot: BootId, boot_is_new: bool) {
        self.incarnation = Incarnation(self.incarnation.0.wrapping_add(1).max(1));
        if self.boot != Some(boot) {
            if let Some(dead) = self.boot {
                self.mark_dead(dead);
            }
            if boot_is_new {
                // The disk lock is exclusive, so the holder of the last lease is dead (L6).
                self.lease = Lease::Over;
            }
            self.boot = Some(boot);
            self.boot_is_new = boot_is_new;
            self.boot_since = self.incarnation;
            self.events.clear();
        }
        (self.conn, self.last_conn) = (Some(conn), conn);
        self.inventory = Inventory::Awaited;
        self.events.renumber();
        self.pushing = false;
    }

    /// Returns whether incarnation `then` belongs to the current process.
    #[must_use]
    pub(crate) fn is_of_boot(&self, then: Incarnation) -> bool {
        self.boot.is_some() && then != Incarnation(0) && then.0 >= self.boot_since.0
    }

    /// Records that a boot is dead.
    pub(super) fn mark_dead(&mut self, boot: BootId) {
        if self.dead_boots.len() >= DEAD_BOOTS_MAX {
            self.dead_boots.pop_first();
        }
        self.dead_boots.insert(boot);
        if self.boot == Some(boot) {
            self.lease = Lease::Over;
            self.events.clear();
        }
    }

    #[must_use]
    pub(crate) fn liveness(&self, now: Micros) -> Liveness {
        let over = self.lease.is_over(now);
        if self.conn.is_some() && self.boot.is_some() && self.has_heartbeat && !over {
            Liveness::Up
        } else if over {
            Liveness::Gone
        } else {
            Liveness::Unresponsive
        }
    }

    /// Returns whether commands can be sent to the server.
    #[must_use]
    pub(crate) fn is_reachable(&self) -> bool {
        self.conn.is_some() && self.boot.is_some_and(|boot| !self.dead_boots.contains(&boot))
    }

    /// Returns whether none of the server's disks accepts writes.
    #[must_use]
    pub(crate) fn is_read_only(&self) -> bool {
        let is_out = |disk: &DiskReport| disk.failed.is_some() || disk.state == Some(DiskState::Drained);
        let failed = !self.disks.is_empty() && self.disks.iter().all(is_out);
        self.boot.is_some() && failed
    }

    /// Returns the disks that have not failed.
    pub(crate) fn working_disks(&self) -> impl Iterator<Item = &DiskReport> {
        self.disks.iter().filter(|disk| disk.failed.is_none())
    }

    /// Returns the disks that accept new replicas while they have space.
    pub(crate) fn usable_disks(&self) -> impl Iterator<Item = &DiskReport> + Clone {
        self.disks.iter().filter(|disk| disk.is_usable())
    }

    /// Returns the total and free bytes of the usable disks.
    ///
    /// Writes stop where the last hundredth of a disk is free. While one disk is above that, the others count as if they
    /// were at it, so that disks which another program has filled do not hide its space.
    #[must_use]
    pub(crate) fn space(&self) -> (u64, u64) {
        let limit = |disk: &DiskReport| disk.total_bytes / FULL_PARTS;
        let has_space = self.usable_disks().any(|disk| disk.free_bytes > limit(disk));
        let free = |disk: &DiskReport| disk.free_bytes.max(if has_space { limit(disk) } else { 0 });
        self.usable_disks().fold((0, 0), |sum, disk| (sum.0 + disk.total_bytes, sum.1 + free(disk)))
    }
}

/// The soft state of all servers of the registry.
#[derive(Clone, Debug, Default)]
pub(crate) struct LiveServers {
    /// Indexed by server number.
    table: Vec<Option<LiveServer>>,
    /// Servers that may have more than [`BACKLOG_MAX`] waiting events.
    backlogged: BTreeSet<ServerNum>,
    /// Servers that may have events to be pushed.
    unpushed: BTreeSet<ServerNum>,
    /// When a server of a large cluster last registered with this leader for the first time.
    pub(super) last_arrival: Micros,
    elected: Micros,
    lease_ms: u64,
}

impl LiveServers {
    /// Returns a new leader's table: no server has registered, and each may still hold a lease.
    #[must_use]
    pub(crate) fn new(elected: Micros, lease_ms: u64) -> LiveServers {
        LiveServers { last_arrival: elected, elected, lease_ms, ..LiveServers::default() }
    }

    pub(super) fn elected(&self) -> Micros {
        self.elected
    }

    /// Returns a server's entry, and creates it if needed.
    pub(crate) fn expect(&mut self, server: ServerNum) -> &mut LiveServer {
        let at = usize::from(server.0);
        if self.table.len() <= at {
            self.table.resize(at + 1, None);
        }
        self.table[at].get_or_insert_with(|| LiveServer::new(self.elected, self.lease_ms))
    }

    #[must_use]
    pub(crate) fn get(&self, server: ServerNum) -> Option<&LiveServer> {
        self.table.get(usize::from(server.0))?.as_ref()
    }

    pub(crate) fn get_mut(&mut self, server: ServerNum) -> Option<&mut LiveServer> {
        self.table.get_mut(usize::from(server.0))?.as_mut()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (ServerNum, &LiveServer)> {
        (0..=u16::MAX).zip(&self.table).filter_map(|(num, live)| Some((ServerNum(num), live.as_ref()?)))
    }

    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = (ServerNum, &mut LiveServer)> {
        (0..=u16::MAX).zip(&mut self.table).filter_map(|(num, live)| Some((ServerNum(num), live.as_mut()?)))
    }

    #[must_use]
    pub(crate) fn is_up(&self, server: ServerNum, now: Micros) -> bool {
        self.get_up(server, now).is_some()
    }

    /// Returns the servers that are up.
    pub(crate) fn iter_up(&self, now: Micros) -> impl Iterator<Item = (ServerNum, &LiveServer)> {
        self.iter().filter(move |(_, live)| live.liveness(now) == Liveness::Up)
    }

    pub(crate) fn get_up(&self, server: ServerNum, now: Micros) -> Option<&LiveServer> {
        self.get(server).filter(|live| live.liveness(now) == Liveness::Up)
    }

    #[must_use]
    pub(crate) fn up(&self, now: Micros) -> usize {
        self.iter_up(now).count()
    }

    /// Returns whether a server has been unresponsive for `ms`. Thousands of servers take minutes to start, so for one that has not
    /// registered yet, the time counts from the latest arrival of another.
    pub(crate) fn is_absent_for(&self, server: ServerNum, ms: u64, now: Micros) -> bool {
        let Some(live) = self.get(server) else { return true };
        let has_registered = live.incarnation != Incarnation(0);
        now.ms_since(if has_registered { live.heard } else { live.heard.max(self.last_arrival) }) >= ms
    }

    /// Queues an event for a server, if it has a registered process.
    pub(crate) fn queue_event(&mut self, server: ServerNum, index: LogIndex, event: ServerEvent) {
        if let Some(live) = self.get_mut(server).filter(|live| live.boot.is_some()) {
            live.events.add(index, event);
            if live.events.backlog() > BACKLOG_MAX {
                self.backlogged.insert(server);
            }
            self.unpushed.insert(server);
        }
    }

    /// Returns the number of servers that have ever registered.
    pub(super) fn registered(&self) -> usize {
        self.table.len().saturating_sub(1)
    }

    /// Returns the servers that have many waiting events.
    pub(super) fn backlogged(&mut self) -> impl Iterator<Item = (ServerNum, &LiveServer)> {
        let live = |server: ServerNum| self.table[usize::from(server.0)].as_ref();
        self.backlogged
            .retain(|server| live(*server).is_some_and(|live| live.events.backlog() > BACKLOG_MAX));
        self.backlogged.iter().filter_map(move |server| Some((*server, live(*server)?)))
    }

    /// Schedules a push of the server's events.
    pub(super) fn push_soon(&mut self, server: ServerNum) {
        self.unpushed.insert(server);
    }

    /// Takes the set of servers that may have events to push.
    pub(super) fn take_unpushed(&mut self) -> BTreeSet<ServerNum> {
        std::mem::take(&mut self.unpushed)
    }
}

/// A server's registration number under this leader, starting at 1.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Incarnation(pub u16);
