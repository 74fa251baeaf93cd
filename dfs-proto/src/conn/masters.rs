//! Connects to the leader of a group of masters.
//!
//! All known addresses are dialled at once, and followers name further members. A long-lived connection also keeps an
//! idle connection to each follower, and closes when one of them reports a newer leader. A frozen or partitioned leader
//! is thus abandoned as soon as it is replaced, without waiting for a timeout.

mod probe;
mod renewal;
mod search;
mod standby;

use std::fmt;
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::sync::watch;

use self::probe::Probe;
use self::standby::{LatestStandby, Standby};
use crate::conn::{
    BadEndpoint, CallsOnly, Configured, Conn, DialError, Endpoint, Handler, Hello, Role, Welcome, port,
};
use crate::group::{GroupView, MasterAddr};
use crate::ids::{NodeId, Term};
use crate::security::Authn;

/// The pause before a follower is dialled again. Each failure adds as much, and a random share spreads the machines' attempts.
const REDIAL: Duration = Duration::from_millis(500);
const REDIAL_MAX: Duration = Duration::from_secs(4);
/// How long the connections to the followers wait for the next search.
const STANDBY_LINGER: Duration = Duration::from_secs(2);

/// The addresses of one or more masters, as an operator writes them: separated by commas.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MasterList(Vec<Endpoint>);

impl MasterList {
    /// Parses the list without resolving it. A Unix socket path may contain commas only if it is the whole text.
    pub fn parse(text: &str) -> Result<MasterList, BadEndpoint> {
        match Endpoint::parse(text, port::MASTER) {
            Ok(only) if !text.contains(",unix:") => Ok(MasterList(vec![only])),
            _ => MasterList::of(text.split(',')),
        }
    }

    /// Parses each address.
    pub fn of<'a>(addresses: impl IntoIterator<Item = &'a str>) -> Result<MasterList, BadEndpoint> {
        let parsed = addresses.into_iter().map(|text| Endpoint::parse(text, port::MASTER));
        parsed.collect::<Result<_, _>>().map(MasterList)
    }

    #[must_use]
    pub fn endpoints(&self) -> &[Endpoint] {
        &self.0
    }
}

impl From<Endpoint> for MasterList {
    fn from(only: Endpoint) -> MasterList {
        MasterList(vec![only])
    }
}

impl fmt::Display for MasterList {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.iter().map(Endpoint::to_string).collect::<Vec<_>>().join(","))
    }
}

/// How to connect to the leader.
#[derive(Clone, Debug)]
pub struct LeaderDial {
    pub hello: Hello,
    /// Serves the leader's requests.
    pub handler: Arc<dyn Handler>,
    /// The limit for each connection attempt, and for the wait for an election.
    pub limit: Duration,
    /// Prefer the leader's Unix socket if it runs on this machine.
    pub near: bool,
    /// Close the connection once another master has become the leader, and keep the credential current meanwhile.
    pub follow: bool,
}

impl LeaderDial {
    /// Returns the options of a short-lived caller that serves no requests.
    #[must_use]
    pub fn calls_only(hello: Hello, limit: Duration) -> LeaderDial {
        LeaderDial { hello, handler: Arc::new(CallsOnly), limit, near: false, follow: false }
    }
}

/// The configured addresses of the masters, and those learned from a leader. Clones share the learned addresses, and a
/// credential keeps them for later processes.
#[derive(Clone, Debug)]
pub struct Masters {
    configured: MasterList,
    learned: Arc<watch::Sender<Vec<MasterAddr>>>,
    standby: LatestStandby,
}

impl Masters {
    #[must_use]
    pub fn new(configured: MasterList) -> Masters {
        Masters { configured, standby: LatestStandby::default(), learned: Arc::default() }
    }

    /// Replaces the learned members, for example with a saved list. An empty list is ignored: a master that was taken out
    /// of its group lists none, and may be known only by a learned address.
    pub fn learn(&self, masters: &[MasterAddr]) {
        self.learned.send_if_modified(|known| {
            let is_new = known != masters && !masters.is_empty();
            if is_new {
                *known = masters.to_vec();
            }
            is_new
        });
    }

    /// Returns the members that a leader last listed, and their future changes. Empty if there was never a group.
    #[must_use]
    pub fn learned(&self) -> watch::Receiver<Vec<MasterAddr>> {
        self.learned.subscribe()
    }

