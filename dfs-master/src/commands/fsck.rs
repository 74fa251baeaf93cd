//! `dfs-master check`: checks the consistency of the state in a directory's checkpoint and log. It reads the
//! same files as a start, and writes nothing. For a member of a group, it also applies the records that are not known to
//! be committed.

use std::path::Path;
use std::process::ExitCode;

use anyhow::{Context, bail};
use dfs_daemon::notify::Startup;
use dfs_disk::read_only::ReadOnly;
use dfs_disk::real::RealDisk;
use dfs_master::core::offline;
use dfs_master::core::state::State;
use dfs_master::core::state::check::Checker;
use dfs_proto::admin::{Finding, FindingKind};
use dfs_proto::words::in_words;

use super::output::{print_escaped, print_json};
use crate::config::Check;
use crate::driver::start::read;

const FOUND: u8 = 1;
const UNCHECKED: u8 = 2;

/// Entries checked per step. The check is offline, so a long step delays no request.
const SLICE: usize = 1 << 20;

pub(crate) fn run(check: &Check) -> ExitCode {
    match check_and_print(check) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::from(FOUND),
        Err(error) => {
            eprintln!("dfs-master: {}", in_words(error.as_ref()));
            ExitCode::from(UNCHECKED)
        }
    }
}

/// Runs the check and prints its report. Returns whether there are no findings.
fn check_and_print(check: &Check) -> anyhow::Result<bool> {
    let at = check.data.display();
    if !check.data.join("cluster.json").is_file() {
        bail!("{at} is not a master data directory: cluster.json is missing");
    }
    let disk = RealDisk::new(&check.data).with_context(|| format!("{at}"))?;
    let mut checker = check_dir(&check.data, &disk)?;
    let (found, more) = checker.take(usize::MAX);
    print(check, &checker, &found, more)?;
    Ok(found.is_empty() && more == 0)
}

/// Runs a complete check of a directory.
pub(super) fn check_dir(dir: &Path, disk: &RealDisk) -> anyhow::Result<Checker> {
    Ok(check_state(offline::replay(read(dir, &ReadOnly(disk.clone()), &Startup::silent())?.state)?))
}

/// Runs a complete check of `state`.
pub(crate) fn check_state(state: State) -> Checker {
    let mut checker = Checker::new(state);
    while !checker.step(SLICE) {}
    checker
}

/// Counts the findings of a finished check, except for chunks below their goal.
pub(crate) fn defects(checker: &mut Checker) -> u64 {
    let (found, more) = checker.take(usize::MAX);
    let defects = found.iter().filter(|finding| finding.kind != FindingKind::BelowGoal).count();
    defects as u64 + more
}

fn print(check: &Check, checker: &Checker, found: &[Finding], more: u64) -> anyhow::Result<()> {
    let looked = checker.looked();
    if check.json {
        let report = serde_json::json!({
            "index": checker.index(),
            "looked": looked,
            "found": found.iter().map(|finding| serde_json::json!({
                "kind": finding.kind.name(),
                "object": finding.object,
                "what": finding.what,
                "advice": finding.kind.advice(),
            })).collect::<Vec<_>>(),
            "more": more,
        });
        return print_json(&report);
    }
    found.iter().for_each(|finding| print_escaped!("{finding}"));
    let (count, at) = (found.len() as u64 + more, checker.index());
    let looked = format!("{} inodes, {} chunks, as of record {at}", looked.inodes, looked.chunks);
    match count {
        0 => print_escaped!("clean: {looked}"),
        _ => print_escaped!("{count} findings: {looked}"),
    }
    Ok(())
}
