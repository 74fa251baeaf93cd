//! Measures the latency of each kind of FUSE request.
//!
//! Timing starts on the thread that read the request, and most requests get their reply there. A deferred request
//! carries its start time ([`RequestInfo`]) to the task that replies. Each request costs two clock reads. Deferred
//! requests are listed in a table for `dfs ops`. Every request has an ID by which it can be traced across the daemons.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::time::Instant;

use dfs_admin::Histogram;
use dfs_proto::admin::{Flight, Side};
use dfs_proto::ids::Ino;
use dfs_proto::trace::{self, Entered, Trace};
use parking_lot::Mutex;

use crate::{clock, procfs};

/// What serving a request a second time would do.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Effect {
    /// It changes nothing, so its caller can repeat it safely.
    ReadOnly,
    /// It can be served again after a client has crashed. Locks ended with that client's session.
    Repeatable,
    /// It must not be served twice.
    Once,
}

macro_rules! kinds {
    ($($name:ident = $label:literal, $effect:ident;)*) => {
        /// A kind of FUSE request.
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        pub(crate) enum Kind {
            $($name,)*
        }

        impl Kind {
            pub(crate) const ALL: &'static [Kind] = &[$(Kind::$name),*];

            /// Returns the metric label.
            pub(crate) fn label(self) -> &'static str {
                match self {
                    $(Kind::$name => $label,)*
                }
            }

            pub(crate) fn effect(self) -> Effect {
                match self {
                    $(Kind::$name => Effect::$effect,)*
                }
            }
        }
    };
}

kinds! {
    Lookup = "lookup", ReadOnly;
    Forget = "forget", Repeatable;
    Getattr = "getattr", ReadOnly;
    Setattr = "setattr", Once;
    Readlink = "readlink", ReadOnly;
    Mknod = "mknod", Once;
    Mkdir = "mkdir", Once;
    Unlink = "unlink", Once;
    Rmdir = "rmdir", Once;
    Symlink = "symlink", Once;
    Rename = "rename", Once;
    Link = "link", Once;
    Open = "open", ReadOnly;
    Create = "create", Once;
    Read = "read", ReadOnly;
    Write = "write", Once;
    Flush = "flush", Repeatable;
    Release = "release", Repeatable;
    Fsync = "fsync", Repeatable;
    Fallocate = "fallocate", Once;
    Lseek = "lseek", ReadOnly;
    Copy = "copy_file_range", Once;
    Getlk = "getlk", ReadOnly;
    Setlk = "setlk", Repeatable;
    Opendir = "opendir", ReadOnly;
    Readdir = "readdir", ReadOnly;
    Releasedir = "releasedir", Repeatable;
    Fsyncdir = "fsyncdir", Repeatable;
    Statfs = "statfs", ReadOnly;
    Setxattr = "setxattr", Once;
    Getxattr = "getxattr", ReadOnly;
    Listxattr = "listxattr", ReadOnly;
    Removexattr = "removexattr", Once;
    Ioctl = "ioctl", Once;
    Access = "access", ReadOnly;
}

/// The latency histograms by kind, and the pending requests.
#[derive(Debug)]
pub(crate) struct Stats {
    times: Vec<Histogram>,
    /// Held for one map operation. No other lock is taken under it.
    pending: Mutex<Pending>,
}

/// The deferred requests that have no reply yet.
#[derive(Debug, Default)]
struct Pending {
    next: u64,
    /// Each request with the ID of its calling thread.
    table: BTreeMap<u64, (RequestInfo, u32)>,
}

/// A request's entry in the table of pending requests.
#[derive(Debug)]
pub(crate) struct Deferred(u64);

/// A request that has no reply yet.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RequestInfo {
    pub(crate) kind: Kind,
    /// The file, or the parent directory of a name.
    pub(crate) ino: Ino,
    began: Instant,
    trace: Trace,
}

thread_local! {
    /// The request that this thread is handling.
    static CURRENT: Cell<Option<RequestInfo>> = const { Cell::new(None) };
}

