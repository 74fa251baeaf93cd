//! Rate limits. The leader keeps, for each limit, the time at which everything that was charged to it will have been earned.
//!
//! It delays requests until then by itself. Bytes and queued changes have happened when it learns of them, so it tells their clients
//! how long to pause. A new leader starts without debts.

use std::collections::BTreeMap;

use dfs_proto::actor::Actor;
use dfs_proto::ids::{PrincipalId, SessionId};
use dfs_proto::meta::{ApplyChanges, Change, Open, Setattr};
use dfs_proto::protect::QuotaNotice;
use dfs_proto::request::Op;
use dfs_proto::request::columns::Audit;
use dfs_proto::security::PrincipalRole;
use dfs_proto::status::Status;
use dfs_proto::units::Micros;
use dfs_proto::users::{
    ClientLimits, Limited, Pacing, RATE_LIMITS_MAX, REPORT_ROWS_MAX, Rate, RateLimitList, RateLimitReport,
    ReportActivity, SetRateLimit,
};

use super::turns::Arrival;
use super::{Class, Kind, Work};
use crate::core::Core;
use crate::core::dispatch::continuations::Then;
use crate::core::engine::request::{Caller, Client, Deferred, decode};
use crate::core::engine::waiting::{REFUSE_AFTER_MS, Wait};
use crate::core::state::audit::Audited;
use crate::core::state::command::Command;
use crate::core::state::users::UsersCommand;

/// A user may be ahead of a limit by the amount of this time. It covers the tick at which a delayed request is served.
const BURST_US: u64 = 100_000;
/// Each user's changes per second while an audit log is nearly full. That leaves about a day for a fifth of the default size.
const AUDIT_CHANGES_PER_S: u64 = 100;
/// The longest pause that exceeding a rate limit can cause, so that one wrong report does not stop a user for good.
const DEBT_MAX_US: u64 = 3_600_000_000;
/// A larger request is not kept while it waits. Its client repeats it.
const PARKED_BYTES_MAX: usize = 16 << 10;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Account {
    Ops(Limited),
    Bytes(Limited),
    AuditedChanges(Option<u32>),
}

/// What is charged.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Spending {
    Ops(Kind),
    Bytes,
}

/// The accounts of one charge, each with its limit per second.
type Charged = [Option<(Account, u64)>; 3];

#[derive(Debug, Default)]
pub(super) struct Limiter {
    /// In nanoseconds, because an operation can cost few microseconds.
    earned_at_ns: BTreeMap<Account, u64>,
    /// Counts the changes of the limits.
    version: u64,
    slows_changes: bool,
}

impl Limiter {
    fn pause_us(&self, accounts: Charged, now: Micros) -> u64 {
        let earned_ns =
            accounts.iter().flatten().filter_map(|(account, _)| self.earned_at_ns.get(account)).max();
        earned_ns.map_or(0, |ns| (ns / 1000).saturating_sub(now.0 + BURST_US))
    }

    fn charge(&mut self, accounts: Charged, amount: u64, now: Micros) {
        for (account, per_s) in accounts.into_iter().flatten() {
            let cost_ns = u64::try_from(u128::from(amount) * 1_000_000_000 / u128::from(per_s.max(1)));
            let at = self.earned_at_ns.entry(account).or_default();
            let latest_ns = (now.0 + DEBT_MAX_US).saturating_mul(1000);
            let start_ns = (*at).max(now.0.saturating_mul(1000));
            *at = start_ns.saturating_add(cost_ns.unwrap_or(u64::MAX)).min(latest_ns);
        }
    }
}

impl Core {
    fn accounts_of(&self, uid: Option<u32>, credential: Option<PrincipalId>, spending: Spending) -> Charged {
        let account = |subject: Option<Limited>| {
            let (subject, rate) = self.state.users.limits.get_key_value(&subject?)?;
            match spending {
                Spending::Ops(_) => Some((Account::Ops(*subject), rate.ops_per_s?)),
                Spending::Bytes => Some((Account::Bytes(*subject), rate.bytes_per_s?)),
            }
        };
        let audited = self.audit_account(uid).filter(|_| spending == Spending::Ops(Kind::Change));
        [account(uid.map(Limited::User)), account(credential.map(Limited::Credential)), audited]
    }

