//! `dfs master list`: the leader's report, or without a leader the replies of all reachable masters.

use std::time::Duration;

use anyhow::Context;
use dfs_proto::group::{GroupReport, MasterReport, MasterRole};

use super::health::{has_quorum, is_settled, is_up, label, summary};
use crate::clock::Deadline;
use crate::connect::{Survey, Target, Until};
use crate::output::{Table, Tone, json_or, or_dash, say, span};

/// How long the command waits for an election that can succeed.
const ELECTION: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

pub(super) fn run(target: &Target) -> anyhow::Result<()> {
    let deadline = Deadline::after(ELECTION);
    let (survey, report) = loop {
        let survey = target.survey(Until::Leader)?;
        survey.require_reply()?;
        let report = survey.report().context("no master replied")?;
        // Followers still name a failed leader until their election timeout.
        let may_change = report.leader.is_some() || has_quorum(&report);
        // Scripts get the first report of a new leader.
        let is_final = report.serving && (target.json || is_settled(&report));
        if is_final || !may_change || deadline.passed() {
            break (survey, report);
        }
        std::thread::sleep(POLL_INTERVAL);
    };
    json_or(target.json, &report, || show(&report, &survey))
}

fn show(report: &GroupReport, survey: &Survey) {
    let filled = |text: &String| or_dash(Some(text).filter(|text| !text.is_empty()));
    Table::of(&report.masters)
        .plain("ID", |member| member.id)
        .plain("NAME", |member| filled(&member.name))
        .plain("ADDRESS", |member| filled(&member.address))
        .plain("ROLE", |member| match member.role {
            MasterRole::Leader => "leader",
            MasterRole::Follower => "follower",
            MasterRole::Learner => "learner",
        })
        .toned("STATE", |member| state(member, report.serving))
        .plain("BEHIND", |member| or_dash(member.behind))
        .plain("VERSION", |member| filled(&member.version))
        .print();
    println!();
    say!("{}", summary(report));
    for member in &report.masters {
        if let Some(trouble) = &member.trouble {
            say!("{}: {trouble}", label(member));
        }
        if let Some(Err(why)) = survey.at(member).filter(|_| !report.serving) {
            say!("{}: {why}", label(member));
        }
    }
    if report.leader.is_none() && !has_quorum(report) {
        say!(
            "Start the unreachable masters. If they are permanently lost, see docs/guide/disaster-recovery.md."
        );
    }
}

fn state(member: &MasterReport, is_from_leader: bool) -> (String, Tone) {
    match (is_up(member), member.silent_ms) {
        (true, _) if member.catching_up => ("catching up".to_owned(), Tone::Plain),
        (true, _) => ("up".to_owned(), Tone::Good),
        (false, _) if !is_from_leader => ("unreachable".to_owned(), Tone::Bad),
        (false, Some(ms)) => (format!("down for {}", span(ms)), Tone::Bad),
        (false, None) => ("down".to_owned(), Tone::Bad),
    }
}
