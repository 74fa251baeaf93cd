//! Parses and validates the master's command line.

mod parse;

use std::path::{Path, PathBuf};

use clap::{Args, Parser, Subcommand, ValueEnum};
use dfs_admin::AdminArgs;
use dfs_daemon::encryption::Requirement;
use dfs_daemon::master_options::{CaRecovery, NewCluster, PolicyOptions, RebuildOptions};
use dfs_daemon::settings::FileArgs;
use dfs_master::wal::LogConfig;
use dfs_proto::conn::{Endpoint, MasterList, port};

/// The heading in the help for options that operators should not need.
const EXPERT: &str = "Expert options";

/// The dfs master: stores the namespace and tracks chunk locations.
#[derive(Debug, Parser)]
#[command(name = "dfs-master", version, max_term_width = 100)]
pub(crate) struct Cli {
    #[command(subcommand)]
    pub(crate) command: Command,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Create a cluster in an empty data directory
    ///
    /// The cluster is secure unless --open is given. Its CA and an admin credential are in DIR/security.
    Init(Init),
    /// Add a master to a running cluster, and create its data directory
    ///
    /// Start it with `dfs-master run` afterwards. It receives the metadata from the leader, and becomes a voter once the
    /// group can reach an odd number of voters. In a secure cluster use `dfs join`, which gets a credential and then runs
    /// this command.
    Join(Join),
    /// Create, restore or replace the CA in a data directory (used by `dfs secure`)
    Secure(Secure),
    /// Run the master
    Run(Box<Run>),
    /// Check the metadata of a stopped master without changing it
    ///
    /// Exits with 0 if the metadata is consistent, 1 if problems were found, and 2 if the check could not run.
    Check(Check),
    /// Rebuild the metadata from chunk headers listed on standard input (used by `dfs rebuild-namespace`)
    Rebuild(Rebuild),
    /// Restore the metadata from a backup or a log mirror (used by `dfs restore` and `dfs recover`)
    Restore(Restore),
    /// Back up the metadata of a running master and verify the backup (used by `dfs backup`)
    Backup(Backup),
    /// Turn a stopped member of a group into a single master, after a majority of the masters was lost for good
    ///
    /// Changes that this member had not received are lost. Without --yes it only reports what the directory contains.
    ForceNewCluster(ForceNew),
    /// Replay a load log with other policy settings (used by `dfs policy replay`)
    ///
    /// Omitted settings keep their recorded values.
    Replay(ReplayArgs),
}

#[derive(Debug, Args)]
pub(crate) struct Secure {
    #[command(subcommand)]
    pub(crate) step: SecureStep,
    /// Print JSON
    #[arg(long, global = true)]
    pub(crate) json: bool,
}

#[derive(Debug, Subcommand)]
pub(crate) enum SecureStep {
    /// Create the CA of an open cluster, which then serves machines with and without a credential
    Begin {
        /// Data directory of the leader, which can keep running
        #[arg(long, value_name = "DIR")]
        data: PathBuf,
    },
    #[command(flatten)]
    Recover(CaRecovery),
}

#[derive(Debug, Args)]
pub(crate) struct ReplayArgs {
    /// Load log file or directory
    pub(crate) log: PathBuf,
    #[command(flatten)]
    pub(crate) set: PolicyOptions,
    /// Print JSON
    #[arg(long)]
    pub(crate) json: bool,
}

#[derive(Debug, Args)]
pub(crate) struct Backup {
    /// The master's HOST or HOST:PORT (default port 9400), or unix:/PATH. Separate several masters with commas
    #[arg(long, value_name = "ADDRESS", value_parser = MasterList::parse)]
    pub(crate) from: MasterList,
    /// New or empty directory for the backup
    #[arg(long, value_name = "DIR")]
    pub(crate) to: PathBuf,
    /// Admin credential for a secure cluster, or `none`. Defaults to the one stored by `dfs join`
    #[arg(long, value_name = "FILE")]
    pub(crate) credential: Option<PathBuf>,
    /// Print JSON
    #[arg(long)]
    pub(crate) json: bool,
}

