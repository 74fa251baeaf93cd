//! Serves the requests that create, delete, list and measure snapshots.

use std::collections::BTreeSet;

use dfs_proto::admin::Severity;
use dfs_proto::ids::Ino;
use dfs_proto::meta::{Done, Name};
use dfs_proto::previous;
use dfs_proto::protect::{
    COUNTED_INOS_MAX, CopyingDisks, CountSnapshots, CreateSnapshot, ListSnapshots, SNAPSHOTS_DIR,
    SNAPSHOTS_PER_DIR_MAX, SnapshotCreated, SnapshotKind, SnapshotList, SnapshotReport, SnapshotSpace,
};
use dfs_proto::status::Status;
use dfs_proto::words::printable_bytes;

use super::barrier::Job;
use super::passes::Totals;
use super::paths::Paths;
use super::{Refusal, Request, Step, protected_by, refusal};
use crate::core::Core;
use crate::core::engine::request::Caller;
use crate::core::state::State;
use crate::core::state::namespace::{Cursor, Guarded, HeldSpace, READ, SEARCH, SNAPSHOTS_MAX, Snapshot};
use crate::core::state::protect::{NewSnapshot, ProtectCommand};

/// Snapshots in one reply.
const PAGE: usize = 512;

/// Explains why a snapshot cannot be created.
pub(super) fn explain(status: Status) -> Refusal {
    match status {
        Status::Exists => refusal(status, "the directory already has a snapshot of that name"),
        Status::Invalid => refusal(status, "a snapshot's name must be a valid file name"),
        Status::TooManyLinks => refusal(
            Status::TooBig,
            format!(
                "a directory can have {SNAPSHOTS_PER_DIR_MAX} snapshots and a cluster {SNAPSHOTS_MAX}; delete one first"
            ),
        ),
        _ => status.into(),
    }
}

/// Returns a snapshot that has yet to pass the barrier, which fills in its writable chunks and unresponsive clients.
pub(super) fn new_snapshot(
    root: Ino,
    name: Name,
    kind: SnapshotKind,
    token: u64,
    creator: u32,
) -> NewSnapshot {
    NewSnapshot { root, name, kind, token, writable: Vec::new(), unresponsive: Vec::new(), creator }
}

impl Totals for HeldSpace {
    fn count(&mut self, state: &State, from: Cursor, spent: &mut u64) -> Option<Cursor> {
        state.count_space(from, spent, self)
    }
}

impl Core {
    fn snapshot_report(&self, caller: Caller, snapshot: &Snapshot, paths: &mut Paths<'_>) -> SnapshotReport {
        let Snapshot { id, root, kind, created, usage, .. } = *snapshot;
        let version = self.engine.link(caller.conn).and_then(|link| link.peer.version.as_deref());
        let space = &self.protection.space;
        SnapshotReport {
            id,
            name: snapshot.name.clone(),
            kind: previous::snapshot_kind(kind, version),
            created,
            path: paths.shown(root).into(),
            ino: snapshot.ino(),
            inodes: usage.inodes,
            bytes: usage.bytes,
            used_bytes: space.ended().map(|_| space.totals().only_in(snapshot)),
            keeps_directory: root != Ino::ROOT && self.state.ns.entry_count(root) == Ok(0),
        }
    }

    /// Checks that the request may create or delete a snapshot of this kind.
    fn check_snapshot_rights(&self, request: &Request, root: Ino, kind: SnapshotKind) -> Result<(), Refusal> {
        if kind != SnapshotKind::Temporary {
            return self.check_owner(request, root);
        }
        self.tool_confinement(request.caller, request.limits).change(&[root])?;
        if !request.user.owns(&self.state.ns.inode(root)?) {
            self.state.ns.access(root, READ, &request.user)?;
        }
        Ok(())
    }

    pub(super) fn create_snapshot(&mut self, request: &Request, new: CreateSnapshot) -> Result<(), Refusal> {
        let CreateSnapshot { root, name, token } = new;
        let kind = if name.is_some() { SnapshotKind::Manual } else { SnapshotKind::Temporary };
        self.check_snapshot_rights(request, root, kind)?;
        let snapshot = new_snapshot(root, name.unwrap_or_default(), kind, token, request.user.uid);
        if self.state.ns.snapshots().with_token(root, token).is_some() {
            self.reply_created(request.caller, &snapshot);
            return Ok(());
        }
        self.state.check_snapshot(&snapshot).map_err(explain)?;
        if self.engine.hold().is_active() {
            return Err(Status::Hold.into());
        }
        self.check_snapshot_limits(&snapshot, request.user.gid)?;
        Ok(self.queue_snapshot(snapshot, request.authority, Some(request.caller))?)
    }

    pub(super) fn report_snapshot(&mut self, job: &Job, result: Result<(), Refusal>) {
        let NewSnapshot { root, kind, token, ref name, .. } = job.snapshot;
        let Some(caller) = job.caller else {
            let logged = self.state.ns.snapshots().with_token(root, token);
            let unresponsive = logged.map(|snapshot| snapshot.unresponsive.clone()).unwrap_or_default();
            return self.scheduled_snapshot_ended(root, name, result.map(|()| unresponsive));
        };
        match result {
            Ok(()) => {
                if kind == SnapshotKind::Manual {
                    let event =
                        format!("snapshot create {} {}", self.path_label(root), printable_bytes(name));
                    self.command_event(caller, &event);
                }
                self.reply_created(caller, &job.snapshot);
            }
            Err(Refusal(status, why)) => {
                let message = format!("{}: {why}", self.path_label(root));
                self.event(Severity::Warning, "snapshot-failed", &message);
                self.fail_with(caller, status, why);
            }
        }
    }

