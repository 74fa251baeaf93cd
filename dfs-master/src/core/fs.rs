//! Handlers for POSIX requests: names, attributes, opens, chunk locations, sizes and copies.
//!
//! Owns the file operations that span several log records or calls. May use `balancing`, `replication` and
//! the folders below them. [`context`] explains how decisions are kept apart from `Core`.

mod context;
mod namei;
mod dir_views;
mod dir_grants;
mod dir_recalls;
mod pending_sizes;
pub(crate) mod size_query;
pub(crate) mod open;
mod turns;
mod locate;
mod capabilities;
mod commit;
mod publish;
pub(crate) mod inspect;
pub(crate) mod truncate;
mod reflink;
mod unshare;
mod holes;
mod written;
mod allocation;
mod allowances;
pub(crate) mod recount;
mod quota_changes;
mod space;
mod stalls;
mod staging;
mod uploads;
pub(crate) mod freeze;

use std::collections::BTreeSet;

use dfs_proto::ids::{ChunkId, Ino};

use self::allowances::Allowances;
use self::dir_recalls::DirRecalls;
use self::freeze::Freeze;
use self::pending_sizes::Resolutions;
use self::recount::Recounts;
use self::staging::Staging;
use self::truncate::Truncations;
use self::unshare::Unsharing;
use self::uploads::ShareWaits;

/// File operations that are in progress.
#[derive(Debug, Default)]
pub(crate) struct Fs {
    /// Allocations that a proposed record drops. Their locations must not be handed out.
    dropping: BTreeSet<ChunkId>,
    truncations: Truncations,
    unsharing: Unsharing,
    /// Counts the size queries.
    last_size_query: u64,
    recalls: DirRecalls,
    resolutions: Resolutions,
    allowances: Allowances,
    growth: allocation::Growth,
    staging: Staging,
    recounts: Recounts,
    share_waits: ShareWaits,
    stalls: stalls::Stalls,
    freeze: Option<Freeze>,
    /// Files whose flush cannot end, found during the freeze.
    stuck_files: BTreeSet<Ino>,
}

impl Fs {
    pub(crate) fn recalls(&mut self) -> &mut DirRecalls {
        &mut self.recalls
    }

    pub(crate) fn allowances(&mut self) -> &mut Allowances {
        &mut self.allowances
    }

    pub(crate) fn staging(&mut self) -> &mut Staging {
        &mut self.staging
    }

    pub(crate) fn recounts(&mut self) -> &mut Recounts {
        &mut self.recounts
    }

    pub(crate) fn truncations(&self) -> &Truncations {
        &self.truncations
    }

    pub(crate) fn truncations_mut(&mut self) -> &mut Truncations {
        &mut self.truncations
    }
}
