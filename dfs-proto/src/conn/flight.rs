//! Tracks the requests in flight on this process's connections, both served and sent. The reader task replies to
//! [`InFlight`] itself, so a daemon whose handler hangs can still report the stuck requests.
//!
//! Recent slow requests are remembered too. Tracking costs each request two clock reads and a slot in a per-connection
//! table.

use std::collections::VecDeque;
use std::sync::{OnceLock, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::{Inner, PeerAddr, PeerInfo, PeerSaid};
use crate::admin::{Flight, Flights, InFlight, Side};
use crate::ids::{ChunkId, Ino};
use crate::request::{Op, columns};
use crate::trace::Trace;

/// The duration from which a request counts as slow. A read may stall this long when a server dies.
const SLOW: Duration = Duration::from_secs(1);
/// The number of recent slow requests that are remembered.
const RECENT_SLOW_MAX: usize = 64;
/// The most entries in each list of a reply, regardless of the request.
const REPORT_MAX: usize = 1000;

/// All connections of this process. Locked only to register a connection or to build a report, and never with another
/// lock.
static CONNS: Mutex<Vec<Weak<Inner>>> = Mutex::new(Vec::new());
/// The most recent slow requests, with the times at which they ended. Never locked together with another lock.
static RECENT_SLOW: Mutex<VecDeque<(Flight, Instant)>> = Mutex::new(VecDeque::new());
/// An additional source of requests in flight; see [`tell_more`].
static EXTRA_SOURCE: OnceLock<Box<dyn Fn() -> Vec<Flight> + Send + Sync>> = OnceLock::new();

/// The inode and chunk of a request, as far as its first bytes show them.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
struct Subject {
    ino: Option<Ino>,
    chunk: Option<ChunkId>,
}

impl Subject {
    fn of(op: Op, meta: &[u8]) -> Subject {
        match op.row().subject {
            // A capability and a FORWARD's metadata both start with the chunk, the session and the inode.
            columns::Subject::Chunk => {
                let word = |at: usize| {
                    let bytes = meta.get(at..at + 8)?;
                    Some(u64::from_le_bytes(bytes.try_into().ok()?))
                };
                Subject { chunk: word(0).map(ChunkId), ino: word(16).map(Ino) }
            }
            columns::Subject::Inode => Subject { ino: first_number(meta).map(Ino), chunk: None },
            columns::Subject::No => Subject::default(),
        }
    }
}

/// Returns the first field of a MessagePack map with named fields, if it is an unsigned number.
fn first_number(meta: &[u8]) -> Option<u64> {
    let [0x81..=0x8f, name @ 0xa0..=0xbf, rest @ ..] = meta else { return None };
    let mut value = rest.get(usize::from(name & 0x1f)..)?;
    let is_unsigned = matches!(value.first()?, 0..=0x7f | 0xcc..=0xcf);
    if is_unsigned { rmp::decode::read_int(&mut value).ok() } else { None }
}

/// Returns whether the operation lists requests in flight. It is then left out, because it would always list itself.
fn is_introspection(op: Op) -> bool {
    matches!(op, Op::InFlight | Op::Ops)
}

/// A request in flight.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Entry {
    pub(crate) op: Op,
    subject: Subject,
    pub(crate) began: Instant,
    trace: Option<Trace>,
}

impl Entry {
    pub(crate) fn new(op: Op, meta: &[u8], began: Instant, trace: Option<Trace>) -> Entry {
        Entry { op, subject: Subject::of(op, meta), began, trace }
    }

    fn flight(&self, side: Side, peer: &PeerInfo, age: Duration) -> Flight {
        Flight {
            side,
            op: format!("{:?}", self.op),
            ino: self.subject.ino,
            chunk: self.subject.chunk,
            peer: name_of(peer),
            request: self.trace.map(|trace| trace.to_string()),
            age_us: u64::try_from(age.as_micros()).unwrap_or(u64::MAX),
            ended_ms: None,
        }
    }

    /// Records the completed request if it was slow.
    pub(crate) fn complete(&self, side: Side, peer: &PeerInfo) {
        let now = Instant::now();
        let took = now.saturating_duration_since(self.began);
        if took < SLOW || is_introspection(self.op) {
            return;
        }
        let flight = self.flight(side, peer, took);
        let mut recent = RECENT_SLOW.lock();
        if recent.len() >= RECENT_SLOW_MAX {
            recent.pop_front();
        }
        recent.push_back((flight, now));
    }
}

/// Requests of one peer that are being served.
#[derive(Debug, Default)]
pub(crate) struct Serving {
    /// Held only for a few loads and stores. No other lock is taken under it.
    table: Mutex<Table>,
}

#[derive(Debug, Default)]
struct Table {
    slots: Vec<Option<Entry>>,
    free: Vec<usize>,
}

