//! Describes the health of a group, for `dfs master`, `dfs status` and `dfs doctor`.

use dfs_proto::group::{GroupReport, MasterReport};

/// Returns `NAME (ID)`. Names alone need not be unique.
pub(crate) fn label(member: &MasterReport) -> String {
    format!("{} ({})", member.name, member.id)
}

pub(crate) fn is_up(member: &MasterReport) -> bool {
    member.up == Some(true)
}

pub(crate) fn leader(report: &GroupReport) -> Option<&MasterReport> {
    report.masters.iter().find(|member| report.leader == Some(member.id))
}

/// Returns the majority of this many voters.
pub(crate) fn quorum(voters: usize) -> usize {
    voters / 2 + 1
}

/// Returns whether a majority of the voters is up.
pub(crate) fn has_quorum(report: &GroupReport) -> bool {
    report.voters().filter(|voter| is_up(voter)).count() >= quorum(report.voters().count())
}

/// Returns whether the leader knows the state of every voter. A new leader counts a failed voter as up for 2 s after
/// its last message.
pub(crate) fn is_settled(report: &GroupReport) -> bool {
    report.voters().all(|voter| !is_up(voter) || voter.behind.is_some())
}

/// Returns whether every voter that was up `before` is up `now`. Followers exchange no messages, so a new leader counts
/// the others as down until they reply.
pub(crate) fn hears_same_voters(before: &GroupReport, now: &GroupReport) -> bool {
    now.voters().all(|voter| is_up(voter) || !before.voters().any(|old| old.id == voter.id && is_up(old)))
}

/// Returns the number of voters that are up, and the consequence.
pub(crate) fn summary(report: &GroupReport) -> String {
    let (voters, up) = (report.voters().count(), report.voters().filter(|voter| is_up(voter)).count());
    let consequence = match (leader(report), report.failures_tolerated()) {
        (Some(leader), _) if !report.serving => {
            format!("{} is named as the leader, but does not serve this machine", label(leader))
        }
        (None, _) if has_quorum(report) => {
            "no leader is elected; check the network between the masters".to_owned()
        }
        (None, _) => format!("no quorum: a leader needs {}", quorum(voters)),
        (Some(_), 0) => "no failure is tolerated".to_owned(),
        (Some(_), 1) => "1 failure is tolerated".to_owned(),
        (Some(_), count) => format!("{count} failures are tolerated"),
    };
    match report.voters().filter(|voter| is_up(voter) && voter.catching_up).count() {
        0 => format!("{up} of {voters} voters up; {consequence}"),
        lagging => format!("{up} of {voters} voters up, {lagging} catching up; {consequence}"),
    }
}

/// Explains why an even number of voters is undesirable.
pub(crate) fn even_voters(voters: usize) -> String {
    format!("{voters} voters tolerate no more failures than {}", voters.saturating_sub(1))
}

/// Returns why a member could not serve in the leader's place now, apart from being a learner.
pub(crate) fn fault(member: &MasterReport) -> Option<String> {
    match &member.trouble {
        _ if !is_up(member) => Some("is down".to_owned()),
        Some(trouble) => Some(format!("needs attention: {trouble}")),
        None => member.catching_up.then(|| "is catching up".to_owned()),
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use dfs_proto::group::MasterRole;
    use dfs_proto::ids::{LogIndex, NodeId, Term};

    use super::*;

    /// Builds a report from one letter per member: `L` leader, `F` follower, `N` learner. Lower case means down.
    pub(crate) fn group(members: &str) -> GroupReport {
        let member = |(id, letter): (u64, char)| MasterReport {
            id: NodeId(id),
            name: format!("m{id}"),
            address: format!("10.0.0.{id}:9400"),
            role: match letter.to_ascii_uppercase() {
                'L' => MasterRole::Leader,
                'F' => MasterRole::Follower,
                _ => MasterRole::Learner,
            },
            up: Some(letter.is_ascii_uppercase()),
            silent_ms: Some(10),
            behind: Some(0),
            catching_up: false,
            version: "1.0.0".to_owned(),
            trouble: None,
            resources: None,
            credential: None,
            admin: None,
        };
        let masters: Vec<_> = (1..).zip(members.chars()).map(member).collect();
        GroupReport {
            me: NodeId(1),
            term: Term(5),
            leader: masters.iter().find(|member| member.role == MasterRole::Leader).map(|leader| leader.id),
            serving: members.contains('L'),
            leaderless_ms: 0,
            leader_changes: 1,
            applied: LogIndex(9),
            record_version: 1,
            promotion_waits: None,
            election_timeout_ms: 750,
            election_backoff_ms: 0,
            masters,
        }
    }

    #[test]
    fn hand_over_waits_only_for_voters_that_were_up() {
        assert!(!hears_same_voters(&group("FFL"), &group("fLF")));
        assert!(hears_same_voters(&group("FFL"), &group("FLF")));
        assert!(hears_same_voters(&group("fFLN"), &group("fLFn")));
    }

    #[test]
    fn summary_counts_only_voters() {
        for (members, expected) in [
            ("LN", "1 of 1 voters up; no failure is tolerated"),
            ("LFFn", "3 of 3 voters up; 1 failure is tolerated"),
            ("LFfN", "2 of 3 voters up; no failure is tolerated"),
            ("LFFF", "4 of 4 voters up; 1 failure is tolerated"),
            ("LFFFF", "5 of 5 voters up; 2 failures are tolerated"),
            ("FffN", "1 of 3 voters up; no quorum: a leader needs 2"),
            ("FFf", "2 of 3 voters up; no leader is elected; check the network between the masters"),
            ("FFl", "2 of 3 voters up; m3 (3) is named as the leader, but does not serve this machine"),
        ] {
            assert_eq!(summary(&group(members)), expected);
        }
        let mut lagging = group("LFF");
        lagging.masters[2].catching_up = true;
        assert_eq!(summary(&lagging), "3 of 3 voters up, 1 catching up; no failure is tolerated");
    }
}