    fn reply_created(&mut self, caller: Caller, new: &NewSnapshot) {
        let ns = &self.state.ns;
        let Some(snapshot) = ns.snapshots().with_token(new.root, new.token) else {
            return self.fail(caller, Status::NotFound);
        };
        let unresponsive = snapshot.unresponsive.clone();
        let snapshot = self.snapshot_report(caller, snapshot, &mut Paths::new(ns, [new.root]));
        let is_hidden = ns.child(new.root, SNAPSHOTS_DIR).is_some();
        self.reply_when_durable(caller, &SnapshotCreated { snapshot, unresponsive, is_hidden });
    }

    pub(super) fn delete_snapshot(&mut self, request: &Request, id: u64) -> Result<(), Refusal> {
        let Some(snapshot) = self.state.ns.snapshots().get(id) else {
            self.reply_when_durable(request.caller, &Done {});
            return Ok(());
        };
        self.check_deletion(request, snapshot)?;
        let (root, name) = (snapshot.root, printable_bytes(&snapshot.name));
        let event = match snapshot.kind {
            SnapshotKind::Temporary => String::new(),
            _ => format!("snapshot delete {} {name}", self.path_label(root)),
        };
        let command = ProtectCommand::DeleteSnapshots { ids: vec![id] };
        self.propose_step(command, Step::Reply(request.caller, event))
    }

    fn check_deletion(&self, request: &Request, snapshot: &Snapshot) -> Result<(), Refusal> {
        self.check_snapshot_rights(request, snapshot.root, snapshot.kind)?;
        let needed = self.state.ns.authority_of(Guarded::Snapshot(snapshot.id));
        request.authority.require(needed).map_err(|needed| protected_by(needed, "it was taken or scheduled"))
    }

    pub(super) fn count_snapshots(
        &mut self,
        request: &Request,
        count: CountSnapshots,
    ) -> Result<(), Refusal> {
        let (inos, removed) = (count.inos, BTreeSet::from_iter(count.removed));
        if inos.len() > COUNTED_INOS_MAX {
            return Err(Status::TooBig.into());
        }
        let mut snapshots = removed.iter().filter_map(|id| self.state.ns.snapshots().get(*id));
        snapshots.try_for_each(|snapshot| self.check_deletion(request, snapshot))?;
        let counted = self.protection.space.await_new(request.user.uid, &self.state, self.now.mono);
        if !removed.is_empty() {
            counted?;
        }
        let (totals, ended) = (self.protection.space.totals(), self.protection.space.ended());
        // These are the inodes whose usage the caller may see.
        let mut links = 0;
        let held = |ino| {
            // A check may follow each name of a file, and the first one is always made.
            let is_affordable = links < 2 * COUNTED_INOS_MAX;
            links += self.state.ns.file(ino).map_or(0, |file| file.nlink as usize);
            ended
                .filter(|_| is_affordable && self.check_visible(request, ino).is_ok())
                .map(|_| totals.at_or_below(ino))
        };
        let space = SnapshotSpace {
            age_ms: ended.map(|ended| self.now.mono.ms_since(ended)),
            held: inos.into_iter().map(held).collect(),
            freed: totals.freed_by(&self.state.ns, &removed),
        };
        self.respond(request.caller, &space)
    }

    fn copying_disks(&self) -> Option<CopyingDisks> {
        let all = || self.cluster.disks_up(self.now.mono).filter(|disk| disk.failed.is_none());
        let disks = all().filter(|disk| disk.reflinks == Some(false)).count() as u64;
        let chunk_bytes = u64::from(self.state.ns.chunk_size().bytes());
        (disks > 0).then(|| CopyingDisks { disks, all_disks: all().count() as u64, chunk_bytes })
    }

    pub(super) fn list_snapshots(&mut self, request: &Request, list: ListSnapshots) -> Result<(), Refusal> {
        let ListSnapshots { dir, recursive, from } = list;
        self.check_visible(request, dir)?;
        let ns = &self.state.ns;
        ns.live_dir(dir)?;
        ns.access(dir, SEARCH, &request.user)?;
        let is_below = |root| {
            recursive
                && ns.is_below(dir, root)
                && self.may_reach(request, root)
                && ns.access(root, SEARCH, &request.user).is_ok()
        };
        let is_listed =
            |it: &&Snapshot| it.kind != SnapshotKind::Temporary && (it.root == dir || is_below(it.root));
        let page: Vec<&Snapshot> = ns.snapshots().iter_from(from).filter(is_listed).take(PAGE).collect();
        let mut paths = Paths::new(ns, page.iter().map(|snapshot| snapshot.root));
        let report = |snapshot| self.snapshot_report(request.caller, snapshot, &mut paths);
        let snapshots: Vec<SnapshotReport> = page.into_iter().map(report).collect();
        let next = snapshots.get(PAGE - 1).map(|last| last.id + 1);
        let schedule = ns.snapshots().schedules.get(&dir).copied().unwrap_or_default();
        let list = SnapshotList { schedule, snapshots, next, copying: self.copying_disks() };
        self.respond(request.caller, &list)
    }
}
