//! The `dfs` command, for operators and users. Each subcommand has its own module; this one only parses and dispatches.
//! The program holds no cluster state and changes none directly.

mod accounts;
mod backup;
mod cache;
mod chunk;
mod clock;
mod clone;
mod cluster;
mod conflict;
mod connect;
mod copy_tree;
mod credentials;
mod damaged;
mod dev;
mod dev_dir;
mod discover;
mod doctor;
mod du;
mod events;
mod file;
mod from_servers;
mod fsck;
mod gateway;
mod goal;
mod heat;
mod help;
mod join;
mod limit;
mod location;
mod master;
mod master_dir;
mod mirror;
mod mounts;
mod offline;
mod online;
mod ops;
mod output;
mod page;
mod policy;
mod programs;
mod quota;
mod rebuild;
mod recover;
mod scrub;
mod repair;
mod secure;
mod server;
mod session;
mod setup;
mod signals;
mod snapshot;
mod status;
mod support;
mod sync;
mod token;
mod top;
mod trash;
mod values;
mod warm;

use std::io::Write;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use dfs_daemon::pages;
use dfs_manage::options;
use dfs_proto::words::{printable, wrong_usage};

use crate::connect::Needs;

/// Inspect and administer a dfs cluster
#[derive(Debug, Parser)]
#[command(name = "dfs", version, max_term_width = 100)]
struct Args {
    /// Master address: HOST, HOST:PORT (default port 9400) or unix:/PATH. For a group, any member or a
    /// comma-separated list. By default, it is found from this machine's mounts, running daemons or credential
    #[arg(long, global = true, env = "DFS_MASTER")]
    master: Option<String>,
    /// Credential file for a secure cluster, or `none` for plaintext. The default is $DFS_CREDENTIAL, or else the one with
    /// the most rights among this user's, the local master's and the mount's. For `dfs join`, the file to create
    #[arg(long, global = true, value_name = "FILE")]
    credential: Option<PathBuf>,
    /// Print JSON instead of tables.
    #[arg(long, global = true)]
    json: bool,
    #[command(subcommand)]
    command: Command,
}

// In the order of the help; see `help::TASKS`. The first paragraph of each text must fit on its line there.
#[derive(Debug, Subcommand)]
enum Command {
    /// Show cluster health and capacity
    Status,
    /// Show the space and inodes that a tree uses, without walking it
    Du(du::Args),
    /// Make everything that was written through a mount durable
    ///
    /// Unlike sync(1), this works on every mount, and has no time limit. It waits until all writes and changes are on
    /// the cluster's disks, and fails if any were lost and no close, fsync or earlier call has reported that.
    Sync(sync::Args),
    /// Load files into a mount's disk cache, or check or evict them
    ///
    /// The mount needs the option cachedir. Directories are walked with your rights, and symbolic links are followed. Special
    /// files and other filesystems are named and skipped. Exit code: 0 all data on dfs is cached (or was evicted),
    /// 1 otherwise, and also for a broken link, or if only skipped paths were found.
    Warm(warm::Args),
    /// Show the size, hits and misses of a mount's disk cache
    Cache(cache::Args),
    /// List and restore deleted files and earlier versions
    #[command(subcommand)]
    Trash(trash::Command),
    /// Create, schedule, compare and restore read-only snapshots of a directory
    #[command(subcommand)]
    Snapshot(snapshot::Command),
    /// Make a writable copy of a file or tree that shares its data
    Clone(clone::Args),
    /// Show and set quotas of directories, users and groups
    #[command(subcommand)]
    Quota(quota::Command),
    /// Print a link to the status page, or a token for Prometheus and scripts
    Page(page::Args),
    /// Diagnose this machine and its cluster
    ///
    /// Exit code: 0 no errors, 1 errors found.
    Doctor(doctor::Args),

    /// Make this machine a master, chunk server, client or gateway
    ///
    /// It joins the cluster, writes the configuration, starts the service and waits until that works. It can be repeated, and
    /// leaves edited files alone.
    Setup(setup::Args),
    /// Create, list and revoke the tokens with which machines join
    #[command(subcommand)]
    Token(token::Command),
    /// Redeem a token and store the credential, without setting up a service
    Join(join::Args),
    /// Create a secure cluster, without setting up a service
    #[command(subcommand)]
    Cluster(cluster::Command),
    /// List and revoke the credentials of a secure cluster
    #[command(subcommand)]
    Credential(credentials::Command),
    /// Secure an open cluster, set the protection of file data, or recover the CA
    #[command(subcommand)]
    Secure(secure::Command),
    /// Run a local cluster for evaluation and testing
    #[command(subcommand)]
    Dev(dev::Command),

