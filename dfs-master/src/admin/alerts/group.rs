//! Alerts about a group of masters.

use dfs_proto::group::{GroupReport, MasterReport, MasterRole, VOTERS_MAX};

use super::{Alerts, Level};
use crate::admin::elections::{FREQUENT, WINDOW_MINUTES};

/// An ordinary election ends sooner, even after a split vote.
const LEADERLESS_MS: u64 = 3_000;

/// Reports the group's problems. `elections` is the number of recent leader changes.
pub(super) fn check(group: &GroupReport, elections: usize, alerts: &mut Alerts) {
    if group.leader.is_none() && group.leaderless_ms >= LEADERLESS_MS {
        let todo = "Either a majority of the voters is down and applications are waiting, or this master is \
                    cut off. Run `dfs master list`, then start the missing masters or repair the network.";
        alerts.critical(format!("No leader for {} s", group.leaderless_ms / 1000), todo);
    }
    for master in &group.masters {
        member(master, alerts);
    }
    if elections >= FREQUENT {
        let todo = "Check the masters for slow log syncs, overload and packet loss. `dfs events` lists the \
                    elections.";
        alerts.warning(format!("The leader changed {elections} times in {WINDOW_MINUTES} minutes"), todo);
    }
    if group.election_backoff_ms > 0 {
        let timeout_s = group.election_timeout_ms / 1000;
        let todo = "Check the masters for overload and packet loss. The timeout shrinks again by itself; \
                    `--election-timeout` sets its base.";
        alerts.warning(format!("Terms keep failing, so a failover now takes over {timeout_s} s"), todo);
    }
    // Only the leader knows the state of every member.
    if group.serving {
        redundancy(group, alerts);
    }
}

fn member(master: &MasterReport, alerts: &mut Alerts) {
    let name = &master.name;
    if master.up == Some(false) {
        let contact = master.silent_ms.map_or_else(
            || "no contact since the election".to_owned(),
            |ms| format!("last contact {} s ago", ms / 1000),
        );
        let todo = "Check its host and log. If it will not return, run `dfs master remove` and join a \
                    replacement.";
        alerts.warning(format!("Master {name} is down: {contact}"), todo);
    } else if let Some(trouble) = &master.trouble {
        alerts.warning(format!("Master {name} has a fault: {trouble}"), "Check its log and its disk.");
    } else if master.catching_up {
        let lag = master.behind.map(|records| format!(": {records} records behind")).unwrap_or_default();
        let level = if master.role == MasterRole::Learner { Level::Info } else { Level::Warning };
        let todo =
            "This is normal after a join or an outage. If it lasts, check that master's disk and network.";
        alerts.add(level, format!("Master {name} is catching up{lag}"), todo);
    }
}

fn redundancy(group: &GroupReport, alerts: &mut Alerts) {
    let voters = group.voters().count();
    let learners = group.masters.len() - voters;
    if group.failures_tolerated() == 0 {
        let todo = match (voters, learners) {
            (3.., _) => {
                "The cluster stops if another voter fails. Restore the others before you restart one."
            }
            (1, 1) | (2, 0) => "Failover needs three voters. Add a master with `dfs setup master`.",
            _ => "Failover needs three voters. Learners are promoted once they have caught up.",
        };
        alerts.warning("The masters tolerate no failure", todo);
    }
    // Two voters are reported above.
    if voters.is_multiple_of(2) && (3..VOTERS_MAX).contains(&voters) {
        let todo = "Add a master with `dfs setup master`, or remove one with `dfs master remove`.";
        alerts.info(format!("{voters} voters tolerate no more failures than {}", voters - 1), todo);
    }
}

#[cfg(test)]
mod tests {
    use dfs_proto::ids::NodeId;

    use super::*;
    use crate::admin::role::tests::group;

    const FRAGILE: &str = "Warning: The masters tolerate no failure";

    fn messages(group: &GroupReport, elections: usize) -> Vec<String> {
        let mut alerts = Alerts::default();
        check(group, elections, &mut alerts);
        alerts.0.iter().map(|alert| format!("{:?}: {}", alert.level, alert.what)).collect()
    }

    #[test]
    fn voter_count_decides_the_redundancy_alerts() {
        for (voters, learners) in [(3, 0), (3, 1), (5, 2)] {
            assert_eq!(messages(&group(voters, learners), FREQUENT - 1), [""; 0]);
        }
        assert_eq!(messages(&group(1, 1), 0), [FRAGILE]);
        assert_eq!(messages(&group(2, 0), 0), [FRAGILE]);
        assert_eq!(messages(&group(4, 0), 0), ["Info: 4 voters tolerate no more failures than 3"]);
    }

    #[test]
    fn member_has_one_alert_for_its_worst_problem() {
        let mut five = group(5, 0);
        (five.masters[1].catching_up, five.masters[1].behind) = (true, Some(70));
        assert_eq!(messages(&five, 0), ["Warning: Master m2 is catching up: 70 records behind"]);
        five.masters[1].trouble = Some("slow disk".to_owned());
        assert_eq!(messages(&five, 0), ["Warning: Master m2 has a fault: slow disk"]);
        (five.masters[1].up, five.masters[1].silent_ms) = (Some(false), Some(7_300));
        let down = "Warning: Master m2 is down: last contact 7 s ago";
        assert_eq!(messages(&five, 0), [down]);
        (five.masters[2].up, five.masters[2].silent_ms) = (Some(false), None);
        assert_eq!(
            messages(&five, 0),
            [down, "Warning: Master m3 is down: no contact since the election", FRAGILE]
        );
    }

    #[test]
    fn follower_does_not_judge_members_that_it_cannot_see() {
        let mut seen = GroupReport { me: NodeId(2), serving: false, ..group(3, 0) };
        seen.masters[2].up = None;
        assert_eq!(messages(&seen, 0), [""; 0]);
        (seen.leader, seen.leaderless_ms) = (None, LEADERLESS_MS - 1);
        assert_eq!(messages(&seen, 0), [""; 0]);
        seen.leaderless_ms = LEADERLESS_MS;
        assert_eq!(messages(&seen, 0), ["Critical: No leader for 3 s"]);
    }

    #[test]
    fn frequent_elections_are_reported() {
        assert_eq!(messages(&group(3, 0), FREQUENT), ["Warning: The leader changed 8 times in 30 minutes"]);
    }
}
