//! `dfs fsck`: checks that the master's state is consistent, and that the servers have the replicas that it lists. It
//! changes nothing.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::ensure;
use dfs_manage::progress::Progress;
use dfs_proto::admin::{Finding, FindingKind, Fsck, FsckHeld, FsckServer, Looked, ServerList, ServerReport};
use dfs_proto::conn::CallError;
use dfs_proto::ids::{ChunkId, LogIndex};
use dfs_proto::status::Status;
use dfs_proto::words::printable;

use crate::connect::{Connection, Target};
use crate::offline::run_master;
use crate::output::{Tone, colour, json_or, paint, warn};

/// No finding, and the check was complete.
const CLEAN: u8 = 0;
const FOUND: u8 = 1;
/// No finding, but the check was incomplete. Also the exit code of a failed command.
const UNCHECKED: u8 = 2;

/// A change reaches a server within one heartbeat. A finding that persists through this many comparisons is therefore
/// not caused by work in progress.
const COMPARISONS: u32 = 3;
const COMPARISON_PAUSE: Duration = Duration::from_millis(1200);

/// How often the check of the master's state starts again after a failover.
const RESTARTS_MAX: u32 = 5;
const REGISTRATION_POLL: Duration = Duration::from_millis(100);

/// A server that is gone leaves all its chunks below their goal, which must not hide other findings.
const BELOW_GOAL_SHOWN: usize = 5;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Print the number of objects checked on the master and on each server
    #[arg(long)]
    verbose: bool,
    /// Check the log and checkpoint in a stopped master's data directory, without modifying it
    #[arg(long, value_name = "DIR")]
    master_dir: Option<PathBuf>,
}

/// The result of a check.
#[derive(Debug, Default, serde::Serialize)]
struct Report {
    /// The last record of the state that was checked.
    index: LogIndex,
    looked: Looked,
    found: Vec<Found>,
    /// Findings beyond those that are listed.
    more: u64,
    /// The parts that could not be checked, with the reasons.
    unchecked: Vec<String>,
}

#[derive(Debug, serde::Serialize)]
struct Found {
    kind: &'static str,
    object: String,
    what: String,
    advice: &'static str,
}

impl From<Finding> for Found {
    fn from(finding: Finding) -> Found {
        let Finding { kind, object, what } = finding;
        Found { kind: kind.name(), object, what, advice: kind.advice() }
    }
}

pub(crate) fn run(target: &Target, Args { verbose, master_dir }: &Args) -> anyhow::Result<ExitCode> {
    if let Some(dir) = master_dir {
        return run_master(target, "reading the log", |master| {
            master.arg("check").arg("--data").arg(dir);
        });
    }
    let conn = target.connection(None)?;
    let mut report = Report::default();
    state(&conn, *verbose, &mut report)?;
    servers(&conn, *verbose, &mut report)?;
    json_or(target.json, &report, || show(&report))?;
    Ok(ExitCode::from(match report {
        Report { found, more, .. } if !found.is_empty() || more > 0 => FOUND,
        Report { unchecked, .. } if !unchecked.is_empty() => UNCHECKED,
        Report { .. } => CLEAN,
    }))
}

/// Checks the master's state.
fn state(conn: &Connection, verbose: bool, report: &mut Report) -> anyhow::Result<()> {
    let _waiting = Progress::show("checking the master's state");
    let (mut begin, mut restarts) = (true, 0);
    loop {
        let reconnects = conn.reconnects();
        let part = conn.call(&Fsck { begin });
        // The previous leader held the position of the check.
        if !begin && conn.reconnects() != reconnects {
            ensure!(
                restarts < RESTARTS_MAX,
                "the leader changed {restarts} times during the check; see `dfs events`"
            );
            (*report, begin, restarts) = (Report::default(), true, restarts + 1);
            continue;
        }
        let part = part?;
        begin = false;
        (report.index, report.looked) = (part.index, part.looked);
        report.more += part.more;
        report.found.extend(part.found.into_iter().map(Found::from));
        if part.done {
            break;
        }
    }
    if verbose {
        let Looked { inodes, directories, names, chunks, tombstones, sessions, servers, .. } = report.looked;
        eprintln!(
            "record {}: {inodes} inodes, {names} names in {directories} directories, {chunks} chunks, {tombstones} \
             tombstones, {sessions} sessions, {servers} servers",
            report.index
        );
    }
    Ok(())
}

