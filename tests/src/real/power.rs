//! Power cuts of a cluster under a workload that writes and syncs. All state is on filesystems that lose their unsynced
//! data. After each cut, the cluster must recover within a bound, with all data that an fsync acknowledged.
//!
//! The cluster is secure, and has default chunks and the trash.
//!
//! The record of acknowledged writes is in this process's memory, which the cuts do not affect. One cluster goes
//! through all cuts, so each cut starts from the state that the previous one left.

mod rig;
mod check;
mod conversions;

use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use super::volume::FsKind;

/// The time limit for the cluster to become usable after its processes restart, and also for reading everything.
pub const USABLE_LIMIT: Duration = Duration::from_secs(60);

/// How the state is spread over hosts that lose power independently.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Spread {
    /// All state is on one host and one filesystem, so every cut hits all daemons.
    One,
    /// Each daemon has its own host and filesystem. A cut hits one host, or all at once.
    Each,
}

impl FromStr for Spread {
    type Err = String;

    fn from_str(text: &str) -> Result<Spread, String> {
        match text {
            "one" => Ok(Spread::One),
            "each" => Ok(Spread::Each),
            _ => Err(format!("{text:?}: expected one or each")),
        }
    }
}

/// The options of a run.
#[derive(Clone, Debug)]
pub struct Options {
    pub fs: FsKind,
    pub spread: Spread,
    /// 1, 3 or 5. A group must lose no acknowledged change of a name, whether synced or not.
    pub masters: u16,
    /// Cut during conversions of erasure coding, instead of under the workload. Needs [`Spread::Each`].
    pub conversions: bool,
    pub cuts: u64,
    pub seed: u64,
    /// The parent of the images' temporary directory, which is kept only after a violation.
    pub dir: PathBuf,
    /// The directory of the daemons' binaries.
    pub bin: PathBuf,
    /// Print a line for each cut.
    pub verbose: bool,
}

/// The results of a run.
#[derive(Clone, Debug, Default)]
pub struct Report {
    pub cuts: u64,
    /// Cuts of all hosts at once. The others hit one host.
    pub of_all: u64,
    /// Cuts of the host of a group's leader alone. The cluster must be usable before that host returns.
    pub of_leader: u64,
    /// Cuts during the recovery from an earlier cut.
    pub in_recovery: u64,
    /// Cuts after which a conversion still had replicas or fragments to build.
    pub in_conversion: u64,
    /// Cuts that also killed the clients.
    pub with_mounts: u64,
    pub operations: u64,
    /// The number of acknowledged fsyncs.
    pub synced: u64,
    /// The bytes that were read back and checked after cuts.
    pub judged_bytes: u64,
    /// The longest time from the restart of the processes to a successful write, fsync and read.
    pub usable_max: Duration,
    /// The longest time to read and sync all files through a new mount.
    pub readable_max: Duration,
    pub violations: Vec<String>,
}

impl std::fmt::Display for Report {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (usable, readable) = (self.usable_max.as_secs_f64(), self.readable_max.as_secs_f64());
        write!(
            f,
            "cuts {} of-all {} of-leader {} in-recovery {} in-conversion {} with-mounts {} operations {} fsyncs {} judged-MB {} usable-max-s {usable:.1} readable-max-s {readable:.1} violations {}",
            self.cuts,
            self.of_all,
            self.of_leader,
            self.in_recovery,
            self.in_conversion,
            self.with_mounts,
            self.operations,
            self.synced,
            self.judged_bytes >> 20,
            self.violations.len()
        )
    }
}

/// Cuts the power `options.cuts` times, or until a violation. Moves the calling thread into a new mount namespace.
///
/// # Errors
/// When the setup fails, for lack of root, loop devices or a tool. Violations by the cluster go into the report.
pub fn run(options: &Options) -> anyhow::Result<Report> {
    anyhow::ensure!(!options.conversions || options.spread == Spread::Each, "conversions need --spread each");
    // Each daemon gets a mount namespace for its boot ID.
    super::mounts::enter_private_namespace(&options.dir)?;
    let mut rig = rig::Rig::new(options)?;
    while rig.report.cuts < options.cuts && rig.report.violations.is_empty() {
        let result = if options.conversions { rig.conversion_round() } else { rig.round() };
        if let Err(error) = result {
            rig.report.violations.push(format!("{error:#}\n{}", rig.logs()));
        }
    }
    Ok(rig.end())
}