    /// Returns the request if its rate limits allow it now. Otherwise parks it, or refuses it so that its client repeats it.
    pub(crate) fn await_limits(&mut self, arrival: Arrival) -> Option<Arrival> {
        let Work { class, sender, session, credential } = arrival.work;
        let (uid, now) = (sender.actor.uid, self.now.mono);
        let accounts = match class {
            Class::Operation(kind) if !sender.is_urgent => {
                self.accounts_of(uid, credential, Spending::Ops(kind))
            }
            Class::Command if arrival.request.caller.op.row().audit != Audit::No => {
                [self.audit_account(uid), None, None]
            }
            _ => return Some(arrival),
        };
        let pause_us = Some(self.sharing.limiter.pause_us(accounts, now))
            .filter(|us| *us > 0 && !self.cannot_wait(&arrival))
            .unwrap_or(0);
        let is_refused = pause_us > REFUSE_AFTER_MS * 1000
            || pause_us > 0 && arrival.request.body.len() > PARKED_BYTES_MAX;
        if !is_refused {
            self.sharing.limiter.charge(accounts, 1, now);
        }
        if pause_us == 0 {
            return Some(arrival);
        }
        session.into_iter().for_each(|session| _ = self.renew_session(session));
        let until = Micros(now.0 + pause_us.min(REFUSE_AFTER_MS * 1000));
        let request = if is_refused { Deferred::reply_to(arrival.request.caller) } else { arrival.request };
        self.park(request, Wait::RateLimit { until, sender: (!is_refused).then_some(sender) });
        None
    }

    /// Returns whether a delay would do harm. A reopen must arrive before the master frees a removed file, and a client returns a
    /// recalled grant only after its truncation.
    fn cannot_wait(&self, Arrival { request, work, .. }: &Arrival) -> bool {
        let is_recalled =
            |ino| work.session.is_some_and(|session| self.coherence.grants().is_recalled(ino, session));
        match request.caller.op {
            Op::Open => decode::<Open>(&request.body)
                .is_ok_and(|open| open.handle.is_reopen() || open.truncate && is_recalled(open.ino)),
            Op::Setattr => {
                decode::<Setattr>(&request.body).is_ok_and(|set| set.size.is_some() && is_recalled(set.ino))
            }
            _ => false,
        }
    }

    fn audit_account(&self, uid: Option<u32>) -> Option<(Account, u64)> {
        self.sharing.limiter.slows_changes.then_some((Account::AuditedChanges(uid), AUDIT_CHANGES_PER_S))
    }

    /// Charges the lines that no request has paid for: those of a command on a tree, and the excess of long paths.
    pub(crate) fn charge_audited(&mut self, record: &Audited, is_from_client: bool) {
        if !self.sharing.limiter.slows_changes {
            return;
        }
        for change in record.changes.iter().filter(|change| change.uid.is_some()) {
            let (account, lines) =
                (self.audit_account(change.uid), change.lines() - usize::from(is_from_client));
            self.sharing.limiter.charge([account, None, None], lines as u64, self.now.mono);
        }
    }

    /// Charges each queued change of a new batch to its user.
    pub(crate) fn charge_batch(&mut self, session: SessionId, batch: &ApplyChanges) {
        let Some(work) = self.sharing.serving.filter(|work| work.session == Some(session)) else { return };
        let is_call = |change: &Change| {
            !matches!(change, Change::Commit { .. } | Change::Expect { .. } | Change::Return { .. })
        };
        let mut by_user: BTreeMap<u32, u64> = BTreeMap::new();
        for queued in batch.changes.iter().filter(|it| is_call(&it.change)) {
            *by_user.entry(queued.creds.uid).or_default() += 1;
        }
        for (uid, count) in by_user {
            let actor =
                Some(work.sender.actor).filter(|actor| actor.uid == Some(uid)).unwrap_or(Actor::user(uid));
            self.sharing.accounts.of(actor, work.session).add_ops(Kind::Change, count);
            let accounts = self.accounts_of(Some(uid), work.credential, Spending::Ops(Kind::Change));
            self.sharing.limiter.charge(accounts, count, self.now.mono);
        }
    }

    pub(crate) fn take_report(&mut self, client: &Client, report: ReportActivity) -> Result<(), Status> {
        let ReportActivity { transfers, jobs, charges, known_limits } = report;
        if transfers.len().max(jobs.len()).max(charges.len()) > REPORT_ROWS_MAX {
            return Err(Status::TooLarge);
        }
        let link = self.engine.link(client.caller.conn).ok_or(Status::NoSession)?;
        let (credential, squash, now) = (link.peer.authn.principal(), link.squash, self.now.mono);
        for (actor, transfers) in transfers {
            let actor = Actor { uid: actor.uid.map(|uid| super::mapped(squash, uid)), ..actor };
            self.sharing.accounts.of(actor, Some(client.session)).add(&transfers.into());
        }
        jobs.into_iter().for_each(|name| self.sharing.accounts.name_job(name));
        let pauses = |(uid, bytes)| {
            let accounts = [Spending::Ops(Kind::Change), Spending::Bytes]
                .map(|spending| self.accounts_of(Some(super::mapped(squash, uid)), credential, spending));
            self.sharing.limiter.charge(accounts[1], bytes, now);
            accounts.map(|accounts| self.sharing.limiter.pause_us(accounts, now))
        };
        let pauses_us = charges.into_iter().map(pauses).collect();
        let limits =
            (known_limits != Some(self.sharing.limiter.version)).then(|| self.client_limits(credential));
        self.respond(client.caller, &Pacing { pauses_us, limits })
    }

