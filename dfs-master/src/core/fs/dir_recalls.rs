//! Delays the requests that reach a granted directory, and recalls its grant.
//!
//! Invariant (N2): no other client, tool or snapshot observes or changes a granted directory or its entries.

use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::ids::{Ino, SessionId};
use dfs_proto::meta::{FileKind, Reach, RecallDirs, Subjects};
use dfs_proto::planted;
use dfs_proto::request::Op;
use dfs_proto::units::Micros;

use super::context::{Action, Context};
use crate::core::Core;
use crate::core::engine::waiting::{Reason, Waiter};
use crate::core::state::namespace::Namespace;

/// A recalled directory is not granted to the same session again for this long.
const WITHHELD_MS: u64 = 10_000;
/// No directory of a tree is granted for this long after a request needed the whole tree.
const TREE_WITHHELD_MS: u64 = 1_000;
/// The interval at which a recall is repeated.
const RECALL_EVERY_MS: u64 = 1_000;

/// The recalls in progress.
#[derive(Debug, Default)]
pub(crate) struct DirRecalls {
    /// Grants whose records are not applied yet. They already exclude other clients.
    pub(super) proposed: BTreeSet<(Ino, SessionId)>,
    /// When each directory was last recalled from each session.
    recalled: BTreeMap<(Ino, SessionId), Micros>,
    withheld_trees: BTreeMap<Ino, Micros>,
    /// A grant has ended since the parked requests were last tried.
    is_due: bool,
}

impl DirRecalls {
    fn expire(&mut self, now: Micros) {
        self.recalled.retain(|_, last| now.ms_since(*last) < WITHHELD_MS);
        self.withheld_trees.retain(|_, until| now < *until);
    }

    fn proposer(&self, dir: Ino) -> Option<SessionId> {
        let mut proposed = self.proposed.range((dir, SessionId(0))..=(dir, SessionId(u64::MAX)));
        proposed.next().map(|(_, session)| *session)
    }

    fn has_no_dir_grants(&self, cx: &Context<'_>) -> bool {
        // No grant can end during a hold.
        (cx.state.dir_grants.is_empty() && self.proposed.is_empty()) || cx.engine.hold().is_active()
    }

    pub(super) fn is_withheld(&self, ns: &Namespace, dir: Ino, session: SessionId) -> bool {
        self.recalled.contains_key(&(dir, session))
            || self.withheld_trees.keys().any(|root| ns.is_below(*root, dir))
    }

    /// Recalls the grants that a session's request conflicts with. Returns whether it must wait.
    pub(crate) fn recall_for_client(
        &mut self,
        cx: &mut Context<'_>,
        session: SessionId,
        op: Op,
        body: &[u8],
    ) -> bool {
        if self.has_no_dir_grants(cx) || planted!(GrantedDirVisible) {
            return false;
        }
        let Some(subjects) = Subjects::of(op, body) else { return false };
        let children: Vec<_> =
            subjects.names.iter().filter_map(|(dir, name)| cx.state.ns.child(*dir, name)).collect();
        let mut waits = false;
        for ino in subjects.all_inos().chain(children.iter().map(|(ino, _)| *ino)) {
            waits |= self.recall_around(cx, ino, Some(session));
        }
        if subjects.reach == Reach::Changes && matches!(op, Op::Rmdir | Op::Rename | Op::RenameWhiteout) {
            // The terms of a grant depend on the directory's place, so these also conflict with the session's own grants.
            for (dir, _) in children.into_iter().filter(|(_, kind)| *kind == FileKind::Dir) {
                waits |= match op {
                    Op::Rmdir => cx.state.ns.entry_count(dir) == Ok(0) && self.recall_around(cx, dir, None),
                    _ => !self.recall_tree(cx, dir).is_empty(),
                };
            }
        }
        waits
    }

