//! Decides whether a history is one that a filesystem may produce.
//!
//! The changes must have one order in which each follows those that ended before it began. That order gives a sequence of
//! states. A call's *window* is the part of it that includes every change that ended before the call began, and none that
//! began after the call ended. Each byte, attribute and name that the call returned must come from a state in its window.
//! They need not come from the same one, because Linux does not make a read atomic with a write.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Debug};

use rustix::io::Errno;

use crate::history::{Attr, Call, Data, Op, Reply};
use crate::model::{Model, is_change};

/// The most orders that are tried. Workloads keep the number of overlapping changes small, or reveal their order.
const ORDERS_MAX: usize = 64;
/// How many calls a report shows before and after the wrong one.
const SHOWN: (usize, usize) = (80, 20);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Kind {
    /// A result that no state in the call's window explains.
    Stale,
    Short,
    Zeros,
    Lost,
    Repeated,
    Misordered,
    /// An error that no race explains.
    Failed,
}

/// A wrong call, with the history around it.
#[derive(Debug)]
pub(crate) struct Violation {
    pub(crate) kind: Kind,
    pub(crate) summary: String,
    index: usize,
    calls: Vec<Call>,
}

impl Violation {
    fn new(calls: &[Call], index: usize, (kind, reason): Wrong) -> Violation {
        let summary = format!("{kind:?}: {:?} by {}: {reason}", calls[index].op, calls[index].caller);
        Violation { kind, summary, index, calls: calls.to_vec() }
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (wrong, origin) = (&self.calls[self.index], self.calls[0].began);
        writeln!(f, "{}\n  {:>10} {:>10}  since {origin:.3?} of uptime", self.summary, "began, ms", "ended")?;
        let near = self.index.saturating_sub(SHOWN.0)..=self.index + SHOWN.1;
        let last_change = self.calls.iter().rposition(|call| is_change(call) && call.precedes(wrong));
        let mut next = 0;
        for (index, call) in self.calls.iter().enumerate() {
            let overlaps = !call.precedes(wrong) && !wrong.precedes(call);
            if near.contains(&index) || Some(index) == last_change || (overlaps && is_change(call)) {
                if index > next {
                    writeln!(f, "  ({} calls)", index - next)?;
                }
                writeln!(f, "{} {}", if index == self.index { '>' } else { ' ' }, call.line(origin))?;
                next = index + 1;
            }
        }
        Ok(())
    }
}

type Wrong = (Kind, String);
pub(crate) type Verdict = Result<(), Violation>;

/// Checks a history in which few changes overlap. `calls` are sorted by their beginning.
pub(crate) fn check(calls: &[Call]) -> Verdict {
    check_errors(calls)?;
    let mut orders = Vec::new();
    find_orders(calls, &mut Vec::new(), &changes(calls), &mut orders);
    let mut failures = Vec::new();
    for order in orders {
        let Err(failure) = check_order(calls, &order) else { return Ok(()) };
        failures.push(failure);
    }
    // The order that explains the most calls is the likeliest.
    Err(failures.into_iter().max_by_key(|failure| failure.index).expect("an order"))
}

/// Checks a history of appends, whose order is that in the last read. That read must cover the whole file.
pub(crate) fn check_log(calls: &[Call]) -> Verdict {
    check_errors(calls)?;
    let fail = |index, kind, reason| Err(Violation::new(calls, index, (kind, reason)));
    let log = calls.iter().rev().find_map(bytes_of).expect("a read of the log");
    let (mut order, mut appends) = (Vec::new(), BTreeMap::new());
    for index in changes(calls) {
        match &calls[index].op {
            Op::Append(data) => drop(appends.insert(data.stamp_at(0), (index, data))),
            _ => order.push(index),
        }
    }
    let mut at = 0;
    while let Some(&(index, data)) = appends.get(&log.stamp_at(at))
        && log.0[at..].starts_with(&data.0)
    {
        if order.contains(&index) {
            return fail(index, Kind::Repeated, format!("the log has it again at {at}"));
        }
        if let Some(&later) = order.iter().find(|&&earlier| calls[index].precedes(&calls[earlier])) {
            return fail(index, Kind::Misordered, format!("the log has it after {:?}", calls[later].op));
        }
        order.push(index);
        at += data.0.len();
    }
    if let Some(&(index, _)) = appends.values().find(|(index, _)| !order.contains(index)) {
        let rest = excerpt(&log.0, at);
        return fail(
            index,
            Kind::Lost,
            format!("the log's whole records end at {at} without it, before {rest}"),
        );
    }
    check_order(calls, &order)
}

