//! The registry of chunk servers: numbers, names, addresses and the last registered incarnation. Liveness is tracked
//! in `cluster`.
//!
//! Invariant: a number belongs to one server identity forever.

mod changes;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use dfs_proto::ids::{BootId, OsBootId, ServerId, ServerNum};
use dfs_proto::meta::{ServerAddr, Servers};
use dfs_proto::units::Timespec;
use serde::{Deserialize, Serialize};

use self::changes::AddressChanges;
use crate::core::placement::Site;

/// The parts of a registration that must survive a master restart.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ServerInfo {
    pub id: ServerId,
    pub boot: BootId,
    pub os_boot: OsBootId,
    pub hb_ctr: u64,
    pub name: String,
    pub tcp: String,
    pub unix: Option<String>,
    pub labels: Vec<(String, String)>,
    pub version: String,
}

/// A server that has registered at least once.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Server {
    pub num: ServerNum,
    pub info: ServerInfo,
    /// Every chunk that the map assigned to the server when this incarnation began has since been recovered or
    /// confirmed. After a master restart, a matching inventory from the same incarnation is then sufficient proof.
    pub reconciled: bool,
    /// An operator is draining the server. It gets no new replicas, and its existing ones are moved.
    pub draining: bool,
}

impl Server {
    /// Returns the value of a label.
    #[must_use]
    pub fn label(&self, key: &str) -> Option<&str> {
        self.info.labels.iter().find(|(name, _)| name == key).map(|(_, value)| value.as_str())
    }

    /// Returns the server's storage class.
    #[must_use]
    pub fn class(&self) -> Option<&str> {
        self.label(dfs_proto::admin::CLASS_LABEL)
    }

    /// Returns the server's failure domains.
    #[must_use]
    pub fn site(&self) -> Site<'_> {
        let by_address = || self.info.tcp.rsplit_once(':').map(|(host, _)| host);
        Site { rack: self.label("rack"), host: self.label("host").or_else(by_address).unwrap_or_default() }
    }

    /// Returns the server's host: its `host` label, or else the host part of its address.
    #[must_use]
    pub fn host(&self) -> String {
        self.site().host.to_owned()
    }
}

/// A planned, temporary outage of a server.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Maintenance {
    /// The start of the maintenance, by the wall clock of the leader at that time.
    pub since: Timespec,
    pub for_ms: u64,
}

/// All servers.
#[derive(Clone, Debug, Default)]
pub struct Registry {
    list: BTreeMap<ServerNum, Arc<Server>>,
    by_id: BTreeMap<ServerId, ServerNum>,
    by_name: BTreeMap<String, BTreeSet<ServerNum>>,
    changes: AddressChanges,
    /// An index of [`Server::draining`], which the scan needs for every replica.
    draining: BTreeSet<ServerNum>,
    /// The servers that were reconciled, or first registered, under their current kernel.
    pub(super) same_kernel: BTreeSet<ServerNum>,
    pub(super) maintained: BTreeMap<ServerNum, Maintenance>,
    /// Removed servers, and whether each stays drained if it returns. All of them are draining.
    pub(super) removed: BTreeMap<ServerNum, bool>,
    log_mirrors: Vec<ServerNum>,
    last: ServerNum,
    /// Incremented by every registration.
    epoch: u64,
}

impl Registry {
    #[must_use]
    pub fn get(&self, num: ServerNum) -> Option<&Server> {
        self.list.get(&num).map(Arc::as_ref)
    }

    #[must_use]
    pub fn by_id(&self, id: ServerId) -> Option<&Server> {
        self.by_id.get(&id).and_then(|num| self.get(*num))
    }

    pub fn iter(&self) -> impl Iterator<Item = &Server> {
        self.list.values().map(Arc::as_ref)
    }

    #[must_use]
    pub fn len(&self) -> usize {
        self.list.len()
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.list.is_empty()
    }

    #[must_use]
    pub fn epoch(&self) -> u64 {
        self.epoch
    }

    /// Returns the last server number allocated.
    #[must_use]
    pub fn last(&self) -> ServerNum {
        self.last
    }

    /// Records a registration and returns the server's number, or `None` if the numbers have run out.
    pub fn register(&mut self, info: ServerInfo) -> Option<ServerNum> {
        let num = match self.by_id.get(&info.id) {
            Some(num) => *num,
            None => ServerNum(self.last.0.checked_add(1)?),
        };
        let old = self.get(num);
        let reconciled = old.is_some_and(|old| old.info.boot == info.boot && old.reconciled);
        let draining = old.is_some_and(|old| old.draining);
        if self.has_kept_files(info.id, info.os_boot) {
            self.same_kernel.insert(num);
        } else {
            self.same_kernel.remove(&num);
        }
        self.restore(Server { num, info, reconciled, draining });
        self.epoch += 1;
        Some(num)
    }

    /// Returns whether a server that registers under this kernel still has every file that it has created since it was reconciled.
    pub(crate) fn has_kept_files(&self, id: ServerId, os_boot: OsBootId) -> bool {
        self.by_id(id).is_none_or(|old| {
            old.info.os_boot == os_boot && (old.reconciled || self.same_kernel.contains(&old.num))
        })
    }

