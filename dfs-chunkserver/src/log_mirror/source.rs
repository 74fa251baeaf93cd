//! Chooses the master that a mirror is copied from.
//!
//! Each member of a group lays out its segments differently, so a change of source means copying everything again. A
//! mirror therefore stays with one member, whichever leads. It moves only if that member is removed, or has failed or
//! lagged for [`OUTAGE_MAX_MS`] while the group had a leader.
//!
//! The leader's listing is still requested in every round. A leader on hold refuses it, which suspends mirroring, and it
//! is the reference for a follower's generation and progress.

use std::sync::Arc;
use std::time::Duration;

use dfs_proto::conn::CallError;
use dfs_proto::control::{ListLog, LogListing};
use dfs_proto::group::MasterAddr;
use dfs_proto::ids::{LogIndex, NodeId};
use dfs_proto::status::Status;
use dfs_proto::units::Micros;

use super::{MirrorHost, source_of};

/// How long a source may be unavailable. This outlasts the restart of a master.
const OUTAGE_MAX_MS: u64 = 30_000;
/// The limit for connecting to a follower, and for its listing.
const FOLLOWER_LIMIT: Duration = Duration::from_secs(5);

/// The masters that a server can copy from.
pub(super) struct Sources<H: MirrorHost> {
    host: Arc<H>,
    follower: Option<(NodeId, H::Conn)>,
    health: Health,
}

/// The availability of the current source.
#[derive(Debug, Default)]
struct Health {
    source: Option<NodeId>,
    failing_since: Option<Micros>,
    is_lost: bool,
    /// An index that the leader listed earlier. A source that has not reached it is lagging.
    target: LogIndex,
}

impl Health {
    fn watch(&mut self, source: NodeId) {
        if self.source != Some(source) {
            *self = Health { source: Some(source), ..Health::default() };
        }
    }

    fn failed(&mut self, now: Micros) {
        self.is_lost = now.ms_since(*self.failing_since.get_or_insert(now)) >= OUTAGE_MAX_MS;
    }

    fn served(&mut self, listed: LogIndex, leader: LogIndex, now: Micros) {
        if listed < self.target {
            return self.failed(now);
        }
        *self = Health { source: self.source, target: leader, ..Health::default() };
    }
}

impl<H: MirrorHost> Sources<H> {
    pub(super) fn new(host: Arc<H>) -> Sources<H> {
        Sources { host, follower: None, health: Health::default() }
    }

    /// Returns the connection and the listing of the master to copy from. `pinned` is the current mirror's source.
    pub(super) async fn select(
        &mut self,
        leader: (&H::Conn, &LogListing),
        pinned: Option<NodeId>,
    ) -> Result<(H::Conn, LogListing), CallError> {
        let leader_id = source_of(leader.1);
        // A single master lists no source, and has no followers even if an earlier leader named some.
        let members = if leader.1.source.is_some() { self.host.masters() } else { Vec::new() };
        let is_member = |id: &NodeId| *id == leader_id || members.iter().any(|member| member.id == *id);
        let pinned = pinned.filter(is_member);
        if let Some(id) = pinned {
            self.health.watch(id);
            if !self.health.is_lost {
                return self.list(id, &members, leader).await;
            }
        }
        for id in candidates(&members, leader_id, pinned, self.host.spread()) {
            match self.list(id, &members, leader).await {
                Ok(listed) => {
                    self.health.watch(id);
                    return Ok(listed);
                }
                Err(error) => log::debug!("cannot mirror the log of master {id}: {error}"),
            }
        }
        // The pinned source is the leader, and no follower can replace it.
        self.list(leader_id, &members, leader).await
    }

    /// Records that the source completed a round, with the durable indexes that it and the leader listed.
    pub(super) fn served(&mut self, listed: LogIndex, leader: LogIndex) {
        self.health.served(listed, leader, self.host.now());
    }

    /// Records that the source failed a request.
    pub(super) fn failed(&mut self) {
        self.health.failed(self.host.now());
        self.disconnect();
    }

