//! Takes scheduled snapshots, and deletes the oldest beyond each period's count.
//!
//! A snapshot's name contains its period, so a period gets one even across failovers. Retention is by count, so a wrong
//! date deletes at most one snapshot per jump.

use dfs_proto::admin::Severity;
use dfs_proto::ids::Ino;
use dfs_proto::meta::Name;
use dfs_proto::protect::{SNAPSHOTS_PER_DIR_MAX, Schedule, SetSchedule, SnapshotKind};
use dfs_proto::status::Status;
use dfs_proto::words::{date, printable_bytes};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::snapshots::{explain, new_snapshot};
use super::{AUTHORITY_VERSION, Refusal, Request, Step, refusal};
use crate::core::Core;
use crate::core::state::namespace::{Guarded, Namespace, Setting, Snapshot};
use crate::core::state::protect::{NewSnapshot, ProtectCommand};

/// A schedule that failed is tried again after this long.
const RETRY_MS: u64 = 300_000;
/// Scheduled snapshots that are queued in one round.
const AT_ONCE: usize = 32;
const HOUR_S: u64 = 3600;
const DAY_S: u64 = 24 * HOUR_S;
/// 1970 began on a Thursday.
const FIRST_MONDAY_S: u64 = 4 * DAY_S;
/// The last second that has a four-digit year.
const LAST_S: u64 = 253_402_300_799;

fn counts(schedule: Schedule) -> [(SnapshotKind, u16); 4] {
    use SnapshotKind::{Daily, Hourly, Monthly, Weekly};
    let Schedule { hourly, daily, weekly, monthly } = schedule;
    [(Hourly, hourly), (Daily, daily), (Weekly, weekly), (Monthly, monthly)]
}

pub(super) fn kept_by(schedule: Schedule) -> usize {
    counts(schedule).iter().map(|(_, count)| usize::from(*count)).sum()
}

/// Returns the names of the hourly, daily, weekly and monthly snapshots for a time, in UTC.
fn names_at(unix_s: i64) -> [Name; 4] {
    let now_s = u64::try_from(unix_s).unwrap_or(0).clamp(FIRST_MONDAY_S, LAST_S);
    let monday_s = now_s - (now_s - FIRST_MONDAY_S) % (7 * DAY_S);
    let names = [
        format!("hourly-{:.13}", date(now_s)),
        format!("daily-{:.10}", date(now_s)),
        format!("weekly-{:.10}", date(monday_s)),
        format!("monthly-{:.7}", date(now_s)),
    ];
    names.map(Name::from)
}

/// Returns the name and token for a period's snapshot, unless it was taken.
///
/// A snapshot of a lower authority does not count, because its creator could delete it. If it has the name, the new one gets a number.
fn due_name(ns: &Namespace, root: Ino, kind: SnapshotKind, period: &Name) -> Option<(Name, u64)> {
    let (snapshots, authority) = (ns.snapshots(), ns.authority_of(Guarded::Schedule(root)));
    let is_of_period =
        |it: &&Snapshot| it.name == *period || (it.kind == kind && it.name.starts_with(period));
    let mut taken = snapshots.listed(root).filter(is_of_period);
    if taken.any(|it| ns.authority_of(Guarded::Snapshot(it.id)) >= authority) {
        return None;
    }
    let numbered =
        (2..=SNAPSHOTS_PER_DIR_MAX).map(|n| Name::from([&period[..], format!(".{n}").as_bytes()].concat()));
    let mut names = std::iter::once(period.clone()).chain(numbered);
    names.find_map(|name| {
        let token = xxh3_64_with_seed(&name, root.0);
        let is_used = snapshots.between(root, 0, u64::MAX).any(|it| it.name == name || it.token == token);
        (!is_used).then_some((name, token))
    })
}

impl Core {
    pub(super) fn set_schedule(&mut self, request: &Request, set: SetSchedule) -> Result<(), Refusal> {
        let SetSchedule { dir, schedule } = set;
        self.check_owner(request, dir)?;
        let Schedule { hourly, daily, weekly, monthly } = schedule;
        if monthly > 0 && !self.state.group.accepts(AUTHORITY_VERSION) {
            return Err(refusal(Status::NotSupported, "monthly snapshots need all masters to be upgraded"));
        }
        // Each period's new snapshot is taken before its oldest is deleted.
        let most = SNAPSHOTS_PER_DIR_MAX - counts(schedule).len() + usize::from(monthly == 0);
        if kept_by(schedule) > most {
            return Err(refusal(Status::Invalid, format!("a schedule can keep {most} snapshots in total")));
        }
        self.check_schedule_limits(dir, request.user.uid, kept_by(schedule))?;
        let (setting, more) = match monthly {
            0 => (Setting::Schedule(dir, schedule), String::new()),
            _ => (Setting::MonthlySchedule(dir, schedule), format!(" --monthly {monthly}")),
        };
        let event = format!(
            "snapshot schedule {} --hourly {hourly} --daily {daily} --weekly {weekly}{more}",
            self.path_label(dir)
        );
        self.propose_setting(request, setting, Step::Reply(request.caller, event))?;
        self.protection.failed_schedules.remove(&dir);
        Ok(())
    }

