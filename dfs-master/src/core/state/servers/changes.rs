//! The recent changes of the servers' addresses, so that a peer with a list of thousands fetches only those.
//!
//! Checkpoints omit them. A peer with a list that this master does not know gets the whole list.

use std::collections::{BTreeSet, VecDeque};

use dfs_proto::ids::ServerNum;
use dfs_proto::meta::ServerAddr;
use xxhash_rust::xxh3::xxh3_64;

/// Enough for a reboot of every server of the largest cluster.
const CHANGES_MAX: usize = 4096;

#[derive(Clone, Debug, Default)]
pub(super) struct AddressChanges {
    /// The wrapping sum of the hashes of all addresses.
    digest: u64,
    /// Each changed server with the digest before its change, oldest first.
    recent: VecDeque<(u64, ServerNum)>,
}

fn hash(address: &ServerAddr) -> u64 {
    xxh3_64(&postcard::to_vec(address).expect("an address serialises"))
}

impl AddressChanges {
    pub(super) fn digest(&self) -> u64 {
        self.digest
    }

    pub(super) fn record(&mut self, old: Option<&ServerAddr>, new: &ServerAddr) {
        if old == Some(new) {
            return;
        }
        if self.recent.len() == CHANGES_MAX {
            self.recent.pop_front();
        }
        self.recent.push_back((self.digest, new.num));
        self.digest = self.digest.wrapping_sub(old.map_or(0, hash)).wrapping_add(hash(new));
    }

    /// Returns the servers that have changed since the list had this digest, if that is known.
    pub(super) fn since(&self, digest: u64) -> Option<BTreeSet<ServerNum>> {
        if digest == self.digest {
            return Some(BTreeSet::new());
        }
        let first = self.recent.iter().rposition(|(before, _)| *before == digest)?;
        Some(self.recent.range(first..).map(|(_, server)| *server).collect())
    }
}
