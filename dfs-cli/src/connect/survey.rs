//! Asks each master of a group for its own view. Unlike other requests, this works without a leader.

use std::fmt;
use std::time::Duration;

use dfs_proto::conn::{Configured, Conn, Endpoint, PeerAddr, endpoint_of};
use dfs_proto::group::{GroupReport, ListMasters, MasterReport, MasterRole};
use dfs_proto::ids::{BootId, ClusterId};
use tokio::task::JoinSet;

use super::leader::{is_refusal, unreachable};
use super::{Credential, Route, Runtime};

/// The limit for connecting to one master, and for its reply. The leader declares a member down after the same time.
const LIMIT: Duration = Duration::from_secs(2);

/// When a survey ends.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Until {
    /// The leader has replied, or else all addresses were tried.
    Leader,
    /// All addresses were tried.
    All,
}

/// A master's reply.
#[derive(Clone, Debug)]
pub(crate) struct Reply {
    pub(crate) addr: PeerAddr,
    pub(crate) cluster: ClusterId,
    pub(crate) boot: Option<BootId>,
    pub(crate) report: GroupReport,
}

/// Why a master gave no reply.
#[derive(Debug, thiserror::Error)]
#[error("{text}")]
pub(crate) struct Failure {
    text: String,
    /// Authentication failed.
    pub(crate) is_refusal: bool,
}

impl Failure {
    fn other(error: impl fmt::Display) -> Failure {
        Failure { text: error.to_string(), is_refusal: false }
    }
}

/// The outcome for each address that was given, or named by a master.
#[derive(Debug)]
pub(crate) struct Survey {
    route: Route,
    outcomes: Vec<(Endpoint, Result<Reply, Failure>)>,
}

enum Step {
    Resolved(Vec<PeerAddr>),
    Queried(Endpoint, Box<Result<Reply, Failure>>),
}

impl Survey {
    /// Asks all addresses of the route concurrently, and the members that the replies name.
    pub(super) fn run(route: &Route, until: Until) -> anyhow::Result<Survey> {
        let survey =
            Survey { route: route.clone(), outcomes: Runtime::new()?.block_on(query_all(route, until)) };
        if let Some(report) = survey.report().filter(|report| report.serving) {
            let members: Vec<_> = report.masters.into_iter().map(|member| member.address).collect();
            route.credential.keyring.remember_masters(&members, &route.masters, Configured::Once);
        }
        Ok(survey)
    }

    pub(crate) fn replies(&self) -> impl Iterator<Item = &Reply> {
        self.outcomes.iter().filter_map(|(_, outcome)| outcome.as_ref().ok())
    }

    /// Fails if no master replied.
    pub(crate) fn require_reply(&self) -> anyhow::Result<()> {
        if self.replies().next().is_some() {
            return Ok(());
        }
        let failures = || self.outcomes.iter().filter_map(|(_, outcome)| outcome.as_ref().err());
        if let Some(refusal) = failures().find(|failure| failure.is_refusal) {
            return Err(unreachable(&self.route, refusal, true));
        }
        let causes = Vec::from_iter(failures().map(Failure::to_string));
        Err(unreachable(&self.route, &causes.join("; "), false))
    }

    /// Returns the outcome at a member's advertised address.
    pub(crate) fn at(&self, member: &MasterReport) -> Option<&Result<Reply, Failure>> {
        let endpoint = endpoint_of(&member.address)?;
        self.outcomes.iter().find(|(queried, _)| *queried == endpoint).map(|(_, outcome)| outcome)
    }

    /// Returns the leader's report. Without one, combines the masters' own: a member is up if it replied.
    pub(crate) fn report(&self) -> Option<GroupReport> {
        let reports = || self.replies().map(|reply| (reply.cluster, &reply.report));
        let (cluster, newest) =
            reports().max_by_key(|(_, report)| (report.serving, report.applied, report.term))?;
        let same_cluster: Vec<_> =
            reports().filter(|(of, _)| *of == cluster).map(|(_, report)| report).collect();
        Some(if newest.serving { newest.clone() } else { combine(newest, &same_cluster) })
    }
}

fn combine(newest: &GroupReport, reports: &[&GroupReport]) -> GroupReport {
    let mut combined = newest.clone();
    if let Some(latest) = reports.iter().max_by_key(|report| (report.term, report.leader.is_some())) {
        (combined.term, combined.leader) = (latest.term, latest.leader);
    }
    for member in &mut combined.masters {
        let own = reports.iter().find(|report| report.me == member.id);
        member.up = Some(own.is_some());
        member.behind = own.map(|own| newest.applied.0.saturating_sub(own.applied.0));
        if let Some(entry) = own.and_then(|own| own.masters.iter().find(|entry| entry.id == own.me)) {
            (member.version, member.trouble) = (entry.version.clone(), entry.trouble.clone());
            (member.silent_ms, member.catching_up) = (None, entry.catching_up);
        }
        if member.role != MasterRole::Learner {
            let leads = combined.leader == Some(member.id);
            member.role = if leads { MasterRole::Leader } else { MasterRole::Follower };
        }
    }
    combined
}

async fn query_all(route: &Route, until: Until) -> Vec<(Endpoint, Result<Reply, Failure>)> {
    let mut steps = JoinSet::new();
    // Each address of a configured name may be another master.
    let remembered = route.credential.keyring.other_masters(&route.masters);
    for endpoint in route.masters.endpoints().iter().cloned().chain(remembered) {
        steps.spawn(async move {
            match endpoint.resolve().await {
                Ok(addrs) => Step::Resolved(addrs),
                Err(error) => Step::Queried(endpoint, Box::new(Err(Failure::other(error)))),
            }
        });
    }
    let (mut queried, mut outcomes) = (Vec::new(), Vec::new());
    while let Some(step) = steps.join_next().await {
        let (named, cluster): (Vec<Endpoint>, _) = match step.expect("a step does not panic") {
            Step::Resolved(addrs) => (addrs.into_iter().map(Endpoint::Literal).collect(), None),
            Step::Queried(endpoint, outcome) => {
                let reply = outcome.as_ref().as_ref().ok().cloned();
                outcomes.push((endpoint, *outcome));
                let Some(Reply { report, cluster, .. }) = reply else { continue };
                if report.serving && (until == Until::Leader || report.masters.len() == 1) {
                    break;
                }
                let members = report.masters.iter().filter_map(|member| endpoint_of(&member.address));
                (members.collect(), Some(cluster))
            }
        };
        for endpoint in named {
            if !queried.contains(&endpoint) {
                queried.push(endpoint.clone());
                let credential = route.credential.clone();
                steps.spawn(async move {
                    let outcome = query(&endpoint, &credential, cluster).await;
                    Step::Queried(endpoint, Box::new(outcome))
                });
            }
        }
    }
    outcomes
}

async fn query(
    endpoint: &Endpoint,
    credential: &Credential,
    cluster: Option<ClusterId>,
) -> Result<Reply, Failure> {
    let hello = credential.hello(cluster);
    let dialled = Conn::dial(endpoint, &hello, LIMIT).await;
    let (conn, welcome) =
        dialled.map_err(|error| Failure { is_refusal: is_refusal(&error), text: error.to_string() })?;
    let reply = conn.call(&ListMasters {}, LIMIT).await;
    let report = reply.map_err(|error| Failure::other(format!("{endpoint}: {error}")))?.body;
    Ok(Reply { addr: conn.peer().addr.clone(), cluster: welcome.cluster, boot: conn.peer().boot(), report })
}
