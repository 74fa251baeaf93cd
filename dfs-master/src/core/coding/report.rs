//! Explains a chunk's layout, and reports the cluster's data by layout.

use std::time::Duration;

use dfs_proto::admin::{FragmentReport, LayoutUsage, ReplicaReport, Spill, StorageReport, StripeReport};
use dfs_proto::coding::Code;
use dfs_proto::ids::ChunkId;
use dfs_proto::status::Status;
use dfs_proto::words::duration_in_words;

use super::jobs::Kind;
use super::plan::{NotCold, Replicated};
use crate::core::Core;
use crate::core::placement;
use crate::core::replication::fragments::PieceState;
use crate::core::state::chunks::{ChunkMeta, Fragment};
use crate::core::state::storage::StorageCommand;

impl Core {
    /// Adds an applied conversion or replacement to the chunk's history.
    pub(super) fn note_conversion(&mut self, chunk: ChunkId, before: &ChunkMeta, command: &StorageCommand) {
        let replicas = before.layout.replicas().len();
        let what = match command {
            StorageCommand::Encode { shape, .. } if before.is_coded() => {
                format!("encoded again as {}", shape.code)
            }
            StorageCommand::Encode { shape, .. } => {
                format!(
                    "cold: encoded as {} and verified; its {replicas} replicas will be deleted",
                    shape.code
                )
            }
            StorageCommand::Replace { number, fragment, .. } => {
                let name = self.state.chunks.fragment(*fragment).map(|(.., it)| self.server_name(it.server));
                format!("built fragment {number} on {}", name.unwrap_or_default())
            }
            StorageCommand::Decode { .. } => format!("converted back to {replicas} replicas"),
            _ => return,
        };
        log::info!("chunk {chunk}: {what}");
        self.note_history(chunk, what);
    }

    pub(crate) fn stripe_report(&self, chunk: ChunkId, meta: &ChunkMeta) -> Option<StripeReport> {
        let stripe = meta.layout.stripe()?;
        let health = self.replicas().health(chunk, meta, stripe);
        let report = |(fragment, state): (&Option<Fragment>, &PieceState)| {
            let Fragment { id, server, .. } = (*fragment)?;
            let damaged = matches!(state, PieceState::Corrupt(_) | PieceState::Lost);
            Some(FragmentReport { id, holder: ReplicaReport { damaged, ..self.replica_report(server) } })
        };
        Some(StripeReport {
            code: stripe.shape.code,
            fragments: stripe.fragments.iter().zip(&health.fragments).map(report).collect(),
            redundancy: health.redundancy().and_then(|failures| failures.try_into().ok()),
        })
    }

    /// Returns why a stripe of this code cannot be placed, if it cannot.
    pub(crate) fn lacks_hosts(&self, code: Code) -> Option<String> {
        let (hosts, width) = (placement::takers(self.cluster.candidates()).1, usize::from(code.width()));
        let remedy = "add hosts, or choose a narrower layout";
        (hosts < width).then(|| format!("{code} needs {width} hosts, and {hosts} accept data; {remedy}"))
    }

    pub(crate) fn encoding_obstacle(&self, code: Code) -> Option<String> {
        let roomy: Vec<_> =
            self.cluster.candidates().iter().filter(|it| it.has_spare_space()).cloned().collect();
        let (hosts, width) = (placement::takers(&roomy).1, usize::from(code.width()));
        let lacks_space = || {
            format!("{code} needs {width} hosts with over a tenth of their space free, and there are {hosts}")
        };
        self.lacks_hosts(code).or_else(|| (hosts < width).then(lacks_space))
    }