/// Checks a history in which each write increments a number under a lock.
pub(crate) fn check_counter(calls: &[Call]) -> Verdict {
    check_errors(calls)?;
    let mut written = BTreeSet::new();
    for (index, call) in calls.iter().enumerate() {
        if matches!(&call.op, Op::Write { data, .. } if !written.insert(data.stamp_at(0))) {
            return Err(Violation::new(
                calls,
                index,
                (Kind::Lost, "an earlier increment had that result".into()),
            ));
        }
    }
    check(calls)
}

/// Checks the mtime of a directory whose changes do not overlap. A new or removed name replaces the one that was set.
pub(crate) fn check_dir_mtime(calls: &[Call]) -> Verdict {
    check_errors(calls)?;
    let mtimes = Vec::from_iter(calls.iter().filter_map(|call| match call.op {
        Op::Utime(_, second) => Some((call, Some(second))),
        Op::Link(..) | Op::Unlink(_) => Some((call, None)),
        _ => None,
    }));
    for (index, call) in calls.iter().enumerate() {
        let Ok(Reply::Attr(Attr { mtime, .. })) = call.result else { continue };
        let first = mtimes.iter().rposition(|(change, _)| change.precedes(call)).unwrap_or(0);
        let mut possible = mtimes[first..].iter().take_while(|(change, _)| !call.precedes(change));
        if !possible.any(|(_, set)| *set == mtime) {
            return Err(Violation::new(calls, index, (Kind::Stale, "no change explains the mtime".into())));
        }
    }
    Ok(())
}

fn changes(calls: &[Call]) -> Vec<usize> {
    (0..calls.len()).filter(|&index| is_change(&calls[index])).collect()
}

fn bytes_of(call: &Call) -> Option<&Data> {
    if let Ok(Reply::Bytes(data)) = &call.result { Some(data) } else { None }
}

fn check_errors(calls: &[Call]) -> Verdict {
    for (index, call) in calls.iter().enumerate() {
        match call.result {
            Ok(_) => {}
            Err(Errno::NOENT) if call.op.looks_up().is_some() => {}
            Err(Errno::AGAIN) if matches!(call.op, Op::TryLock(_)) => {}
            Err(errno) => return Err(Violation::new(calls, index, (Kind::Failed, errno.to_string()))),
        }
    }
    Ok(())
}

/// Adds the orders that begin with `prefix` and continue with the changes in `rest`.
fn find_orders(calls: &[Call], prefix: &mut Vec<usize>, rest: &[usize], orders: &mut Vec<Vec<usize>>) {
    let Some(first_end) = rest.iter().map(|&index| calls[index].ended).min() else {
        return orders.push(prefix.clone());
    };
    for (nth, &index) in rest.iter().enumerate() {
        if calls[index].began > first_end || orders.len() == ORDERS_MAX {
            break;
        }
        prefix.push(index);
        find_orders(calls, prefix, &[&rest[..nth], &rest[nth + 1..]].concat(), orders);
        prefix.pop();
    }
}

fn check_order(calls: &[Call], order: &[usize]) -> Verdict {
    let mut states = vec![Model::default()];
    for &index in order {
        let mut state = states[states.len() - 1].clone();
        if !state.apply(&calls[index].op) {
            let reason = "another call had already taken that name or lock".into();
            return Err(Violation::new(calls, index, (Kind::Repeated, reason)));
        }
        states.push(state);
    }
    for (index, call) in calls.iter().enumerate() {
        let first = order.iter().rposition(|&change| calls[change].precedes(call)).map_or(0, |nth| nth + 1);
        let last = order.iter().position(|&change| call.precedes(&calls[change])).unwrap_or(order.len());
        check_call(call, &states[first..=last]).map_err(|wrong| Violation::new(calls, index, wrong))?;
    }
    Ok(())
}