#[derive(Debug, Args)]
pub(crate) struct Join {
    /// New or empty directory for the metadata log and checkpoints
    #[arg(long, value_name = "DIR")]
    pub(crate) data: PathBuf,
    /// One or more running masters, as HOST or HOST:PORT (default port 9400), separated by commas
    #[arg(long, value_name = "ADDRESSES", value_parser = MasterList::parse)]
    pub(crate) master: MasterList,
    /// Address at which the other masters, chunk servers and clients will reach this master. Defaults to this
    /// machine's IP address towards the leader, with port 9400
    #[arg(long, value_name = "HOST[:PORT]", value_parser = parse::advertise)]
    pub(crate) advertise: Option<Endpoint>,
    /// Name in reports. Defaults to the host name
    #[arg(long, value_name = "NAME", value_parser = parse::name)]
    pub(crate) name: Option<String>,
}

#[derive(Debug, Args)]
pub(crate) struct ForceNew {
    /// Data directory of the stopped member
    #[arg(long, value_name = "DIR")]
    pub(crate) data: PathBuf,
    /// Change the directory
    #[arg(long)]
    pub(crate) yes: bool,
}

#[derive(Debug, Args)]
pub(crate) struct Restore {
    /// Backup to restore. If omitted, use the newest intact log mirror listed on standard input
    #[arg(long, value_name = "DIR", conflicts_with = "generation")]
    pub(crate) backup: Option<PathBuf>,
    /// Data directory to create. Omit it for a dry run
    #[arg(long, value_name = "DIR")]
    pub(crate) data: Option<PathBuf>,
    /// Saved CA to install with a log mirror: the file security/ca.key of a backup or a master
    #[arg(long, value_name = "FILE", conflicts_with = "backup")]
    pub(crate) ca: Option<PathBuf>,
    /// Use only log mirrors of this cluster generation
    #[arg(long, value_name = "NUMBER")]
    pub(crate) generation: Option<u16>,
    /// Print JSON
    #[arg(long)]
    pub(crate) json: bool,
}

#[derive(Debug, Args)]
pub(crate) struct Rebuild {
    /// Data directory to create. Omit it for a dry run
    #[arg(long, value_name = "DIR")]
    pub(crate) data: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) options: RebuildOptions,
    /// Saved CA (security/ca.key of a backup), to keep the gateways' access keys
    #[arg(long, value_name = "FILE")]
    pub(crate) ca: Option<PathBuf>,
    /// Print JSON
    #[arg(long)]
    pub(crate) json: bool,
}

#[derive(Debug, Args)]
pub(crate) struct Check {
    /// Data directory of the stopped master
    #[arg(long, value_name = "DIR")]
    pub(crate) data: PathBuf,
    /// Print JSON
    #[arg(long)]
    pub(crate) json: bool,
}

#[derive(Debug, Args)]
pub(crate) struct Init {
    #[command(flatten)]
    cluster: NewCluster,
    /// Create a secure cluster. This is the default
    #[arg(long)]
    secure: bool,
    /// Create a cluster without authentication and encryption. Its master listens on loopback unless it is given --listen
    #[arg(long, conflicts_with_all = ["secure", "advertise", "json"])]
    pub(crate) open: bool,
    /// Print JSON
    #[arg(long)]
    pub(crate) json: bool,
}

impl std::ops::Deref for Init {
    type Target = NewCluster;

    fn deref(&self) -> &NewCluster {
        &self.cluster
    }
}