/// Compares each server's replicas with the master's state.
fn servers(conn: &Connection, verbose: bool, report: &mut Report) -> anyhow::Result<()> {
    for server in conn.call(&ServerList {})?.servers {
        let label = format!("server {} ({}, {})", server.addr.num, server.name, server.addr.tcp);
        let progress = Progress::of(format!("checking {label}"), server.replicas);
        if !server.up && server.replicas == 0 {
            continue;
        }
        if server.waiting {
            report.unchecked.push(format!("{label}: the master is on hold; run `dfs recover`"));
            continue;
        }
        match one_server(conn, &server, report, &progress) {
            Ok(replicas) if verbose => warn(&format!("{label}: {replicas} replicas")),
            Ok(_) => {}
            Err(error) => report.unchecked.push(format!(
                "{label}: {error:#}; {} replicas were skipped; start the server and check again",
                server.replicas
            )),
        }
    }
    Ok(())
}

fn one_server(
    conn: &Connection,
    server: &ServerReport,
    report: &mut Report,
    progress: &Progress,
) -> anyhow::Result<u64> {
    let num = server.addr.num;
    let (mut from, mut replicas) = (Some(ChunkId(0)), 0);
    while let Some(at) = from {
        let request = FsckServer { server: num, from: at };
        let part = compare(conn, &request)?;
        let mut found = part.found;
        for _ in 1..COMPARISONS {
            if found.is_empty() {
                break;
            }
            std::thread::sleep(COMPARISON_PAUSE);
            let again = compare(conn, &request)?.found;
            found.retain(|finding| again.contains(finding));
        }
        report.found.extend(found.into_iter().map(Found::from));
        replicas += part.replicas;
        progress.at(replicas);
        from = part.next;
    }
    report.looked.replicas += replicas;
    Ok(replicas)
}

/// Compares one range of a server's replicas. After a failover, waits for the server to register.
fn compare(conn: &Connection, request: &FsckServer) -> anyhow::Result<FsckHeld> {
    let is_disconnected = |error: &anyhow::Error| {
        matches!(error.downcast_ref(), Some(CallError::Status(Status::Disconnected, _)))
    };
    loop {
        match conn.call(request) {
            Err(error) if is_disconnected(&error) && conn.servers_may_be_registering() => {
                std::thread::sleep(REGISTRATION_POLL);
            }
            result => return result,
        }
    }
}

fn show(report: &Report) {
    let colour = colour();
    let mut below = 0;
    for Found { kind, object, what, advice } in &report.found {
        let is_below = *kind == FindingKind::BelowGoal.name();
        below += usize::from(is_below);
        if !is_below || below <= BELOW_GOAL_SHOWN {
            let (kind, object, what) = (paint(kind, Tone::Bad, colour), printable(object), printable(what));
            println!("{kind}: {object}: {what}: {advice}");
        }
    }
    if below > BELOW_GOAL_SHOWN {
        let kind = paint(FindingKind::BelowGoal.name(), Tone::Bad, colour);
        println!("{kind}: and {} more chunks; --json lists them", below - BELOW_GOAL_SHOWN);
    }
    for what in &report.unchecked {
        println!("{}: {}", paint("not checked", Tone::Bad, colour), printable(what));
    }
    let Report { found, more, looked, .. } = report;
    let looked = format!("{} inodes, {} chunks, {} replicas", looked.inodes, looked.chunks, looked.replicas);
    match (found.len() as u64 + more, report.unchecked.is_empty()) {
        (0, true) => println!("clean: {looked}"),
        (0, false) => println!("check incomplete, no problems found: {looked}"),
        (count, _) => println!("{count} problems, {below} of them chunks below their goal: {looked}"),
    }
}