    /// Restarts the outage timer. Without a leader, no member is a better source than another.
    pub(super) fn leader_lost(&mut self) {
        self.health = Health::default();
    }

    pub(super) fn disconnect(&mut self) {
        if let Some((_, conn)) = self.follower.take() {
            self.host.close(&conn);
        }
    }

    async fn list(
        &mut self,
        id: NodeId,
        members: &[MasterAddr],
        (leader, led): (&H::Conn, &LogListing),
    ) -> Result<(H::Conn, LogListing), CallError> {
        if self.follower.as_ref().is_some_and(|(connected, _)| *connected != id) || id == source_of(led) {
            self.disconnect();
        }
        if id == source_of(led) {
            return Ok((leader.clone(), led.clone()));
        }
        let conn = match &self.follower {
            Some((_, conn)) => conn.clone(),
            None => {
                let address =
                    members.iter().find(|member| member.id == id).map_or("", |member| &member.address);
                self.host.dial(address, FOLLOWER_LIMIT).await.map_err(unavailable)?
            }
        };
        self.follower = Some((id, conn.clone()));
        let listing = self.host.call(&conn, &ListLog {}, FOLLOWER_LIMIT).await?.body;
        // The address may be in use by a former member, or the follower may not have the new generation yet.
        if listing.source.map(|source| source.id) != Some(id)
            || (listing.generation, listing.about) != (led.generation, led.about)
        {
            return Err(unavailable(format!("master {id} does not have the leader's log")));
        }
        Ok((conn, listing))
    }
}

/// Returns the error with which a follower itself reports that it cannot serve its log.
fn unavailable(why: String) -> CallError {
    CallError::Status(Status::NotLeader, why)
}

/// Returns the members to try as a new source: the followers, and last the leader, which is the busiest.
fn candidates(members: &[MasterAddr], leader: NodeId, lost: Option<NodeId>, spread: usize) -> Vec<NodeId> {
    let mut ids: Vec<NodeId> = members.iter().map(|member| member.id).filter(|id| *id != leader).collect();
    let first = spread.checked_rem(ids.len()).unwrap_or(0);
    ids.rotate_left(first);
    ids.push(leader);
    ids.retain(|id| Some(*id) != lost);
    ids
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn followers_are_preferred_and_shared_among_servers() {
        let members = [1, 2, 3].map(|id| MasterAddr { id: NodeId(id), address: String::new() });
        let order = |lost: Option<u64>, spread| {
            let ids = candidates(&members, NodeId(2), lost.map(NodeId), spread);
            ids.iter().map(|id| id.0).collect::<Vec<_>>()
        };
        assert_eq!(order(None, 0), [1, 3, 2]);
        assert_eq!(order(None, 7), [3, 1, 2]);
        assert_eq!(order(Some(3), 7), [1, 2]);
        assert_eq!(candidates(&[], NodeId(1), None, 7), [NodeId(1)]);
    }

    #[test]
    fn source_is_lost_only_after_an_uninterrupted_outage() {
        let at = |ms| Micros(0).plus_ms(ms);
        let mut health = Health::default();
        health.failed(at(0));
        health.failed(at(OUTAGE_MAX_MS - 1));
        assert!(!health.is_lost);
        health.served(LogIndex(5), LogIndex(5), at(OUTAGE_MAX_MS));
        health.failed(at(OUTAGE_MAX_MS));
        assert!(!health.is_lost);
        health.failed(at(2 * OUTAGE_MAX_MS));
        assert!(health.is_lost);
        health.watch(NodeId(2));
        assert!(!health.is_lost);
    }

    #[test]
    fn stalled_source_is_lost_but_one_that_trails_the_leader_is_not() {
        let (mut trailing, mut stalled) = (Health::default(), Health::default());
        for second in 1..60 {
            let (now, leader) = (Micros(0).plus_ms(second * 1000), LogIndex(second * 100));
            trailing.served(LogIndex(leader.0.saturating_sub(250)), leader, now);
            stalled.served(LogIndex(50), leader, now);
            assert!(!trailing.is_lost);
            assert_eq!(stalled.is_lost, second >= 32, "second {second}");
        }
    }
}
