//! Serves the requests that create, delete and list snapshots.

use dfs_proto::admin::Severity;
use dfs_proto::ids::Ino;
use dfs_proto::meta::Done;
use dfs_proto::protect::{
    CreateSnapshot, DeleteSnapshot, ListSnapshots, SNAPSHOTS_DIR, SNAPSHOTS_PER_DIR_MAX, SnapshotCreated,
    SnapshotKind, SnapshotList, SnapshotReport,
};
use dfs_proto::status::Status;
use dfs_proto::words::printable_bytes;

use super::barrier::Job;
use super::paths::Paths;
use super::{Refusal, Request, Step, protected_by, refusal};
use crate::core::Core;
use crate::core::engine::request::Caller;
use crate::core::state::namespace::{Guarded, READ, SEARCH, SNAPSHOTS_MAX, Snapshot};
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

fn report(snapshot: &Snapshot, paths: &mut Paths<'_>) -> SnapshotReport {
    let Snapshot { id, root, kind, created, usage, .. } = *snapshot;
    let (name, path) = (snapshot.name.clone(), paths.shown(root).into());
    SnapshotReport {
        id,
        name,
        kind,
        created,
        path,
        ino: snapshot.ino(),
        inodes: usage.inodes,
        bytes: usage.bytes,
    }
}

impl Core {
    pub(super) fn create_snapshot(
        &mut self,
        request: &Request,
        create: CreateSnapshot,
    ) -> Result<(), Refusal> {
        let CreateSnapshot { root, name, token } = create;
        let kind = if name.is_some() { SnapshotKind::Manual } else { SnapshotKind::Temporary };
        if kind == SnapshotKind::Manual {
            self.check_owner(request, root)?;
        } else {
            self.check_clone_source(request, root)?;
        }
        let snapshot = NewSnapshot {
            root,
            name: name.unwrap_or_default(),
            kind,
            token,
            writable: Vec::new(),
            unresponsive: Vec::new(),
            creator: request.user.uid,
        };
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

    fn check_clone_source(&self, request: &Request, root: Ino) -> Result<(), Status> {
        self.tool_confinement(request.caller, request.limits).change(&[root])?;
        let ns = &self.state.ns;
        if request.user.owns(&ns.inode(root)?) { Ok(()) } else { ns.access(root, READ, &request.user) }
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
                self.event(
                    Severity::Warning,
                    "snapshot-failed",
                    &format!("{}: {why}", self.path_label(root)),
                );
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
        let snapshot = report(snapshot, &mut Paths::new(ns, [new.root]));
        let created = SnapshotCreated {
            snapshot,
            unresponsive,
            is_hidden: ns.child(new.root, SNAPSHOTS_DIR).is_some(),
        };
        self.reply_when_durable(caller, &created);
    }

    pub(super) fn delete_snapshot(
        &mut self,
        request: &Request,
        DeleteSnapshot { id }: DeleteSnapshot,
    ) -> Result<(), Refusal> {
        let Some(Snapshot { root, kind, name, .. }) = self.state.ns.snapshots().get(id).cloned() else {
            self.reply_when_durable(request.caller, &Done {});
            return Ok(());
        };
        let event = if kind == SnapshotKind::Temporary {
            self.check_clone_source(request, root)?;
            String::new()
        } else {
            self.check_owner(request, root)?;
            format!("snapshot delete {} {}", self.path_label(root), printable_bytes(&name))
        };
        let needed = self.state.ns.authority_of(Guarded::Snapshot(id));
        request
            .authority
            .require(needed)
            .map_err(|needed| protected_by(needed, "it was taken or scheduled"))?;
        self.propose_step(
            ProtectCommand::DeleteSnapshots { ids: vec![id] },
            Step::Reply(request.caller, event),
        )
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
        let snapshots: Vec<SnapshotReport> =
            page.into_iter().map(|snapshot| report(snapshot, &mut paths)).collect();
        let next = snapshots.get(PAGE - 1).map(|last| last.id + 1);
        let schedule = ns.snapshots().schedules.get(&dir).copied().unwrap_or_default();
        self.reply(request.caller, &SnapshotList { schedule, snapshots, next });
        Ok(())
    }
}
