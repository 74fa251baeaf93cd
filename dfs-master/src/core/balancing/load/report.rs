//! Serves operator requests for load reports and for changes to the policy's settings.

use std::cmp::Reverse;

use dfs_proto::admin::{
    ChangeReport, ChunkChange, ChunkChanges, ChunkExplained, ChunkHeatReport, ChunkThresholds, ExplainChunk,
    ExplainedRates, Heat, HeatReport, Policy, PolicyReport,
};
use dfs_proto::ids::{ChunkId, ServerNum};
use dfs_proto::status::Status;
use dfs_proto::units::ChunkIndex;
use dfs_proto::words::path_in_words;
use serde_bytes::ByteBuf;

use super::TrackedChunk;
use crate::core::Core;
use crate::core::dispatch::continuations::Then;
use crate::core::engine::request::Caller;
use crate::core::policy::{Held, Limits, Profile, RequestSize, UnderWay, Wording};
use crate::core::state::chunks::{ChunkMeta, ChunkSlot};
use crate::core::state::command::Command;
use crate::core::state::storage::StorageCommand;

/// Most chunks in one reply.
const CHUNKS_MAX: usize = 1_000;
/// Most files of a shared chunk that are searched for one with a name.
const SLOTS_MAX: usize = 16;

impl Core {
    pub(crate) fn policy(&mut self, caller: Caller, change: &Policy) -> Result<(), Status> {
        let class = change.hot_class.clone().map(|class| Some(class).filter(|class| !class.is_empty()));
        let class = class.filter(|class| *class != self.state.storage.hot_class);
        let refused = class.iter().flatten().find_map(|class| self.refuse_class(class));
        let changed = refused.map_or_else(|| self.state.policy.changed_by(change), Err);
        if let (Ok(thresholds), Some(class)) = (&changed, class) {
            let is_last = *thresholds == self.state.policy;
            let then = if is_last { Then::Policy(caller) } else { Then::Nothing };
            self.propose(None, Command::Storage(StorageCommand::SetHotClass(class)), then)?;
            if is_last {
                return Ok(());
            }
        }
        match changed {
            Ok(thresholds) if thresholds != self.state.policy => {
                self.propose(None, Command::SetPolicy(thresholds), Then::Policy(caller))?;
            }
            Ok(_) => self.reply_policy(caller, None),
            Err(why) => self.reply_policy(caller, Some(why)),
        }
        Ok(())
    }

    pub(crate) fn reply_policy(&mut self, caller: Caller, refused: Option<String>) {
        let limits = self.limits();
        let scale = limits.scale(RequestSize::default());
        let report = PolicyReport {
            refused,
            set: Policy { hot_class: self.state.storage.hot_class.clone(), ..self.state.policy.as_written() },
            max_milli: limits.max.0,
            min_milli: limits.min.0,
            budget_bytes_per_s: limits.budget_bytes_per_s,
            pace_permille: self.balancing.load.pace.permille(),
            raising: self.balancing.load.raises.values().map(|raise| raise.steps().len() as u64).sum(),
            lowering: self.replication.intents().lowering_count() as u64,
            effective: Some((scale.format(limits.max), scale.format(limits.min))),
            basis: Some(limits.basis(Profile::default())),
        };
        self.reply_at(caller, &report, self.state.applied, self.after_durable(self.state.applied));
    }

    pub(super) fn limits(&self) -> Limits {
        self.state.policy.limits(&self.server_views())
    }

    pub(crate) fn heat(&mut self, request: &Heat) -> Result<HeatReport, Status> {
        let most = usize::try_from(request.most).unwrap_or(CHUNKS_MAX).min(CHUNKS_MAX);
        let chunks: Vec<(ChunkId, Option<ChunkSlot>)> = match request.ino {
            Some(ino) => {
                let of = self.state.ns.chunks(ino, ChunkIndex(0), u64::MAX)?.into_iter().take(most);
                of.map(|(index, chunk)| (chunk, Some(ChunkSlot { ino, index }))).collect()
            }
            None => {
                let tracked = self.balancing.load.chunks.iter();
                let costs =
                    tracked.map(|(chunk, it)| (Reverse(it.read.0.saturating_add(it.write.0)), *chunk));
                let mut busy: Vec<_> = costs.filter(|(Reverse(cost), _)| *cost > 0).collect();
                // Requests come every 2 s and want a few of up to 100,000 chunks, so do not sort the rest.
                if busy.len() > most {
                    busy.select_nth_unstable(most);
                    busy.truncate(most);
                }
                busy.sort();
                busy.into_iter().map(|(_, chunk)| (chunk, None)).collect()
            }
        };
        let limits = self.limits();
        let chunks =
            chunks.into_iter().filter_map(|(chunk, slot)| self.chunk_heat(chunk, slot, &limits)).collect();
        Ok(HeatReport { chunks, max_milli: limits.max.0 })
    }

