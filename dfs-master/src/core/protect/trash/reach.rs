//! Decides which trash entries a request could have reached in the live tree, examining each directory once.

use std::collections::BTreeMap;

use dfs_proto::ids::Ino;

use crate::core::protect::Request;
use crate::core::state::namespace::{Inode, Namespace, SEARCH, Trashed};

/// The most hard links that are tried to reach an inode.
const LINKS_TRIED: usize = 16;

#[derive(Clone, Copy, Debug, Default)]
struct Directory {
    /// It is in the request's export, and not above the start of a relayed request.
    is_inside: bool,
    /// The user may search it and all directories on the way.
    is_searchable: bool,
}

pub(super) struct Reach<'a> {
    ns: &'a Namespace,
    request: &'a Request,
    dirs: BTreeMap<Ino, Directory>,
}

impl<'a> Reach<'a> {
    pub(super) fn new(ns: &'a Namespace, request: &'a Request) -> Reach<'a> {
        let above = request.relayed_from.into_iter().flat_map(|top| ns.charged_dirs(top).skip(1));
        let dirs = above.map(|dir| (dir, Directory { is_inside: false, is_searchable: true })).collect();
        Reach { ns, request, dirs }
    }

    /// Takes the directories above `dir` as searchable. A mount or an account can start below a private directory, and the
    /// export's own check covers users that it maps. A relayed request has a known start.
    pub(super) fn start_at(&mut self, dir: Ino) {
        if self.request.relayed_from.is_some() {
            return;
        }
        for above in self.ns.charged_dirs(dir).skip(1) {
            let is_inside = self.ns.is_in_subtree(self.request.limits.subtree, above);
            if self.dirs.insert(above, Directory { is_inside, is_searchable: true }).is_some() {
                break;
            }
        }
    }

    /// Returns how many directories were examined.
    pub(super) fn cost(&self) -> usize {
        self.dirs.len()
    }

    /// Returns whether the user has the rights in the directory. Its owner has all, since it could change the mode.
    pub(super) fn may(&self, dir: Ino, rights: u16) -> bool {
        let user = &self.request.user;
        self.ns.inode(dir).is_ok_and(|inode| user.owns(&inode)) || self.ns.access(dir, rights, user).is_ok()
    }

    fn directory(&mut self, dir: Ino) -> Directory {
        let (ns, subtree) = (self.ns, self.request.limits.subtree);
        let mut known = None;
        let unknown = ns.charged_dirs(dir).take_while(|at| {
            known = self.dirs.get(at).copied();
            known.is_none()
        });
        let unknown: Vec<Ino> = unknown.collect();
        // The way up ends early at a purged directory, whose place only root with the whole namespace may know.
        let is_searchable = unknown.last() == Some(&Ino::ROOT) || self.request.user.is_root();
        let mut state = known.unwrap_or(Directory { is_inside: self.request.is_unconfined(), is_searchable });
        for at in unknown.into_iter().rev() {
            // Inodes in the trash carry no export mark, so the nearest live directory decides.
            if ns.live_dir(at).is_ok() {
                let is_below_top = self.request.relayed_from.is_none_or(|top| at == top || state.is_inside);
                state.is_inside = is_below_top && ns.is_in_subtree(subtree, at);
            }
            state.is_searchable &= self.may(at, SEARCH);
            self.dirs.insert(at, state);
        }
        state
    }

    pub(super) fn may_search(&mut self, dir: Ino) -> bool {
        let Directory { is_inside, is_searchable } = self.directory(dir);
        is_inside && is_searchable
    }

    /// Returns the entry's inode if the user owns it.
    pub(super) fn owned(&self, entry: &Trashed) -> Option<Inode> {
        self.ns.inode(entry.ino).ok().filter(|inode| self.request.user.owns(inode))
    }

    /// Returns whether the request may purge the entry, which discloses nothing.
    pub(super) fn may_purge(&mut self, entry: &Trashed) -> bool {
        self.owned(entry).is_some()
            && self.may(entry.parent, SEARCH)
            && self.directory(entry.parent).is_inside
    }

    /// Returns whether the request may see the entry's inode and restore it.
    pub(super) fn may_use(&mut self, entry: &Trashed) -> bool {
        let Some(inode) = self.owned(entry).filter(|_| self.may_search(entry.parent)) else { return false };
        // Under another name, the inode may have been changed where the user cannot see it.
        let last = (inode.nlink == 0).then_some(inode.parent);
        let mut dirs = self.ns.parents(entry.ino, &inode).take(LINKS_TRIED).chain(last);
        inode.ctime == entry.deleted || dirs.any(|dir| self.may_search(dir))
    }
}