// The defaults are bare numbers, so that `--print-config` keeps its released TOML types.
#[derive(Debug, Args)]
pub(crate) struct Run {
    /// Data directory, created by `dfs cluster create`, `dfs join`, `dfs-master init` or `dfs-master join`
    #[arg(long, value_name = "DIR")]
    pub(crate) data: PathBuf,
    /// Address to listen on. A host name binds all its local addresses; port 0 picks a free port. A cluster that was
    /// created with --open defaults to loopback
    #[arg(long, value_name = "HOST[:PORT]", default_value = "0.0.0.0:9400")]
    pub(crate) listen: String,
    /// In a group, the address at which others reach this master. Defaults to --listen, or with a wildcard there, to
    /// the host recorded at the join
    #[arg(long, value_name = "HOST[:PORT]")]
    pub(crate) advertise: Option<String>,
    /// Name in reports on the group. Defaults to the name given at the join, or the host name
    #[arg(long, value_name = "NAME", value_parser = parse::name)]
    pub(crate) name: Option<String>,
    /// Also listen on this Unix socket, for local processes
    #[arg(long, value_name = "PATH")]
    pub(crate) unix: Option<PathBuf>,
    /// Write the listening address to this file when the master is ready
    #[arg(long, value_name = "FILE")]
    #[arg(help_heading = EXPERT)]
    pub(crate) port_file: Option<PathBuf>,
    /// When to acknowledge a metadata change: `always` and `auto` wait for fdatasync; `interval` replies after the write
    /// and syncs within 10 ms, so a power cut can undo the change. A group of masters always syncs
    #[arg(long, value_name = "MODE", value_enum, ignore_case = true, default_value = "auto")]
    pub(crate) metadata_sync: Sync,
    /// Let a client that works alone in a directory complete changes locally and send them in batches
    #[arg(long, value_name = "SWITCH", value_enum, ignore_case = true, default_value = "on")]
    pub(crate) directory_grants: Switch,
    /// How long a chunk server may serve after its last heartbeat: 500ms to 60s (bare number: milliseconds)
    #[arg(long, value_name = "DURATION", default_value_t = 6000, value_parser = parse::server_lease_ms)]
    #[arg(help_heading = EXPERT)]
    pub(crate) lease_ms: u64,
    /// How long the leader may be silent before the other masters elect another: 750ms to 15s. Raise it on slow or overloaded
    /// machines. It doubles by itself, up to 12s, while leaders keep being deposed
    #[arg(long = "election-timeout", value_name = "DURATION", default_value = "750ms")]
    #[arg(value_parser = parse::election_timeout_ms)]
    pub(crate) election_timeout_ms: u64,
    /// How long an unresponsive client keeps its session and locks: 2s to 100s (bare number: milliseconds)
    #[arg(long, value_name = "DURATION", default_value_t = 30_000, value_parser = parse::session_lease_ms)]
    #[arg(help_heading = EXPERT)]
    pub(crate) session_lease_ms: u64,
    /// Delay before the chunks of an offline server are re-replicated, such as 5m (bare number: seconds)
    #[arg(long = "repair-delay", value_name = "DURATION", default_value = "25", value_parser = parse::delay_ms)]
    pub(crate) repair_delay_ms: u64,
    /// Number of chunk servers that keep a copy of the metadata for disaster recovery, from 1 to 32
    #[arg(long, value_name = "COUNT", default_value_t = 5, value_parser = parse::log_mirrors)]
    pub(crate) log_mirrors: usize,
    /// Idle time before a written chunk is finalized, such as 90s (bare number: seconds). Finalizing syncs and
    /// compares the replicas and logs their digest
    #[arg(long = "close-after", value_name = "DURATION", default_value = "30", value_parser = parse::delay_ms)]
    #[arg(help_heading = EXPERT)]
    pub(crate) close_after_ms: u64,
    /// How long the chunks of a deleted file are kept unless space is low, such as 1h30m (bare number: seconds).
    /// The delay restarts with the master
    #[arg(long = "gc-delay", value_name = "DURATION", default_value = "3600", value_parser = parse::delay_ms)]
    pub(crate) gc_delay_ms: u64,
    /// In a secure cluster, the age at which each machine replaces its key: 1s or more (bare number, from 3600: seconds)
    #[arg(long = "renew-after", value_name = "DURATION", default_value = "30d")]
    #[arg(value_parser = parse::renew_after_ms, help_heading = EXPERT)]
    pub(crate) renew_after_ms: u64,
    /// Log records between metadata checkpoints. A large namespace raises this to one per 16 files and chunks
    #[arg(long, value_name = "COUNT", default_value_t = 400_000, value_parser = parse::snapshot_records)]
    #[arg(help_heading = EXPERT)]
    pub(crate) snapshot_records: u64,
    /// Log size between metadata checkpoints, such as 64MiB (bare number: bytes). A large namespace raises this to
    /// 10 bytes per file and chunk
    #[arg(long, value_name = "SIZE", default_value_t = 64 << 20, value_parser = parse::snapshot_bytes)]
    #[arg(help_heading = EXPERT)]
    pub(crate) snapshot_bytes: u64,
    /// Size limit of the load log in the data directory, such as 1.5G (bare number: MiB). The oldest samples are
    /// deleted first; 0 disables the log
    #[arg(long = "load-log-mib", value_name = "SIZE", default_value = "256")]
    #[arg(value_parser = parse::load_log_bytes, help_heading = EXPERT)]
    pub(crate) load_log_bytes: u64,
    /// Memory that the master may use, such as 16G. Near this limit it refuses changes that add metadata. The machine's
    /// memory, the cgroup's limit and resource limits always apply
    #[arg(long, value_name = "SIZE", value_parser = parse::memory_limit)]
    pub(crate) memory_limit: Option<u64>,
    /// Start from a corrupt log and permanently discard all changes after this entry. The index must match the
    /// one in the startup error
    #[arg(long, value_name = "INDEX")]
    pub(crate) accept_metadata_loss: Option<u64>,
    #[command(flatten)]
    pub(crate) encryption: Requirement,
    #[command(flatten)]
    pub(crate) audit: AuditArgs,
    #[command(flatten)]
    pub(crate) admin: AdminArgs,
    #[command(flatten)]
    pub(crate) file: FileArgs,
}