    /// Recalls the grant that covers an inode, unless `except` holds it. Returns whether the inode may be about to change.
    pub(crate) fn recall_around(
        &mut self,
        cx: &mut Context<'_>,
        ino: Ino,
        except: Option<SessionId>,
    ) -> bool {
        let Some(inode) = cx.state.ns.inodes.get(ino) else { return false };
        // A parent's grant does not let its holder change a directory.
        let dirs: Vec<Ino> =
            if inode.kind == FileKind::Dir { vec![ino] } else { cx.state.ns.parents(ino, &inode).collect() };
        let mut waits = cx.state.dir_grants.unconfirmed(ino).is_some();
        if inode.nlink == 0 && inode.size == 0 && inode.kind == FileKind::File {
            waits |= self.recall_for_staged(cx, ino, except);
        }
        for dir in dirs {
            let holder = cx.state.dir_grants.holder(dir).or_else(|| self.proposer(dir));
            if let Some(holder) = holder.filter(|holder| Some(*holder) != except) {
                self.recall(cx, holder, vec![dir], false);
                waits = true;
            }
        }
        waits
    }

    /// Recalls all grants of the only session that has an empty orphan open, because its queue may give that a name.
    fn recall_for_staged(&mut self, cx: &mut Context<'_>, ino: Ino, except: Option<SessionId>) -> bool {
        let users = cx.coherence.grants().sessions_of(ino);
        if users.is_empty() {
            // A new leader learns the open files from the resumes.
            return cx.coherence.sessions().unresumed().any(|session| cx.state.dir_grants.count(session) > 0);
        }
        let Some(holder) = users.first().copied().filter(|user| users.len() == 1 && Some(*user) != except)
        else {
            return false;
        };
        let dirs: Vec<Ino> = cx.state.dir_grants.of(holder).collect();
        let waits = !dirs.is_empty();
        self.recall(cx, holder, dirs, true);
        waits
    }

    /// Recalls all grants at or below a directory, and withholds new ones. Returns the sessions that may still change the tree.
    pub(crate) fn recall_tree(&mut self, cx: &mut Context<'_>, root: Ino) -> BTreeSet<SessionId> {
        if cx.config.directory_grants {
            self.withheld_trees.insert(root, cx.now.mono.plus_ms(TREE_WITHHELD_MS));
        }
        if self.has_no_dir_grants(cx) {
            return BTreeSet::new();
        }
        let (ns, grants) = (&cx.state.ns, &cx.state.dir_grants);
        let mut held: BTreeMap<SessionId, Vec<Ino>> = BTreeMap::new();
        for (dir, session) in grants.iter().chain(self.proposed.iter().copied()) {
            if ns.is_below(root, dir) {
                held.entry(session).or_default().push(dir);
            }
        }
        let unconfirmed = grants.all_unconfirmed().filter(|(ino, _)| ns.is_below(root, *ino));
        let sessions = unconfirmed.map(|(_, pending)| pending.session).chain(held.keys().copied()).collect();
        held.into_iter().for_each(|(session, dirs)| self.recall(cx, session, dirs, true));
        sessions
    }

    fn recall(&mut self, cx: &mut Context<'_>, session: SessionId, mut dirs: Vec<Ino>, all: bool) {
        let (now, recalled) = (cx.now.mono, &mut self.recalled);
        dirs.retain(|dir| {
            recalled.get(&(*dir, session)).is_none_or(|last| now.ms_since(*last) >= RECALL_EVERY_MS)
        });
        recalled.extend(dirs.iter().map(|dir| ((*dir, session), now)));
        if !dirs.is_empty() {
            cx.push(Action::RecallDirs(session, RecallDirs { dirs, all }));
        }
    }

    /// Notes a record that may have ended a grant or a pending size.
    pub(crate) fn note_grants_changed(&mut self) {
        self.is_due = true;
    }
}

impl Core {
    /// Serves the parked requests again after a grant has ended. Returns whether there were any.
    pub(crate) fn serve_parked(&mut self) -> bool {
        if !std::mem::take(&mut self.fs.recalls.is_due) || !self.engine.waiting().has(Reason::DirRecall) {
            return false;
        }
        for Waiter { request, since, .. } in self.engine.waiting().take(Reason::DirRecall, |_| true) {
            let arrivals = self.engine.waiting().arrivals();
            self.route(&request);
            self.engine.waiting().backdate_recalls(arrivals, since);
        }
        true
    }

    pub(crate) fn dir_recalls_tick(&mut self) {
        if self.is_log_full() {
            // Clients send their queued changes while the log has space for them. Further ones are refused one by one.
            self.fs_decide(|fs, cx| fs.recalls.recall_tree(cx, Ino::ROOT));
        }
        self.fs.recalls.expire(self.now.mono);
        self.refuse_overdue(Reason::DirRecall);
    }
}
