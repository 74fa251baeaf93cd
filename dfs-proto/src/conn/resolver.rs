//! Remembers the addresses of every host name that this process has resolved, so that it outlasts an outage of the name service.
//!
//! A working connection costs no lookup. Each dial resolves the name again, on one thread for all callers. If the name service
//! fails or is slow, the last known addresses stay in use.

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, timeout_at};

use crate::conn::endpoint::race;
use crate::conn::{Conn, DialError, Endpoint, PeerAddr, Pool, port};

/// Minimum time between two lookups of one name, and the same for [`prefetch`].
const LOOKUP_INTERVAL: Duration = Duration::from_millis(500);
const PREFETCH_INTERVAL: Duration = Duration::from_mins(1);
/// Deadline of one lookup. It leaves glibc time to skip two dead name servers, at 5 s each.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a request to a chunk server waits for a lookup if no address is known.
const FIRST_LOOKUP_WAIT: Duration = Duration::from_secs(2);
/// How long a lookup may take before callers try the previous addresses.
const REFRESH_WAIT: Duration = Duration::from_millis(250);

/// One entry for each configured or advertised address.
static ENTRIES: LazyLock<Mutex<HashMap<String, Arc<Entry>>>> = LazyLock::new(Mutex::default);

/// Notified after each lookup.
static CHANGED: Notify = Notify::const_new();

/// The last known addresses of each `HOST:PORT`.
pub type Known = BTreeMap<String, Vec<SocketAddr>>;

struct Entry {
    endpoint: Endpoint,
    state: watch::Sender<State>,
}

#[derive(Default)]
struct State {
    /// The result of the last successful lookup.
    addrs: Vec<SocketAddr>,
    /// Set if the last lookup has failed.
    failure: Option<String>,
    started: Option<Instant>,
    in_flight: bool,
}

/// Returns an open connection to a chunk server without resolving or dialling.
#[must_use]
pub fn live(pool: &Pool, advertised: &str) -> Option<Conn> {
    entry(advertised).ok()?.live(pool)
}

/// Returns an open connection to a chunk server, or resolves its name and dials all its addresses.
pub async fn get(pool: &Pool, advertised: &str) -> Result<Conn, DialError> {
    let entry = entry(advertised)?;
    if let Some(conn) = entry.live(pool) {
        return Ok(conn);
    }
    // Boxed, to keep the future of every RPC small.
    Box::pin(async {
        race(entry.resolve(FIRST_LOOKUP_WAIT).await?, |addr| async move { pool.get(&addr).await }).await
    })
    .await
}

/// Resolves `advertised` again in the background. Call this when an RPC fails on an open connection, because
/// another server may have taken over the address.
pub fn refresh(advertised: &str) {
    if let Ok(entry) = entry(advertised) {
        entry.refresh();
    }
}

/// Resolves the names of peers in the background, because the name service may be down when they are first needed.
pub fn prefetch<'a>(advertised: impl IntoIterator<Item = &'a str>) {
    let entries = advertised.into_iter().filter_map(|text| entry(text).ok());
    let due: Vec<_> =
        entries.filter(|entry| entry.is_due(&entry.state.borrow(), PREFETCH_INTERVAL)).collect();
    if due.is_empty() {
        return;
    }
    tokio::spawn(async move {
        for entry in due {
            if let Err(error) = entry.resolve(LOOKUP_TIMEOUT).await {
                log::warn!("a peer is unreachable: {error}; check its --advertise option");
            }
        }
    });
}

/// Returns what a later process can [`assume`].
#[must_use]
pub fn known() -> Known {
    let of = |(name, entry): (&String, &Arc<Entry>)| (name.clone(), entry.state.borrow().addrs.clone());
    ENTRIES.lock().iter().map(of).filter(|(_, addrs)| !addrs.is_empty()).collect()
}

/// Waits until the result of [`known`] differs from `before`, and returns it.
pub async fn changed(before: &Known) -> Known {
    loop {
        // Created first, so that it misses no later change.
        let notified = CHANGED.notified();
        let now = known();
        if now != *before {
            return now;
        }
        notified.await;
    }
}