    /// Connects to the leader. If masters respond but none leads, waits up to `dial.limit` for an election.
    pub async fn connect(&self, dial: &LeaderDial) -> Result<(Conn, Welcome), DialError> {
        let mut endpoints = self.configured.0.clone();
        endpoints.extend(self.learned.borrow().iter().filter_map(|master| endpoint_of(&master.address)));
        endpoints.extend(dial.hello.keyring.other_masters(&self.configured));
        let standby = Arc::default();
        let idle = if dial.follow { self.standby.replace(&standby) } else { Vec::new() };
        let mut leader = search::find_leader(endpoints, dial, idle, &standby).await.inspect_err(|_| {
            if dial.follow {
                // Otherwise all machines would repeat their handshakes for as long as no master leads.
                tokio::spawn(linger(Arc::clone(&standby)));
            }
        })?;
        let hello = Hello { cluster: Some(leader.welcome().cluster), ..dial.hello.clone() };
        let pause =
            renewal::check(leader.conn(), &hello, dial.limit).await.map_err(|error| leader.failed(error))?;
        let connected = leader.keep();
        if dial.follow && hello.keyring.store().is_some() {
            tokio::spawn(renewal::keep_current(connected.0.clone(), hello.clone(), dial.limit, pause));
        }
        if let Some(view) = leader.view() {
            self.learn_from(&leader, &view, &hello);
            if dial.follow {
                let dial = LeaderDial { hello, ..dial.clone() };
                tokio::spawn(self.clone().follow(leader, view, dial, standby));
            }
        }
        Ok(connected)
    }

    /// Tracks the group's members until the leader's connection closes, and closes it if the leader is replaced.
    async fn follow(self, mut leader: Probe, mut view: GroupView, dial: LeaderDial, standby: Arc<Standby>) {
        loop {
            let others = view.masters.iter().filter(|master| master.id != view.me);
            let mut watchers: FuturesUnordered<_> = others
                .filter_map(|master| Some((master.id, endpoint_of(&master.address)?)))
                .map(|follower| newer_leader(follower, view.term, &dial, &standby))
                .collect();
            tokio::select! {
                changed = leader.changed() => match changed {
                    Some(changed) if changed.leader == Some(changed.me) => view = changed,
                    Some(_) | None => break,
                },
                Some(term) = watchers.next() => {
                    log::info!("another master leads in term {term}; leaving the previous leader");
                    break;
                }
            }
            self.learn_from(&leader, &view, &dial.hello);
        }
        leader.conn().close();
        drop((leader, dial));
        linger(standby).await;
    }

    fn learn_from(&self, leader: &Probe, view: &GroupView, hello: &Hello) {
        self.learn(&view.masters);
        if leader.conn().peer().authn != Authn::Plaintext {
            let members: Vec<_> = view.masters.iter().map(|master| master.address.clone()).collect();
            let how = if hello.role == Role::Tool { Configured::Once } else { Configured::Permanently };
            hello.keyring.remember_masters(&members, &self.configured, how);
        }
    }
}

/// Keeps the connections open for the next search.
async fn linger(standby: Arc<Standby>) {
    tokio::time::sleep(STANDBY_LINGER).await;
    drop(standby);
}

/// Parses the address that a master advertises. A single master may have none.
pub fn endpoint_of(address: &str) -> Option<Endpoint> {
    Endpoint::parse(address, port::MASTER).ok()
}

/// Returns once `follower` reports a leader of a term after `term`.
async fn newer_leader(
    (id, follower): (NodeId, Endpoint),
    term: Term,
    dial: &LeaderDial,
    standby: &Standby,
) -> Term {
    let mut pause = REDIAL;
    loop {
        let probe = match standby.get(id) {
            Some(probe) => Ok(probe),
            None => follower.dial(|addr| Probe::connect(addr, dial.clone())).await,
        };
        pause = if probe.is_ok() { REDIAL } else { REDIAL_MAX.min(pause + REDIAL) };
        if let Ok(mut probe) = probe {
            if probe.master() == Some(id) {
                standby.insert(&probe);
            }
            let mut next = probe.view();
            while let Some(view) = next {
                if view.term > term && view.leader.is_some() {
                    return view.term;
                }
                next = probe.changed().await;
            }
        }
        let [random, ..] = RandomState::new().hash_one(()).to_le_bytes();
        tokio::time::sleep(pause - pause * u32::from(random) / 512).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_are_parsed() {
        let shown = |text| MasterList::parse(text).map(|list| list.to_string());
        assert_eq!(shown("a, b:1,[::1]").unwrap(), "a:9400,b:1,[::1]:9400");
        assert_eq!(MasterList::parse("unix:/a,b").unwrap().endpoints().len(), 1);
        assert_eq!(MasterList::parse("unix:/a,unix:/b").unwrap().endpoints().len(), 2);
        for bad in ["", "a,", "a,,b", "a,b:x"] {
            assert!(shown(bad).is_err(), "{bad}");
        }
    }
}
