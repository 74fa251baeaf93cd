//! Gets exact block counts before a writer is refused for a quota.
//!
//! Only chunk servers know a chunk's holes, and they report them at finalization. Until then a chunk counts in full up to
//! the end of its file, so one sparse file could fill a small quota.

use std::collections::BTreeMap;

use dfs_proto::ids::{ChunkId, Ino};
use dfs_proto::protect::Subject;
use dfs_proto::status::Status;
use dfs_proto::units::Micros;

use crate::core::Core;

/// Chunks that count less than this are not worth the wait.
const BYTES_MIN: u64 = 1 << 20;
const CHUNKS_MAX: usize = 1024;
/// The longest wait. Other writers can keep reopening chunks.
const WAIT_MS: u64 = 5_000;
/// A recount ends when no writer was refused for this long.
const IDLE_MS: u64 = 2_000;

#[derive(Debug)]
struct Recount {
    /// The chunks to finalize with the next tick.
    chunks: Vec<ChunkId>,
    deadline: Micros,
    last_refusal: Micros,
}

#[derive(Debug, Default)]
pub(crate) struct Recounts(BTreeMap<Subject, Recount>);

impl Core {
    /// Returns the status for a writer that does not fit the file's quotas: `Recovering` during a recount, else `Quota`.
    pub(super) fn refuse_for_quota(&mut self, ino: Ino) -> Status {
        let subjects: Vec<Subject> = self.state.ns.byte_quotas(ino).map(|(subject, _)| subject).collect();
        let (now, mut status) = (self.now.mono, Status::Quota);
        for subject in subjects {
            let deadline =
                self.fs.recounts.0.get(&subject).map_or(now.plus_ms(WAIT_MS), |recount| recount.deadline);
            let chunks = if now < deadline { self.uncounted_chunks(subject) } else { Vec::new() };
            if !chunks.is_empty() {
                status = Status::Recovering;
            } else if now < deadline {
                self.fs.recounts.0.remove(&subject);
                continue;
            }
            self.fs.recounts.0.insert(subject, Recount { chunks, deadline, last_refusal: now });
        }
        status
    }

    /// Notes that a writer of the file may continue, so that the next refusal gets a full wait.
    pub(super) fn end_recounts(&mut self, ino: Ino) {
        for (subject, _) in self.state.ns.byte_quotas(ino) {
            self.fs.recounts.0.remove(&subject);
        }
    }

    fn uncounted_chunks(&self, subject: Subject) -> Vec<ChunkId> {
        let large = self.state.chunks.open().filter(|(_, meta)| self.chunk_bytes(meta) > BYTES_MIN);
        let charged =
            large.filter(|(_, meta)| self.state.ns.byte_quotas(meta.ino).any(|(other, _)| other == subject));
        charged.map(|(chunk, _)| chunk).take(CHUNKS_MAX).collect()
    }

    pub(crate) fn recounts_tick(&mut self) {
        let (chunks, now, mut pending) = (&self.state.chunks, self.now.mono, Vec::new());
        self.fs.recounts.0.retain(|_, recount| {
            recount
                .chunks
                .retain(|chunk| now < recount.deadline && chunks.get(*chunk).is_some_and(|meta| meta.open));
            pending.extend(&recount.chunks);
            now.ms_since(recount.last_refusal) < IDLE_MS
        });
        self.finalize_now(pending);
    }
}
