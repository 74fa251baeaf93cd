//! Counts the bytes of each user and job, and makes users with a rate limit wait.
//!
//! The master keeps the account of each limit. A limited user may spend two quanta here before the master has answered for them. The
//! client reports each quantum, and the reply says how long that user must pause. A quantum shrinks while pauses are long, which
//! divides a limit among any number of clients.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use dfs_proto::actor::Actor;
use dfs_proto::ids::Ino;
use dfs_proto::users::{ClientLimits, Pacing, REPORT_ROWS_MAX, Rate, ReportActivity, Transfers};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

/// A quantum is the limit's amount for one second, divided by a number in this range.
const DIVISOR_MIN: u64 = 10;
const DIVISOR_MAX: u64 = 10 << 10;
const DIVISOR_FIRST: u64 = 80;
/// A quantum doubles after a shorter pause than the first of these, and halves after a longer one than the second.
const PAUSE_SHORT: Duration = Duration::from_millis(100);
const PAUSE_LONG: Duration = Duration::from_millis(400);
/// Bounds a pause that the master demands.
const PAUSE_MAX: Duration = Duration::from_secs(3600);
/// For this long after a directory's recall or the loss of the master link, the affected calls wait for at most `HURRIED_WAIT`.
const HURRY: Duration = Duration::from_secs(2);
/// The longest rate-limit wait of a call that may hold kernel locks which an invalidation needs. The user's later calls make up for the
/// shorter wait.
const HURRIED_WAIT: Duration = Duration::from_millis(50);
/// The state of a user is dropped after this long without a call.
const IDLE: Duration = Duration::from_secs(10);

/// The order is that of [`Pacing::pauses_us`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Resource {
    QueuedChanges,
    Bytes,
}

/// One user's spending of one resource.
#[derive(Debug)]
struct Gate {
    per_s: u64,
    divisor: u64,
    unreported: u64,
    /// The amount in the report that awaits its reply.
    reporting: u64,
    paused_until: Instant,
}

impl Gate {
    fn quantum(&self) -> u64 {
        (self.per_s / self.divisor).max(1)
    }

    fn is_open(&self, now: Instant) -> bool {
        now >= self.paused_until && self.unreported.saturating_add(self.reporting) / 2 < self.quantum()
    }

    /// Ends a report. Without a `pause` from the master, this client keeps to the whole limit by itself.
    fn reported(&mut self, pause: Option<Duration>, now: Instant) {
        let amount = std::mem::take(&mut self.reporting);
        let Some(pause) = pause else {
            let own = Duration::from_micros(amount.saturating_mul(1_000_000) / self.per_s);
            return self.paused_until = self.paused_until.max(now) + own.min(PAUSE_MAX);
        };
        self.paused_until = now + pause.min(PAUSE_MAX);
        if amount >= self.quantum() && pause < PAUSE_SHORT {
            self.divisor = (self.divisor / 2).max(DIVISOR_MIN);
        } else if amount > 0 && pause > PAUSE_LONG {
            self.divisor = (self.divisor * 2).min(DIVISOR_MAX);
        }
    }
}

#[derive(Debug, Default)]
struct State {
    all: Rate,
    users: BTreeMap<u32, Rate>,
    version: Option<u64>,
    gates: BTreeMap<u32, [Option<Gate>; 2]>,
    transfers: BTreeMap<Actor, Transfers>,
    jobs: BTreeSet<String>,
    /// Until when the rate-limit waits of changes in each directory are shortened. The key `None` applies to all calls.
    hurried: BTreeMap<Option<Ino>, Instant>,
    /// The files whose pages the kernel is invalidating, once for each invalidation.
    invalidating: Vec<Ino>,
}

impl State {
    fn gate(&mut self, uid: u32, resource: Resource) -> Option<&mut Gate> {
        let rate = self.users.get(&uid).map_or(self.all, |own| own.tighter(self.all));
        let per_s = if resource == Resource::Bytes { rate.bytes_per_s } else { rate.ops_per_s }?.max(1);
        let new = || Gate {
            per_s,
            divisor: DIVISOR_FIRST,
            unreported: 0,
            reporting: 0,
            paused_until: Instant::now(),
        };
        Some(self.gates.entry(uid).or_default()[resource as usize].get_or_insert_with(new))
    }