    /// List and manage chunk servers
    #[command(subcommand)]
    Server(server::Command),
    /// List and manage the masters
    #[command(subcommand)]
    Master(master::Command),
    /// List and evict client sessions
    #[command(subcommand)]
    Session(session::Command),
    /// Limit the operations and bytes per second of users and clients
    ///
    /// Calls beyond a limit wait instead of failing. `dfs top --by user` shows who needs one.
    #[command(subcommand)]
    Limit(limit::Command),

    /// Show and set the replicas, storage class and erasure coding of files
    #[command(subcommand)]
    Goal(goal::Command),
    /// Show and tune load-adaptive replication
    #[command(subcommand)]
    Policy(policy::Command),
    /// Show read and write load per chunk
    #[command(subcommand)]
    Heat(heat::Command),
    /// Inspect a file's chunks and replicas
    #[command(subcommand)]
    File(file::Command),
    /// Explain a chunk's replica count
    #[command(subcommand)]
    Chunk(chunk::Command),

    /// Manage the gateway's accounts
    ///
    /// This needs root on a client or a gateway, or an admin credential.
    User(gateway::Args<options::user::Command>),
    /// Manage the accounts' access keys for S3 and WebHDFS
    ///
    /// This needs the same rights as `dfs user`.
    Key(gateway::Args<options::key::Command>),
    /// Manage the file browser's share links
    ///
    /// This needs the same rights as `dfs user`.
    Share(gateway::Args<options::share::Command>),

    /// Show the event log: server failures, repairs and administrative commands
    Events(events::Args),
    /// Show live load per server, and the busiest users, clients, jobs and chunks
    Top(top::Args),
    /// List in-progress and recent slow operations on all machines
    Ops(ops::Args),
    /// Collect status, configuration and logs into an archive for a bug report
    SupportBundle(support::Args),

    /// Back up a directory's snapshots to another cluster
    #[command(subcommand)]
    Mirror(mirror::Command),
    /// Back up the metadata of a running master and verify the backup
    Backup(backup::BackupArgs),
    /// Verify a metadata backup, and restore it if --to is given
    Restore(backup::RestoreArgs),
    /// Check metadata and replicas for consistency
    ///
    /// Exit code: 0 clean, 1 problems found, 2 check incomplete.
    Fsck(fsck::Args),
    /// Verify stored data against its checksums
    #[command(subcommand)]
    Scrub(scrub::Command),
    /// List files with lost or unreachable data
    ///
    /// Exit code: 0 none, 1 damage found, 2 check failed.
    Damaged(damaged::Args),
    /// Discard the unrecoverable parts of a damaged file
    ///
    /// The file can then be read again.
    #[command(visible_alias = "repair-file")]
    DiscardDamaged(repair::Args),
    /// Inspect and resolve blocks in which the replicas of a file differ
    #[command(subcommand)]
    Conflict(conflict::Command),
    /// End a hold, restore metadata from log mirrors, or delete unknown replicas
    Recover(recover::Args),
    /// Rebuild metadata from chunk headers, if no log mirror or backup exists
    RebuildNamespace(rebuild::Args),
}

impl Command {
    fn needs(&self) -> Needs {
        match self {
            Command::User(_) | Command::Key(_) | Command::Share(_) => Needs::Files,
            Command::Snapshot(snapshot::Command::List { .. }) => Needs::Reports,
            Command::Trash(_)
            | Command::Snapshot(_)
            | Command::Clone(_)
            | Command::Goal(goal::Command::Set(_))
            | Command::Quota(quota::Command::Set { .. } | quota::Command::Remove(_)) => Needs::User,
            _ => Needs::Reports,
        }
    }

    /// Returns the exit code after an error. A check has 2, because 1 means that it found a problem.
    fn failure(&self) -> ExitCode {
        match self {
            Command::Mirror(mirror::Command::Status { .. } | mirror::Command::Verify(_))
            | Command::Fsck(_)
            | Command::Damaged(_) => ExitCode::from(2),
            _ => ExitCode::FAILURE,
        }
    }
}

fn command() -> clap::Command {
    help::arrange(Args::command())
}

