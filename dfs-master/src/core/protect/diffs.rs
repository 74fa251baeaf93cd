//! Serves the differences between snapshots, and caches the marks that make them cheap.

use std::collections::BTreeMap;

use dfs_proto::protect::DiffSnapshots;
use dfs_proto::status::Status;
use dfs_proto::units::Micros;

use super::{Refusal, Request, refusal};
use crate::core::Core;
use crate::core::state::namespace::{DiffMarks, SEARCH};

/// The work of one request, which takes about 5 ms.
const BUDGET: u64 = 1 << 16;
/// The most cached marks of root, of any other user, and of all those together. A diff without marks walks the whole tree.
const ROOT_MAX: usize = 32;
const PER_USER_MAX: usize = 4;
const USERS_MAX: usize = 32;
/// The marks of an abandoned diff are dropped after this long.
const IDLE_MS: u64 = 10_000;

/// The user, and the ids of the old and the new snapshot.
type Key = (u32, u64, u64);

/// The marks of the diffs in progress, and when each was last used.
#[derive(Debug, Default)]
pub(super) struct Diffs(BTreeMap<Key, (DiffMarks, Micros)>);

impl Diffs {
    /// Takes a diff's marks out of the cache. Returns `None` if it has none, and there is no room for them.
    fn take(&mut self, key: Key) -> Option<DiffMarks> {
        if let Some((marks, _)) = self.0.remove(&key) {
            return Some(marks);
        }
        let count = |wanted: &dyn Fn(u32) -> bool| self.0.keys().filter(|(uid, ..)| wanted(*uid)).count();
        let has_room = match key.0 {
            0 => count(&|uid| uid == 0) < ROOT_MAX,
            own => count(&|uid| uid == own) < PER_USER_MAX && count(&|uid| uid != 0) < USERS_MAX,
        };
        has_room.then(DiffMarks::default)
    }

    pub(super) fn expire(&mut self, now: Micros) {
        self.0.retain(|_, (_, used)| now.ms_since(*used) < IDLE_MS);
    }
}

impl Core {
    pub(super) fn diff_snapshots(&mut self, request: &Request, diff: &DiffSnapshots) -> Result<(), Refusal> {
        self.check_visible(request, diff.dir)?;
        let ns = &self.state.ns;
        ns.live_dir(diff.dir)?;
        ns.access(diff.dir, SEARCH, &request.user)?;
        ns.diff_pair(diff).map_err(|status| refusal(status, "one of the snapshots has been deleted"))?;
        [diff.old, diff.new].into_iter().for_each(|id| self.protection.copies.keep_source(id, self.now.mono));
        let (diffs, key) = (&mut self.protection.diffs, (request.user.uid, diff.old, diff.new));
        let mut marks = diffs.take(key);
        let page =
            ns.diff(diff, &request.user, marks.as_mut().unwrap_or(&mut DiffMarks::everything()), BUDGET);
        let page =
            page.map_err(|_| refusal(Status::Invalid, "the cursor does not belong to these snapshots"))?;
        if let Some(marks) = marks.filter(|_| page.next.is_some()) {
            diffs.0.insert(key, (marks, self.now.mono));
        }
        self.respond(request.caller, &page)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_user_has_a_share_of_the_cache_until_it_is_idle() {
        let mut diffs = Diffs::default();
        let fill = |diffs: &mut Diffs, uid| {
            let mut admit = |id: &u64| {
                let marks = diffs.take((uid, *id, 0));
                marks.map(|marks| diffs.0.insert((uid, *id, 0), (marks, Micros(0)))).is_some()
            };
            (0..100).filter(|id| admit(id)).count()
        };
        let admitted = Vec::from_iter((1..=9).chain([0, 1]).map(|uid| fill(&mut diffs, uid)));
        assert_eq!(admitted, [4, 4, 4, 4, 4, 4, 4, 4, 0, ROOT_MAX, 4]);
        diffs.expire(Micros(0).plus_ms(IDLE_MS - 1));
        assert_eq!(fill(&mut diffs, 9), 0);
        diffs.expire(Micros(0).plus_ms(IDLE_MS));
        assert_eq!(fill(&mut diffs, 9), PER_USER_MAX);
    }
}
