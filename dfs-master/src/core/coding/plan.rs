//! Decides which layout a chunk should have, and what a coded chunk needs next. It changes nothing.

use dfs_proto::coding::{Code, table_digest};
use dfs_proto::ids::{ChunkId, ServerNum};

use crate::core::Core;
use crate::core::replication::fragments::{Health, PieceFault, PieceState};
use crate::core::state::chunks::{ChunkMeta, ChunkSlot, Fragment, MEMBERS_MAX, Stripe};

/// While a stripe survives another loss, it waits this many repair delays for an absent server: 10 minutes by default.
const SPARE_DELAYS: u64 = 24;
/// A repair's rank is its chunk's redundancy plus one, like that of a re-replication. Other work comes after all repairs.
const MOVE_RANK: usize = MEMBERS_MAX + 1;
pub(super) const CONVERSION_RANK: usize = MEMBERS_MAX + 2;

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Task {
    /// Drop these replicas of a coded chunk.
    DropReplicas(Vec<ServerNum>),
    /// Replace a fragment that is lost, corrupt or overdue, in a chunk with this redundancy.
    Repair { number: u8, redundancy: usize },
    /// Move a fragment off a draining server or a read-only disk.
    Evacuate(u8),
    /// Build a stripe of this code.
    Encode(Code),
    /// Build this many more replicas, in order to drop the stripe.
    Replicate(usize),
    /// Drop the stripe of a chunk that has all its replicas.
    DropStripe,
}

impl Task {
    pub(super) fn rank(&self) -> usize {
        match self {
            Task::DropReplicas(_) | Task::DropStripe => 0,
            Task::Repair { redundancy, .. } => redundancy + 1,
            Task::Evacuate(_) => MOVE_RANK,
            Task::Encode(_) | Task::Replicate(_) => CONVERSION_RANK,
        }
    }

    pub(crate) fn is_conversion(&self) -> bool {
        matches!(self, Task::Encode(_) | Task::Replicate(_) | Task::DropStripe)
    }
}

/// Why a chunk should be replicated.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Replicated {
    NoSetting,
    /// It is shared with a file that has no cold layout.
    Shared,
    /// The code survives fewer failures than this goal.
    Goal(Code, usize),
}

/// Why a chunk whose files ask for a code is not encoded now.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum NotCold {
    Small,
    Deleted,
    Written,
    /// It shares blocks with another version, so a stripe would take more space than it frees.
    Versioned,
    /// Its newest file turns cold in this many seconds.
    Young(u64),
    /// Its replicas are above the goal, or are changing.
    Busy,
}

impl Core {
    /// Returns the code that the chunk's files ask for.
    pub(super) fn wanted_code(&self, meta: &ChunkMeta) -> Result<Code, Replicated> {
        let (cold, is_unanimous) = self.state.cold_of(meta).ok_or(Replicated::NoSetting)?;
        // A copy of a coded file must not expand the original.
        let code =
            if is_unanimous { cold.code } else { meta.layout.stripe().ok_or(Replicated::Shared)?.shape.code };
        let goal = self.state.replicated_goal(meta);
        if code.protects_like(goal) { Ok(code) } else { Err(Replicated::Goal(code, goal)) }
    }

    /// Returns whether a coded chunk is to become replicated.
    pub(crate) fn is_being_decoded(&self, meta: &ChunkMeta) -> bool {
        meta.is_coded() && self.wanted_code(meta).is_err()
    }

    /// Returns whether a client may write the chunk, or retry a write to it. A built replica lacks the table of operation
    /// IDs, and would apply a retry again (I23).
    pub(super) fn may_get_writes(&self, chunk: ChunkId, meta: &ChunkMeta) -> bool {
        let is_written = |slot: ChunkSlot| {
            self.coherence.grants().is_written(slot.ino)
                && self.state.ns.chunk_at(slot.ino, slot.index) == Ok(Some(chunk))
        };
        !self.coherence.sessions().all_resumed() || meta.slots().any(is_written)
    }

    pub(super) fn cold_min_bytes(&self) -> u64 {
        self.config.cold_min_bytes.clamp(1, u64::from(self.state.ns.chunk_size().bytes()) / 2)
    }

    pub(super) fn check_cold(&self, chunk: ChunkId, meta: &ChunkMeta) -> Result<(), NotCold> {
        if meta.index.is_spare()
            || self.state.stored_bytes(meta, self.state.chunk_bytes(meta)) < self.cold_min_bytes()
        {
            return Err(NotCold::Small);
        }
        if self.state.is_only_in_trash(chunk, meta) {
            return Err(NotCold::Deleted);
        }
        if meta.open || !meta.written || self.may_get_writes(chunk, meta) {
            return Err(NotCold::Written);
        }
        // Its replicas may have no files.
        if meta.digest == table_digest(&[]) {
            return Err(NotCold::Small);
        }
        let left_s = |ino| {
            let after_s = self.state.settings_at(ino).cold.as_ref()?.after_s;
            let age_s = self.now.wall.sec.saturating_sub(self.state.ns.inode(ino).ok()?.ctime.sec);
            Some(after_s.saturating_sub(u64::try_from(age_s).unwrap_or(0)))
        };
        if let Some(left_s @ 1..) = meta.slots().filter_map(|slot| left_s(slot.ino)).max() {
            return Err(NotCold::Young(left_s));
        }
        let shares_blocks = |version: ChunkMeta| {
            let mut members = version.layout.replicas().iter();
            members.any(|it| meta.layout.is_held_by(it) && self.cluster.has_reflinks(it))
        };
        let neighbours = self.state.ns.neighbours(chunk, meta);
        if neighbours.by_distance().filter_map(|version| self.state.chunks.get(version)).any(shares_blocks) {
            return Err(NotCold::Versioned);
        }
        let is_quiet = meta.learners.is_empty()
            && meta.leaving.is_none()
            && !meta.layout.is_above(self.state.goal_of(meta))
            && !self.replication.is_reconfiguring(chunk)
            && self.replicas().all_serve(chunk, meta, None);
        if is_quiet { Ok(()) } else { Err(NotCold::Busy) }
    }

