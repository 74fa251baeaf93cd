//! Spreads a crowd's first pass over a chunk across further servers, as soon as one heartbeat shows it.
//!
//! Whole replicas would come too late, and cost as much traffic as the crowd. Each learner therefore copies and serves
//! only its [`Lane`], which costs one copy in all. If the readers stay, the learners copy the rest and become members.
//! Otherwise they are dropped.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU8;

use dfs_proto::chunk::Lane;
use dfs_proto::control::{Heartbeat, HeatDetail};
use dfs_proto::ids::{ChunkId, ServerNum};
use dfs_proto::units::{ChunkIndex, IO_MAX, Micros};

use super::raises::Raise;
use super::usage::LIFETIME_MS;
use super::view::read_utilisation;
use crate::core::Core;
use crate::core::placement::Candidate;
use crate::core::policy::{
    self, BUSY_PERMILLE, COPIES_IN, CopyStep, CostRate, Direction, FREE_AFTER_COPY_PERMILLE, RequestSize,
    Threshold,
};
use crate::core::state::chunks::ChunkMeta;

/// A smaller chunk has too few windows to spread.
const BYTES_MIN: u64 = 8 << 20;
/// Most chunks with lanes, and most reports that one tick examines.
const CROWDS_MAX: usize = 256;
const SIGNS_MAX: usize = 32;
/// The chunks before and after a crowded one whose servers its readers also use, because they prefetch.
const CHUNKS_BEFORE: u64 = 3;
const CHUNKS_AFTER: u64 = 11;
/// A report stays valid for this long while its chunk is being finalized.
const SIGN_MS: u64 = 3_000;
/// Lanes end if no learner has reported a reader for this long. The crowd has left, or cannot use them.
const UNUSED_MS: u64 = 6_000;
/// Lanes last at most this long, because they keep the policy, drains and moves away from the chunk.
const LIFE_MS: u64 = 120_000;
/// A chunk gets lanes at most once in this time, however they end.
const AGAIN_MS: u64 = 20_000;

/// The lanes of a raise.
#[derive(Clone, Debug)]
pub(super) struct Crowd {
    /// In the order of their lanes. The members serve the first lanes, whose first windows the readers have requested already.
    learners: Vec<ServerNum>,
    lanes: NonZeroU8,
    since: Micros,
    used: Micros,
    /// The learners that readers were last told about.
    announced: Vec<ServerNum>,
}

impl Crowd {
    pub(super) fn lane_of(&self, server: ServerNum) -> Option<Lane> {
        let first = usize::from(self.lanes.get()) - self.learners.len();
        let index = first + self.learners.iter().position(|learner| *learner == server)?;
        Some(Lane { index: index.try_into().ok()?, count: self.lanes })
    }
}

/// One server's report of many readers.
#[derive(Clone, Copy, Debug)]
struct Sign {
    server: ServerNum,
    readers: u16,
    /// About the bytes that it has sent them.
    sent_bytes: u64,
    at: Micros,
    /// The report was of the chunk before this one.
    is_predicted: bool,
}

#[derive(Debug, Default)]
pub(super) struct Crowds {
    signs: BTreeMap<ChunkId, Sign>,
    /// When the chunks got lanes, within [`AGAIN_MS`].
    recent: BTreeMap<ChunkId, Micros>,
}

impl Crowds {
    pub(super) fn note_report(&mut self, server: ServerNum, heartbeat: &Heartbeat, at: Micros) {
        let reports = heartbeat.hot.iter().zip(&heartbeat.hot_detail);
        for (heat, detail) in reports.filter(|(_, detail)| detail.readers >= HeatDetail::CROWD_READERS_MIN) {
            if self.signs.len() < SIGNS_MAX && !detail.written && !self.recent.contains_key(&heat.chunk) {
                let bytes_per_s = RequestSize::default().bytes_per_s(CostRate(heat.read_milli));
                let sent_bytes = bytes_per_s.saturating_mul(LIFETIME_MS) / 1000;
                let sign = Sign { server, readers: detail.readers, sent_bytes, at, is_predicted: false };
                self.signs.insert(heat.chunk, sign);
            }
        }
    }
}

impl Core {
    pub(super) fn crowds_tick(&mut self) {
        let (now, load) = (self.now.mono, &mut self.balancing.load);
        load.crowds.recent.retain(|_, at| now.ms_since(*at) < AGAIN_MS);
        let signs = std::mem::take(&mut load.crowds.signs);
        let crowded = load.raises.iter().filter(|(_, raise)| raise.crowd.is_some());
        let crowded: Vec<ChunkId> = crowded.map(|(chunk, _)| *chunk).collect();
        for chunk in &crowded {
            if let Err(why) = self.follow_crowd(*chunk) {
                self.cancel_raise(*chunk, why);
            }
        }
        for (chunk, sign) in signs.into_iter().take(CROWDS_MAX.saturating_sub(crowded.len()) / 2) {
            // The readers prefetch from the next chunk, and its copies need as long to start.
            let next = self.state.chunks.get(chunk).filter(|_| !sign.is_predicted).and_then(|meta| {
                self.state.ns.chunk_at(meta.ino, ChunkIndex(meta.index.0 + 1)).ok().flatten()
            });
            if self.act_on_sign(chunk, sign)
                && let Some(next) = next.filter(|next| !self.balancing.load.crowds.recent.contains_key(next))
            {
                self.act_on_sign(next, Sign { sent_bytes: 0, is_predicted: true, ..sign });
            }
        }
    }

