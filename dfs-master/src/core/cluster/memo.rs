//! Caches the sums over all servers that requests need. A small cluster computes them each time.

use std::cell::Cell;

use dfs_proto::units::Micros;

use super::LargePath;
use crate::core::Core;

/// A quarter of the age that the servers' own reports can have.
const VALID_MS: u64 = 250;

/// A value, and when it was computed.
type Memo<T> = Cell<Option<(Micros, T)>>;

/// The cached values. They are dropped when a server begins or ceases to accept replicas.
#[derive(Debug, Default)]
pub(crate) struct Memos {
    pub(crate) space: Memo<(u64, u64)>,
    pub(crate) available_bytes: Memo<u64>,
    /// The servers with space for replicas.
    pub(crate) takers: Memo<usize>,
}

impl Core {
    /// Returns the cached value that `select` names, or computes it.
    pub(crate) fn memoized<T: Copy>(
        &self,
        select: impl Fn(&Memos) -> &Memo<T>,
        compute: impl FnOnce() -> T,
    ) -> T {
        let (memo, now) = (select(&self.cluster.memos), self.now.mono);
        let valid = memo.get().filter(|(at, _)| self.cluster.is_large() && now.ms_since(*at) < VALID_MS);
        if let Some((_, value)) = valid {
            self.cluster.note_path(LargePath::CachedSum);
            return value;
        }
        let value = compute();
        memo.set(Some((now, value)));
        value
    }
}
