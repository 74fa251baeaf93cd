//! Starts jobs: chooses their servers, and applies the limits and the budget.
//!
//! A build takes one of its server's slots for backfills, because it reads as many bytes as one. Conversions also draw on
//! the replication budget, and wait while any repair runs.

use dfs_proto::coding::{Code, Shape};
use dfs_proto::control::BuildSource;
use dfs_proto::ids::{ChunkId, ServerNum};
use dfs_proto::status::Status;
use dfs_proto::units::BLOCK_SIZE;

use super::jobs::{Kind, Piece};
use super::{Start, Task};
use crate::core::Core;
use crate::core::placement::{self, Candidate, FragmentRule, Rng, Site};
use crate::core::replication::backfills::BACKFILLS_PER_DISK;
use crate::core::replication::comparison::Compared;
use crate::core::replication::context;
use crate::core::state::chunks::{ChunkMeta, Stripe};
use crate::core::state::command::Command;
use crate::core::state::storage::{Basis, StorageCommand};

/// Most jobs in progress.
const JOBS_MAX: usize = 256;
/// Most backfills and builds on a server with which a conversion or an evacuation starts there.
const BACKGROUND_PER_SERVER: usize = 2;
/// A server above this utilisation takes one at a time.
const BUSY_PERMILLE: u16 = 600;
/// The delay before a stripe that former members keep from being dropped is examined again.
const DROP_RETRY_MS: u64 = 1_000;

impl Core {
    pub(super) fn start_task(&mut self, chunk: ChunkId, meta: &ChunkMeta, task: Task) -> Start {
        match task {
            Task::DropReplicas(leaving) => self.drop_replicas(chunk, meta, &leaving),
            Task::DropStripe if self.replicas().may_former_members_serve(chunk) => {
                self.coding.retry_at(chunk, self.now.mono.plus_ms(DROP_RETRY_MS));
            }
            Task::DropStripe => {
                let basis = Basis::of(chunk, meta);
                self.propose_own(Command::Storage(StorageCommand::Decode { basis }));
            }
            _ if self.coding.jobs.len() >= JOBS_MAX => return Start::Later,
            Task::Repair { number, .. } => return self.start_replacement(chunk, meta, number, Kind::Repair),
            Task::Evacuate(number) => return self.start_replacement(chunk, meta, number, Kind::Move),
            Task::Encode(code) => return self.start_encoding(chunk, meta, code),
            Task::Replicate(missing) => return self.start_replication(chunk, meta, missing),
        }
        Start::Begun
    }

    /// Returns whether another conversion may start, as far as the whole cluster is concerned.
    pub(super) fn has_conversion_capacity(&self) -> bool {
        self.coding.jobs.values().all(|job| job.kind != Kind::Repair && !job.awaits_budget)
            && !self.replication.backfills().is_repairing()
    }

    fn has_slot(&self, candidate: &Candidate, kind: Kind) -> bool {
        let (backfills, server) = (self.replication.backfills(), candidate.server);
        let most = match kind {
            Kind::Repair => BACKFILLS_PER_DISK * self.cluster.disk_count(server),
            Kind::Encode | Kind::Decode if backfills.defers_conversions(context!(self), server) => {
                return false;
            }
            _ if candidate.utilisation_permille > BUSY_PERMILLE => 1,
            _ => BACKGROUND_PER_SERVER,
        };
        !backfills.is_at_backfill_limit(context!(self), server, most)
    }

