//! The chunk server's state machine: authorization, write ordering, replication and repair.
//!
//! [`Core::step`] takes one [`Input`](io::Input) and emits [`Effect`]s for a driver, which is either the real
//! server or the simulator. The core does no I/O and uses no clock or randomness, so equal inputs give equal
//! effects. Reads use two calls instead: [`Core::begin_read`] and [`Core::end_read`] enclose the driver's disk read.
//!
//! Invariants:
//! - I4: an acknowledged write is on all members.
//! - I6: serving needs a lease, a confirmation and the right version, both before and after the disk access.
//! - I20: an outdated master is not obeyed.
//! - I23: a write takes effect once.
//!
//! `dispatch` routes inputs and may use every module. Each of the others may use only those below it (`layers.toml`):
//!
//! | Module | Responsibility |
//! |---|---|
//! | `membership` | The master's commands that change a replica set |
//! | `build` | Fragments and replicas of erasure-coded chunks |
//! | `integrity` | Scrub, block repair and replica comparison |
//! | `backfill` | Copying a chunk to a new replica |
//! | `data` | Client I/O and primary-backup replication |
//! | `moves` | Moving replicas between the local disks |
//! | `faults` | Recording failures and reporting them to the master |
//! | `damage`, `heat` | Tables of corrupt blocks and of busy chunks |
//! | `replica` | The replica table and per-replica state |
//! | `node` | Registration, lease, keys and terms |
//! | `disks` | Free space and health of the local disks |
//! | `work` | Effects, outstanding operations, jobs and timers |
//! | [`io`] | Inputs, effects and disk operations |

pub mod io;

mod dispatch;
mod membership;
mod build;
mod integrity;
mod backfill;
mod data;
mod moves;
mod versions;
mod faults;
mod damage;
mod heat;
mod replica;
mod node;
mod disks;
mod work;
#[cfg(test)]
mod tests;

use crate::core::build::Builds;
use crate::core::damage::Damage;
use crate::core::data::DataPath;
use crate::core::data::restrictions::Restrictions;
use crate::core::disks::Disks;
use crate::core::faults::Faults;
use crate::core::heat::Heat;
use crate::core::integrity::hashing::HashJob;
use crate::core::integrity::scrub::Scrubs;
use crate::core::io::{DiskIx, DiskSetup, Effect, FoundReplica, Identity};
use crate::core::membership::Membership;
use crate::core::moves::Moves;
use crate::core::node::Node;
use crate::core::replica::table::Replicas;
use crate::core::versions::Versions;
use crate::core::work::Work;
use crate::core::work::jobs::Jobs;
use crate::core::work::timers::Timers;

pub use crate::core::data::copy_range as relay;
pub use crate::core::data::read::{ReadEnd, ReadStart, ReadTicket};
pub use crate::core::integrity::scrub::PERIOD_MS as SCRUB_PERIOD_MS;
pub use crate::core::replica::table::RECENT_MAX;

/// The state of one chunk server process. Only the module that defines a part can access that part's fields.
#[derive(Debug)]
pub struct Core {
    membership: Membership,
    builds: Builds,
    scrubs: Scrubs,
    hash_jobs: Jobs<HashJob>,
    data: DataPath,
    restrictions: Restrictions,
    moves: Moves,
    versions: Versions,
    faults: Faults,
    damage: Damage,
    heat: Heat,
    replicas: Replicas,
    node: Node,
    disks: Disks,
    work: Work,
    timers: Timers,
}

impl Core {
    /// Creates the core of this process from its disks and the replicas found on them. Ascending ids load fastest.
    #[must_use]
    pub fn new(
        identity: Identity,
        disks: Vec<DiskSetup>,
        found: impl IntoIterator<Item = FoundReplica>,
    ) -> Core {
        let mut core = Core {
            membership: Membership::default(),
            builds: Builds::default(),
            hash_jobs: Jobs::default(),
            data: DataPath::default(),
            restrictions: Restrictions::default(),
            moves: Moves::default(),
            versions: Versions::default(),
            faults: Faults::default(),
            damage: Damage::default(),
            heat: Heat::default(),
            replicas: Replicas::new(&disks, found),
            node: Node::new(identity),
            disks: Disks::new(&disks),
            scrubs: Scrubs::new(disks.into_iter().map(|disk| disk.scrub)),
            work: Work::default(),
            timers: Timers::default(),
        };
        core.resume_moves();
        core
    }

    /// Runs `handle`, and appends the effects that it emits to `effects`.
    fn with_effects(&mut self, effects: &mut Vec<Effect>, handle: impl FnOnce(&mut Core)) {
        self.work.swap_effects(effects);
        handle(self);
        self.work.swap_effects(effects);
    }

    /// Puts a disk without replicas into service.
    pub fn add_disk(&mut self, now: dfs_proto::units::Micros, setup: DiskSetup) -> DiskIx {
        let disk = self.disks.add(&setup);
        self.add_scrub(now, disk, setup.scrub);
        disk
    }
}
