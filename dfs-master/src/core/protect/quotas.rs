//! Serves usage reports, sets and lists quotas, and makes their usage exact for restores and clones.

use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::admin::Severity;
use dfs_proto::ids::Ino;
use dfs_proto::meta::FileKind;
use dfs_proto::protect::{
    CopyTree, Limit, ListQuotas, QuotaList, QuotaReport, RestoreTrash, SetQuota, ShowUsage, Subject,
    TRASH_BATCH, UsageReport,
};
use dfs_proto::request::Op;
use dfs_proto::status::Status;

use super::paths::Paths;
use super::{Refusal, Request, Step, not_permitted, refusal};
use crate::core::Core;
use crate::core::engine::request::decode;
use crate::core::fs::recount::{Demand, Requester};
use crate::core::state::namespace::{READ, SEARCH, Setting};

/// Directory entries that one request examines.
const ENTRIES_MAX: usize = 8192;
/// Quotas in one reply.
const PAGE: usize = 512;
/// The most quotas in a cluster. The leader checks each of them every second.
const QUOTAS_MAX: usize = 65_536;
/// Newly full quotas that are recounted each second. Each recount scans the open chunks.
const FULL_PER_ROUND: usize = 16;

impl Request {
    fn sees_all_owners(&self) -> bool {
        self.user.is_root() && self.is_unconfined()
    }
}

impl Core {
    pub(super) fn show_usage(&mut self, request: &Request, show: ShowUsage) -> Result<(), Refusal> {
        let ShowUsage { ino, below, changed_before, .. } = show;
        self.check_visible(request, ino)?;
        let ns = &self.state.ns;
        let in_snapshot =
            "inside a snapshot, usage is known only for the whole snapshot and for files; use `du`";
        let usage = ns.usage(ino).map_err(|status| refusal(status, in_snapshot))?;
        let mut report = UsageReport { usage, ..UsageReport::default() };
        let is_listed = (below.is_some() || changed_before.is_some()) && ns.dir(ino).is_ok();
        if is_listed {
            if ino.is_in_snapshot() {
                return Err(refusal(Status::NotSupported, in_snapshot));
            }
            ns.access(ino, READ | SEARCH, &request.user)?;
        }
        if let Some(before) = changed_before {
            report.unchanged = Some(ns.unchanged(ino, below, before, &request.user, ENTRIES_MAX)?);
        } else if let Some(cookie) = below.filter(|_| is_listed) {
            let entries: Vec<_> = ns.entries(ino, cookie.saturating_add(1)).take(ENTRIES_MAX).collect();
            report.next = entries.get(ENTRIES_MAX - 1).map(|last| last.cookie);
            for entry in entries.into_iter().filter(|entry| entry.kind == FileKind::Dir) {
                report.subdirectories.push((entry.name.into(), entry.ino, ns.usage(entry.ino)?));
            }
        }
        self.respond(request.caller, &report)
    }

    pub(super) fn set_quota(&mut self, request: &Request, set: SetQuota) -> Result<(), Refusal> {
        let SetQuota { subject, limit } = set;
        let top = self.top_of(request);
        let scope = if let Subject::Directory(dir) = subject { dir } else { top };
        self.tool_confinement(request.caller, request.limits).change(&[scope])?;
        self.state.ns.live_dir(scope)?;
        if !request.user.is_root() {
            return Err(not_permitted("only root or an administrator may change quotas"));
        }
        if !request.is_unconfined() && scope == top {
            let why = "this mount or credential may change only the quotas of directories below its root";
            return Err(not_permitted(why));
        }
        let is_new = limit != Limit::default() && self.state.ns.limit(subject) == Limit::default();
        if is_new && self.state.ns.quotas.len() >= QUOTAS_MAX {
            let why = format!("the cluster already has {QUOTAS_MAX} quotas; remove one first");
            return Err(refusal(Status::TooBig, why));
        }
        let value = |limit: Option<u64>| limit.map_or_else(|| "none".to_owned(), |limit| limit.to_string());
        let (label, bytes, inodes) = (self.subject_label(subject), value(limit.bytes), value(limit.inodes));
        let event = format!("quota set {label} --bytes {bytes} --inodes {inodes}");
        self.propose_setting(request, Setting::Quota(subject, limit), Step::Reply(request.caller, event))
    }

    fn subject_label(&self, subject: Subject) -> String {
        match subject {
            Subject::Directory(dir) => self.path_label(dir),
            Subject::User(uid) => format!("--user {uid}"),
            Subject::Group(gid) => format!("--group {gid}"),
        }
    }

