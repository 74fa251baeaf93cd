//! The counters of one disk since it was opened. They are cheap enough to be always on, and affect no behaviour.

use std::sync::atomic::{AtomicU64, Ordering};

macro_rules! counters {
    ($($(#[$doc:meta])* $name:ident,)*) => {
        /// The live counters.
        #[derive(Debug, Default)]
        pub(super) struct Counters {
            $(pub(super) $name: Counter,)*
        }

        /// A snapshot of the counters.
        #[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
        pub struct Metrics {
            $($(#[$doc])* pub $name: u64,)*
        }

        impl Counters {
            pub(super) fn snapshot(&self) -> Metrics {
                Metrics { $($name: self.$name.0.load(Ordering::Relaxed),)* }
            }
        }
    };
}

counters! {
    reads,
    read_bytes,
    writes,
    written_bytes,
    /// Packed replicas that moved to their own file.
    unpacked,
    /// Packs removed by compaction.
    compactions,
    syncs,
    /// Syncs of the whole disk for a batch.
    batch_syncs,
    /// Blocks that did not match their stored checksum or were unreadable.
    corrupt_blocks,
    /// Corrupt table sectors, found when a chunk was opened or scrubbed.
    damaged_sectors,
    /// Torn blocks whose checksum was recomputed from their data (rule B3).
    torn_resolved,
    no_space,
    /// Replicas that failed permanently.
    failed,
    /// Chunk files evicted.
    closed,
}

#[derive(Debug, Default)]
pub(super) struct Counter(AtomicU64);

impl Counter {
    pub(super) fn add(&self, n: u64) {
        self.0.fetch_add(n, Ordering::Relaxed);
    }
}