#[derive(Clone, Debug, Args)]
pub(crate) struct AuditArgs {
    /// Write one JSON line for each change of a name, owner, mode or ACL, and for each truncation, purge and restore, to files in this
    /// directory, such as /var/log/dfs-audit. A relative path starts at --data. Each master of a group writes all changes.
    /// `off` writes none
    #[arg(long, value_name = "DIR")]
    pub(crate) audit_log: Option<PathBuf>,
    /// Size limit of the audit log, such as 50G. From 80 % each user's changes are slowed, and at the limit they are omitted
    #[arg(long = "audit-log-size", value_name = "SIZE", default_value = "10GiB", value_parser = parse::audit_log_bytes)]
    pub(crate) audit_log_bytes: u64,
    /// Age at which the audit log's files are deleted: 1h or more, such as 400d. Nothing else deletes them
    #[arg(long = "audit-log-keep", value_name = "DURATION", default_value = "30d", value_parser = parse::audit_keep)]
    pub(crate) audit_log_keep: std::time::Duration,
}

impl AuditArgs {
    /// Returns the audit log's directory, or `None` if there is no log.
    pub(crate) fn dir(&self) -> Option<&Path> {
        self.audit_log.as_deref().filter(|dir| !dir.as_os_str().eq_ignore_ascii_case("off"))
    }
}

impl Run {
    /// Returns the directories in which the master stores names or keys.
    pub(crate) fn directories(&self) -> impl Iterator<Item = PathBuf> {
        std::iter::once(self.data.clone()).chain(self.audit.dir().map(|dir| self.data.join(dir)))
    }

    /// Returns the address to announce, or `None` to keep the recorded host. `bound` is the listening port.
    pub(crate) fn announced(&self, bound: u16) -> Result<Option<Endpoint>, String> {
        let endpoint = match &self.advertise {
            Some(text) => parse::reachable(text, bound).map_err(|why| format!("--advertise: {why}"))?,
            None => Endpoint::parse(&self.listen, port::MASTER).map_err(|why| format!("--listen: {why}"))?,
        };
        Ok(Some(endpoint.or_port(bound)).filter(|endpoint| !endpoint.is_wildcard()))
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub(crate) enum Switch {
    #[value(alias = "true")]
    On,
    #[value(alias = "false")]
    Off,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub(crate) enum Sync {
    Auto,
    Always,
    Interval,
}

/// Returns the log's settings. The test suite starts hundreds of masters, and spares each the zeroing of two full segments.
/// A release build ignores its variable, because a record that is larger than a segment stops the master.
pub(crate) fn log_config() -> LogConfig {
    if cfg!(debug_assertions) && std::env::var_os("DFS_TEST_SMALL_SEGMENTS").is_some() {
        LogConfig::with_segments_of(4 << 20)
    } else {
        LogConfig::default()
    }
}
