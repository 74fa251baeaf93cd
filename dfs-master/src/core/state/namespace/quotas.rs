//! Quotas on directories, users and groups, and their enforcement on namespace commands.
//!
//! A limit refuses only a change that adds to the limited usage, so removals always work.

use std::collections::BTreeSet;

use dfs_proto::ids::Ino;
use dfs_proto::meta::RenameMode;
use dfs_proto::permission::Protection;
use dfs_proto::planted;
use dfs_proto::protect::{Limit, PoolId, Subject, Usage};
use dfs_proto::status::Status;
use dfs_proto::units::BLOCK_SIZE;

use super::usage::excess;
use super::{Caller, Namespace, Reservations};
use crate::core::state::ops::{NsCommand, Publish, Rename, Setattr, Share};
use crate::core::state::table::set_entry;

/// The usage that a change adds to each affected quota.
pub(crate) type Growth = Vec<(Subject, Usage)>;

fn each(subjects: impl IntoIterator<Item = Subject>, more: Usage) -> Growth {
    subjects.into_iter().map(|subject| (subject, more)).collect()
}

impl Namespace {
    /// Returns all quotas in order, including those of directories in the trash.
    pub fn quotas(&self) -> impl Iterator<Item = (Subject, Limit)> {
        self.quotas.iter().map(|(subject, limit)| (*subject, *limit))
    }

    #[must_use]
    pub fn limit(&self, subject: Subject) -> Limit {
        self.quotas.get(&subject).copied().unwrap_or_default()
    }

    #[must_use]
    pub fn reservations(&self) -> &Reservations {
        &self.reservations
    }

    /// Sets a quota. A limit without values removes it.
    pub(crate) fn set_quota(&mut self, subject: Subject, limit: Limit) {
        set_entry(&mut self.quotas, subject, (limit != Limit::default()).then_some(limit));
    }