    /// Returns the subjects that have a quota, except for removed directories.
    pub(super) fn live_quotas(&self) -> impl Iterator<Item = Subject> {
        let subjects = self.state.ns.quotas().map(|(subject, _)| subject);
        subjects.filter(
            |subject| !matches!(subject, Subject::Directory(dir) if self.state.ns.live_dir(*dir).is_err()),
        )
    }

    /// Returns whether the request's user could reach the directory by its path.
    pub(super) fn may_reach(&self, request: &Request, dir: Ino) -> bool {
        let (ns, top) = (&self.state.ns, self.top_of(request));
        let mut below_top = ns.charged_dirs(dir).take_while(|at| *at != top).skip(1);
        self.check_visible(request, dir).is_ok()
            && below_top.all(|at| ns.access(at, SEARCH, &request.user).is_ok())
    }

    fn may_see(&self, request: &Request, subject: Subject) -> bool {
        let sees_all = request.sees_all_owners();
        match subject {
            Subject::Directory(dir) => self.may_reach(request, dir),
            Subject::User(uid) => sees_all || uid == request.user.uid,
            Subject::Group(gid) => sees_all || request.user.in_group(gid) == Ok(true),
        }
    }

    pub(super) fn list_quotas(&mut self, request: &Request, which: ListQuotas) -> Result<(), Refusal> {
        let ns = &self.state.ns;
        let (subjects, next) = match which {
            ListQuotas::Of(own @ Subject::Directory(dir)) => {
                self.check_visible(request, dir)?;
                ns.live_dir(dir)?;
                ([own].into_iter().chain(ns.quotas_above(dir).filter(|above| *above != own)).collect(), None)
            }
            ListQuotas::Of(own) if self.may_see(request, own) => (vec![own], None),
            ListQuotas::Of(_) => {
                let why =
                    "only root, with a credential that has no export, may see or change other users' quotas";
                return Err(not_permitted(why));
            }
            ListQuotas::All { after } => {
                let rest = self.live_quotas().filter(|subject| Some(*subject) > after);
                let page: Vec<Subject> =
                    rest.filter(|subject| self.may_see(request, *subject)).take(PAGE).collect();
                let next = page.get(PAGE - 1).copied();
                (page, next)
            }
            ListQuotas::Owners { from } if request.sees_all_owners() => {
                let mut page = ns.owners_from(from, PAGE + 1);
                let next = page.get(PAGE).copied();
                page.truncate(PAGE);
                (page, next)
            }
            ListQuotas::Owners { .. } => {
                return Err(not_permitted(
                    "only administrators and monitors may list all owners; `dfs quota show --user NAME` shows your own usage",
                ));
            }
        };
        let dirs =
            subjects.iter().filter_map(|it| if let Subject::Directory(dir) = it { Some(*dir) } else { None });
        let mut paths = Paths::new(ns, dirs);
        let report = |subject| {
            let path = match subject {
                Subject::Directory(dir) if self.check_visible(request, dir).is_ok() => paths.shown(dir),
                _ => Vec::new(),
            };
            QuotaReport { subject, path: path.into(), limit: ns.limit(subject), usage: ns.used_by(subject) }
        };
        let list = QuotaList { quotas: subjects.into_iter().map(report).collect(), next };
        self.respond(request.caller, &list)
    }

    /// Defers a restore or a clone that might not fit, until the usage of the quotas that it adds to is exact. The
    /// request's own checks then decide.
    pub(super) fn prepare_quotas(&mut self, request: &Request, body: &[u8]) -> Result<(), Status> {
        let op = request.caller.op;
        let (inodes, (bytes, sources)) = match op {
            _ if self.state.ns.quotas.is_empty() => return Ok(()),
            Op::CopyTree if self.protection.copies.has_headroom(decode::<CopyTree>(body)?.token) => {
                return Ok(());
            }
            Op::CopyTree => {
                let copy: CopyTree = decode(body)?;
                let (ns, from) = (&self.state.ns, copy.from);
                let usage =
                    ns.usage(from).ok().or(ns.snapshots().of_inode(from).map(|snapshot| snapshot.usage));
                (usage.map_or(0, |usage| usage.inodes) + 1, (self.copy_bound(request, &copy), Vec::new()))
            }
            Op::RestoreTrash => {
                let restore: RestoreTrash = decode(body)?;
                (restore.entries.len() as u64, self.undelete_bound(request, &restore))
            }
            _ => return Ok(()),
        };
        let demand = Demand { requester: Requester::Tool(request.caller.conn, op), bytes, sources };
        if self.fs_decide(|fs, cx| {
            fs.staging().contend(cx, demand.bytes.keys().map(|subject| (*subject, inodes)))
        }) {
            return Err(Status::Recovering);
        }
        self.fs_decide(|fs, cx| fs.prepare_room(cx, &demand))
    }

