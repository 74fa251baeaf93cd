//! Checks a group of masters: quorum, each member's state, their placement, and the connections from this machine.

use std::collections::BTreeMap;

use dfs_proto::conn::{Endpoint, PeerAddr, endpoint_of};
use dfs_proto::group::{GroupReport, MasterReport, MasterRole};

use super::{Findings, NEEDS_CREDENTIAL, Verdict, advice, good, wrong};
use crate::connect::{Survey, Target, Until};
use crate::master::health::{even_voters, fault, has_quorum, is_up, label, summary};

const GUIDE: &str = "see docs/guide/masters.md";

/// Checks the group. Without the leader's `report`, uses the replies of the other masters.
pub(super) fn check(target: &Target, report: Option<&GroupReport>, findings: &mut Findings) {
    let survey = match target.survey(Until::All) {
        Ok(survey) => survey,
        Err(error) => {
            let found = format!("not checked: {error:#}");
            return findings.add("masters", wrong(found, "run the command again"));
        }
    };
    let Some(report) = report.cloned().or_else(|| survey.report()) else { return };
    quorum(&report, findings);
    for member in &report.masters {
        // Without a leader, the state of a member is only its reachability.
        if report.serving {
            state(member, findings);
        }
        if is_up(member) || !report.serving {
            findings.add(format!("port of master {}", label(member)), reachability(member, &survey));
        }
    }
    shared_hosts(&report, &survey, findings);
}

fn quorum(report: &GroupReport, findings: &mut Findings) {
    let (found, voters) = (summary(report), report.voters().count());
    let verdict = if report.serving && report.failures_tolerated() > 0 {
        good(found)
    } else if report.serving {
        advice(found, format!("failover needs three voters that are up; {GUIDE}"))
    } else if has_quorum(report) {
        wrong(found, "check the firewall and the masters' `advertise` addresses, and read their logs")
    } else {
        let todo = "start the unreachable masters; if they are permanently lost, see docs/guide/disaster-recovery.md";
        wrong(found, todo)
    };
    findings.add("quorum", verdict);
    if voters.is_multiple_of(2) {
        findings.add("voters", advice(even_voters(voters), format!("join or remove one master; {GUIDE}")));
    }
    if report.election_backoff_ms > 0 {
        let found =
            format!("terms keep failing, so a failover now takes over {} ms", report.election_timeout_ms);
        let todo = format!("check the masters for overload and packet loss; {GUIDE}");
        findings.add("elections", advice(found, todo));
    }
}

fn state(member: &MasterReport, findings: &mut Findings) {
    let verdict = match (fault(member), member.role) {
        (Some(fault), _) if !is_up(member) => {
            wrong(fault, format!("start it, or replace it if it is lost; {GUIDE}"))
        }
        (Some(fault), _) if member.trouble.is_some() => wrong(fault, "read its log"),
        (Some(fault), _) => {
            let behind = member.behind.map(|count| format!(", {count} records behind")).unwrap_or_default();
            advice(fault + &behind, "if this persists, check its disk and its network link")
        }
        (None, MasterRole::Learner) => {
            let todo = "learners are promoted only when that makes the number of voters 3 or 5";
            advice("is a learner and does not vote", todo)
        }
        (None, MasterRole::Leader) => good("is the leader"),
        (None, MasterRole::Follower) => good("is a follower and up to date"),
    };
    findings.add(format!("master {}", label(member)), verdict);
}

fn reachability(member: &MasterReport, survey: &Survey) -> Verdict {
    let at = &member.address;
    let todo = "check that it runs, the firewall, and that its `advertise` leads to it from every machine";
    match survey.at(member) {
        Some(Ok(it)) if it.report.me == member.id => good(format!("{at} is reachable from this machine")),
        Some(Ok(_)) => wrong(format!("{at} leads to another process"), todo),
        Some(Err(why)) if why.is_refusal => advice(format!("not checked: {why}"), NEEDS_CREDENTIAL),
        Some(Err(why)) => wrong(why.to_string(), todo),
        None => advice("not checked: the members changed meanwhile", "run the command again"),
    }
}

/// Returns the IP address at which the member replied, or else the host of its advertised address.
fn host_of(member: &MasterReport, survey: &Survey) -> Option<String> {
    let reached = survey.at(member).and_then(|it| Some(Endpoint::Literal(it.as_ref().ok()?.addr.clone())));
    match reached.or_else(|| endpoint_of(&member.address))? {
        Endpoint::Literal(PeerAddr::Tcp(addr)) => Some(addr.ip().to_string()),
        Endpoint::Literal(PeerAddr::Unix(_)) => None,
        Endpoint::Name(host, _) => Some(host),
    }
}

fn shared_hosts(report: &GroupReport, survey: &Survey, findings: &mut Findings) {
    let mut hosts: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for member in &report.masters {
        if let Some(host) = host_of(member, survey) {
            hosts.entry(host).or_default().push(label(member));
        }
    }
    for (host, members) in hosts.iter().filter(|(_, members)| members.len() > 1) {
        let found = format!("{} share the host {host}", members.join(", "));
        let todo = "run each master on its own machine, so that they fail independently";
        findings.add("masters", advice(found, todo));
    }
}

#[cfg(test)]
mod tests {
    use super::super::Level;
    use super::*;
    use crate::master::health::tests::group;

    fn levels(check: impl FnOnce(&mut Findings)) -> Vec<(Level, String)> {
        let mut findings = Findings::default();
        check(&mut findings);
        findings.0.into_iter().map(|finding| (finding.level, finding.found)).collect()
    }

    #[test]
    fn only_a_group_without_a_leader_is_a_quorum_error() {
        for (members, expected) in [
            ("LFF", &[Level::Good][..]),
            ("LFf", &[Level::Advice]),
            ("LFFF", &[Level::Good, Level::Advice]),
            ("LF", &[Level::Advice, Level::Advice]),
            ("Fff", &[Level::Wrong]),
            ("FFF", &[Level::Wrong]),
        ] {
            let found = levels(|findings| quorum(&group(members), findings));
            assert_eq!(found.iter().map(|(level, _)| *level).collect::<Vec<_>>(), expected, "{members}");
        }
    }

    #[test]
    fn lagging_member_is_a_warning_and_faulty_one_an_error() {
        let mut member =
            MasterReport { catching_up: true, behind: Some(700), ..group("F").masters.remove(0) };
        let expected = (Level::Advice, "is catching up, 700 records behind".to_owned());
        assert_eq!(levels(|findings| state(&member, findings)), [expected]);
        member.trouble = Some("its state differs".to_owned());
        let expected = (Level::Wrong, "needs attention: its state differs".to_owned());
        assert_eq!(levels(|findings| state(&member, findings)), [expected]);
    }
}