    /// Returns the subjects with a quota on the directory or above it, nearest first.
    pub(crate) fn quotas_above(&self, dir: Ino) -> impl Iterator<Item = Subject> + '_ {
        let dirs = self.charged_dirs(dir).take_while(|_| !self.quotas.is_empty());
        dirs.map(Subject::Directory).filter(|subject| self.quotas.contains_key(subject))
    }

    pub(crate) fn quotas_on(&self, dir: Ino, uid: u32, gid: u32) -> impl Iterator<Item = Subject> + '_ {
        let owners = [Subject::User(uid), Subject::Group(gid)];
        self.quotas_above(dir).chain(owners.into_iter().filter(|owner| self.quotas.contains_key(owner)))
    }

    /// Returns the byte quotas that apply to a file, each with its limit.
    pub(crate) fn byte_quotas(&self, ino: Ino) -> impl Iterator<Item = (Subject, u64)> + '_ {
        // The directory in which an inode was staged may be gone before the inode gets its name in another.
        let reserved = self.reservations.of(ino);
        let inode = (!self.quotas.is_empty() && reserved.is_none()).then(|| self.inodes.get(ino)).flatten();
        let payer = inode.and_then(|inode| self.payer_of(ino, &inode));
        let subjects = payer.into_iter().flat_map(|(dir, uid, gid)| self.quotas_on(dir, uid, gid));
        let subjects = subjects.chain(reserved.unwrap_or_default().iter().copied());
        subjects.filter_map(|subject| Some((subject, self.limit(subject).bytes?)))
    }

    /// Returns the quotas on users and groups.
    pub(crate) fn owner_quotas(&self) -> impl Iterator<Item = Subject> + '_ {
        self.quotas.range(Subject::User(0)..).map(|(subject, _)| *subject)
    }

    /// Returns the first `most` users, or groups, from this one on that own an inode or have a quota.
    pub(crate) fn owners_from(&self, from: Subject, most: usize) -> Vec<Subject> {
        let (totals, subject, first): (_, fn(u32) -> Subject, _) = match from {
            Subject::User(uid) => (&self.totals.users, Subject::User, uid),
            Subject::Group(gid) => (&self.totals.groups, Subject::Group, gid),
            Subject::Directory(_) => return Vec::new(),
        };
        let owning = totals.iter_from(first.into()).filter_map(|(id, _)| id.try_into().ok()).map(subject);
        let limited = self.quotas.range(from..=subject(u32::MAX)).map(|(subject, _)| *subject);
        let both: BTreeSet<Subject> = owning.take(most).chain(limited.take(most)).collect();
        both.into_iter().take(most).collect()
    }

    /// Returns the pool of a file under a byte quota, if it has a name or is staged for a queued creation.
    pub(crate) fn pool_of(&self, ino: Ino) -> Option<PoolId> {
        let mut pool = PoolId::default();
        for (subject, _) in self.byte_quotas(ino) {
            match subject {
                Subject::Directory(dir) => pool.dir = pool.dir.or(Some(dir)),
                Subject::User(uid) => pool.uid = Some(uid),
                Subject::Group(gid) => pool.gid = Some(gid),
            }
        }
        (pool != PoolId::default()
            && (self.inodes.get(ino)?.nlink > 0 || self.reservations.of(ino).is_some()))
        .then_some(pool)
    }

    /// Returns the subjects that the files of a pool count against.
    pub(crate) fn pool_quotas(&self, pool: PoolId) -> impl Iterator<Item = Subject> + '_ {
        let dirs = pool.dir.into_iter().flat_map(|dir| self.quotas_above(dir));
        dirs.chain(pool.uid.map(Subject::User)).chain(pool.gid.map(Subject::Group))
    }

    /// Returns the bytes left under the subject's limit, or `u64::MAX` if it has none.
    pub(crate) fn quota_left(&self, subject: Subject) -> u64 {
        self.limit(subject).bytes.map_or(u64::MAX, |limit| limit.saturating_sub(self.used_by(subject).bytes))
    }

    /// Returns whether the inode's bytes are part of the subject's usage, whether or not that has a quota.
    pub(crate) fn counts_against(&self, ino: Ino, is_wanted: impl Fn(Subject) -> bool) -> bool {
        let inode = self.inodes.get(ino).filter(|inode| inode.nlink > 0);
        inode.and_then(|inode| self.payer_of(ino, &inode)).is_some_and(|(dir, uid, gid)| {
            let dirs = self.charged_dirs(dir).map(Subject::Directory);
            [Subject::User(uid), Subject::Group(gid)].into_iter().chain(dirs).any(is_wanted)
        })
    }

    /// Returns whether the subject's usage has reached a limit.
    #[must_use]
    pub fn is_quota_full(&self, subject: Subject) -> bool {
        self.check_fits([subject], Usage { inodes: 1, bytes: u64::from(BLOCK_SIZE), ..Usage::default() })
            == Err(Status::Quota)
    }

    /// Checks that `more` fits under these quotas.
    ///
    /// # Errors
    /// `Quota` if it does not. `Recovering` if only the reservations of staged inodes are in the way.
    pub(crate) fn check_fits(
        &self,
        subjects: impl IntoIterator<Item = Subject>,
        more: Usage,
    ) -> Result<(), Status> {
        let exceeds = |limit: Option<u64>, used: u64, more: u64| {
            more > 0 && limit.is_some_and(|limit| used.saturating_add(more) > limit)
        };
        let mut result = Ok(());
        for subject in subjects {
            let (limit, used) = (self.limit(subject), self.used_by(subject));
            if exceeds(limit.bytes, used.bytes, more.bytes) || exceeds(limit.inodes, used.inodes, more.inodes)
            {
                return Err(Status::Quota);
            }
            let taken = used.inodes.saturating_add(self.reservations.count(subject));
            if exceeds(limit.inodes, taken, more.inodes) && !planted!(ReservationsIgnored) {
                result = Err(Status::Recovering);
            }
        }
        result
    }

    /// Checks that `more` fits into `dir` and the quotas of these owners.
    pub(crate) fn check_quota_space(
        &self,
        dir: Ino,
        (uid, gid): (u32, u32),
        more: Usage,
    ) -> Result<(), Status> {
        self.check_fits(self.quotas_on(dir, uid, gid), more)
    }

    /// Fails with `Quota` if a command that is otherwise valid would exceed a limit.
    pub(crate) fn check_quotas(&self, command: &NsCommand) -> Result<(), Status> {
        self.check_growth(self.growth(command)?)
    }

    pub(crate) fn check_growth(&self, growth: Growth) -> Result<(), Status> {
        growth.into_iter().try_for_each(|(subject, more)| self.check_fits([subject], more))
    }

    /// Returns the usage that an otherwise valid command adds to quotas.
    pub(crate) fn growth(&self, command: &NsCommand) -> Result<Growth, Status> {
        if self.quotas.is_empty() {
            return Ok(Growth::new());
        }
        match command {
            NsCommand::Create(op) => self.new_inode_growth(op.parent, &op.by),
            NsCommand::Mkdir(op) => self.new_inode_growth(op.parent, &op.by),
            NsCommand::Bind(op) => {
                let reserved = self.reservations.of(op.ino).unwrap_or_default();
                let mut growth = self.new_inode_growth(op.parent, &op.by)?;
                growth.retain(|(subject, _)| !reserved.contains(subject));
                Ok(growth)
            }
            NsCommand::Mknod(op) => self.new_inode_growth(op.parent, &op.by),
            NsCommand::Symlink(op) => self.new_inode_growth(op.parent, &op.by),
            NsCommand::Stage(op) if self.uploads.get(op.parent).is_some() => Ok(Growth::new()),
            NsCommand::Stage(op) if op.replaces(self).is_none() => self.new_inode_growth(op.parent, &op.by),
            NsCommand::Publish(op) if self.is_part_in(op.parent, op.ino) => {
                let size = Usage { length: op.size, ..self.size_of(op.ino, &self.inode(op.ino)?) };
                Ok(self.part_growth(op.parent, &op.name, size))
            }
            NsCommand::Publish(op) => Ok(match self.uploads.drafts.get(op.ino.0) {
                Some(upload) => self.net_of_upload(*upload, self.publish_growth(op)?),
                None => self.publish_growth(op)?,
            }),
            NsCommand::LinkUnnamed(op) => self.first_name_growth(op.ino, op.parent),
            NsCommand::Rename(op) | NsCommand::RenameWhiteout(op) => Ok(self.move_growth(op)),
            NsCommand::Setattr(op) => self.new_owner_growth(op),
            NsCommand::Share(op) => self.share_growth(op),
            NsCommand::Setxattr(op) => {
                let bytes = self.newly_allocated(op)?;
                let quotas = (bytes > 0).then(|| self.byte_quotas(op.ino).map(|(subject, _)| subject));
                Ok(each(quotas.into_iter().flatten(), Usage { bytes, ..Usage::default() }))
            }
            _ => Ok(Growth::new()),
        }
    }

    /// Returns the quotas of an inode that the caller creates in `parent`.
    pub(crate) fn quotas_of_new(
        &self,
        parent: Ino,
        by: &Caller,
    ) -> Result<impl Iterator<Item = Subject> + use<'_>, Status> {
        let gid = Protection::from(&self.dir(parent)?).group_of_new(by.gid);
        Ok(self.quotas_on(parent, by.uid, gid))
    }

    fn new_inode_growth(&self, parent: Ino, by: &Caller) -> Result<Growth, Status> {
        Ok(each(self.quotas_of_new(parent, by)?, Usage { inodes: 1, ..Usage::default() }))
    }

    /// Returns the growth for a new name in `parent`. Only an inode without a name adds to the usage.
    pub(crate) fn first_name_growth(&self, ino: Ino, parent: Ino) -> Result<Growth, Status> {
        let inode = self.inode(ino)?;
        if inode.nlink > 0 {
            Ok(Growth::new())
        } else {
            Ok(each(self.quotas_on(parent, inode.uid, inode.gid), self.size_of(ino, &inode)))
        }
    }

    /// Returns the growth over the replaced file, whose owners are charged for the new one.
    fn publish_growth(&self, op: &Publish) -> Result<Growth, Status> {
        let Some((old_ino, _)) = self.child(op.parent, &op.name) else {
            return self.first_name_growth(op.ino, op.parent);
        };
        let (old, new) = (self.inode(old_ino)?, self.inode(op.ino)?);
        let (size, old_size) = (self.size_of(op.ino, &new), self.size_of(old_ino, &old));
        // Another hard link keeps the old file charged: to its owners, and to the oldest directory that is left.
        let mut dirs: Vec<Ino> = self.parents(old_ino, &old).collect();
        let charged = dirs.first().copied();
        if let Some(newest) = dirs.iter().rposition(|dir| *dir == op.parent) {
            dirs.remove(newest);
        }
        let counts = |dir: Option<Ino>, subject| {
            dir.is_some_and(|dir| self.quotas_on(dir, old.uid, old.gid).any(|other| other == subject))
        };
        let growth = |subject| {
            let is_freed = counts(charged, subject) && !counts(dirs.first().copied(), subject);
            (subject, if is_freed { excess(size, old_size) } else { size })
        };
        Ok(self.quotas_on(op.parent, old.uid, old.gid).map(growth).collect())
    }

    /// Returns the usage that leaves `dir` with this name. It is zero if another name carries the charge.
    fn carried_by(&self, dir: Ino, name: &[u8]) -> Usage {
        let carried = || {
            let (ino, _) = self.child(dir, name)?;
            let inode = self.inodes.get(ino)?;
            let has_other_name = self.parents(ino, &inode).skip(1).any(|other| other == dir);
            self.charge(ino, &inode).filter(|charge| charge.dir == Some(dir) && !has_other_name)
        };
        carried().map(|charge| charge.tree).unwrap_or_default()
    }

    fn move_growth(&self, op: &Rename) -> Growth {
        // A rename between two names of one inode changes nothing.
        let is_same_inode = self.child(op.parent, &op.name) == self.child(op.new_parent, &op.new_name);
        if op.parent == op.new_parent || is_same_inode {
            return Growth::new();
        }
        let (source, target) =
            (self.carried_by(op.parent, &op.name), self.carried_by(op.new_parent, &op.new_name));
        let entering = |from, to, more| {
            let common: Vec<Subject> = self.quotas_above(from).collect();
            each(self.quotas_above(to).filter(|subject| !common.contains(subject)), more)
        };
        let mut growth = entering(op.parent, op.new_parent, excess(source, target));
        if op.mode == RenameMode::Exchange {
            growth.extend(entering(op.new_parent, op.parent, excess(target, source)));
        }
        growth
    }

    fn new_owner_growth(&self, op: &Setattr) -> Result<Growth, Status> {
        let inode = self.inode(op.ino)?;
        let user = op.uid.filter(|uid| *uid != inode.uid).map(Subject::User);
        let group = op.gid.filter(|gid| *gid != inode.gid).map(Subject::Group);
        let owners = user.into_iter().chain(group).filter(|_| inode.nlink > 0);
        Ok(each(owners.filter(|owner| self.quotas.contains_key(owner)), self.size_of(op.ino, &inode)))
    }

    fn share_growth(&self, op: &Share) -> Result<Growth, Status> {
        let inode = self.inode(op.ino)?;
        let blocks =
            |ino, index, size| self.block_count_at(ino, index).unwrap_or(self.blocks_below(size, op.index));
        let new = blocks(op.from, op.from_index, inode.size.max(op.size_at_least));
        let old = self.chunk_at(op.ino, op.index)?.map_or(0, |_| blocks(op.ino, op.index, inode.size));
        let bytes = u64::from(new.saturating_sub(old)) * u64::from(BLOCK_SIZE);
        let payer = self.payer_of(op.ino, &inode);
        let subjects = payer.into_iter().flat_map(|(dir, uid, gid)| self.quotas_on(dir, uid, gid));
        Ok(each(subjects, Usage { bytes, ..Usage::default() }))
    }
}
