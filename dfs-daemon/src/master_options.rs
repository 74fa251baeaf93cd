//! The options of the one-shot commands that both `dfs` and `dfs-master` offer. `dfs` parses them, and passes them on with
//! `pass_to`.

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::{Args, Subcommand};
use dfs_proto::admin::Policy;
use dfs_proto::conn::{Endpoint, port};
use dfs_proto::units::ChunkSize;
use dfs_proto::values;

use crate::encryption::Requirement;

/// The options of `dfs cluster create` and `dfs-master init`.
#[derive(Debug, Args)]
#[command(about = None, long_about = None)]
pub struct NewCluster {
    /// New or empty directory for the master's metadata. The packaged service uses /var/lib/dfs-master
    #[arg(long, value_name = "DIR")]
    pub data: PathBuf,
    /// Default replication goal, from 1 to 16
    #[arg(long, value_name = "COUNT", default_value_t = 3, value_parser = replicas)]
    pub replicas: u8,
    /// Chunk size: a power of two from 64KiB to 64MiB (bare number: bytes). It cannot be changed later
    #[arg(long, value_name = "SIZE", default_value = "64MiB", value_parser = chunk_size)]
    pub chunk_size: ChunkSize,
    /// Address at which other machines reach this master, for tokens and the admin credential (default: the host name)
    #[arg(long, value_name = "HOST[:PORT]", value_parser = advertised)]
    pub advertise: Option<Endpoint>,
    #[command(flatten)]
    pub encryption: Requirement,
}

impl NewCluster {
    pub fn pass_to(&self, master: &mut Command) {
        master.arg("--data").arg(&self.data);
        master.args(self.encryption.require_encryption.then_some("--require-encryption"));
        pass(master, "replicas", Some(self.replicas));
        pass(master, "chunk-size", Some(self.chunk_size.bytes()));
        pass(master, "advertise", self.advertise.as_ref());
    }
}

/// The subcommands of `dfs secure` and `dfs-master secure` that recover from a lost CA.
#[derive(Debug, Subcommand)]
#[command(about = None, long_about = None)]
pub enum CaRecovery {
    /// Give a stopped master the cluster's saved CA. All credentials stay valid
    Restore {
        /// The master's data directory
        #[arg(long, value_name = "DIR")]
        data: PathBuf,
        /// The file security/ca.key of a backup or of another master
        #[arg(long, value_name = "FILE")]
        ca: PathBuf,
    },
    /// Replace a lost or stolen CA. All credentials and tokens become invalid, so every machine must join again
    Reset {
        /// The data directory of a single master
        #[arg(long, value_name = "DIR")]
        data: PathBuf,
        /// Confirm the reset
        #[arg(long)]
        yes: bool,
    },
}

impl CaRecovery {
    pub fn pass_to(&self, master: &mut Command) {
        match self {
            CaRecovery::Restore { data, ca } => {
                master.args(["restore", "--data"]).arg(data).arg("--ca").arg(ca)
            }
            CaRecovery::Reset { data, yes } => {
                master.args(["reset", "--data"]).arg(data).args(yes.then_some("--yes"))
            }
        };
    }
}

/// The options of `dfs rebuild-namespace` and `dfs-master rebuild`.
#[derive(Debug, Args)]
#[command(about = None, long_about = None)]
pub struct RebuildOptions {
    /// Continue if servers are unreachable or replicas are missing. Data stored only on the missing disks is lost
    #[arg(long)]
    pub accept_missing_replicas: bool,
    /// Goal of the rebuilt cluster, from 1 to 16 (default: the most common replica count)
    #[arg(long, value_name = "N", value_parser = replicas)]
    pub replicas: Option<u8>,
    /// Chunk size, such as 64MiB, if no chunk header records it. A bare number is bytes
    #[arg(long, value_name = "SIZE", value_parser = chunk_size)]
    pub chunk_size: Option<ChunkSize>,
    /// Make the rebuilt cluster secure, with a new CA. This is the default
    #[arg(long)]
    secure: bool,
    /// Make the rebuilt cluster open: without authentication and encryption, and by default on loopback only
    #[arg(long, conflicts_with = "secure")]
    pub open: bool,
}

impl RebuildOptions {
    pub fn pass_to(&self, master: &mut Command) {
        master.args(self.accept_missing_replicas.then_some("--accept-missing-replicas"));
        master.args(self.secure.then_some("--secure")).args(self.open.then_some("--open"));
        pass(master, "replicas", self.replicas);
        pass(master, "chunk-size", self.chunk_size.map(ChunkSize::bytes));
    }
}

