//! The leader's record of each chunk server: incarnation, lease, load and undelivered events.

use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::control::{CopyReport, DiskReport, ScrubReport, ServerLoad};
use dfs_proto::ids::{BootId, LogIndex, ServerNum};
use dfs_proto::key::IssuedKey;
use dfs_proto::units::Micros;

use super::event_queue::EventQueue;
use crate::core::engine::lease::Lease;
use crate::core::io::ConnId;

/// How far a registered server has told what it holds.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Inventory {
    Awaited,
    /// All parts came, since this time.
    Complete,
}

/// A server of the log, as this leader knows it.
#[derive(Clone, Debug)]
pub(crate) struct LiveServer {
    pub(crate) conn: Option<ConnId>,
    /// Of its last registration, also when it is gone: what comes over an older one is late.
    pub(crate) last_conn: ConnId,
    /// The boot that registered with this leader.
    pub(crate) boot: Option<BootId>,
    /// That boot was not the one in the log when it registered first: it was never confirmed for
    /// anything that this leader did not confirm.
    pub(crate) boot_is_new: bool,
    /// Its disks are of an older image than what the boot before had: what it holds may lack what was acknowledged.
    pub(crate) is_restored: bool,
    /// One for each registration, 0 before the first: a server that registers serves nothing until it
    /// is confirmed again.
    pub(crate) incarnation: Incarnation,
    /// The first incarnation of this boot.
    pub(crate) boot_since: Incarnation,
    /// When this boot first registered with this leader.
    pub(crate) boot_registered: Micros,
    pub(crate) lease: Lease,
    /// The last heartbeat or registration; else when this leader began.
    pub(crate) heard: Micros,
    /// It has sent a heartbeat to this leader.
    pub(crate) spoke: bool,
    pub(crate) load: ServerLoad,
    pub(crate) disks: Vec<DiskReport>,
    /// As its last heartbeat said.
    pub(crate) scrub: ScrubReport,
    pub(crate) copy: CopyReport,
    pub(crate) inventory: Inventory,
    /// It serves before its inventory is complete; see [`dfs_proto::control::Registered::continued`].
    pub(crate) continued: bool,
    /// It can report replicas ahead of its inventory. A 0.2.0 server cannot, and sends no heartbeat until its inventory is
    /// complete.
    pub(crate) reports_on_demand: bool,
    pub(crate) events: EventQueue,
    /// What capabilities are sealed with for it: the newest key that it is known to have.
    pub(crate) key: Option<IssuedKey>,
    /// Boots that are known to be dead, and are refused should a late message of theirs arrive.
    pub(crate) dead_boots: BTreeSet<BootId>,
    /// A push of events is under way.
    pub(crate) pushing: bool,
}

/// Dead boots remembered for a server: late messages come within seconds, not restarts.
const DEAD_BOOTS_MAX: usize = 16;