    /// Returns the file to name for a chunk. If the first one is deleted, a clone or a snapshot may be what is read.
    fn shown_slot(&self, chunk: ChunkId, meta: &ChunkMeta) -> ChunkSlot {
        let is_named = |slot: &ChunkSlot| self.state.ns.inode(slot.ino).is_ok_and(|inode| inode.nlink > 0);
        let named = self.state.visible_slots(chunk, meta).take(SLOTS_MAX).find(is_named);
        named.unwrap_or(ChunkSlot { ino: meta.ino, index: meta.index })
    }

    /// Reports a chunk under the file that the request named, if any.
    fn chunk_heat(
        &mut self,
        chunk: ChunkId,
        slot: Option<ChunkSlot>,
        limits: &Limits,
    ) -> Option<ChunkHeatReport> {
        let meta = self.state.chunks.get(chunk)?;
        let ChunkSlot { ino, index } = slot.unwrap_or_else(|| self.shown_slot(chunk, &meta));
        let path = self.replication.display_path(&self.state, ino);
        let tracked = self.balancing.load.chunks.get(&chunk);
        let read = tracked.map(|tracked| tracked.read).unwrap_or_default();
        let to_come = self.balancing.load.raises.get(&chunk).map_or(0, |raise| raise.steps().len());
        let (load, profile) = (tracked.map(TrackedChunk::load).unwrap_or_default(), self.profile(chunk));
        let (Limits { max, min, .. }, scale) =
            (limits.for_chunk(profile), limits.scale(profile.request_size));
        Some(ChunkHeatReport {
            chunk,
            ino,
            index,
            path: ByteBuf::from(path),
            read_milli: read.0,
            recent_milli: load.0,
            read_bytes_per_s: profile.request_size.bytes_per_s(load),
            read_requests_per_s: profile.request_size.requests_milli(load) / 1000,
            hot: load.exceeds(max, super::readers(&meta)),
            thresholds: Some(ChunkThresholds {
                max: scale.format(max),
                min: scale.format(min),
                basis: limits.basis(profile),
            }),
            code: meta.layout.stripe().map(|stripe| stripe.shape.code.to_string()),
            write_milli: tracked.map_or(0, |tracked| tracked.write.0),
            goal: u8::try_from(self.state.goal_of(&meta)).unwrap_or(u8::MAX),
            to_come: u8::try_from(to_come).unwrap_or(u8::MAX),
            replicas: meta.layout.replicas().iter().map(|server| self.server_name(server)).collect(),
        })
    }

    pub(crate) fn explain_chunk(&mut self, request: &ExplainChunk) -> Result<ChunkExplained, Status> {
        let (chunk, slot) = match *request {
            ExplainChunk::Chunk(chunk) => (chunk, None),
            ExplainChunk::At(ino, index) => {
                (self.state.ns.chunk_at(ino, index)?.ok_or(Status::NoChunk)?, Some(ChunkSlot { ino, index }))
            }
        };
        let limits = self.limits().for_chunk(self.profile(chunk));
        let mut heat = self.chunk_heat(chunk, slot, &limits).ok_or(Status::NoChunk)?;
        let meta = self.state.chunks.get(chunk).ok_or(Status::NoChunk)?;
        // Only operators request this, so searching large directories is acceptable.
        heat.path = self.state.ns.path_of(heat.ino).map_or(heat.path, ByteBuf::from);
        let load = |server| self.cluster.servers().get(server).map(|live| live.load).unwrap_or_default();
        let is_unknown = |server| load(server).utilisation_unknown || !self.is_up(server);
        let tracked = self.balancing.load.chunks.get(&chunk);
        let (read, scale) =
            (tracked.map(TrackedChunk::load).unwrap_or_default(), self.wording(chunk, &limits).scale);
        let [total, per_replica, max, min] =
            [read, read.spread_over(super::readers(&meta)), limits.max, limits.min]
                .map(|rate| scale.format(rate));
        let members = meta.layout.replicas();
        Ok(ChunkExplained {
            heat,
            utilisation: members.iter().map(|server| load(server).utilisation_permille).collect(),
            utilisation_unknown: members.iter().map(is_unknown).collect(),
            rates: Some(ExplainedRates { total, per_replica, max, min }),
            lower_in_ms: tracked.and_then(|tracked| tracked.held.as_ref()?.lower_in_ms()),
            max_milli: limits.max.0,
            min_milli: limits.min.0,
            now: self.current_reason(chunk, &meta, &limits),
            layout: Some(self.explain_layout(chunk, &meta)),
            stripe: self.stripe_report(chunk, &meta),
            wall: self.now.wall,
            past: self.balancing.load.history.of(chunk),
            max_replicas: u8::try_from(self.most_replicas(meta.ino)).unwrap_or(u8::MAX),
        })
    }