impl Serving {
    pub(crate) fn begin(&self, entry: Entry) -> usize {
        let mut table = self.table.lock();
        if let Some(at) = table.free.pop() {
            table.slots[at] = Some(entry);
            return at;
        }
        table.slots.push(Some(entry));
        table.slots.len() - 1
    }

    pub(crate) fn end(&self, at: usize) -> Option<Entry> {
        let mut table = self.table.lock();
        let entry = table.slots.get_mut(at)?.take()?;
        table.free.push(at);
        Some(entry)
    }

    fn entries(&self) -> Vec<Entry> {
        self.table.lock().slots.iter().flatten().copied().collect()
    }
}

/// Registers a new connection.
pub(crate) fn register(inner: Weak<Inner>) {
    let mut conns = CONNS.lock();
    if conns.len() == conns.capacity() {
        conns.retain(|conn| conn.strong_count() > 0);
    }
    conns.push(inner);
}

/// Registers an additional source of requests for [`in_flight`] to report. Only the first call has an effect.
pub fn tell_more(more: impl Fn() -> Vec<Flight> + Send + Sync + 'static) {
    drop(EXTRA_SOURCE.set(Box::new(more)));
}

/// Returns this process's requests in flight that have the minimum age, oldest first, and its recent slow requests.
#[must_use]
pub fn in_flight(request: &InFlight) -> Flights {
    let most = usize::try_from(request.most).unwrap_or(REPORT_MAX).min(REPORT_MAX);
    let conns: Vec<_> = CONNS.lock().iter().filter_map(Weak::upgrade).collect();
    let now = Instant::now();
    let mut flights = EXTRA_SOURCE.get().map_or_else(Vec::new, |more| more());
    for inner in conns {
        let age = |entry: &Entry| now.saturating_duration_since(entry.began);
        for (side, entries) in
            [(Side::Serves, inner.serving_now.entries()), (Side::Calls, inner.calls.entries())]
        {
            let listed = entries.iter().filter(|entry| !is_introspection(entry.op));
            flights.extend(listed.map(|entry| entry.flight(side, &inner.peer, age(entry))));
        }
    }
    flights.retain(|flight| flight.age_us >= request.min_us);
    flights.sort_by_key(|flight| std::cmp::Reverse(flight.age_us));
    let count = u64::try_from(flights.len()).unwrap_or(u64::MAX);
    flights.truncate(most);
    let ended_ms =
        |at: Instant| u64::try_from(now.saturating_duration_since(at).as_millis()).unwrap_or(u64::MAX);
    let ended = |(flight, at): &(Flight, Instant)| Flight { ended_ms: Some(ended_ms(*at)), ..flight.clone() };
    let slow = RECENT_SLOW.lock().iter().rev().take(most).map(ended).collect();
    Flights { count, flights, slow }
}

/// Formats a peer for display.
fn name_of(peer: &PeerInfo) -> String {
    let PeerInfo { addr, said, .. } = peer;
    let name = match said {
        PeerSaid::Hello(hello) => format!("{} {}", hello.role.word(), hello.name),
        // A listener does not announce its role.
        PeerSaid::Welcome(welcome) => welcome.name.clone(),
    };
    match addr {
        // A peer that dials a Unix socket has no address of its own.
        PeerAddr::Unix(path) if path.as_os_str().is_empty() => name,
        addr => format!("{name} {addr}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::frame::Outgoing;
    use crate::meta::{Getattr, MapRead};
    use crate::units::ChunkIndex;

    #[test]
    fn inode_is_parsed_from_first_field() {
        for ino in [1, 127, 128, 255, 256, 70_000, u64::MAX] {
            let out = Outgoing::request(&Getattr { ino: Ino(ino) }).unwrap();
            assert_eq!(Subject::of(out.op, &out.meta).ino, Some(Ino(ino)));
            let out =
                Outgoing::request(&MapRead { ino: Ino(ino), first: ChunkIndex(3), count: 1, follow: None })
                    .unwrap();
            assert_eq!(Subject::of(out.op, &out.meta).ino, Some(Ino(ino)));
        }
        assert_eq!(first_number(b""), None);
        assert_eq!(first_number(&[0x81]), None);
        assert_eq!(first_number(&[0x81, 0xa1]), None);
        assert_eq!(first_number(&[0x81, 0xa1, b'i', 0xcf, 1, 2]), None);
        assert_eq!(first_number(&[0x81, 0xa1, b'i', 0xa1, b'x']), None);
        assert_eq!(Subject::of(Op::Read, &[1, 2, 3]), Subject::default());
    }

    #[test]
    fn freed_slots_are_reused() {
        let serving = Serving::default();
        let entry = Entry::new(Op::Ping, b"", Instant::now(), None);
        let (a, b) = (serving.begin(entry), serving.begin(entry));
        assert!(serving.end(a).is_some());
        assert!(serving.end(a).is_none());
        assert_eq!(serving.begin(entry), a);
        assert_eq!(serving.entries().len(), 2);
        assert!(serving.end(b).is_some());
    }
}
