//! Evicts a client from a directory whose changes keep calling it back: one callback revokes its leases on the directory and on all
//! entries. Otherwise each removal would wait for every client that has lately written, read or listed the file.

use std::collections::BTreeMap;

use dfs_proto::ids::{Ino, SessionId};
use dfs_proto::meta::FileKind;

use super::metadata_leases::Invalidation;
use crate::core::Core;

/// A client is evicted with this many callbacks for changes in a directory, unless it has got a new lease on that in between.
const CALLBACKS_MAX: i32 = 8;
/// The most entries that one eviction examines. It delays the next by one callback for every `CALLBACKS_MAX` that had no lease.
const ENTRIES_MAX: usize = 16 << 10;
/// The most entries that the evictions of one change revoke together.
const REVOKED_MAX: usize = 4 * ENTRIES_MAX;

impl Core {
    /// Counts the callbacks for a change in `dir`, and extends those that are due to evictions.
    pub(super) fn evict_from(&mut self, dir: Ino, callbacks: &mut BTreeMap<SessionId, Invalidation>) {
        let (leases, dir_leases) = (&mut self.coherence.leases, &self.coherence.dir_leases);
        let mut due = BTreeMap::new();
        for (session, callback) in callbacks {
            let count = leases.callbacks_for(*session, dir);
            *count += 1;
            if *count >= CALLBACKS_MAX {
                due.insert(*session, (callback, 0));
            }
        }
        if due.is_empty() {
            return;
        }
        // A change that evicts many clients would otherwise take time and memory for each entry and each of them.
        let most = (REVOKED_MAX / due.len()).min(ENTRIES_MAX);
        let entries: Vec<_> =
            self.state.ns.entries(dir, 0).take(most + 1).map(|it| (it.ino, it.kind)).collect();
        // A subdirectory's lease also covers its own names, so it stays.
        for (ino, _) in entries.iter().take(most).filter(|(_, kind)| *kind != FileKind::Dir) {
            for session in leases.holders(*ino) {
                if let Some((callback, revoked)) = due.get_mut(&session) {
                    callback.inos.push(*ino);
                    *revoked += 1;
                }
            }
        }
        for (session, (callback, revoked)) in due {
            let in_vain = i32::try_from(entries.len().saturating_sub(revoked)).unwrap_or(0);
            *leases.callbacks_for(session, dir) = -in_vain / CALLBACKS_MAX;
            if callback.names.iter().any(|(at, _)| *at == dir) {
                callback.dirs.push(dir);
            }
            if entries.len() <= most && dir_leases.lingers(dir, session) {
                callback.inos.extend(entries.iter().map(|(ino, _)| *ino).chain([dir]));
                callback.emptied.push(dir);
            }
        }
    }
}
