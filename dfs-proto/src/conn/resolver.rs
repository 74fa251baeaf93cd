//! Maps the advertised addresses of chunk servers to pooled connections.
//!
//! A working connection costs no lookup. After a failure the name is resolved again, by one background task for all
//! callers. If the name service fails or is slow, the last known addresses stay in use.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use crate::conn::endpoint::race;
use crate::conn::{Conn, DialError, Endpoint, PeerAddr, Pool, port};

/// Minimum time between two lookups of one name.
const LOOKUP_INTERVAL: Duration = Duration::from_millis(500);
/// How long a caller waits for a lookup if no address is known.
const FIRST_LOOKUP_WAIT: Duration = Duration::from_secs(2);
/// How long a caller waits for a lookup before it tries the previous addresses.
const REFRESH_WAIT: Duration = Duration::from_millis(250);

/// The lookup cache in front of a [`Pool`]. It has one entry per advertised address.
#[derive(Debug, Default)]
pub struct Resolver {
    entries: Mutex<HashMap<String, Arc<Entry>>>,
}

#[derive(Debug)]
struct Entry {
    endpoint: Endpoint,
    state: watch::Sender<State>,
}

#[derive(Debug)]
struct State {
    /// The last successful lookup, or the last error if none has succeeded.
    addrs: Result<Vec<PeerAddr>, DialError>,
    in_flight: bool,
    finished: Option<Instant>,
}

impl Resolver {
    /// Returns an open connection to `advertised` without resolving or dialling.
    #[must_use]
    pub fn live(&self, pool: &Pool, advertised: &str) -> Option<Conn> {
        self.entry(advertised).ok()?.live(pool)
    }

    /// Returns an open connection to `advertised`, or resolves it and dials all its addresses.
    pub async fn get(&self, pool: &Pool, advertised: &str) -> Result<Conn, DialError> {
        let entry = self.entry(advertised)?;
        match entry.live(pool) {
            Some(conn) => Ok(conn),
            // Boxed, to keep the future of every RPC small.
            None => Box::pin(entry.dial(pool)).await,
        }
    }

    /// Resolves `advertised` again in the background. Call this when an RPC fails on an open connection, because
    /// another server may have taken over the address.
    pub fn refresh(&self, advertised: &str) {
        if let Ok(entry) = self.entry(advertised) {
            entry.refresh();
        }
    }

    fn entry(&self, advertised: &str) -> Result<Arc<Entry>, DialError> {
        let mut entries = self.entries.lock();
        if let Some(entry) = entries.get(advertised) {
            return Ok(Arc::clone(entry));
        }
        let endpoint = Endpoint::parse(advertised, port::CHUNK_SERVER);
        let endpoint = endpoint.map_err(|error| DialError::Lookup(error.to_string()))?;
        let addrs = match &endpoint {
            Endpoint::Literal(addr) => Ok(vec![addr.clone()]),
            Endpoint::Name(..) => Err(endpoint.lookup_timed_out()),
        };
        let state = watch::Sender::new(State { addrs, in_flight: false, finished: None });
        let entry = Arc::new(Entry { endpoint, state });
        entries.insert(advertised.to_owned(), Arc::clone(&entry));
        Ok(entry)
    }
}

impl Entry {
    fn live(&self, pool: &Pool) -> Option<Conn> {
        self.state.borrow().addrs.iter().flatten().find_map(|addr| pool.live(addr))
    }

    async fn dial(self: Arc<Self>, pool: &Pool) -> Result<Conn, DialError> {
        Arc::clone(&self).refresh();
        let mut state = self.state.subscribe();
        let wait = if state.borrow().addrs.is_ok() { REFRESH_WAIT } else { FIRST_LOOKUP_WAIT };
        // A lookup that takes longer serves the caller's next attempt.
        drop(timeout(wait, state.wait_for(|state| !state.in_flight)).await);
        let addrs = state.borrow().addrs.clone()?;
        race(addrs, |addr| async move { pool.get(&addr).await }).await
    }

    fn refresh(self: Arc<Self>) {
        let begin = |state: &mut State| {
            let due = !state.in_flight && state.finished.is_none_or(|at| at.elapsed() >= LOOKUP_INTERVAL);
            state.in_flight |= due;
            due
        };
        if matches!(self.endpoint, Endpoint::Literal(_)) || !self.state.send_if_modified(begin) {
            return;
        }
        tokio::spawn(async move {
            let found = self.endpoint.resolve().await;
            self.state.send_modify(|state| {
                if let (Err(error), None) = (&found, state.finished) {
                    log::warn!("a chunk server is unreachable: {error}; check its --advertise option");
                }
                if found.is_ok() || state.addrs.is_err() {
                    state.addrs = found;
                }
                (state.in_flight, state.finished) = (false, Some(Instant::now()));
            });
        });
    }
}
