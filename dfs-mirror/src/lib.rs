//! Copies a directory's snapshots to another cluster. `docs/design/mirroring.md` has the design.
//!
//! [`Mirror`] has one method for each subcommand of `dfs mirror`. A method sequences its steps on the calling thread, and runs each step
//! that touches files to its end on the mirror's own runtime. It returns its result, and writes warnings and progress to standard error.

mod changes;
mod choice;
mod clock;
mod clusters;
mod compare;
mod copy;
mod driver;
mod failure;
mod fs;
mod lock;
mod metadata;
mod promote;
mod retention;
mod run;
mod site;
mod start;
mod state;
mod status;
mod step;
mod tasks;
mod trail;
mod transfer;
mod verify;
mod window;

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

pub use crate::clusters::{Clusters, Master, Place};
use crate::driver::Driver;
pub use crate::promote::Promotion;
pub use crate::retention::Retention;
pub use crate::run::{Copied, Report, RunOptions};
pub use crate::status::{Activity, Status};
pub use crate::verify::{Verification, VerifyOptions};

/// The directory that holds the copies, and the way to it and to its source.
#[derive(Debug)]
pub struct Mirror {
    driver: Driver,
    clusters: Box<dyn Clusters>,
    /// The target directory, as the user has named it.
    target: OsString,
    /// How long to wait for a cluster that does not respond.
    timeout: Duration,
}

impl Mirror {
    /// Starts the runtime. From then on, SIGINT and SIGTERM interrupt the current step, and end the process within 10 s.
    ///
    /// The process must ignore SIGPIPE.
    pub fn new(clusters: Box<dyn Clusters>, target: OsString, timeout: Duration) -> anyhow::Result<Mirror> {
        Ok(Mirror { driver: Driver::new()?, clusters, target, timeout })
    }
}

/// How the source is read.
#[derive(Clone, Debug)]
pub struct Reading {
    pub credential: Option<PathBuf>,
    /// The most bytes of file data per second.
    pub rate: Option<u64>,
}