    /// Opens the lanes of a crowded chunk, or finalizes it first. Returns whether it has done either.
    fn act_on_sign(&mut self, chunk: ChunkId, sign: Sign) -> bool {
        let Some(meta) = self.state.chunks.get(chunk).filter(|meta| self.is_crowded(chunk, meta, sign))
        else {
            return false;
        };
        let bytes = self.state.chunk_bytes(&meta);
        let windows = usize::try_from(bytes.div_ceil(IO_MAX.into())).unwrap_or(usize::MAX);
        let Some(learners) = self.lane_targets(chunk, &meta, sign.readers.into(), windows) else {
            return false;
        };
        if !meta.open {
            return self.open_lanes(chunk, &meta, (learners, windows), sign.readers);
        }
        if self.coherence.grants().is_written(meta.ino) && !self.state.is_immutable(chunk, &meta) {
            return false;
        }
        self.finalize_now(self.replicas().is_idle(chunk, &meta).then_some(chunk));
        if self.now.mono.ms_since(sign.at) < SIGN_MS {
            self.balancing.load.crowds.signs.insert(chunk, sign);
        }
        true
    }

    /// Returns whether the readers overload the chunk's servers, and have most of their first pass ahead.
    fn is_crowded(&self, chunk: ChunkId, meta: &ChunkMeta, sign: Sign) -> bool {
        let (bytes, replicas) = (self.state.chunk_bytes(meta), meta.layout.replicas().len());
        let Some(live) = self.cluster.servers().get(sign.server) else { return false };
        // The first report can cover only the start of the crowd, and precedes the measurement of the link.
        let is_busy = live.load.utilisation_unknown || read_utilisation(&live.load, None) > BUSY_PERMILLE;
        self.state.policy.max == Threshold::Auto
            && is_busy
            && bytes >= BYTES_MIN
            && usize::from(sign.readers) > 2 * replicas
            && (sign.readers >= HeatDetail::READERS_MAX
                || sign.sent_bytes.saturating_mul(2 * replicas as u64) < bytes * u64::from(sign.readers))
            && !meta.is_coded()
            && !meta.layout.is_below(self.state.goal_of(meta))
            && self.under_way(chunk, meta).is_none()
            && self.replicas().all_serve(chunk, meta, None)
    }

    /// Returns false if the budget does not allow them.
    fn open_lanes(
        &mut self,
        chunk: ChunkId,
        meta: &ChunkMeta,
        (learners, windows): (Vec<ServerNum>, usize),
        readers: u16,
    ) -> bool {
        let (now, bytes) = (self.now.mono, self.state.chunk_bytes(meta));
        let lanes = windows.min(learners.len() + meta.layout.replicas().len());
        let Some(lanes) = u8::try_from(lanes).ok().and_then(NonZeroU8::new) else { return false };
        if !self.afford_copy(bytes) {
            return false;
        }
        let sources = meta.layout.replicas().primary().into_iter().chain(learners.iter().copied());
        let hops = sources.zip(&learners).enumerate();
        let steps = hops.map(|(wave, (source, &target))| CopyStep { source, target, wave });
        let mut raise = Raise::new(steps.collect(), now);
        let names = learners.iter().map(|server| self.server_name(*server)).collect::<Vec<_>>().join(" ");
        raise.crowd = Some(Crowd { learners, lanes, since: now, used: now, announced: Vec::new() });
        let what = format!("partial copies, to {names}: at least {readers} clients have begun to read it");
        log::info!("chunk {chunk}: {what}");
        self.balancing.load.raises.insert(chunk, raise);
        self.balancing.load.crowds.recent.insert(chunk, now);
        self.note_history(chunk, what);
        true
    }

    /// Takes one copy from the budget and the surplus space, if both allow it.
    fn afford_copy(&mut self, bytes: u64) -> bool {
        let load = &mut self.balancing.load;
        let is_affordable = load.surplus_left_bytes >= bytes && load.try_spend(bytes);
        if is_affordable {
            load.surplus_left_bytes -= bytes;
        }
        is_affordable
    }

