//! The room that staged inodes take under quotas.
//!
//! A client gives a staged inode its name after the application's call has returned, so no quota may refuse that. The staging
//! therefore reserves one inode under each quota that will apply. The reservation ends when the inode gets its name or is freed.
//!
//! Invariant: a change that adds inodes succeeds only if it fits beside the reservations, unless it is a restore in place.

use std::collections::BTreeMap;
use std::sync::Arc;

use dfs_proto::ids::Ino;
use dfs_proto::protect::Subject;

/// The staged inodes under quotas.
#[derive(Clone, Debug, Default)]
pub struct Reservations {
    /// A record of format 15 was applied. From then on, a staged inode can also inherit an ACL when it gets its name.
    pub(crate) is_used: bool,
    /// The quotas of each inode, the nearest directory first.
    quotas: Arc<BTreeMap<Ino, Vec<Subject>>>,
    counts: Arc<BTreeMap<Subject, u64>>,
}

impl Reservations {
    /// Returns the quotas under which an inode was staged, if there are any.
    #[must_use]
    pub fn of(&self, ino: Ino) -> Option<&[Subject]> {
        self.quotas.get(&ino).map(Vec::as_slice)
    }

    /// Returns the number of inodes that are reserved under a quota.
    #[must_use]
    pub fn count(&self, subject: Subject) -> u64 {
        self.counts.get(&subject).copied().unwrap_or(0)
    }

    /// Returns the quotas that have reservations.
    pub(crate) fn subjects(&self) -> impl Iterator<Item = Subject> + '_ {
        self.counts.keys().copied()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (Ino, &[Subject])> {
        self.quotas.iter().map(|(ino, quotas)| (*ino, quotas.as_slice()))
    }

    pub(crate) fn insert(&mut self, ino: Ino, quotas: Vec<Subject>) {
        self.remove(ino);
        if !quotas.is_empty() {
            let counts = Arc::make_mut(&mut self.counts);
            quotas.iter().for_each(|subject| *counts.entry(*subject).or_default() += 1);
            Arc::make_mut(&mut self.quotas).insert(ino, quotas);
        }
    }

    pub(crate) fn remove(&mut self, ino: Ino) {
        if !self.quotas.contains_key(&ino) {
            return;
        }
        let counts = Arc::make_mut(&mut self.counts);
        for subject in Arc::make_mut(&mut self.quotas).remove(&ino).unwrap_or_default() {
            match counts.get_mut(&subject) {
                Some(count) if *count > 1 => *count -= 1,
                _ => _ = counts.remove(&subject),
            }
        }
    }
}