/// The options of `dfs policy set`, `dfs policy replay` and `dfs-master replay`. Delays are parsed into milliseconds, and the
/// surplus into permille.
#[derive(Debug, Args)]
#[command(about = None, long_about = None)]
pub struct PolicyOptions {
    /// Add replicas above this read load per replica: 50MB/s, 2000req/s, cost units per second, or auto (a quarter of a
    /// server's capacity, while a holder is busy)
    #[arg(long, value_name = "LOAD")]
    max_threshold: Option<String>,
    /// Remove a replica if the others would stay below this load each: same units, or auto (a third of the max threshold)
    #[arg(long, value_name = "LOAD")]
    min_threshold: Option<String>,
    /// Maximum replicas per chunk; 1 keeps all chunks at their goal
    #[arg(long, value_name = "N")]
    max_replicas: Option<u64>,
    /// Limit on copy traffic: 200MB/s, bytes per second, or auto (a fifth of the cluster's capacity)
    #[arg(long, value_name = "RATE")]
    replication_budget: Option<String>,
    /// Time above the max threshold before replicas are added, such as 3s. A bare number is seconds
    #[arg(long, value_name = "DURATION", value_parser = delay_ms)]
    raise_after: Option<u64>,
    /// Time below the min threshold before a replica is removed, such as 10m. A bare number is seconds
    #[arg(long, value_name = "DURATION", value_parser = delay_ms)]
    lower_after: Option<u64>,
    /// Minimum time between two switches from adding to removing replicas or back, such as 90s. A bare number is
    /// seconds
    #[arg(long, value_name = "DURATION", value_parser = delay_ms)]
    cooldown: Option<u64>,
    /// Share of the free space that surplus replicas may use, such as 20%
    #[arg(long, value_name = "PERCENT", value_parser = values::percent)]
    surplus: Option<u64>,
}

impl PolicyOptions {
    /// Returns the change that the options ask for.
    #[must_use]
    pub fn change(&self) -> Policy {
        Policy {
            max_threshold: self.max_threshold.clone(),
            min_threshold: self.min_threshold.clone(),
            max_replicas: self.max_replicas,
            replication_budget: self.replication_budget.clone(),
            raise_after_ms: self.raise_after,
            lower_after_ms: self.lower_after,
            cooldown_ms: self.cooldown,
            surplus_permille: self.surplus,
            hot_class: None,
        }
    }

    pub fn pass_to(&self, master: &mut Command) {
        let delay = |ms| format!("{ms}ms");
        pass(master, "max-threshold", self.max_threshold.as_ref());
        pass(master, "min-threshold", self.min_threshold.as_ref());
        pass(master, "max-replicas", self.max_replicas);
        pass(master, "replication-budget", self.replication_budget.as_ref());
        pass(master, "raise-after", self.raise_after.map(delay));
        pass(master, "lower-after", self.lower_after.map(delay));
        pass(master, "cooldown", self.cooldown.map(delay));
        pass(master, "surplus", self.surplus.map(|permille| format!("{}.{}%", permille / 10, permille % 10)));
    }
}

fn pass(master: &mut Command, option: &str, value: Option<impl std::fmt::Display>) {
    master.args(value.map(|value| format!("--{option}={value}")));
}

fn delay_ms(text: &str) -> Result<u64> {
    let delay = values::duration(text, Some(Duration::from_secs(1)))?;
    ensure!(delay.subsec_nanos().is_multiple_of(1_000_000), "use whole milliseconds, such as 500ms or 90s");
    Ok(delay.as_millis().try_into()?)
}

fn replicas(text: &str) -> Result<u8> {
    text.parse().ok().filter(|count| (1..=16).contains(count)).context("use 1 to 16 replicas, such as 3")
}

/// Parses a chunk size. A bare number is bytes.
///
/// # Errors
/// If no cluster can have it.
pub fn chunk_size(text: &str) -> Result<ChunkSize> {
    let bytes = values::size(text, 1)?;
    let size = u32::try_from(bytes).ok().and_then(|bytes| ChunkSize::try_from(bytes).ok());
    size.with_context(|| {
        format!("{bytes} bytes is not a power of two from 64KiB to 64MiB; use a value such as 16MiB")
    })
}

/// Parses the address at which other machines reach a master.
///
/// # Errors
/// If they could not connect to it.
pub fn advertised(text: &str) -> Result<Endpoint> {
    let endpoint = Endpoint::parse(text, port::MASTER)?;
    ensure!(
        !endpoint.is_wildcard() && endpoint.port().is_some_and(|port| port != 0),
        "other machines cannot connect to this; use a host name or IP address, such as master1.example"
    );
    Ok(endpoint)
}
