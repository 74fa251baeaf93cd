//! The authority that set each snapshot, schedule, retention, quota and limit. No lower one may remove or weaken it.
//!
//! Records before format 18 name no authority, so [`Namespace::authority_of`] infers theirs.

use dfs_proto::ids::Ino;
use dfs_proto::protect::{Limit, Schedule, Subject, TRASH_KEEP_DEFAULT_S};
use serde::{Deserialize, Serialize};

use super::{Namespace, Trashed};
use crate::core::state::table::set_entry;

/// Lowest first. The log and checkpoints store this type.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum Authority {
    User,
    /// Root on a client, or in an open cluster.
    Root,
    /// An admin credential.
    Admin,
}

impl Authority {
    /// Fails with the needed authority if that is higher.
    pub(crate) fn require(self, needed: Authority) -> Result<(), Authority> {
        if self >= needed { Ok(()) } else { Err(needed) }
    }

    /// Infers who set a retention. One beyond the default was meant to protect, so it counts as root's.
    pub(super) fn of_retention(keep_s: u64) -> Authority {
        if keep_s > TRASH_KEEP_DEFAULT_S { Authority::Root } else { Authority::User }
    }
}

/// Something that has an authority. Checkpoints store this type, so variants are append-only.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub(crate) enum Guarded {
    Snapshot(u64),
    Schedule(Ino),
    Retention(Ino),
    Quota(Subject),
    SnapshotLimit,
}

/// A change of a setting. The log stores this type, so variants and fields are append-only.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Setting {
    Schedule(Ino, #[serde(with = "super::without_monthly")] Schedule),
    /// `None` inherits.
    Retention(Ino, Option<u64>),
    /// Returns the root directory to this default, which has no authority.
    DefaultRetention(u64),
    Quota(Subject, Limit),
    SnapshotLimit(u32),
    /// A schedule that keeps monthly snapshots.
    MonthlySchedule(Ino, Schedule),
}

impl Setting {
    /// Returns what it changes, and whether it removes that.
    fn target(self) -> (Guarded, bool) {
        match self {
            Setting::Schedule(dir, schedule) | Setting::MonthlySchedule(dir, schedule) => {
                (Guarded::Schedule(dir), schedule == Schedule::default())
            }
            Setting::Retention(dir, keep_s) => (Guarded::Retention(dir), keep_s.is_none()),
            Setting::DefaultRetention(_) => (Guarded::Retention(Ino::ROOT), true),
            Setting::Quota(subject, limit) => (Guarded::Quota(subject), limit == Limit::default()),
            Setting::SnapshotLimit(_) => (Guarded::SnapshotLimit, false),
        }
    }
}

impl Trashed {
    /// Returns the authority that may purge the entry.
    pub(crate) fn authority(&self) -> Authority {
        self.authority.unwrap_or(Authority::of_retention(self.keep_s))
    }
}

impl Namespace {
    /// Returns the authority that set something, or the lowest if it does not exist.
    pub(crate) fn authority_of(&self, what: Guarded) -> Authority {
        let creators = &self.creators;
        let root_if = |is_roots| if is_roots { Authority::Root } else { Authority::User };
        creators.authorities.get(&what).copied().unwrap_or_else(|| match what {
            Guarded::Snapshot(id) => root_if(
                self.snapshots.get(id).is_some_and(|it| !creators.snapshots.contains_key(&(it.root, id))),
            ),
            Guarded::Schedule(dir) => {
                root_if(self.snapshots.schedules.contains_key(&dir) && !creators.schedules.contains_key(&dir))
            }
            Guarded::Retention(dir) => {
                Authority::of_retention(self.trash.retention.get(&dir).copied().unwrap_or(0))
            }
            Guarded::Quota(subject) => root_if(self.quotas.contains_key(&subject)),
            Guarded::SnapshotLimit => root_if(creators.limit.is_some()),
        })
    }

    pub(crate) fn set_authority(&mut self, what: Guarded, authority: Option<Authority>) {
        set_entry(&mut self.creators.authorities, what, authority);
    }

    /// Returns the nearest retention at or above `dir` that a higher authority than `by` has set, and that authority.
    pub(super) fn retention_floor(&self, dir: Ino, by: Authority) -> Option<(u64, Authority)> {
        let set_by = |(at, keep_s)| (keep_s, self.authority_of(Guarded::Retention(at)));
        self.retentions_above(dir).map(set_by).find(|(_, authority)| *authority > by)
    }

    /// Returns the authority to store in a new trash entry, unless [`Trashed::authority`] infers it.
    pub(super) fn entry_authority(&self, dir: Ino, keep_s: u64) -> Option<Authority> {
        // Until a record of format 18, checkpoints must stay readable for the previous release.
        if self.creators.authorities.is_empty() {
            return None;
        }
        let protector = |by| self.retention_floor(dir, by).filter(|(floor_s, _)| *floor_s > 0);
        let highest = protector(Authority::Root).or_else(|| protector(Authority::User));
        Some(highest.map_or(Authority::User, |(_, authority)| authority))
            .filter(|authority| *authority != Authority::of_retention(keep_s))
    }

    /// Checks that `by` may make the change. Fails with the authority that it needs.
    pub(crate) fn check_setting(&self, setting: Setting, by: Authority) -> Result<(), Authority> {
        match setting {
            Setting::Retention(dir, Some(keep_s)) => match self.retention_floor(dir, by) {
                Some((floor_s, needed)) if keep_s < floor_s.min(self.retention(dir)) => Err(needed),
                _ => Ok(()),
            },
            Setting::Quota(subject, limit) if limit == self.limit(subject) => Ok(()),
            _ => by.require(self.authority_of(setting.target().0)),
        }
    }

    /// Returns the entry of [`Namespace::set_authority`] for an allowed change. No change lowers an authority.
    pub(crate) fn authority_after(&self, setting: Setting, by: Authority) -> (Guarded, Option<Authority>) {
        let (what, is_removed) = setting.target();
        (what, (!is_removed).then(|| by.max(self.authority_of(what))))
    }
}