/// Uses these addresses until their names can be resolved.
pub fn assume(known: Known) {
    for (name, addrs) in known {
        if let Ok(entry) = entry(&name) {
            entry.state.send_modify(|state| state.addrs = addrs);
        }
    }
}

pub(super) async fn resolve(name: &Endpoint) -> Result<Vec<PeerAddr>, DialError> {
    entry(&name.to_string())?.resolve(LOOKUP_TIMEOUT).await
}

/// Records the result of a lookup. Replaces a failure with the last known addresses, if there are any.
pub(super) fn record(name: &Endpoint, mut found: io::Result<Vec<SocketAddr>>) -> io::Result<Vec<SocketAddr>> {
    entry(&name.to_string()).map_err(io::Error::other)?.state.send_modify(|state| {
        let failed_before =
            std::mem::replace(&mut state.failure, found.as_ref().err().map(ToString::to_string));
        match &found {
            Ok(addrs) => state.addrs.clone_from(addrs),
            Err(_) if state.addrs.is_empty() => {}
            Err(error) => {
                if failed_before.is_none() {
                    log::warn!("{error}; using its last known addresses");
                }
                found = Ok(state.addrs.clone());
            }
        }
    });
    CHANGED.notify_waiters();
    found
}

fn entry(text: &str) -> Result<Arc<Entry>, DialError> {
    let mut entries = ENTRIES.lock();
    if let Some(entry) = entries.get(text) {
        return Ok(Arc::clone(entry));
    }
    let endpoint = Endpoint::parse(text, port::CHUNK_SERVER);
    let endpoint = endpoint.map_err(|error| DialError::Lookup(error.to_string()))?;
    // Another spelling of the address shares its entry.
    let entry = entries.entry(endpoint.to_string());
    let entry = Arc::clone(entry.or_insert_with(|| Arc::new(Entry { endpoint, state: Default::default() })));
    entries.insert(text.to_owned(), Arc::clone(&entry));
    Ok(entry)
}

impl Entry {
    fn live(&self, pool: &Pool) -> Option<Conn> {
        match &self.endpoint {
            Endpoint::Literal(addr) => pool.live(addr),
            Endpoint::Name(..) => {
                self.state.borrow().addrs.iter().find_map(|addr| pool.live(&PeerAddr::Tcp(*addr)))
            }
        }
    }

    /// Waits up to `limit` if no address is known. A lookup that takes longer serves the caller's next attempt.
    async fn resolve(self: &Arc<Self>, limit: Duration) -> Result<Vec<PeerAddr>, DialError> {
        if let Endpoint::Literal(addr) = &self.endpoint {
            return Ok(vec![addr.clone()]);
        }
        self.refresh();
        let mut state = self.state.subscribe();
        let until = match &*state.borrow() {
            State { addrs, started: Some(started), .. } if !addrs.is_empty() => *started + REFRESH_WAIT,
            _ => Instant::now() + limit,
        };
        drop(timeout_at(until, state.wait_for(|state| !state.in_flight)).await);
        let State { addrs, failure, .. } = &*state.borrow();
        if addrs.is_empty() {
            let silent = || format!("cannot resolve {}: the name service has not replied", self.endpoint);
            return Err(DialError::Lookup(failure.clone().unwrap_or_else(silent)));
        }
        Ok(addrs.iter().copied().map(PeerAddr::Tcp).collect())
    }

    fn is_due(&self, state: &State, interval: Duration) -> bool {
        matches!(self.endpoint, Endpoint::Name(..)) && state.started.is_none_or(|at| at.elapsed() >= interval)
    }

    fn refresh(self: &Arc<Self>) {
        let begin = |state: &mut State| {
            let is_due = self.is_due(state, if state.in_flight { LOOKUP_TIMEOUT } else { LOOKUP_INTERVAL });
            if is_due {
                (state.in_flight, state.started) = (true, Some(Instant::now()));
            }
            is_due
        };
        if self.state.send_if_modified(begin) {
            let entry = Arc::clone(self);
            tokio::task::spawn_blocking(move || {
                drop(entry.endpoint.socket_addrs());
                entry.state.send_modify(|state| state.in_flight = false);
            });
        }
    }
}