impl Default for Stats {
    fn default() -> Stats {
        Stats { times: Kind::ALL.iter().map(|_| Histogram::new()).collect(), pending: Mutex::default() }
    }
}

impl Stats {
    /// Starts timing a request on this thread. The request's trace stays active until the returned guard is dropped.
    pub(crate) fn begin(&self, kind: Kind, ino: Ino) -> Entered {
        let trace = Trace::new();
        CURRENT.set(Some(RequestInfo { kind, ino, began: clock::now(), trace }));
        trace::enter(Some(trace))
    }

    /// Returns the request that this thread is handling.
    pub(crate) fn current() -> Option<RequestInfo> {
        CURRENT.get()
    }

    /// Ends this thread's request and records its latency, unless it was deferred.
    pub(crate) fn leave(&self) {
        if let Some(request) = CURRENT.take() {
            self.record(request);
        }
    }

    /// Defers this thread's request, whose caller is the thread `pid`. [`Stats::finish_deferred`] must follow the
    /// reply.
    pub(crate) fn defer(&self, pid: u32) -> Option<Deferred> {
        let waiting = CURRENT.take()?;
        let mut pending = self.pending.lock();
        pending.next += 1;
        let number = pending.next;
        pending.table.insert(number, (waiting, pid));
        Some(Deferred(number))
    }

    /// Records the reply to a deferred request.
    pub(crate) fn finish_deferred(&self, deferred: Deferred) {
        let entry = self.pending.lock().table.remove(&deferred.0);
        entry.into_iter().for_each(|(waiting, _)| self.record(waiting));
    }

    /// Returns each pending request with its age in microseconds and its calling thread.
    pub(crate) fn waiting(&self) -> Vec<(RequestInfo, u64, u32)> {
        let now = clock::now();
        let age = |began| u64::try_from(now.saturating_duration_since(began).as_micros()).unwrap_or(u64::MAX);
        let pending = self.pending.lock();
        pending.table.values().map(|(waiting, pid)| (*waiting, age(waiting.began), *pid)).collect()
    }

    /// Returns the pending requests in the form that `dfs ops` shows.
    pub(crate) fn flights(&self) -> Vec<Flight> {
        let flight = |(RequestInfo { kind, ino, trace, .. }, age_us, pid): (RequestInfo, u64, u32)| Flight {
            side: Side::Program,
            op: kind.label().to_owned(),
            ino: Some(ino),
            chunk: None,
            peer: format!("process {pid} {}", dfs_proto::words::printable(&procfs::name(pid)))
                .trim_end()
                .to_owned(),
            request: Some(trace.to_string()),
            age_us,
            ended_ms: None,
        };
        self.waiting().into_iter().map(flight).collect()
    }

    fn record(&self, waiting: RequestInfo) {
        let took = clock::now().saturating_duration_since(waiting.began);
        self.times[waiting.kind as usize].took_us(u64::try_from(took.as_micros()).unwrap_or(u64::MAX));
    }

    /// Returns the histograms of the kinds that have completed at least once.
    pub(crate) fn seen(&self) -> impl Iterator<Item = (Kind, &Histogram)> {
        Kind::ALL.iter().copied().zip(&self.times).filter(|(_, times)| times.count() > 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seen(stats: &Stats) -> Vec<(Kind, u64)> {
        stats.seen().map(|(kind, times)| (kind, times.count())).collect()
    }

    #[test]
    fn immediate_and_deferred_requests_are_counted_once() {
        let stats = Stats::default();
        drop(stats.begin(Kind::Read, Ino(5)));
        stats.leave();
        assert_eq!(seen(&stats), [(Kind::Read, 1)]);
        drop(stats.begin(Kind::Write, Ino(5)));
        let deferred = stats.defer(7).unwrap();
        stats.leave();
        let (waiting, _, pid) = stats.waiting()[0];
        assert_eq!((waiting.kind, pid), (Kind::Write, 7));
        assert_eq!(seen(&stats), [(Kind::Read, 1)]);
        stats.finish_deferred(deferred);
        assert!(stats.waiting().is_empty());
        assert_eq!(seen(&stats), [(Kind::Read, 1), (Kind::Write, 1)]);
    }
}