    pub(super) fn wording(
        &self,
        chunk: ChunkId,
        limits: &Limits,
    ) -> Wording<impl Fn(ServerNum) -> String + use<'_>> {
        Wording {
            scale: limits.scale(self.profile(chunk).request_size),
            name: |server| self.server_name(server),
        }
    }

    /// Explains the chunk's number of replicas. `limits` are the chunk's own.
    fn current_reason(&self, chunk: ChunkId, meta: &ChunkMeta, limits: &Limits) -> String {
        let untracked = TrackedChunk::default();
        let tracked = self.balancing.load.chunks.get(&chunk).unwrap_or(&untracked);
        let (wording, replicas, goal) =
            (self.wording(chunk, limits), super::readers(meta), self.state.goal_of(meta).max(1));
        let down = meta.layout.replicas().iter().find(|server| !self.is_up(*server));
        let held = tracked.held.as_ref().filter(|held| **held != Held::UnderWay);
        match (self.under_way(chunk, meta), held, down) {
            (Some(UnderWay::Raise { to_come }), ..) => {
                let total = meta.layout.replicas().len() + to_come;
                format!("raising to {total} replicas; copies are in progress")
            }
            (Some(UnderWay::Lower), ..) => "a surplus replica is being removed".to_owned(),
            (Some(UnderWay::Other), ..) if meta.is_coded() => {
                "a fragment is unavailable, or a conversion or a move is in progress".to_owned()
            }
            (Some(UnderWay::Other), ..) => "a repair, a recovery or a move is in progress".to_owned(),
            (None, Some(held @ Held::Written), _) => {
                let seconds = tracked.writes.quiet_in_ms(self.now.mono).div_ceil(1000);
                format!("{}; it can be raised after another {seconds} s without writes", wording.held(held))
            }
            (None, Some(held), _) => wording.held(held),
            (None, None, Some(server)) => wording.held(&Held::Unsettled { server }),
            _ if replicas < goal => wording.held(&Held::BelowGoal { replicas, goal }),
            _ if replicas > goal || tracked.load().exceeds(limits.max, replicas) => {
                "its replicas or settings have just changed; the policy has not evaluated them yet".to_owned()
            }
            _ if meta.is_coded() => {
                "its read load is below the max threshold, so it needs no replica beside its fragments"
                    .to_owned()
            }
            _ => wording.at_goal(tracked.load(), replicas, limits.max),
        }
    }

    pub(crate) fn chunk_changes(&mut self, request: &ChunkChanges) -> ChangeReport {
        let most = usize::try_from(request.most).unwrap_or(CHUNKS_MAX).min(CHUNKS_MAX);
        let newest: Vec<_> = self.balancing.load.history.newest().take(most).cloned().collect();
        let changes = newest.into_iter().map(|(chunk, wall, what)| {
            let ino = self.state.chunks.get(chunk).map(|meta| self.shown_slot(chunk, &meta).ino);
            let path = ino.map(|ino| self.replication.display_path(&self.state, ino));
            let path = path.map(|path| path_in_words(&path)).unwrap_or_default();
            ChunkChange { chunk, path, unix_s: wall.sec, what }
        });
        ChangeReport { changes: changes.collect() }
    }
}
