//! Summarises the disks, and estimates whether the free space could take the data of a lost server.
//!
//! The estimate counts logical bytes. A server with reflinks or compression stores several of them in one physical byte, and so
//! does a target with the same features. On any other target, the data expands to its logical size.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use dfs_proto::admin::{DiskSummary, Shortfall};
use dfs_proto::control::DiskReport;
use dfs_proto::ids::ServerNum;

use super::drain::used_bytes;
use crate::core::Core;
use crate::core::cluster::census::Repairable;
use crate::core::placement::Candidate;
use crate::core::state::servers::Server;

/// The most pairs of a lost server and a target that a scope examines. A large cluster tries only its fullest servers.
const PAIRS_MAX: usize = 1024;

/// The rule that the new copies should follow. Repair breaks the later ones rather than leave a chunk below its goal.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Scope {
    Servers,
    Hosts,
    Racks,
    Class,
}

impl Core {
    pub(super) fn disk_summary(&self) -> DiskSummary {
        let disks: Vec<_> =
            self.cluster.disks_up(self.now.mono).filter(|disk| disk.failed.is_none()).collect();
        let masters = self.master_resources().into_iter().map(|master| master.resources.encrypted);
        let encryption: Vec<_> = disks.iter().map(|disk| disk.encrypted).chain(masters).collect();
        let with_encryption = |state| encryption.iter().filter(|it| **it == state).count() as u64;
        let is_known = !self.cluster.is_space_unknown(&self.state, self.now.mono);
        let mut scopes =
            [Scope::Servers, Scope::Hosts, Scope::Racks, Scope::Class].into_iter().filter(|_| is_known);
        DiskSummary {
            count: disks.len() as u64,
            reflinks: disks.iter().filter(|disk| disk.reflinks == Some(true)).count() as u64,
            compressing: disks.iter().filter(|disk| disk.compresses).count() as u64,
            encrypted: with_encryption(Some(true)),
            unencrypted: with_encryption(Some(false)),
            encryption_unknown: with_encryption(None),
            shortfall: scopes.find_map(|scope| self.worst_shortfall(scope)),
        }
    }

    fn worst_shortfall(&self, scope: Scope) -> Option<Shortfall> {
        let counted = &self.cluster.census().layouts().repairable;
        let data_of = |server: &Server| {
            Some(&counted.get(usize::from(server.num.0))?[usize::from(scope == Scope::Class)])
        };
        let mut servers: Vec<_> =
            self.state.servers.iter().filter_map(|it| Some((it, data_of(it)?))).collect();
        servers.sort_by_key(|(_, data)| Reverse(data.bytes));
        servers.truncate(PAIRS_MAX.div_ceil(self.cluster.candidates().len().max(1)));
        let shortfalls = servers.into_iter().filter_map(|(lost, data)| self.shortfall(lost, data, scope));
        shortfalls.max_by_key(|it| it.needed_bytes - it.fitting_bytes)
    }

    fn shortfall(&self, lost: &Server, data: &Repairable, scope: Scope) -> Option<Shortfall> {
        let is_target = |it: &&Candidate| {
            it.server != lost.num && (scope != Scope::Class || it.class.as_deref() == lost.class())
        };
        let capacity = self.capacity_for_data_of(lost.num);
        // For each failure domain: the bytes that it has room for, and those of chunks that already have a piece in it.
        let mut domains: BTreeMap<(&str, Option<ServerNum>), (u64, u64)> = BTreeMap::new();
        for target in self.cluster.candidates().iter().filter(is_target) {
            let domain = match scope {
                Scope::Servers | Scope::Class => ("", Some(target.server)),
                Scope::Hosts => (target.host.as_str(), None),
                Scope::Racks => (target.rack.as_deref().unwrap_or(&target.host), None),
            };
            let (free, held) = domains.entry(domain).or_default();
            *free = free.saturating_add(capacity(target));
            *held += data.shared_with(target.server);
        }
        // Data that no domain may take, however much space it had, is not a matter of space.
        let allowed = || domains.values().map(|(free, held)| (*free, data.bytes.saturating_sub(*held)));
        let needed_bytes = allowed().map(|(_, bytes)| bytes).fold(0, u64::saturating_add).min(data.bytes);
        let fitting_bytes = allowed().map(|(free, bytes)| free.min(bytes)).fold(0, u64::saturating_add);
        (fitting_bytes < needed_bytes).then(|| {
            let place = match scope {
                Scope::Servers => "on the other servers".to_owned(),
                Scope::Hosts => "without two copies on one host".to_owned(),
                Scope::Racks => "without two copies in one rack".to_owned(),
                Scope::Class => format!("in class {}", lost.class().unwrap_or_default()),
            };
            Shortfall { server: lost.info.name.clone(), place, needed_bytes, fitting_bytes }
        })
    }

    /// Returns a function that tells how many logical bytes of `lost` fit on a target.
    fn capacity_for_data_of(&self, lost: ServerNum) -> impl Fn(&Candidate) -> u64 + '_ {
        let disks = move |server| self.cluster.servers().get(server).into_iter().flat_map(|live| &live.disks);
        let (counts, stake) =
            (self.cluster.census().counts(), self.cluster.census().impact(lost).unwrap_or_default());
        // The server's byte count includes holes, so scale it by the cluster's share of stored bytes.
        let logical = scale(stake.bytes, counts.stored_bytes, counts.all.bytes).max(1);
        // Other programs' files count as used too. A server that has not reported its disks is taken to save nothing.
        let physical = Some(disks(lost).map(used_bytes).sum::<u64>())
            .filter(|bytes| *bytes > 0)
            .map_or(logical, |bytes| bytes.min(logical));
        // Only other versions of a chunk can share its blocks.
        let has_versions = counts.snapshot_bytes > 0;
        let shares = has_versions && disks(lost).any(|disk| disk.reflinks == Some(true));
        let compresses = disks(lost).any(|disk| disk.compresses);
        move |target: &Candidate| {
            let saves_as_much = |disk: &DiskReport| {
                (!shares || disk.reflinks == Some(true)) && (!compresses || disk.compresses)
            };
            let saves = disks(target.server).filter(|disk| disk.is_usable()).all(saves_as_much);
            scale(target.usable_bytes(), logical, if saves { physical } else { logical })
        }
    }
}

fn scale(bytes: u64, times: u64, per: u64) -> u64 {
    u64::try_from(u128::from(bytes) * u128::from(times) / u128::from(per.max(1))).unwrap_or(u64::MAX)
}