    /// Returns the chunk's tasks. Each is tried only if the earlier ones are impossible.
    pub(crate) fn tasks(&self, chunk: ChunkId, meta: &ChunkMeta) -> Vec<Task> {
        let wanted = self.wanted_code(meta);
        let Some(stripe) = meta.layout.stripe() else {
            let code = wanted.ok().filter(|_| self.check_cold(chunk, meta).is_ok());
            return code.map(Task::Encode).into_iter().collect();
        };
        let health = self.replicas().health(chunk, meta, stripe);
        let unfit = self.unfit_replicas(chunk, meta, &health);
        if !unfit.is_empty() {
            return vec![Task::DropReplicas(unfit)];
        }
        if !health.is_readable() {
            return Vec::new();
        }
        let mut tasks = self.fragment_tasks(stripe, &health);
        let (replicas, is_settled) =
            (meta.layout.replicas().len(), !health.fragments.contains(&PieceState::Waiting));
        match wanted {
            Ok(code) if code != stripe.shape.code && replicas == 0 && is_settled => {
                tasks.push(Task::Encode(code))
            }
            Ok(_) => {}
            Err(_) => match self.state.replicated_goal(meta).saturating_sub(replicas) {
                0 if health.replicas.iter().all(|state| state.is_serving()) => {
                    tasks.insert(0, Task::DropStripe)
                }
                0 => {}
                missing => tasks.push(Task::Replicate(missing)),
            },
        }
        tasks
    }

    /// Returns the replicas of a coded chunk to drop. One that may hold data stays while the stripe could need it.
    fn unfit_replicas(&self, chunk: ChunkId, meta: &ChunkMeta, health: &Health) -> Vec<ServerNum> {
        let is_unfit = |(server, state): &(ServerNum, &PieceState)| match state {
            PieceState::Lost => true,
            PieceState::Waiting => false,
            _ if health.is_degraded() && !self.has_other_replica(meta, health, *server) => false,
            PieceState::Offline => self.is_past_repair_delay(*server),
            PieceState::Corrupt(_) => true,
            PieceState::Serving(_) => {
                self.cluster.is_being_emptied(&self.state, *server)
                    || self.replicas().piece_fault(chunk, *server).is_some()
            }
        };
        let replicas = meta.layout.replicas().iter().zip(&health.replicas);
        replicas.filter(is_unfit).map(|(server, _)| server).collect()
    }

    fn has_other_replica(&self, meta: &ChunkMeta, health: &Health, server: ServerNum) -> bool {
        let mut replicas = meta.layout.replicas().iter().zip(&health.replicas);
        replicas.any(|(other, state)| {
            other != server && state.is_serving() && !self.cluster.is_being_emptied(&self.state, other)
        })
    }

    /// Returns the repairs and evacuations of a stripe, data fragments first: parity can be computed from them.
    fn fragment_tasks(&self, stripe: &Stripe, health: &Health) -> Vec<Task> {
        let redundancy = health.redundancy().unwrap_or(0);
        let spare_ms = self.config.repair_delay_ms.saturating_mul(SPARE_DELAYS);
        let is_overdue = |server| match redundancy {
            0 => self.is_past_repair_delay(server),
            _ if self.state.is_in_maintenance(server) => false,
            _ => self.cluster.is_absent_for(&self.state, server, spare_ms, self.now.mono),
        };
        let task = |(number, piece): (u8, (&Option<Fragment>, &PieceState))| match piece {
            (None, _) | (_, PieceState::Lost | PieceState::Corrupt(_)) => {
                Some(Task::Repair { number, redundancy })
            }
            (Some(it), PieceState::Offline) => {
                is_overdue(it.server).then_some(Task::Repair { number, redundancy })
            }
            (Some(it), PieceState::Serving(_)) => {
                let is_stranded = self.replicas().piece_fault(it.id, it.server) == Some(PieceFault::Stranded);
                (is_stranded || self.cluster.is_being_emptied(&self.state, it.server))
                    .then_some(Task::Evacuate(number))
            }
            (_, PieceState::Waiting) => None,
        };
        let mut tasks: Vec<Task> =
            (0..).zip(stripe.fragments.iter().zip(&health.fragments)).filter_map(task).collect();
        tasks.sort_by_key(Task::rank);
        tasks
    }
}