    /// Returns the row of an actor. Half of the rows are kept for users without their jobs, so that many jobs hide no user.
    fn row(&mut self, actor: Actor) -> &mut Transfers {
        let fits = |actor, most| self.transfers.len() < most || self.transfers.contains_key(&actor);
        let user = Actor { uid: actor.uid, ..Actor::default() };
        let key = match () {
            () if fits(actor, REPORT_ROWS_MAX / 2) => actor,
            () if fits(user, REPORT_ROWS_MAX - 1) => user,
            () => Actor::default(),
        };
        self.transfers.entry(key).or_default()
    }

    fn is_hurried(&self, resource: Resource, ino: Ino, now: Instant) -> bool {
        let lasts = |key| self.hurried.get(&key).is_some_and(|until| now < *until);
        lasts(None)
            || if resource == Resource::Bytes { self.invalidating.contains(&ino) } else { lasts(Some(ino)) }
    }
}

/// The accounts of one client. Its actors have the user IDs that the master sees.
#[derive(Debug, Default)]
pub(crate) struct Activity {
    state: Mutex<State>,
    has_limits: AtomicBool,
    gate_changed: Notify,
    report_due: Notify,
    /// Each read or write that waits holds a clone.
    pub(crate) paused: Arc<()>,
}

impl Activity {
    pub(crate) fn has_limits(&self) -> bool {
        self.has_limits.load(Ordering::Relaxed)
    }

    pub(crate) fn count(&self, actor: Actor, read_bytes: u64, written_bytes: u64) {
        let mut state = self.state.lock();
        let row = state.row(actor);
        row.read_bytes = row.read_bytes.saturating_add(read_bytes);
        row.written_bytes = row.written_bytes.saturating_add(written_bytes);
    }

    pub(crate) fn note_job(&self, name: &str) {
        let jobs = &mut self.state.lock().jobs;
        if jobs.len() < REPORT_ROWS_MAX && !jobs.contains(name) {
            jobs.insert(name.to_owned());
        }
    }

    /// Returns whether the user may move data without waiting.
    pub(crate) fn is_open(&self, uid: u32) -> bool {
        self.state.lock().gate(uid, Resource::Bytes).is_none_or(|gate| gate.is_open(Instant::now()))
    }

    pub(crate) fn charge(&self, uid: u32, resource: Resource, amount: u64) {
        if let Some(gate) = self.state.lock().gate(uid, resource) {
            self.spend(gate, amount);
        }
    }

    fn spend(&self, gate: &mut Gate, amount: u64) {
        gate.unreported = gate.unreported.saturating_add(amount);
        if gate.unreported >= gate.quantum() {
            self.report_due.notify_one();
        }
    }

    /// Waits until the actor's limits allow a call on `ino`, and charges `amount` to them.
    pub(crate) async fn admit(&self, actor: Actor, resource: Resource, ino: Ino, amount: u64) {
        let (Some(uid), began) = (actor.uid, Instant::now()) else { return };
        let mut counted_until = began;
        loop {
            let mut changed = std::pin::pin!(self.gate_changed.notified());
            changed.as_mut().enable();
            let wake = {
                let (mut state, now) = (self.state.lock(), Instant::now());
                let hurried_at = state.is_hurried(resource, ino, now).then_some(began + HURRIED_WAIT);
                let waited = now - std::mem::replace(&mut counted_until, now);
                let Some(gate) = state.gate(uid, resource) else { return };
                if gate.is_open(now) || hurried_at.is_some_and(|at| now >= at) {
                    self.spend(gate, amount);
                    state.row(actor).waited_us += u64::try_from(waited.as_micros()).unwrap_or(0);
                    return;
                }
                // A long pause is counted in parts, so that it shows while it lasts.
                let ends = [hurried_at, Some(gate.paused_until).filter(|until| now < *until)];
                state.row(actor).waited_us += u64::try_from(waited.as_micros()).unwrap_or(0);
                ends.into_iter().flatten().fold(now + PAUSE_SHORT, Instant::min)
            };
            _ = tokio::time::timeout_at(wake, changed).await;
        }
    }

