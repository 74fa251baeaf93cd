//! The idle connections to followers. The next search for the leader takes them over, so a failover costs the new leader
//! no TLS handshakes, which would take seconds for thousands of peers.
//!
//! Invariant: a connection here is newer than every connection to its master that the caller has used. A master relies
//! on that order to refuse late requests. Each search therefore starts a new set, which never includes its leader.

use std::sync::{Arc, Weak};

use parking_lot::Mutex;

use super::probe::Probe;
use crate::ids::NodeId;

/// The connections that one search, and then the watchers of its followers, have made.
#[derive(Default)]
pub(super) struct Standby(Mutex<Vec<Probe>>);

impl Standby {
    /// Adds a connection in place of any other to its master.
    pub(super) fn insert(&self, probe: &Probe) {
        self.remove(probe.master());
        self.0.lock().push(probe.clone());
    }

    pub(super) fn remove(&self, master: Option<NodeId>) {
        self.0.lock().retain(|probe| probe.master() != master && !probe.conn().is_closed());
    }

    pub(super) fn get(&self, master: NodeId) -> Option<Probe> {
        let probes = self.0.lock();
        probes.iter().find(|probe| probe.master() == Some(master) && !probe.conn().is_closed()).cloned()
    }
}

/// Names the set of the latest search, for as long as its watchers keep it.
#[derive(Clone, Debug, Default)]
pub(super) struct LatestStandby(Arc<Mutex<Weak<Standby>>>);

impl LatestStandby {
    /// Makes `next` the latest set, and takes the connections out of the previous one.
    pub(super) fn replace(&self, next: &Arc<Standby>) -> Vec<Probe> {
        let mut latest = self.0.lock();
        let previous = std::mem::replace(&mut *latest, Arc::downgrade(next)).upgrade();
        previous.map(|standby| std::mem::take(&mut *standby.0.lock())).unwrap_or_default()
    }
}