    fn may_add_to(&self, request: &Request, dir: Ino) -> bool {
        self.tool_confinement(request.caller, request.limits).change(&[dir]).is_ok()
            && self.state.ns.may_populate(&request.user, dir).is_ok()
    }

    /// Returns the most that a copy from a snapshot adds to each quota.
    fn copy_bound(&self, request: &Request, copy: &CopyTree) -> BTreeMap<Subject, u64> {
        let (ns, user) = (&self.state.ns, &request.user);
        let snapshot = ns.snapshots().of_inode(copy.from).filter(|_| self.may_add_to(request, copy.parent));
        let Some(snapshot) = snapshot else { return BTreeMap::new() };
        let bytes = ns.usage(copy.from).unwrap_or(snapshot.usage).bytes;
        let target = match &copy.name {
            Some(name) => ns.child(copy.parent, name).map(|(ino, _)| ino),
            None => Some(copy.parent),
        };
        let is_affected = |subject: &Subject| match *subject {
            Subject::Directory(dir) => {
                target.is_some_and(|target| ns.charged_dirs(dir).any(|at| at == target))
            }
            // Root's copies keep their owners.
            Subject::User(uid) => user.is_root() || uid == user.uid,
            Subject::Group(gid) => user.is_root() || gid == user.gid,
        };
        let others = ns.quotas().map(|(subject, _)| subject).filter(is_affected);
        ns.quotas_above(copy.parent).chain(others).map(|subject| (subject, bytes)).collect()
    }

    /// Returns the most that a restore from the trash adds to each quota, and its files.
    fn undelete_bound(
        &self,
        request: &Request,
        restore: &RestoreTrash,
    ) -> (BTreeMap<Subject, u64>, Vec<Ino>) {
        let ns = &self.state.ns;
        let (mut dirs, mut owners, mut files, mut total) = (BTreeSet::new(), Vec::new(), Vec::new(), 0_u64);
        for entry in restore.entries.iter().take(TRASH_BATCH) {
            let is_own = |inode: &_| request.user.owns(inode) && ns.trash().holds(entry.ino);
            let Some(inode) = ns.inode(entry.ino).ok().filter(is_own) else { continue };
            dirs.insert(entry.parent);
            if inode.kind == FileKind::File {
                total = total.saturating_add(ns.size_of(entry.ino, &inode).bytes);
                owners.extend([Subject::User(inode.uid), Subject::Group(inode.gid)]);
                files.push(entry.ino);
            }
        }
        let dirs = dirs.into_iter().filter(|dir| self.may_add_to(request, *dir));
        let subjects = dirs.flat_map(|dir| ns.quotas_above(dir)).chain(owners);
        (subjects.map(|subject| (subject, total)).collect(), files)
    }

    /// Records an event for each quota that has become full. It is repeated only after usage has fallen by a tenth.
    pub(super) fn observe_quotas(&mut self) {
        let ns = &self.state.ns;
        self.protection.full_quotas.retain(|subject| {
            let (limit, used) = (ns.limit(*subject), ns.used_by(*subject));
            let is_near = |limit: Option<u64>, used| limit.is_some_and(|limit| used >= limit - limit / 10);
            ns.is_quota_full(*subject)
                || is_near(limit.bytes, used.bytes)
                || is_near(limit.inodes, used.inodes)
        });
        let full: Vec<Subject> = self.live_quotas().filter(|subject| ns.is_quota_full(*subject)).collect();
        let new = full.into_iter().filter(|subject| !self.protection.full_quotas.contains(subject));
        for subject in new.take(FULL_PER_ROUND).collect::<Vec<_>>() {
            // An estimate may be all that fills it.
            if self.fs_decide(|fs, cx| fs.recounts().recount_once(cx, subject)) {
                self.protection.full_quotas.insert(subject);
                let label = self.subject_label(subject);
                let message = format!("a quota is full; see `dfs quota show {label}`");
                self.event(Severity::Warning, "quota-reached", &message);
            }
        }
    }
}