    /// Chooses up to `most` idle servers, unless the file already has one for each reader. More lanes cost no more traffic,
    /// and the first report may have missed readers.
    fn lane_targets(
        &self,
        chunk: ChunkId,
        meta: &ChunkMeta,
        readers: usize,
        most: usize,
    ) -> Option<Vec<ServerNum>> {
        let (holders, bytes) = (meta.layout.replicas().as_slice(), self.state.chunk_bytes(meta));
        let first = ChunkIndex(meta.index.0.saturating_sub(CHUNKS_BEFORE));
        let near =
            self.state.ns.chunks(meta.ino, first, CHUNKS_BEFORE + 1 + CHUNKS_AFTER).unwrap_or_default();
        let mut in_use: BTreeSet<ServerNum> = holders.iter().copied().collect();
        let mut helping = BTreeSet::new();
        for meta in near.iter().filter_map(|(_, chunk)| self.state.chunks.get(*chunk)) {
            in_use.extend(meta.layout.holders());
            helping.extend(meta.learners);
        }
        let allowed = self.most_replicas(meta.ino).saturating_sub(holders.len());
        let want = Some(allowed.min(most)).filter(|want| *want > 0 && readers > in_use.len())?;
        let mut copies_in: BTreeMap<ServerNum, usize> = BTreeMap::new();
        for step in self.balancing.load.raises.values().flat_map(Raise::steps) {
            *copies_in.entry(step.target).or_default() += 1;
        }
        let is_fit = |it: &Candidate| {
            !in_use.contains(&it.server)
                && (it.utilisation_permille <= BUSY_PERMILLE || helping.contains(&it.server))
                && !it.stalled
                && it.free_bytes.saturating_sub(bytes) >= it.total_bytes / 1000 * FREE_AFTER_COPY_PERMILLE
                && copies_in.get(&it.server).is_none_or(|count| *count < COPIES_IN)
        };
        let class = self.state.storage.hot_class.as_deref();
        self.cluster.choose_among(is_fit, holders, class, (want, 1), self.rng_for(chunk))
    }

    /// Announces changed lanes, and turns them into replicas if the readers stay. Returns why they must end, if so.
    fn follow_crowd(&mut self, chunk: ChunkId) -> Result<(), &'static str> {
        let (now, load) = (self.now.mono, &self.balancing.load);
        let meta = self.state.chunks.get(chunk).filter(|meta| !meta.open).ok_or("the chunk has changed")?;
        let tracked = load.chunks.get(&chunk);
        let is_used = meta.learners.iter().any(|server| load.heat.is_streamed_from(*server, chunk));
        let is_reread = tracked.is_some_and(|it| {
            let is_hot = it.memory.hot_ms(now) >= self.state.policy.raise_after_ms.max(1);
            let may_raise =
                it.memory.cooldown_left_ms(Direction::Up, self.state.policy.cooldown_ms, now) == 0;
            is_hot && may_raise && it.pass.remaining(self.state.chunk_bytes(&meta)).is_none()
        });
        let raise = self.balancing.load.raises.get_mut(&chunk);
        let Some(crowd) = raise.and_then(|raise| raise.crowd.as_mut()) else { return Ok(()) };
        if is_used {
            crowd.used = now;
        }
        if now.ms_since(crowd.used) >= UNUSED_MS {
            return Err("no client reads the partial copies");
        }
        if now.ms_since(crowd.since) >= LIFE_MS || meta.layout.is_below(self.state.goal_of(&meta)) {
            return Err("the partial copies have expired");
        }
        if crowd.announced != meta.learners {
            crowd.announced.clone_from(&meta.learners);
            self.push_location(chunk, &meta);
        }
        self.exclude_dead_holders(chunk);
        if is_reread {
            self.complete_lanes(chunk, &meta);
        }
        Ok(())
    }

    /// Turns as many lanes into replicas as the load needs and the budget allows. One is already paid for.
    fn complete_lanes(&mut self, chunk: ChunkId, meta: &ChunkMeta) {
        let (now, load) = (self.now.mono, &mut self.balancing.load);
        let Some(raise) = load.raises.get_mut(&chunk) else { return };
        raise.crowd = None;
        let targets: Vec<ServerNum> = raise.steps().map(|step| step.target).collect();
        let tracked = load.chunks.entry(chunk).or_default();
        tracked.memory = tracked.memory.changed(Direction::Up, now);
        let max = load.limits.map(|limits| limits.for_chunk(tracked.profile).max);
        let wanted = max.map_or(0, |max| policy::target(tracked.load(), max));
        let what = "raise: the readers have stayed, so the partial copies are completed";
        self.note_history(chunk, what.to_owned());
        for (replicas, target) in (meta.layout.replicas().len()..).zip(targets).skip(1) {
            if replicas >= wanted || !self.afford_copy(self.state.chunk_bytes(meta)) {
                let what = format!("dropped the partial copy on {}", self.server_name(target));
                self.end_copy(chunk, target, what);
                self.drop_learner(chunk, target);
            }
        }
        self.widen_lanes(chunk, meta);
        self.push_location(chunk, meta);
    }
}