    /// Explains why the chunk is coded or replicated.
    pub(crate) fn explain_layout(&self, chunk: ChunkId, meta: &ChunkMeta) -> String {
        let code = meta.layout.stripe().map(|stripe| stripe.shape.code);
        let why = match (self.wanted_code(meta), code) {
            (Ok(_), Some(_)) if self.state.cold_of(meta).is_some_and(|(_, is_unanimous)| !is_unanimous) => {
                "one of the files that share it has a cold layout".to_owned()
            }
            (Ok(wanted), Some(code)) if wanted == code => format!("its file is cold and asks for {code}"),
            (Ok(wanted), _) => match self.check_cold(chunk, meta).err().filter(|_| code.is_none()) {
                Some(not_cold) => self.describe_not_cold(not_cold, wanted),
                None => self
                    .encoding_obstacle(wanted)
                    .unwrap_or_else(|| format!("it waits to be encoded as {wanted}")),
            },
            (Err(replicated), _) => {
                let why = match replicated {
                    Replicated::NoSetting => "its file has no cold layout".to_owned(),
                    Replicated::Shared => "it is shared with a file that has no cold layout".to_owned(),
                    Replicated::Goal(code, goal) => {
                        format!("{code} survives fewer failures than its goal of {goal}")
                    }
                };
                format!("{why}{}", if code.is_some() { ", so it is being converted back" } else { "" })
            }
        };
        let class = if code.is_some() { self.state.cold_class_of(meta) } else { self.state.class_of(meta) };
        let job = self.coding.jobs.get(&chunk).map(|job| match job.kind {
            Kind::Encode => "it is being encoded",
            Kind::Repair => "a fragment is being repaired",
            Kind::Move => "a fragment is being moved",
            Kind::Raise | Kind::Decode | Kind::Salvage => "replicas are being built",
        });
        let failure = self.coding.failures.get(&chunk).map(|failure| match failure.status {
            Status::NoSource => "the last attempt failed, because too few sources replied".to_owned(),
            status => format!("the last attempt failed: {status}"),
        });
        let layout = code.map_or_else(|| "replicated".to_owned(), |code| format!("coded {code}"));
        let class = class.map(|class| format!(", class {class}")).unwrap_or_default();
        let is_unreadable =
            self.replicas().health_of(chunk, meta).is_some_and(|health| !health.is_readable());
        let unreadable = is_unreadable.then(|| "too few fragments are available to read it".to_owned());
        let clauses: Vec<String> =
            [unreadable, Some(why), job.map(str::to_owned), failure].into_iter().flatten().collect();
        format!("{layout}{class}: {}", clauses.join("; "))
    }

    fn describe_not_cold(&self, why: NotCold, code: Code) -> String {
        match why {
            NotCold::Small => {
                format!("it holds less than {} KiB, too little for {code}", self.cold_min_bytes() >> 10)
            }
            NotCold::Deleted => "its file is deleted".to_owned(),
            NotCold::Versioned => format!(
                "it shares blocks with its versions in snapshots, and becomes {code} when those are gone"
            ),
            NotCold::Written => {
                format!("it becomes {code} only after it is finalized and its file has no writer")
            }
            NotCold::Young(left_s) => {
                let left = duration_in_words(Duration::from_secs(left_s));
                format!("it becomes {code} after another {left} without changes")
            }
            NotCold::Busy => {
                format!("it becomes {code} once all its replicas serve and none is above its goal")
            }
        }
    }

    pub(crate) fn storage_report(&self) -> StorageReport {
        let counts = self.cluster.census().layouts();
        let usage = |(code, usage): (&Option<Code>, &LayoutUsage)| LayoutUsage {
            layout: code.map_or_else(|| LayoutUsage::REPLICAS.to_owned(), |code| code.to_string()),
            ..usage.clone()
        };
        let mut blocked: Vec<String> =
            counts.awaited.keys().filter_map(|code| self.encoding_obstacle(*code)).collect();
        blocked.dedup();
        let spilled = counts.spilled.iter().map(|(class, &chunks)| Spill { class: class.clone(), chunks });
        StorageReport {
            layouts: counts.usage.iter().map(usage).collect(),
            saved_bytes: counts.saved_bytes,
            former_replica_bytes: self.replication.gc().former_bytes(),
            lowest_redundancy: counts.lowest_redundancy.and_then(|failures| failures.try_into().ok()),
            degraded: counts.degraded,
            converting: counts.converting,
            blocked,
            misplaced: counts.misplaced,
            spilled: spilled.collect(),
        }
    }
}
