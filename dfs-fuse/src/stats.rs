//! How long the kernel waits for each kind of request.
//!
//! A request's time begins on the thread that read it. Most are answered before that thread returns; one that is not
//! takes its beginning along ([`Waiting`]), and ends where it is answered. Two looks at the clock a request. What waits
//! is in a table meanwhile, for `dfs ops`. Each has a number, under which it can be followed over the daemons.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use dfs_admin::Histogram;
use dfs_proto::admin::{Flight, Side};
use dfs_proto::ids::Ino;
use dfs_proto::trace::{self, Entered, Trace};

use crate::{clock, procfs};

macro_rules! kinds {
    ($($name:ident = $label:literal,)*) => {
        /// What the kernel asks.
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        pub(crate) enum Kind {
            $($name,)*
        }

        impl Kind {
            pub(crate) const ALL: &'static [Kind] = &[$(Kind::$name),*];

            /// As labels name it.
            pub(crate) fn label(self) -> &'static str {
                match self {
                    $(Kind::$name => $label,)*
                }
            }
        }
    };
}

kinds! {
    Lookup = "lookup",
    Forget = "forget",
    Getattr = "getattr",
    Setattr = "setattr",
    Readlink = "readlink",
    Mknod = "mknod",
    Mkdir = "mkdir",
    Unlink = "unlink",
    Rmdir = "rmdir",
    Symlink = "symlink",
    Rename = "rename",
    Link = "link",
    Open = "open",
    Create = "create",
    Read = "read",
    Write = "write",
    Flush = "flush",
    Release = "release",
    Fsync = "fsync",
    Fallocate = "fallocate",
    Lseek = "lseek",
    Copy = "copy_file_range",
    Getlk = "getlk",
    Setlk = "setlk",
    Opendir = "opendir",
    Readdir = "readdir",
    Releasedir = "releasedir",
    Fsyncdir = "fsyncdir",
    Statfs = "statfs",
    Setxattr = "setxattr",
    Getxattr = "getxattr",
    Listxattr = "listxattr",
    Removexattr = "removexattr",
    Ioctl = "ioctl",
    Access = "access",
}

/// All times, by kind.
#[derive(Debug)]
pub(crate) struct Stats {
    times: Vec<Histogram>,
    /// Held for one look at a map. No other lock is taken under it.
    waits: Mutex<Waits>,
}

/// Requests that are not answered.
#[derive(Debug, Default)]
struct Waits {
    next: u64,
    /// With the thread that waits.
    table: BTreeMap<u64, (Waiting, u32)>,
}

/// A request's place among those that wait.
#[derive(Debug)]
pub(crate) struct Place {
    waiting: Waiting,
    number: u64,
}

/// A request that the thread which read it has not answered.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Waiting {
    pub(crate) kind: Kind,
    /// The file, or the directory that a name is in.
    pub(crate) ino: Ino,
    began: Instant,
    trace: Trace,
}

thread_local! {
    /// The request that this thread is at.
    static AT: Cell<Option<Waiting>> = const { Cell::new(None) };
}

impl Default for Stats {
    fn default() -> Stats {
        Stats { times: Kind::ALL.iter().map(|_| Histogram::new()).collect(), waits: Mutex::default() }
    }
}

impl Stats {
    /// A request is taken up by this thread, which works for it until what is returned is dropped.
    pub(crate) fn begin(&self, kind: Kind, ino: Ino) -> Entered {
        let trace = Trace::new();
        AT.set(Some(Waiting { kind, ino, began: clock::now(), trace }));
        trace::enter(Some(trace))
    }

    /// What this thread is at.
    pub(crate) fn at() -> Option<Waiting> {
        AT.get()
    }

    /// The thread is done with it: it is answered, unless somebody took it along.
    pub(crate) fn leave(&self) {
        if let Some(answered) = AT.take() {
            self.answered(answered);
        }
    }

    fn waits(&self) -> MutexGuard<'_, Waits> {
        self.waits.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// It is not answered on this thread: whoever answers it, for the thread `pid`, says so.
    pub(crate) fn take_along(&self, pid: u32) -> Option<Place> {
        let waiting = AT.take()?;
        let mut waits = self.waits();
        waits.next += 1;
        let number = waits.next;
        waits.table.insert(number, (waiting, pid));
        Some(Place { waiting, number })
    }

    /// What was taken along is answered.
    pub(crate) fn late_answer(&self, place: Place) {
        self.waits().table.remove(&place.number);
        self.answered(place.waiting);
    }

    /// What programs wait for: which call of which thread, and since how many microseconds.
    pub(crate) fn waiting(&self) -> Vec<(Waiting, u64, u32)> {
        let now = clock::now();
        let age = |began| u64::try_from(now.saturating_duration_since(began).as_micros()).unwrap_or(u64::MAX);
        let waits = self.waits();
        waits.table.values().map(|(waiting, pid)| (*waiting, age(waiting.began), *pid)).collect()
    }

    /// The same, as `dfs ops` shows it.
    pub(crate) fn flights(&self) -> Vec<Flight> {
        let flight = |(Waiting { kind, ino, trace, .. }, age_us, pid): (Waiting, u64, u32)| Flight {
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

    fn answered(&self, waiting: Waiting) {
        let took = clock::now().saturating_duration_since(waiting.began);
        if let Some(times) = self.times.get(waiting.kind as usize) {
            times.took_us(u64::try_from(took.as_micros()).unwrap_or(u64::MAX));
        }
    }

    /// Those kinds that were ever answered.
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
    fn each_request_counts_once_wherever_it_is_answered() {
        let stats = Stats::default();
        drop(stats.begin(Kind::Read, Ino(5)));
        stats.leave();
        assert_eq!(seen(&stats), [(Kind::Read, 1)]);
        drop(stats.begin(Kind::Write, Ino(5)));
        let place = stats.take_along(7).unwrap();
        stats.leave();
        let (waiting, _, pid) = stats.waiting()[0];
        assert_eq!((waiting.kind, pid), (Kind::Write, 7));
        assert_eq!(seen(&stats), [(Kind::Read, 1)]);
        stats.late_answer(place);
        assert!(stats.waiting().is_empty());
        assert_eq!(seen(&stats), [(Kind::Read, 1), (Kind::Write, 1)]);
    }
}
