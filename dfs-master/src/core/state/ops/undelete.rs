//! Restores an entry from the trash under a new or its old name.

use dfs_proto::ids::Ino;
use dfs_proto::meta::FileKind;
use dfs_proto::protect::Undelete;
use dfs_proto::security::CROSS_EXPORT;
use dfs_proto::status::Status;
use dfs_proto::units::Timespec;

use super::node::{add_name, check_placement};
use crate::core::state::namespace::{Caller, Namespace};

impl Namespace {
    /// Checks that `by` may restore the entry now.
    pub(crate) fn check_undelete(&self, request: &Undelete, by: &Caller) -> Result<(), Status> {
        let Undelete { id, ino, parent, ref name } = *request;
        let inode = self.trash.get(id).filter(|entry| entry.ino == ino).and_then(|_| self.inodes.get(ino));
        let inode = inode.filter(|inode| by.owns(inode)).ok_or(Status::NotFound)?;
        check_placement(self, parent, name, &inode)?;
        self.may_populate(by, parent)?;
        let subtree = self.subtrees.of(parent);
        let stays_inside = match self.subtrees.at(ino) {
            Some(_) => self.subtrees.fits(parent, ino),
            None => inode.nlink == 0 || self.subtrees.of(ino) == subtree,
        };
        if self.subtrees.marking().is_some() {
            return Err(Status::Recovering);
        }
        if stays_inside { self.check_growth(self.first_name_growth(ino, parent)?) } else { Err(CROSS_EXPORT) }
    }

    pub(crate) fn undelete(&mut self, request: &Undelete, by: &Caller, now: Timespec) -> Result<(), Status> {
        self.check_undelete(request, by)?;
        let Undelete { id, ino, parent, ref name } = *request;
        if self.subtrees.at(ino).is_none() {
            // An export that was created meanwhile has not marked the trash.
            self.subtrees.marks.remove(ino.0);
            self.subtrees.inherit(ino, parent);
        }
        debug_assert!(
            self.inodes.get(ino).is_some_and(|inode| inode.kind != FileKind::Dir || inode.nlink == 0)
        );
        self.tracked([ino, Ino(0)], [parent, Ino(0)], |ns| {
            ns.trash.remove(id);
            add_name(ns, ino, parent, name, now);
        });
        self.audit(|ns| ns.added(Some("restore"), by.uid, parent, name));
        Ok(())
    }
}