/// Lets a closed pipe (`dfs ... | head`) end the command, as it ends other programs. Rust ignores SIGPIPE, and printing
/// would panic.
fn obey_closed_pipes() {
    // SAFETY: no other thread runs yet, and the default action installs no handler.
    unsafe { libc::signal(libc::SIGPIPE, libc::SIG_DFL) };
}

fn main() -> ExitCode {
    obey_closed_pipes();
    env_logger::Builder::from_env(env_logger::Env::default().default_filter_or("warn"))
        .format(|out, record| {
            writeln!(out, "dfs: {}: {}", record.level(), printable(&record.args().to_string()))
        })
        .init();
    match pages::generate_if_requested(|| vec![command()]) {
        Ok(false) => {}
        Ok(true) => return ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("dfs: {error}");
            return ExitCode::FAILURE;
        }
    }
    if let Some(exposed) = token::text::in_arguments(std::env::args_os()) {
        return wrong_usage("dfs", &format!("error: {exposed}"));
    }
    let args = match command().try_get_matches().and_then(|matches| Args::from_arg_matches(&matches)) {
        Ok(args) => args,
        Err(wrong) if wrong.use_stderr() => return wrong_usage("dfs", &help::with_tips(&wrong)),
        Err(help) => help.exit(),
    };
    let failure = args.command.failure();
    dispatch(args).inspect_err(output::complain).unwrap_or(failure)
}

fn dispatch(args: Args) -> anyhow::Result<ExitCode> {
    let from_environment =
        std::env::var_os("DFS_CREDENTIAL").filter(|path| !path.is_empty()).map(PathBuf::from);
    let target = connect::Target::new(args.master, args.credential.clone().or(from_environment), args.json);
    let target = target.needing(args.command.needs());
    let result = match args.command {
        Command::Status => status::run(&target),
        Command::Events(args) => events::run(&target, &args),
        Command::Top(args) => top::run(&target, &args),
        Command::Limit(command) => limit::run(&target, &command),
        Command::Ops(args) => ops::run(&target, &args),
        Command::Recover(args) if args.from_servers => return from_servers::run(&target, &args),
        Command::Recover(args) => recover::run(&target, &args),
        Command::SupportBundle(args) => support::run(&target, &args),
        Command::Doctor(args) => return doctor::run(&target, &args),
        Command::Mirror(command) => return mirror::run(target, command),
        Command::Backup(args) => return backup::backup(&target, &args),
        Command::Restore(args) => return backup::restore(&target, &args),
        Command::RebuildNamespace(args) => return rebuild::run(&target, &args),
        Command::Fsck(args) => return fsck::run(&target, &args),
        Command::Damaged(args) => return damaged::run(&target, &args),
        Command::Conflict(command) => conflict::run(&target, &command),
        Command::DiscardDamaged(args) => repair::run(&target, &args),
        Command::Cluster(command) => return cluster::run(&target, &command),
        Command::Setup(args) => setup::run(&target, &args),
        Command::Token(command) => token::run(&target, &command),
        Command::Join(join) => join::run(&target, args.credential.as_deref(), &join),
        Command::Credential(command) => credentials::run(&target, &command),
        Command::Secure(command) => return secure::run(&target, &command),
        Command::Page(args) => page::run(&target, &args),
        Command::Master(command) => master::run(&target, &command),
        Command::Server(command) => server::run(&target, &command),
        Command::Session(command) => session::run(&target, &command),
        Command::Scrub(command) => scrub::run(&target, &command),
        Command::File(command) => file::run(&target, &command),
        Command::Heat(command) => heat::run(&target, &command),
        Command::Policy(command) => policy::run(&target, &command),
        Command::Goal(command) => goal::run(&target, &command),
        Command::Du(args) => return du::run(&target, &args),
        Command::Sync(args) => sync::run(&args),
        Command::Warm(args) => warm::run(&args, target.json),
        Command::Cache(args) => cache::run(&args, target.json),
        Command::Quota(command) => quota::run(&target, &command),
        Command::Trash(command) => trash::run(&target, &command),
        Command::Snapshot(command) => snapshot::run(&target, &command),
        Command::Clone(args) => clone::run(&target, &args),
        Command::Chunk(command) => chunk::run(&target, &command),
        Command::User(args) => gateway::run(&target, args, dfs_accounts::commands::user),
        Command::Key(args) => gateway::run(&target, args, dfs_accounts::commands::key),
        Command::Share(args) => gateway::run(&target, args, dfs_accounts::commands::share),
        Command::Dev(command) => dev::run(&command, target.json),
    };
    result.map(|()| ExitCode::SUCCESS)
}
