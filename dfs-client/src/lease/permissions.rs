//! Permission leases: the mode, owners and extended attributes of directories whose names and times other clients keep changing.

use std::sync::Arc;

use dfs_proto::ids::Ino;
use dfs_proto::meta::{Attr, XattrSummary};
use dfs_proto::units::Micros;

use super::{LeaseStamp, Leases};

/// What is known of a busy directory.
#[derive(Clone, Debug)]
pub(crate) struct Permissions {
    /// Its times and link count are outdated.
    pub(crate) attr: Attr,
    pub(crate) summary: Option<Arc<XattrSummary>>,
    told: LeaseStamp,
    /// The invalidation count since which leases have covered them without a gap.
    since: u64,
}

impl Leases {
    /// Handles a reply that has only a permission lease on the directory.
    pub(crate) fn note_busy(&mut self, attr: Attr, told: LeaseStamp, now: Micros) {
        let (dir, count) = (attr.ino, self.next(now));
        self.busy.young.insert(dir, count);
        self.ended.young.insert(dir, count);
        if self.covers_permissions(dir, told, now) {
            let (summary, since) =
                self.permissions(dir, now).map_or((None, count), |old| (old.summary, old.since));
            self.permissions.young.insert(dir, Permissions { attr, summary, told, since });
        }
    }

    fn covers_permissions(&self, dir: Ino, told: LeaseStamp, now: Micros) -> bool {
        now < told.until
            && !self.is_overtaken(&self.called, dir, told)
            && self.last_change(dir).is_none_or(|count| count <= told.count)
    }

    pub(crate) fn permissions(&self, dir: Ino, now: Micros) -> Option<Permissions> {
        self.permissions.last(dir).filter(|known| self.covers_permissions(dir, known.told, now))
    }

    /// Keeps a summary that was requested while `before` was valid.
    pub(crate) fn note_summary(&mut self, before: &Permissions, summary: XattrSummary, now: Micros) {
        let dir = before.attr.ino;
        if let Some(known) = self.permissions(dir, now).filter(|known| known.since == before.since) {
            self.permissions.young.insert(dir, Permissions { summary: Some(Arc::new(summary)), ..known });
        }
    }

    /// Works like [`Leases::change`] for a change of a directory's names, which leaves its permissions valid.
    pub(crate) fn change_names(&mut self, dir: Ino, told: LeaseStamp, now: Micros) -> LeaseStamp {
        let known = self.permissions(dir, now);
        let stamp = self.change(dir, told, now);
        if let Some(mut known) = known {
            known.told.count = self.count;
            self.permissions.young.insert(dir, known);
        }
        stamp
    }
}