    /// Returns the sites of a stripe's fragments, except for one.
    fn other_sites(&self, stripe: &Stripe, except: u8) -> Vec<Site<'_>> {
        let others = stripe.numbered().filter(|(number, _)| *number != except);
        others.filter_map(|(_, fragment)| Some(self.state.servers.get(fragment.server)?.site())).collect()
    }

    fn rule(&self, meta: &ChunkMeta, code: Code) -> FragmentRule<'_> {
        FragmentRule { code, class: self.state.cold_class_of(meta) }
    }

    /// Chooses servers for `want` fragments. Waits for the best placement instead of taking a worse one that is idle.
    fn fragment_targets(
        &self,
        chunk: ChunkId,
        (rule, taken): (FragmentRule<'_>, &[Site<'_>]),
        want: usize,
        kind: Kind,
        is_fit: impl Fn(&Candidate) -> bool,
    ) -> Result<Vec<ServerNum>, Start> {
        let mut rng = self.rng_for(chunk);
        let mut choose = |is_fit: &dyn Fn(&Candidate) -> bool| {
            let cluster = self.cluster.shortlist_for_stripe(is_fit, rule, &mut rng);
            placement::choose_fragments(cluster, is_fit, taken.to_vec(), rule, want, &mut rng)
        };
        let failed = self.coding.failures.get(&chunk).and_then(|failure| failure.server);
        let avoided = failed.filter(|failed| choose(&|it| is_fit(it) && it.server != *failed).is_some());
        let is_fit = |it: &Candidate| is_fit(it) && Some(it.server) != avoided;
        let best = choose(&is_fit).ok_or(Start::Impossible)?;
        let idle = choose(&|it| is_fit(it) && self.has_slot(it, kind));
        idle.filter(|idle| self.flaws(rule, taken, idle) <= self.flaws(rule, taken, &best))
            .ok_or(Start::Later)
    }

    /// Counts the targets that crowd their racks, and those outside the class.
    fn flaws(&self, rule: FragmentRule<'_>, taken: &[Site<'_>], targets: &[ServerNum]) -> (usize, usize) {
        let (mut sites, mut flaws) = (taken.to_vec(), (0, 0));
        for server in targets.iter().filter_map(|server| self.state.servers.get(*server)) {
            flaws.0 += usize::from(rule.crowds_rack(server.site(), &sites));
            flaws.1 += usize::from(rule.class.is_some() && server.class() != rule.class);
            sites.push(server.site());
        }
        flaws
    }

    pub(crate) fn rng_for(&self, chunk: ChunkId) -> Rng {
        Rng(self.config.seed ^ chunk.0.rotate_left(32) ^ self.now.mono.0)
    }

    fn start_encoding(&mut self, chunk: ChunkId, meta: &ChunkMeta, code: Code) -> Start {
        if !self.has_conversion_capacity() {
            return Start::Later;
        }
        // A stripe has only one version of each block.
        match self.replication.demand_comparison(context!(self), chunk, meta) {
            Compared::Equal if !self.state.is_uncompared(chunk, meta) => {}
            Compared::Equal | Compared::Pending => return Start::Later,
            Compared::Failed => return Start::Impossible,
        }
        let (placing, want) = ((self.rule(meta, code), &[][..]), code.width().into());
        let targets =
            match self.fragment_targets(chunk, placing, want, Kind::Encode, Candidate::has_spare_space) {
                Ok(targets) => targets,
                Err(start) => return start,
            };
        // Writes that were never committed can leave blocks beyond the file's end, which give another digest.
        let is_longer =
            self.coding.failures.get(&chunk).is_some_and(|failure| failure.status == Status::Corrupt);
        let blocks = match meta.layout.stripe() {
            Some(stripe) => stripe.shape.blocks,
            None if is_longer => self.state.ns.chunk_size().blocks(),
            None => {
                u32::try_from(self.state.chunk_bytes(meta).div_ceil(BLOCK_SIZE.into())).unwrap_or(u32::MAX)
            }
        };
        // The server of a data fragment that the check omits reads the other fragments back.
        let check = targets.first().map(|server| (Piece::Check, *server));
        let fragments = (0..).zip(targets).map(|(number, server)| (Piece::Fragment(number), server));
        self.begin_job(chunk, meta, Kind::Encode, Shape { code, blocks }, fragments.chain(check).collect())
    }

    fn start_replacement(&mut self, chunk: ChunkId, meta: &ChunkMeta, number: u8, kind: Kind) -> Start {
        let Some(stripe) = meta.layout.stripe() else { return Start::Impossible };
        let shape = stripe.shape;
        let is_from_stripe = matches!(self.source_of(chunk, meta, kind), Ok(BuildSource::Stripe { .. }));
        if kind == Kind::Repair && number >= shape.code.data && !is_from_stripe {
            return Start::Impossible;
        }
        let old = stripe.fragments[usize::from(number)].filter(|_| kind == Kind::Move).map(|it| it.server);
        let placing = (self.rule(meta, shape.code), &self.other_sites(stripe, number)[..]);
        match self.fragment_targets(chunk, placing, 1, kind, |it| Some(it.server) != old) {
            Ok(targets) => {
                self.begin_job(chunk, meta, kind, shape, vec![(Piece::Fragment(number), targets[0])])
            }
            Err(start) => start,
        }
    }

    /// Returns whether a fragment may move between these servers without weakening its stripe's placement.
    pub(crate) fn may_move_fragment(&self, stripe: &Stripe, from: ServerNum, to: ServerNum) -> bool {
        let site = |server| self.state.servers.get(server).map(|server| server.site());
        let (Some(number), Some(old), Some(new)) = (stripe.number_on(from), site(from), site(to)) else {
            return false;
        };
        let others = self.other_sites(stripe, number);
        let rule = FragmentRule { code: stripe.shape.code, class: None };
        from != to
            && others.iter().all(|other| other.host != new.host)
            && rule.crowds_rack(new, &others) <= rule.crowds_rack(old, &others)
    }

    /// Starts a move that the rebalancer has decided on. Returns false if it could not start.
    pub(crate) fn move_fragment(
        &mut self,
        chunk: ChunkId,
        meta: &ChunkMeta,
        from: ServerNum,
        to: ServerNum,
    ) -> bool {
        let Some(stripe) = meta.layout.stripe() else { return false };
        let Some(number) = stripe.number_on(from) else { return false };
        let pieces = vec![(Piece::Fragment(number), to)];
        self.begin_job(chunk, meta, Kind::Move, stripe.shape, pieces) == Start::Begun
    }

    fn start_replication(&mut self, chunk: ChunkId, meta: &ChunkMeta, missing: usize) -> Start {
        let (cluster, holders) = (self.cluster.candidates(), meta.layout.replicas().as_slice());
        let class = self.state.class_of(meta);
        let failed = self.coding.failures.get(&chunk).and_then(|failure| failure.server);
        let choose = |avoided: Option<ServerNum>| {
            let is_fit = |it: &Candidate| {
                holders.contains(&it.server) || (it.has_spare_space() && Some(it.server) != avoided)
            };
            self.cluster.choose_among(is_fit, holders, class, (missing, missing), self.rng_for(chunk))
        };
        let Some(targets) = choose(failed).or_else(|| choose(None)) else { return Start::Impossible };
        let is_ready = |it: &Candidate| {
            self.has_slot(it, Kind::Decode) && self.replicas().can_accept_replica(it.server, chunk, meta)
        };
        if !self.has_conversion_capacity()
            || !cluster.iter().filter(|it| targets.contains(&it.server)).all(is_ready)
        {
            return Start::Later;
        }
        self.begin_replicas(chunk, meta, Kind::Decode, &targets)
    }

    /// Starts the replicas of a hot coded chunk, unless a limit delays them.
    pub(crate) fn raise_coded(&mut self, chunk: ChunkId, meta: &ChunkMeta, targets: &[ServerNum]) {
        self.begin_replicas(chunk, meta, Kind::Raise, targets);
    }

    fn begin_replicas(&mut self, chunk: ChunkId, meta: &ChunkMeta, kind: Kind, on: &[ServerNum]) -> Start {
        let Some(shape) = meta.layout.stripe().map(|stripe| stripe.shape) else { return Start::Impossible };
        let pieces = on.iter().map(|server| (Piece::Replica, *server)).collect();
        self.begin_job(chunk, meta, kind, shape, pieces)
    }

    /// Starts to save what remains of a chunk whose loss an operator has accepted.
    ///
    /// # Errors
    /// `Busy` while the chunk has another job, or the reason why no server can take it.
    pub(crate) fn salvage(&mut self, chunk: ChunkId, meta: &ChunkMeta) -> Result<(), Status> {
        let unfit: Vec<ServerNum> =
            meta.layout.replicas().iter().chain(self.replication.gc().stale_holders(chunk)).collect();
        // A former replica may be complete, and must not be overwritten.
        let targets = self.cluster.choose(&unfit, 1, 1)?;
        match self.begin_replicas(chunk, meta, Kind::Salvage, &targets) {
            Start::Begun => Ok(()),
            Start::Later | Start::Impossible => Err(Status::Busy),
        }
    }
}