    fn client_limits(&self, credential: Option<PrincipalId>) -> ClientLimits {
        let (limits, limiter) = (&self.state.users.limits, &self.sharing.limiter);
        let own = credential.and_then(|id| limits.get(&Limited::Credential(id))).copied().unwrap_or_default();
        let audited =
            Rate { ops_per_s: limiter.slows_changes.then_some(AUDIT_CHANGES_PER_S), bytes_per_s: None };
        let of_user = |(subject, rate): (&Limited, &Rate)| match subject {
            Limited::User(uid) => Some((*uid, *rate)),
            Limited::Credential(_) => None,
        };
        ClientLimits {
            version: limiter.version,
            all: own.tighter(audited),
            users: limits.iter().filter_map(of_user).collect(),
        }
    }

    pub(crate) fn list_rate_limits(&self) -> RateLimitList {
        let report = |(subject, rate): (&Limited, &Rate)| {
            let name = match subject {
                Limited::User(_) => None,
                Limited::Credential(id) => self.state.security.principals.get(id).map(|it| it.name.clone()),
            };
            RateLimitReport { subject: *subject, name, rate: *rate }
        };
        RateLimitList {
            limits: self.state.users.limits.iter().map(report).collect(),
            audit_changes_per_s: self.sharing.limiter.slows_changes.then_some(AUDIT_CHANGES_PER_S),
        }
    }

    /// Returns why the limit cannot be set, if so.
    pub(crate) fn check_rate_limit(&self, request: SetRateLimit) -> Result<(), (Status, String)> {
        let SetRateLimit { subject, rate } = request;
        let can_mount = |id| {
            let principal = self.state.security.principals.get(&id);
            principal.is_some_and(|it| matches!(it.role, PrincipalRole::Client | PrincipalRole::Admin))
        };
        Err(match subject {
            _ if rate == Rate::default() => return Ok(()),
            _ if rate.ops_per_s == Some(0) || rate.bytes_per_s == Some(0) => {
                (Status::Invalid, "a limit must be at least 1 per second".to_owned())
            }
            Limited::Credential(id) if !can_mount(id) => {
                (Status::Invalid, format!("{id} is no client or admin credential; see `dfs credential list`"))
            }
            _ if !self.state.users.has_space_for(subject) => {
                (Status::TooBig, format!("the cluster has {RATE_LIMITS_MAX} rate limits; remove one first"))
            }
            _ => return Ok(()),
        })
    }

    pub(crate) fn set_rate_limit(&mut self, caller: Caller, request: SetRateLimit) -> Result<(), Status> {
        let command = Command::Users(UsersCommand::SetRateLimit(request.subject, request.rate));
        self.propose(None, command, Then::ReplyDurable(caller)).map(drop)
    }

    /// Clears the usage charged to a rate limit that has changed, and notifies the clients.
    pub(crate) fn users_applied(&mut self, command: UsersCommand) {
        if let UsersCommand::SetRateLimit(subject, _) = command {
            let changed = [Account::Ops(subject), Account::Bytes(subject)];
            self.sharing.limiter.earned_at_ns.retain(|account, _| !changed.contains(account));
            self.announce_limits();
        }
    }

    fn announce_limits(&mut self) {
        self.sharing.limiter.version += 1;
        for session in Vec::from_iter(self.state.sessions.iter().map(|(session, _)| session)) {
            self.notify_session(session, &QuotaNotice { rate_limits: true, ..QuotaNotice::default() });
        }
    }

    /// Does the work that is due once a second.
    pub(super) fn review_limits(&mut self) {
        let now_ns = self.now.mono.0.saturating_mul(1000);
        self.sharing.limiter.earned_at_ns.retain(|_, at| *at > now_ns);
        let masters = self.master_resources();
        let is_low = masters.iter().any(|it| it.resources.audit.is_some_and(|log| log.is_nearly_full()));
        if std::mem::replace(&mut self.sharing.limiter.slows_changes, is_low) != is_low {
            self.announce_limits();
        }
    }
}
