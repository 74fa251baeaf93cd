//! One search for the leader: resolves and dials all addresses concurrently, and follows the members that masters name.
//!
//! A caller that does not know its cluster yet gives each address a head start over the next. If a list mixes clusters by
//! mistake, its order then decides, and not a race.

use std::collections::VecDeque;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::time::{Instant, timeout, timeout_at};

use super::probe::Probe;
use super::standby::Standby;
use super::{LeaderDial, endpoint_of};
use crate::conn::endpoint::is_rejection;
use crate::conn::{ConnError, DialError, Endpoint, PeerAddr};
use crate::group::GroupView;

const HEAD_START: Duration = Duration::from_millis(250);

/// The completion of one concurrent step.
enum Step {
    Resolved(Result<Vec<PeerAddr>, DialError>),
    /// The master was reached, or its view has changed.
    Viewed(PeerAddr, Box<Probe>),
    Failed(PeerAddr, ConnError),
}

struct Search {
    dial: LeaderDial,
    idle: Vec<Probe>,
    steps: FuturesUnordered<BoxFuture<'static, Step>>,
    /// Addresses whose turn has not come.
    waiting: VecDeque<Endpoint>,
    resolved: Vec<Endpoint>,
    /// Addresses that are being dialled or are connected.
    active: Vec<PeerAddr>,
    failure: DialError,
    /// The last master that responded without leading, and when the wait for an election ends.
    follower: Option<(PeerAddr, GroupView, Instant)>,
}

/// Returns the connection of the first master that serves. Uses the connections in `idle` instead of dialling their
/// addresses, and leaves those to the followers in `standby`.
pub(super) async fn find_leader(
    endpoints: Vec<Endpoint>,
    dial: &LeaderDial,
    idle: Vec<Probe>,
    standby: &Standby,
) -> Result<Probe, DialError> {
    let mut search = Search {
        dial: dial.clone(),
        idle,
        steps: FuturesUnordered::new(),
        waiting: endpoints.into(),
        resolved: Vec::new(),
        active: Vec::new(),
        failure: DialError::Lookup("no master address was given".to_owned()),
        follower: None,
    };
    loop {
        search.start_waiting();
        let step = match &search.follower {
            None if !search.waiting.is_empty() => match timeout(HEAD_START, search.steps.next()).await {
                Ok(step) => step,
                Err(_elapsed) => {
                    search.start_next();
                    continue;
                }
            },
            Some((.., until)) => timeout_at(*until, search.steps.next()).await.ok().flatten(),
            None => search.steps.next().await,
        };
        match step {
            Some(Step::Resolved(Ok(addrs))) => addrs.into_iter().for_each(|addr| search.connect(addr)),
            Some(Step::Resolved(Err(error))) => search.note_failure(error),
            Some(Step::Failed(addr, error)) => {
                search.active.retain(|active| *active != addr);
                search.note_failure(error.into());
            }
            Some(Step::Viewed(addr, mut probe)) => match probe.view() {
                Some(view) if !view.serving => {
                    standby.insert(&probe);
                    search.watch(addr, probe, view);
                }
                Some(_) | None => {
                    standby.remove(probe.master());
                    return Ok(*probe);
                }
            },
            None => return Err(search.into_error()),
        }
    }
}

impl Search {
    /// Starts all waiting addresses once the cluster is known, and otherwise the next one if no attempt is left.
    fn start_waiting(&mut self) {
        while !self.waiting.is_empty() && (self.dial.hello.cluster.is_some() || self.steps.is_empty()) {
            self.start_next();
        }
    }

    fn start_next(&mut self) {
        if let Some(endpoint) = self.waiting.pop_front() {
            self.resolve(endpoint, false);
        }
    }

    fn resolve(&mut self, endpoint: Endpoint, again: bool) {
        let is_new = !self.resolved.contains(&endpoint);
        if is_new {
            self.resolved.push(endpoint.clone());
        }
        if is_new || again {
            self.steps.push(Box::pin(async move { Step::Resolved(endpoint.resolve().await) }));
        }
    }

    fn connect(&mut self, addr: PeerAddr) {
        if self.active.contains(&addr) {
            return;
        }
        self.active.push(addr.clone());
        let dial = self.dial.clone();
        let idle = self.idle.extract_if(.., |probe| *probe.addr() == addr).next();
        self.steps.push(Box::pin(async move {
            if let Some(idle) = idle
                && let Some(probe) = idle.reuse(&dial).await
            {
                return Step::Viewed(addr, Box::new(probe));
            }
            match Probe::connect(addr.clone(), dial).await {
                Ok(probe) => Step::Viewed(addr, Box::new(probe)),
                Err(error) => Step::Failed(addr, error),
            }
        }));
    }

    /// Dials the members that a master names, and waits for its next view.
    fn watch(&mut self, addr: PeerAddr, mut probe: Box<Probe>, view: GroupView) {
        // A listed address may belong to another cluster by now.
        self.dial.hello.cluster.get_or_insert(probe.welcome().cluster);
        for master in view.masters.iter().filter(|master| master.id != view.me) {
            if let Some(endpoint) = endpoint_of(&master.address) {
                // The leader may have been down at the first attempt.
                self.resolve(endpoint, view.leader == Some(master.id));
            }
        }
        let until =
            self.follower.take().map_or_else(|| Instant::now() + self.dial.limit, |(.., until)| until);
        self.follower = Some((addr.clone(), view, until));
        self.steps.push(Box::pin(async move {
            match probe.changed().await {
                Some(_) => Step::Viewed(addr, probe),
                None => Step::Failed(addr.clone(), ConnError::Closed { addr }),
            }
        }));
    }

    fn note_failure(&mut self, error: DialError) {
        if !is_rejection(&self.failure) {
            self.failure = error;
        }
    }

    fn into_error(self) -> DialError {
        let Some((addr, view, _)) = self.follower.filter(|_| !self.steps.is_empty()) else {
            return self.failure;
        };
        let leader =
            view.masters.iter().find(|master| view.leader == Some(master.id) && master.id != view.me);
        DialError::NoLeader(match leader {
            Some(leader) => {
                format!(
                    "the master at {addr} names {} as the leader, but that address does not respond",
                    leader.address
                )
            }
            None => format!(
                "the master at {addr} knows no leader: a majority of the masters must be running and able to reach each \
                 other; see `dfs master list`"
            ),
        })
    }
}