    /// Returns the schedules, except for those of removed directories.
    pub(super) fn live_schedules(&self) -> impl Iterator<Item = (Ino, Schedule)> {
        self.state.ns.snapshots().schedules().filter(|(dir, _)| self.state.ns.live_dir(*dir).is_ok())
    }

    pub(super) fn run_schedules(&mut self) {
        let (ns, names) = (&self.state.ns, names_at(self.now.wall.sec));
        let is_scheduled =
            |dir: &Ino| ns.snapshots().schedules.contains_key(dir) && ns.live_dir(*dir).is_ok();
        self.protection.failed_schedules.retain(|dir, _| is_scheduled(dir));
        let (mut due, mut surplus) = (Vec::new(), Vec::new());
        for (root, schedule) in self.live_schedules() {
            let authority = ns.authority_of(Guarded::Schedule(root));
            let may_delete = |it: &Snapshot| ns.authority_of(Guarded::Snapshot(it.id)) <= authority;
            let may_try =
                self.protection.failed_schedules.get(&root).is_none_or(|retry| self.now.mono >= *retry);
            for ((kind, count), name) in
                counts(schedule).into_iter().zip(&names).filter(|((_, count), _)| *count > 0)
            {
                let taken: Vec<_> =
                    ns.snapshots().listed(root).filter(|it| it.kind == kind && may_delete(it)).collect();
                let oldest = taken.iter().take(taken.len().saturating_sub(usize::from(count)));
                surplus.extend(oldest.map(|snapshot| (snapshot.id, root, snapshot.name.clone())));
                if may_try && let Some((name, token)) = due_name(ns, root, kind, name) {
                    let creator = ns.creators.schedules.get(&root).copied().unwrap_or(0);
                    due.push(new_snapshot(root, name, kind, token, creator));
                }
            }
        }
        self.expire_scheduled(&surplus[..surplus.len().min(AT_ONCE)]);
        let room = if self.protection.barrier.queued().any(|it| it.creator == 0) { 0 } else { AT_ONCE };
        // Users' snapshots, queued or due, must not keep root's schedules waiting.
        due.retain(|due| {
            !self.protection.barrier.queued().any(|it| (it.root, it.token) == (due.root, due.token))
        });
        due.sort_by_key(|snapshot| snapshot.creator != 0);
        for snapshot in due.into_iter().take(room) {
            let (root, name) = (snapshot.root, snapshot.name.clone());
            match self.queue_scheduled(snapshot) {
                // The next round tries again.
                Ok(()) | Err(Refusal(Status::Recovering | Status::Overloaded, _)) => {}
                Err(refusal) => self.scheduled_snapshot_ended(root, &name, Err(refusal)),
            }
        }
    }

    fn queue_scheduled(&mut self, snapshot: NewSnapshot) -> Result<(), Refusal> {
        self.state.check_snapshot(&snapshot).map_err(explain)?;
        let gid = self.state.ns.inode(snapshot.root)?.gid;
        self.check_snapshot_limits(&snapshot, gid)?;
        let authority = self.state.ns.authority_of(Guarded::Schedule(snapshot.root));
        Ok(self.queue_snapshot(snapshot, authority, None)?)
    }

    fn expire_scheduled(&mut self, surplus: &[(u64, Ino, Name)]) {
        let ids = surplus.iter().map(|(id, ..)| *id).collect();
        if !surplus.is_empty() && self.propose_background(ProtectCommand::DeleteSnapshots { ids }) {
            for (_, root, name) in surplus {
                let message =
                    format!("snapshot {} of {} has expired", printable_bytes(name), self.path_label(*root));
                self.event(Severity::Info, "snapshot-expired", &message);
            }
        }
    }

    pub(super) fn scheduled_snapshot_ended(
        &mut self,
        root: Ino,
        name: &[u8],
        result: Result<Vec<String>, Refusal>,
    ) {
        let label = format!("snapshot {} of {}", printable_bytes(name), self.path_label(root));
        let failed = &mut self.protection.failed_schedules;
        failed.remove(&root);
        match result {
            Ok(unresponsive) if unresponsive.is_empty() => {
                self.event(Severity::Info, "snapshot-created", &format!("{label} was taken"));
            }
            Ok(unresponsive) => {
                let message = format!("{label} may lack buffered writes of {}", unresponsive.join(", "));
                self.event(Severity::Warning, "snapshot-created", &message);
            }
            Err(Refusal(_, why)) => {
                failed.insert(root, self.now.mono.plus_ms(RETRY_MS));
                self.event(Severity::Warning, "snapshot-failed", &format!("{label}: {why}"));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_change_at_the_start_of_each_period() {
        let monday = 1_798_416_000;
        let names = |unix_s| names_at(unix_s).map(|name| String::from_utf8(name.into_vec()).unwrap());
        assert_eq!(names(monday)[..3], ["hourly-2026-12-28T00", "daily-2026-12-28", "weekly-2026-12-28"]);
        assert_eq!(names(monday - 1)[..3], ["hourly-2026-12-27T23", "daily-2026-12-27", "weekly-2026-12-21"]);
        let new_year = monday + 4 * 86_400;
        assert_eq!((&*names(new_year - 1)[3], &*names(new_year)[3]), ("monthly-2026-12", "monthly-2027-01"));
        assert_eq!((&*names(i64::MIN)[2], &*names(i64::MAX)[1]), ("weekly-1970-01-05", "daily-9999-12-31"));
    }
}
