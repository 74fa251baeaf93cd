//! The fault matrix. Each row injects one fault into a cluster of hosts with separate network namespaces. Meanwhile a
//! workload on two mounts writes, reads, syncs, truncates, creates, renames and unlinks. The row bounds the latency of
//! calls, and the models check the reads. At the end, every chunk must have its goal of identical replicas.
//!
//! The cluster has the production configuration: three masters, TLS, the trash, default chunks and a network with delay.

mod rig;
mod rows;
mod disks;
mod groups;
mod protected;
mod rest;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use super::clock;
use super::work::Kind;

/// Returns all rows.
pub fn rows() -> impl Iterator<Item = &'static Row> {
    rows::ROWS.iter().chain(groups::ROWS).chain(protected::ROWS)
}

/// The latency bounds of calls during and after the fault.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Bounds {
    /// For reads of idle files.
    pub idle: Duration,
    /// For all other calls.
    pub others: Duration,
}

/// The special setup that a row needs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Needs {
    Nothing,
    /// One master instead of three.
    SingleMaster,
    /// A disk that fails on demand under the first server.
    FaultyDisk,
    /// A disk that fails on demand under every server.
    FaultyDisks,
    /// The fault is a client's, so shared files are not held open on all mounts.
    Mounts,
    /// The fault is a master's. No call of the workload may fail.
    Group,
    /// Like `Group`, with a disk that fails on demand under the first master.
    GroupWithFaultyDisk,
}

impl Needs {
    fn masters(self) -> u16 {
        if self == Needs::SingleMaster { 1 } else { 3 }
    }
}

/// One fault of the matrix.
#[derive(Clone, Copy, Debug)]
pub struct Row {
    pub name: &'static str,
    /// A description of the fault.
    pub fault: &'static str,
    pub needs: Needs,
    /// Injects the fault, waits for its duration and heals it. Returns the latency bounds.
    inject: fn(&mut rig::Rig) -> anyhow::Result<Bounds>,
}

/// The options of a run.
#[derive(Clone, Debug)]
pub struct Options {
    pub seed: u64,
    /// The directory for the cluster's state, which is kept only after a violation.
    pub dir: PathBuf,
    /// The directory of the daemons' binaries.
    pub bin: PathBuf,
    /// The time that a busy machine may add to every bound.
    pub slack: Duration,
    /// Multiplies the workload's pauses between calls, which saves processor time.
    pub pace: u32,
}

/// The results of a row.
#[derive(Clone, Debug, Default)]
pub struct Report {
    pub operations: u64,
    pub synced: u64,
    /// The longest call of each kind since the fault began.
    pub longest: BTreeMap<Kind, Duration>,
    pub bounds: Option<Bounds>,
    /// The time that a call was allowed beyond its bound.
    pub slack: Duration,
    /// The time from the end of the workload until all chunks reached their goal.
    pub convergence: Duration,
    /// The number of chunks whose replicas were compared.
    pub chunks: usize,
    pub violations: Vec<String>,
}

impl Report {
    /// Returns the results as JSON, for the report file.
    #[must_use]
    pub fn to_json(&self, row: &Row) -> serde_json::Value {
        let took = |kind: Kind| clock::seconds(self.longest.get(&kind).copied().unwrap_or_default());
        let bound = |of: fn(&Bounds) -> Duration| self.bounds.as_ref().map(|all| clock::seconds(of(all)));
        serde_json::json!({
            "row": row.name,
            "fault": row.fault,
            "masters": row.needs.masters(),
            "still_s": took(Kind::Idle),
            "still_bound_s": bound(|bounds| bounds.idle),
            "read_s": took(Kind::Read),
            "write_s": took(Kind::Write),
            "name_s": took(Kind::Name),
            "bound_s": bound(|bounds| bounds.others),
            "slack_s": clock::seconds(self.slack),
            "rest_s": clock::seconds(self.convergence),
            "operations": self.operations,
            "fsyncs": self.synced,
            "chunks_equal": self.chunks,
            "violations": self.violations.len(),
        })
    }
}

impl std::fmt::Display for Report {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let took = |kind: Kind| self.longest.get(&kind).copied().unwrap_or_default().as_secs_f64();
        let bound =
            |of: fn(&Bounds) -> Duration| self.bounds.as_ref().map_or(0.0, |all| of(all).as_secs_f64());
        write!(
            f,
            "still {:.2} s (bound {:.1}), read {:.2} write {:.2} name {:.2} s (bound {:.1}), at rest {:.1} s, operations {}, fsyncs {}, chunks equal {}, violations {}",
            took(Kind::Idle),
            bound(|bounds| bounds.idle),
            took(Kind::Read),
            took(Kind::Write),
            took(Kind::Name),
            bound(|bounds| bounds.others),
            self.convergence.as_secs_f64(),
            self.operations,
            self.synced,
            self.chunks,
            self.violations.len()
        )
    }
}

/// How long the workload runs before and after the fault.
const BEFORE: Duration = Duration::from_secs(2);
const AFTER: Duration = Duration::from_secs(2);

/// Runs a row on a new cluster.
///
/// # Errors
/// When the test setup fails. Violations by the cluster go into the report.
pub fn run(row: &Row, options: &Options) -> anyhow::Result<Report> {
    let mut rig = rig::Rig::new(options, row.needs)?;
    if let Err(error) = rig.run(row) {
        rig.report.violations.push(format!("{error:#}\n{}", rig.logs()));
    }
    Ok(rig.end())
}

impl rig::Rig {
    fn run(&mut self, row: &Row) -> anyhow::Result<()> {
        let work = self.begin()?;
        std::thread::sleep(BEFORE);
        let fault_began = clock::now();
        let bounds = (row.inject)(self)?;
        std::thread::sleep(AFTER);
        self.finish(work)?;
        self.measure(fault_began, bounds);
        self.verify()?;
        self.converge()?;
        self.fsck()?;
        self.compare_replicas()
    }
}
