//! Checks a stripe's data fragments against its parity, as the comparison of a coded chunk. Each server runs one check at a time.
//!
//! A stripe that fails is checked without each fragment in turn. If the others then agree, that fragment is replaced. With a single
//! parity fragment the others always agree, so the stripe is only reported.

use std::collections::BTreeSet;

use dfs_proto::admin::Severity;
use dfs_proto::control::{BuildChunk, BuildSource, Built, Product};
use dfs_proto::ids::{ChunkId, ConfigNum, ServerNum};
use dfs_proto::status::Status;

use super::HASH_DEADLINE_MS;
use super::jobs::Step;
use crate::core::Core;
use crate::core::dispatch::continuations::PendingCall;
use crate::core::replication::fragments::PieceFault;
use crate::core::replication::{Replication, context};
use crate::core::state::State;
use crate::core::state::chunks::ChunkMeta;

/// The continuation of a check.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StripeCheck {
    chunk: ChunkId,
    config: ConfigNum,
    omitted: Option<u8>,
}

impl Replication {
    /// Returns the coded chunks that have failed their check and could not be repaired.
    pub(crate) fn differing_stripes(&self, state: &State) -> impl Iterator<Item = ChunkId> {
        let is_coded = |chunk: &ChunkId| state.chunks.get(*chunk).is_some_and(|meta| meta.is_coded());
        self.comparisons.suspects().filter(is_coded)
    }
}

impl Core {
    /// Starts the job's next check on a server that holds a fragment and is not among `checkers`.
    pub(super) fn check_stripe(
        &mut self,
        chunk: ChunkId,
        meta: &ChunkMeta,
        step: &Step,
        checkers: &mut BTreeSet<ServerNum>,
    ) {
        let Some(stripe) = meta.layout.stripe() else { return };
        let health = self.replicas().health(chunk, meta, stripe);
        if !health.is_whole() {
            return self.replication.comparisons.wait(chunk, self.now.mono);
        }
        let Some((_, checker)) = stripe.numbered().find(|(_, it)| checkers.insert(it.server)) else { return };
        let omitted = if let Step::Locating(number) = step { Some(*number) } else { None };
        let fragments = stripe.numbered().zip(health.fragments).map(|((number, fragment), state)| {
            Some((fragment.id, state.member().filter(|_| omitted != Some(number))?))
        });
        let (shape, digest) = (stripe.shape, meta.digest);
        let request = BuildChunk {
            term: self.term(),
            source: BuildSource::Stripe { shape, digest, fragments: fragments.collect() },
            product: Product::Blocks { first: 0, count: shape.blocks },
            digest: Some(digest),
            to: None,
            is_urgent: false,
            salvages: false,
        };
        let check = StripeCheck { chunk, config: meta.config, omitted };
        self.replication.comparisons.set_step(chunk, Step::Checking(checker.server));
        let pending_call = PendingCall::CheckStripe(check);
        if !self.call(checker.server, &request, pending_call, HASH_DEADLINE_MS, self.state.applied) {
            self.stripe_checked(check, Err(Status::Disconnected));
        }
    }

    pub(crate) fn stripe_checked(
        &mut self,
        StripeCheck { chunk, config, omitted }: StripeCheck,
        result: Result<Built, Status>,
    ) {
        let (now, jobs) = (self.now.mono, &mut self.replication.comparisons);
        let meta = self.state.chunks.get(chunk).filter(|meta| meta.config == config);
        let Some((meta, stripe)) = meta.as_ref().and_then(|meta| Some((meta, meta.layout.stripe()?))) else {
            return jobs.set_step(chunk, Step::Waiting);
        };
        let (code, next) = (stripe.shape.code, omitted.map_or(0, |number| number + 1));
        let wrong = omitted.and_then(|number| stripe.fragments[usize::from(number)]);
        let (severity, outcome) = match (result, wrong) {
            (Ok(_), None) => return self.replication.note_compared(context!(self), chunk, meta),
            (Ok(_), Some(wrong)) => {
                jobs.finish(chunk, None, now);
                self.piece_failed(wrong.id, wrong.server, PieceFault::Failed);
                self.recall_cached_data(chunk);
                let name = self.server_name(wrong.server);
                (Severity::Warning, format!("the one on {name} is wrong, and will be replaced"))
            }
            // The earlier attempts give a server time to report blocks that fail their own checksums.
            (Err(Status::Corrupt), _) if jobs.is_last_attempt(chunk) => {
                if code.parity > 1 && next < code.width() {
                    return jobs.set_step(chunk, Step::Locating(next));
                }
                let is_news = jobs.note_reported(chunk);
                jobs.back_off(chunk, now);
                if !is_news {
                    return;
                }
                let outcome =
                    "the parity does not show which is wrong; check the file, or restore it from a backup";
                (Severity::Error, outcome.to_owned())
            }
            (Err(_), _) => return jobs.retry(chunk, Step::Waiting, now),
        };
        let path = self.path_label(self.state.visible_slot(chunk, meta).ino);
        let message = format!("the fragments of {path} do not match their parity (chunk {chunk}): {outcome}");
        self.event(severity, "replicas-differ", &message);
    }
}
