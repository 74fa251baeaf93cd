//! This master's role in its group: decides whether it is ready, and explains why it has no cluster reports.
//!
//! A master without other members answers as if groups did not exist.

use std::sync::Arc;

use dfs_proto::admin::ClusterStatus;
use dfs_proto::group::{GroupReport, ListMasters, MasterReport, MasterRole};
use dfs_proto::ids::NodeId;
use dfs_proto::words::printable;

use crate::driver::Driver;

/// The reason why a report is not available.
#[derive(Debug)]
pub(super) enum Refusal {
    Failed(String),
    /// This master belongs to a group and does not serve requests.
    Standby(Box<GroupReport>),
}

impl Refusal {
    /// Attributes a failed request to this master's role, if that is the cause.
    pub(super) async fn of(driver: &Arc<Driver>, error: String) -> Refusal {
        standby(driver).await.map_or(Refusal::Failed(error), Refusal::Standby)
    }

    pub(super) fn message(&self) -> String {
        match self {
            Refusal::Failed(error) => error.clone(),
            Refusal::Standby(group) => describe(group),
        }
    }
}

/// Returns the group's state if this master is a member that does not serve requests.
pub(super) async fn standby(driver: &Arc<Driver>) -> Option<Box<GroupReport>> {
    driver.call(&ListMasters {}).await.ok().filter(|group| !group.serving && !is_single(group)).map(Box::new)
}

pub(super) fn is_single(group: &GroupReport) -> bool {
    matches!(&group.masters[..], [only] if only.id == group.me && only.role != MasterRole::Learner)
}

fn member(group: &GroupReport, id: NodeId) -> Option<&MasterReport> {
    group.masters.iter().find(|master| master.id == id)
}

pub(super) fn leader(group: &GroupReport) -> Option<&MasterReport> {
    member(group, group.leader?)
}

/// Returns this master's role. A master that has just joined may not have received its own entry yet.
pub(super) fn own_role(group: &GroupReport) -> MasterRole {
    member(group, group.me).map_or(MasterRole::Learner, |me| me.role)
}

pub(super) fn role_name(role: MasterRole) -> &'static str {
    match role {
        MasterRole::Leader => "leader",
        MasterRole::Follower => "follower",
        MasterRole::Learner => "learner",
    }
}

/// States the role of a master that does not serve requests, and names the leader.
pub(super) fn describe(group: &GroupReport) -> String {
    let role = role_name(own_role(group));
    match (group.leader, leader(group)) {
        (None, _) => format!("this master is a {role} and knows no leader"),
        (Some(id), _) if id == group.me => {
            "this master is the leader, but is taking over, handing over or waiting for a majority".to_owned()
        }
        (Some(id), None) => format!("this master is a {role}; the leader is master {id}"),
        (Some(_), Some(MasterReport { name, address, .. })) => {
            format!("this master is a {role}; the leader is {} at {}", printable(name), printable(address))
        }
    }
}

/// Checks that a leader accepts changes, or that another member is in step with a leader.
///
/// Followers count as ready so that a rolling restart can wait for each of them.
pub(super) async fn ready(driver: &Arc<Driver>) -> Result<(), String> {
    let group = driver.call(&ListMasters {}).await?;
    if !is_single(&group) && !group.serving {
        return standby_ready(&group);
    }
    match driver.call(&ClusterStatus {}).await?.hold {
        Some(why) => Err(format!("on hold: {}; run `dfs recover` for the options", printable(&why))),
        None => Ok(()),
    }
}

fn standby_ready(group: &GroupReport) -> Result<(), String> {
    if group.leader.is_none_or(|leader| leader == group.me) {
        return Err(format!("{}; run `dfs master list` to see the members", describe(group)));
    }
    match member(group, group.me) {
        Some(MasterReport { trouble: Some(trouble), .. }) => Err(trouble.clone()),
        Some(MasterReport { catching_up: false, .. }) => Ok(()),
        _ => Err("this master is catching up with the leader".to_owned()),
    }
}

#[cfg(test)]
pub(super) mod tests {
    use dfs_proto::ids::{LogIndex, Term};

    use super::*;

    /// Returns the report of `m1`, which leads a healthy group.
    pub(in crate::admin) fn group(voters: u64, learners: u64) -> GroupReport {
        let master = |id| MasterReport {
            id: NodeId(id),
            name: format!("m{id}"),
            address: format!("host{id}:9400"),
            role: match id {
                1 => MasterRole::Leader,
                _ if id <= voters => MasterRole::Follower,
                _ => MasterRole::Learner,
            },
            up: Some(true),
            silent_ms: Some(50),
            behind: Some(0),
            catching_up: false,
            version: String::new(),
            trouble: None,
            resources: None,
            credential: None,
            admin: None,
        };
        GroupReport {
            me: NodeId(1),
            term: Term(2),
            leader: Some(NodeId(1)),
            serving: true,
            leaderless_ms: 0,
            leader_changes: 1,
            applied: LogIndex(9),
            record_version: 1,
            promotion_waits: None,
            election_timeout_ms: 750,
            election_backoff_ms: 0,
            masters: (1..=voters + learners).map(master).collect(),
        }
    }

    fn seen_by(id: u64) -> GroupReport {
        GroupReport { me: NodeId(id), serving: false, ..group(3, 1) }
    }

    #[test]
    fn members_in_step_with_a_leader_are_ready() {
        assert_eq!(standby_ready(&seen_by(2)), Ok(()));
        assert_eq!(standby_ready(&seen_by(4)), Ok(()));
    }

    #[test]
    fn other_members_give_the_reason() {
        let mut behind = seen_by(2);
        behind.masters[1].catching_up = true;
        let mut faulty = behind.clone();
        faulty.masters[1].trouble = Some("its state differs".to_owned());
        for (group, reason) in [
            (GroupReport { leader: None, ..seen_by(2) }, "knows no leader"),
            (seen_by(1), "waiting for a majority"),
            (seen_by(5), "catching up"),
            (behind, "catching up"),
            (faulty, "its state differs"),
        ] {
            let message = standby_ready(&group).unwrap_err();
            assert!(message.contains(reason), "{message}");
        }
    }

    #[test]
    fn description_names_the_role_and_the_leader() {
        assert_eq!(describe(&seen_by(2)), "this master is a follower; the leader is m1 at host1:9400");
        let joining = GroupReport { masters: Vec::new(), ..seen_by(4) };
        assert_eq!(describe(&joining), "this master is a learner; the leader is master 1");
    }

    #[test]
    fn only_a_lone_voter_is_single() {
        assert!(is_single(&group(1, 0)));
        assert!(!is_single(&group(1, 1)));
        assert!(!is_single(&GroupReport { me: NodeId(2), ..group(1, 0) }));
    }
}
