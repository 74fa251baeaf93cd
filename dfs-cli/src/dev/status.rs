//! `dfs dev status`: the processes of a dev cluster.

use serde::Serialize;

use super::cluster::Cluster;
use crate::connect::Until;
use crate::output::{Table, Tone, json_or, or_dash};

#[derive(Serialize)]
struct Process {
    name: String,
    /// `running`, `paused` or `stopped`
    state: &'static str,
    pid: Option<i32>,
    address: Option<String>,
    leader: bool,
    /// The file need not exist.
    credential: String,
}

pub(super) fn run(cluster: &Cluster, json: bool) -> anyhow::Result<()> {
    let leader = leader_addr(cluster);
    let mut processes = Vec::new();
    for member in cluster.members() {
        let (daemon, address) = (cluster.daemon(member), cluster.addr(member));
        let pid = daemon.pid()?.map(|pid| pid.as_raw_nonzero().get());
        let state = match pid {
            Some(pid) if is_paused(pid) => "paused",
            Some(_) => "running",
            None => "stopped",
        };
        let leader = member.is_master() && address.is_some() && address == leader;
        let credential = cluster.credential(member).to_string_lossy().into_owned();
        processes.push(Process { name: daemon.name, state, pid, address, leader, credential });
    }
    json_or(json, &processes, || {
        let state = |it: &Process| format!("{}{}", it.state, if it.leader { ", leader" } else { "" });
        Table::of(&processes)
            .plain("NAME", |it| &it.name)
            .toned("STATE", |it| (state(it), if it.state == "running" { Tone::Good } else { Tone::Bad }))
            .plain("PID", |it| or_dash(it.pid))
            .plain("ADDRESS", |it| it.address.as_deref().unwrap_or_default())
            .print();
    })
}

/// Returns the address of the master that serves now, without waiting for an election.
fn leader_addr(cluster: &Cluster) -> Option<String> {
    let survey = cluster.target().ok()?.survey(Until::Leader).ok()?;
    let leader = survey.replies().find(|reply| reply.report.serving);
    leader.map(|reply| reply.addr.to_string())
}

fn is_paused(pid: i32) -> bool {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    status.lines().any(|line| line.starts_with("State:\tT"))
}