/// What a server can do at a moment.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Standing {
    /// Connected, registered, and its lease lives.
    Up,
    /// Out of reach or without a lease, but it may still serve.
    Silent,
    /// It surely serves nothing.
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
            incarnation: Incarnation(0),
            boot_since: Incarnation(0),
            boot_registered: elected,
            lease: Lease::unknown(elected, lease_ms),
            heard: elected,
            spoke: false,
            load: ServerLoad::default(),
            disks: Vec::new(),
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

    /// Takes up a registration. `boot_is_new` as the log says, which knows the boot by now.
    pub(super) fn registered(&mut self, conn: ConnId, boot: BootId, boot_is_new: bool) {
        self.incarnation = Incarnation(self.incarnation.0.wrapping_add(1).max(1));
        if self.boot != Some(boot) {
            if let Some(dead) = self.boot {
                self.bury(dead);
            }
            if boot_is_new {
                // The disks' lock is exclusive: whoever held the last lease is dead (L6).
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

    /// Whether a member that was confirmed for `then` was so for the process that runs now.
    #[must_use]
    pub(crate) fn is_of_boot(&self, then: Incarnation) -> bool {
        self.boot.is_some() && then != Incarnation(0) && then.0 >= self.boot_since.0
    }

    /// Takes note that a boot is dead.
    pub(super) fn bury(&mut self, boot: BootId) {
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
    pub(crate) fn standing(&self, now: Micros) -> Standing {
        let over = self.lease.is_over(now);
        if self.conn.is_some() && self.boot.is_some() && self.spoke && !over {
            Standing::Up
        } else if over {
            Standing::Gone
        } else {
            Standing::Silent
        }
    }

    /// Whether commands can be sent to it.
    #[must_use]
    pub(crate) fn is_reachable(&self) -> bool {
        self.conn.is_some() && self.boot.is_some_and(|boot| !self.dead_boots.contains(&boot))
    }

    /// No disk of it takes writes.
    #[must_use]
    pub(crate) fn is_read_only(&self) -> bool {
        let failed = !self.disks.is_empty() && self.disks.iter().all(|disk| disk.failed.is_some());
        self.boot.is_some() && failed
    }

    /// Bytes of its working disks: all, free.
    #[must_use]
    pub(crate) fn space(&self) -> (u64, u64) {
        let good = self.disks.iter().filter(|disk| disk.failed.is_none());
        good.fold((0, 0), |(total, free), disk| (total + disk.total_bytes, free + disk.free_bytes))
    }
}

/// All servers of the log.
#[derive(Clone, Debug)]
pub(crate) struct LiveServers {
    table: BTreeMap<ServerNum, LiveServer>,
    /// Servers that may have events to be pushed.
    untold: BTreeSet<ServerNum>,
    elected: Micros,
    lease_ms: u64,
}

impl LiveServers {
    /// What a leader elected now knows: nobody, and that all may still hold a lease.
    #[must_use]
    pub(crate) fn new(elected: Micros, lease_ms: u64) -> LiveServers {
        LiveServers { table: BTreeMap::new(), untold: BTreeSet::new(), elected, lease_ms }
    }

    pub(super) fn elected(&self) -> Micros {
        self.elected
    }

    /// Makes room for a server of the log.
    pub(crate) fn expect(&mut self, server: ServerNum) -> &mut LiveServer {
        let (elected, lease_ms) = (self.elected, self.lease_ms);
        self.table.entry(server).or_insert_with(|| LiveServer::new(elected, lease_ms))
    }

    #[must_use]
    pub(crate) fn get(&self, server: ServerNum) -> Option<&LiveServer> {
        self.table.get(&server)
    }

    pub(crate) fn get_mut(&mut self, server: ServerNum) -> Option<&mut LiveServer> {
        self.table.get_mut(&server)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (ServerNum, &LiveServer)> {
        self.table.iter().map(|(server, live)| (*server, live))
    }

    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = (ServerNum, &mut LiveServer)> {
        self.table.iter_mut().map(|(server, live)| (*server, live))
    }

    #[must_use]
    pub(crate) fn is_up(&self, server: ServerNum, now: Micros) -> bool {
        self.get(server).is_some_and(|live| live.standing(now) == Standing::Up)
    }

    #[must_use]
    pub(crate) fn up(&self, now: Micros) -> usize {
        self.table.values().filter(|live| live.standing(now) == Standing::Up).count()
    }

    /// Tells a server something, if there is a process to tell.
    pub(crate) fn tell(
        &mut self,
        server: ServerNum,
        index: LogIndex,
        event: dfs_proto::control::ServerEvent,
    ) {
        if let Some(live) = self.table.get_mut(&server).filter(|live| live.boot.is_some()) {
            live.events.add(index, event);
            self.untold.insert(server);
        }
    }

    /// Events of this server may be pushed now.
    pub(super) fn push_soon(&mut self, server: ServerNum) {
        self.untold.insert(server);
    }

    /// Servers that may have events to be pushed; the next call names others.
    pub(super) fn take_untold(&mut self) -> BTreeSet<ServerNum> {
        std::mem::take(&mut self.untold)
    }
}

/// Which boot of a server, counted by this leader from 1.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Incarnation(pub u16);