fn check_call(call: &Call, window: &[Model]) -> Result<(), Wrong> {
    if let Some(name) = call.op.looks_up() {
        among("the name's existence", &call.result.is_ok(), window, |state| state.names.contains(name))?;
    }
    match (&call.op, &call.result) {
        (Op::TryLock(_), Err(_)) => among("the lock's existence", &true, window, |state| state.is_locked),
        (Op::Read { at, len }, Ok(Reply::Bytes(data))) => check_read(*at, *len, &data.0, window),
        (Op::GetXattr(_), Ok(Reply::Bytes(data))) => {
            among("the value", data, window, |state| state.xattr.clone())
        }
        // A published file never changes, so all its bytes come from one state.
        (_, Ok(Reply::Bytes(data))) => {
            among("the data", data, window, |state| state.read(0, usize::MAX).into())
        }
        (_, Ok(Reply::Size(size))) => check_length("the size", *size, window, |state| state.size),
        (_, Ok(Reply::Attr(Attr { size, mode, links, mtime }))) => {
            check_length("the size", *size, window, |state| state.size)?;
            among("the mode", mode, window, |state| state.attr().mode)?;
            among("the link count", links, window, |state| state.attr().links)?;
            among("the mtime", mtime, window, |state| state.attr().mtime)
        }
        (_, Ok(Reply::Done) | Err(_)) => Ok(()),
    }
}

fn among<T: PartialEq + Debug>(
    what: &str,
    found: &T,
    window: &[Model],
    of: impl Fn(&Model) -> T,
) -> Result<(), Wrong> {
    if window.iter().any(|state| of(state) == *found) {
        return Ok(());
    }
    let allowed: Vec<T> = window.iter().map(of).collect();
    Err((Kind::Stale, format!("{what} is {found:?}, and must be one of {allowed:?}")))
}

/// Checks a size or the length of a read. A write in progress can show any length between those of two states.
fn check_length(what: &str, found: u64, window: &[Model], of: impl Fn(&Model) -> u64) -> Result<(), Wrong> {
    let (min, max) = window.iter().map(of).fold((u64::MAX, 0), |(min, max), it| (min.min(it), max.max(it)));
    if (min..=max).contains(&found) {
        return Ok(());
    }
    let kind = if found < min { Kind::Short } else { Kind::Stale };
    Err((kind, format!("{what} is {found}, and must be from {min} to {max}")))
}

fn check_read(at: u64, len: usize, found: &[u8], window: &[Model]) -> Result<(), Wrong> {
    check_length("the length", found.len() as u64, window, |state| {
        state.size.saturating_sub(at).min(len as u64)
    })?;
    if window.iter().any(|state| state.read(at, found.len()) == found) {
        return Ok(());
    }
    let mut versions: Vec<Vec<u8>> = Vec::new();
    for state in window {
        // A truncation zeroes the rest of its last page, under a read that has already taken the old size.
        let mut bytes = state.read(at, found.len());
        bytes.resize(bytes.len().max(versions.last().map_or(0, Vec::len)), 0);
        versions.push(bytes);
    }
    let is_explained = |nth: usize| versions.iter().any(|bytes| bytes.get(nth) == Some(&found[nth]));
    let Some(nth) = (0..found.len()).find(|&nth| !is_explained(nth)) else { return Ok(()) };
    let count = (nth..found.len()).take_while(|&nth| !is_explained(nth)).count();
    let kind = if found[nth] == 0 { Kind::Zeros } else { Kind::Stale };
    let allowed: BTreeSet<String> = versions.iter().map(|bytes| excerpt(bytes, nth)).collect();
    let (offset, allowed) = (at + nth as u64, Vec::from_iter(allowed).join(" or "));
    Err((kind, format!("{count} bytes at {offset} are {}, and must be {allowed}", excerpt(found, nth))))
}

fn excerpt(bytes: &[u8], at: usize) -> String {
    let rest = bytes.get(at..).unwrap_or_default();
    format!("\"{}\"", rest[..rest.len().min(16)].escape_ascii())
}