    pub fn mark_reconciled(&mut self, num: ServerNum, boot: BootId) {
        if let Some(server) = self.list.get_mut(&num).filter(|server| server.info.boot == boot) {
            Arc::make_mut(server).reconciled = true;
        }
    }

    /// Starts or stops draining a server. Returns whether the server exists.
    pub fn drain(&mut self, num: ServerNum, drain: bool) -> bool {
        if let Some(stays_drained) = self.removed.get_mut(&num) {
            *stays_drained = drain;
            return true;
        }
        if drain {
            // Draining ends a maintenance, because the replicas move now instead of waiting for the server's return.
            self.maintained.remove(&num);
        }
        let Some(server) = self.list.get_mut(&num) else { return false };
        Arc::make_mut(server).draining = drain;
        self.index_draining(num, drain);
        true
    }

    fn index_draining(&mut self, num: ServerNum, is_draining: bool) {
        if is_draining {
            self.draining.insert(num);
        } else {
            self.draining.remove(&num);
        }
    }

    #[must_use]
    pub fn is_draining(&self, num: ServerNum) -> bool {
        self.draining.contains(&num)
    }

    /// Removes or readmits a server. It is idempotent.
    pub fn set_removed(&mut self, num: ServerNum, removed: bool) {
        let was_draining = self.is_draining(num);
        if removed {
            if !self.is_removed(num) && self.drain(num, true) {
                self.removed.insert(num, was_draining);
            }
        } else if let Some(stays_drained) = self.removed.remove(&num) {
            self.drain(num, stays_drained);
        }
    }

    #[must_use]
    pub fn is_removed(&self, num: ServerNum) -> bool {
        self.removed.contains_key(&num)
    }

    pub(crate) fn removed(&self) -> impl Iterator<Item = (ServerNum, bool)> + '_ {
        self.removed.iter().map(|(num, stays_drained)| (*num, *stays_drained))
    }

    /// Begins, changes or ends a maintenance. Returns whether the server exists.
    pub fn maintain(&mut self, num: ServerNum, maintenance: Option<Maintenance>) -> bool {
        let is_known = self.list.contains_key(&num);
        match maintenance {
            Some(maintenance) if is_known => _ = self.maintained.insert(num, maintenance),
            Some(_) => {}
            None => _ = self.maintained.remove(&num),
        }
        is_known
    }

    #[must_use]
    pub fn maintenance(&self, num: ServerNum) -> Option<Maintenance> {
        self.maintained.get(&num).copied()
    }

    pub fn maintained(&self) -> impl Iterator<Item = (ServerNum, Maintenance)> + '_ {
        self.maintained.iter().map(|(num, maintenance)| (*num, *maintenance))
    }

    /// Returns the chosen log mirrors. If there are none, every server keeps a mirror.
    #[must_use]
    pub fn log_mirrors(&self) -> &[ServerNum] {
        &self.log_mirrors
    }

    #[must_use]
    pub fn is_log_mirror(&self, num: ServerNum) -> bool {
        self.log_mirrors.is_empty() || self.log_mirrors.contains(&num)
    }

    pub(crate) fn set_log_mirrors(&mut self, servers: Vec<ServerNum>) {
        self.log_mirrors = servers;
    }

    /// Returns the servers with this name.
    pub(crate) fn named(&self, name: &str) -> impl Iterator<Item = &Server> {
        self.by_name.get(name).into_iter().flatten().filter_map(|num| self.get(*num))
    }

    /// Returns the server directory for a peer whose list has the digest `known`.
    #[must_use]
    pub fn directory(&self, known: Option<u64>) -> Servers {
        let (list, base) = match known.and_then(|digest| self.changes.since(digest)) {
            Some(changed) => (changed.iter().filter_map(|num| self.get(*num)).map(address).collect(), known),
            None => (self.iter().map(address).collect(), None),
        };
        Servers { epoch: self.epoch, list, digest: Some(self.changes.digest()), base }
    }

    /// Adds or replaces a server, without a new epoch.
    pub(crate) fn restore(&mut self, server: Server) {
        let old = self.list.get(&server.num).map(Arc::as_ref);
        self.changes.record(old.map(address).as_ref(), &address(&server));
        if let Some(name) = old.map(|old| &old.info.name)
            && self.by_name.get_mut(name).is_some_and(|nums| nums.remove(&server.num) && nums.is_empty())
        {
            self.by_name.remove(name);
        }
        self.by_name.entry(server.info.name.clone()).or_default().insert(server.num);
        self.last = self.last.max(server.num);
        self.by_id.insert(server.info.id, server.num);
        self.index_draining(server.num, server.draining);
        self.list.insert(server.num, Arc::new(server));
    }

    pub(crate) fn restore_epoch(&mut self, epoch: u64) {
        self.epoch = epoch;
    }
}

/// Returns the server's addresses.
#[must_use]
pub fn address(server: &Server) -> ServerAddr {
    ServerAddr {
        num: server.num,
        id: server.info.id,
        tcp: server.info.tcp.clone(),
        unix: server.info.unix.clone(),
        os_boot: server.info.os_boot,
    }
}