    /// Notes that the kernel is invalidating the pages of a file. Hurries its reads and writes until the result is dropped.
    pub(crate) fn invalidating(&self, ino: Ino) -> Option<impl Drop> {
        self.has_limits().then(|| {
            self.state.lock().invalidating.push(ino);
            self.gate_changed.notify_waiters();
            scopeguard::guard(ino, move |ino| {
                let files = &mut self.state.lock().invalidating;
                files.iter().position(|file| *file == ino).map(|at| files.swap_remove(at));
            })
        })
    }

    /// Shortens the rate-limit waits of changes in a recalled directory, or with `None` those of all calls.
    pub(crate) fn hurry(&self, ino: Option<Ino>) {
        if self.has_limits() {
            self.state.lock().hurried.insert(ino, Instant::now() + HURRY);
            self.gate_changed.notify_waiters();
        }
    }

    /// Makes the next report fetch the limits, and brings it forward.
    pub(crate) fn refetch_limits(&self) {
        self.state.lock().version = None;
        self.report_due.notify_one();
    }

    /// Resolves when a report must be sent before its time.
    pub(crate) async fn report_due(&self) {
        self.report_due.notified().await;
    }

    /// Takes the next report, if there is anything to say. [`Activity::reported`] must follow.
    pub(crate) fn take_report(&self) -> Option<ReportActivity> {
        let (mut state, now) = (self.state.lock(), Instant::now());
        state.hurried.retain(|_, until| now < *until);
        let is_used = |gate: &Gate| gate.unreported > 0 || now < gate.paused_until + IDLE;
        state.gates.retain(|_, gates| gates.iter().flatten().any(is_used));
        let spenders =
            state.gates.iter_mut().filter(|(_, it)| it.iter().flatten().any(|it| it.unreported > 0));
        let mut charges = Vec::new();
        for (uid, gates) in spenders.take(REPORT_ROWS_MAX) {
            gates.iter_mut().flatten().for_each(|gate| gate.reporting = std::mem::take(&mut gate.unreported));
            charges.push((*uid, gates[Resource::Bytes as usize].as_ref().map_or(0, |gate| gate.reporting)));
        }
        let report = ReportActivity {
            transfers: std::mem::take(&mut state.transfers).into_iter().collect(),
            jobs: std::mem::take(&mut state.jobs).into_iter().collect(),
            charges,
            known_limits: state.version,
        };
        let is_empty = report.transfers.is_empty() && report.jobs.is_empty() && report.charges.is_empty();
        (!is_empty || report.known_limits.is_none()).then_some(report)
    }

    /// Applies the reply to a report, or its failure.
    pub(crate) fn reported(&self, report: &ReportActivity, reply: Option<Pacing>) {
        let (mut state, now) = (self.state.lock(), Instant::now());
        for (nth, (uid, _)) in report.charges.iter().enumerate() {
            let pauses = reply.as_ref().and_then(|reply| reply.pauses_us.get(nth));
            for (resource, gate) in state.gates.get_mut(uid).into_iter().flatten().enumerate() {
                let pause = pauses.map(|pauses| Duration::from_micros(pauses[resource]));
                gate.iter_mut().for_each(|gate| gate.reported(pause, now));
            }
        }
        if let Some(ClientLimits { version, all, users }) = reply.and_then(|reply| reply.limits) {
            let (before, users) = (state.all, BTreeMap::from_iter(users));
            let State { gates, users: known, .. } = &mut *state;
            gates.retain(|uid, _| before == all && known.get(uid) == users.get(uid));
            self.has_limits.store(all != Rate::default() || !users.is_empty(), Ordering::Relaxed);
            (state.all, state.users, state.version) = (all, users, Some(version));
        }
        self.gate_changed.notify_waiters();
    }
}
