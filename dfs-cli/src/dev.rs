//! `dfs dev`: runs a whole cluster as ordinary processes on this machine, with its state under one directory. It is for
//! evaluation and tests; production runs the same daemons under systemd.

mod cluster;
mod demo;
mod env;
mod member;
mod process;
mod status;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use clap::{Args, Subcommand};
use dfs_daemon::master_options;
use dfs_proto::admin::{ServerList, ServerReport, ShowGoal};
use dfs_proto::control::DiskReport;
use dfs_proto::ids::Ino;
use dfs_proto::units::ChunkSize;
use rustix::process::Signal;

use crate::clock::Deadline;
use crate::connect::Target;
use crate::dev::cluster::{Cluster, Spec, one};
use crate::dev::member::{Member, Selector};
use crate::dev_dir::admin_credential;
use crate::output::{say, shown};

/// The defaults for a new cluster.
const SERVERS: u16 = 3;
const REPLICAS: u8 = 2;
const SERVERS_MAX: u16 = 64;
/// How long the master may take to accept running servers as placement targets.
const TARGETS_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Create or restart a cluster and wait until it is ready. Omitted options keep their previous values
    Up(UpArgs),
    /// Unmount the filesystem and stop all processes
    Down {
        #[command(flatten)]
        dir: Dir,
        /// Also delete the cluster directory and all its data
        #[arg(long)]
        wipe: bool,
    },
    /// Show load-adaptive replication: read a file, and print its load and replicas as they rise and fall
    Demo {
        #[command(flatten)]
        dir: Dir,
        /// Start from an erasure-coded file: show it being encoded, gaining replicas under load, and losing them. Needs 3
        /// servers
        #[arg(long)]
        cold: bool,
    },
    /// Kill one process (SIGKILL). For the mount, kill its supervisor too
    Kill(ProcessArgs),
    /// Stop one process (SIGTERM) and wait for it to exit
    Stop(ProcessArgs),
    /// Pause one process (SIGSTOP)
    Pause(ProcessArgs),
    /// Resume a paused process (SIGCONT)
    Resume(ProcessArgs),
    /// Start a stopped process and wait until it is ready
    Start(ProcessArgs),
    /// Print the master's address, or the comma-separated addresses of a group
    Addr(Dir),
    /// Print shell exports with the gateway's addresses, access key and password: eval "$(dfs dev env --dir DIR)"
    Env(Dir),
    /// Print the address of a process's admin port
    Admin(ProcessArgs),
    /// List the processes and their state. With --json, also where each looks for its credential
    Status(Dir),
    /// Print a process's log
    Logs(ProcessArgs),
}

#[derive(Debug, Args)]
pub(crate) struct Dir {
    /// Directory for the cluster's data and logs
    #[arg(long)]
    dir: PathBuf,
}

#[derive(Debug, Args)]
pub(crate) struct ProcessArgs {
    #[command(flatten)]
    dir: Dir,
    /// Process name: master (in a group: master1, master2, ...), mount, gateway, cs1, cs2, ... With `leader`, the commands
    /// kill, stop and pause select the leading master and print its name
    member: Selector,
}

#[derive(Debug, Args)]
pub(crate) struct UpArgs {
    #[command(flatten)]
    dir: Dir,
    /// Number of masters: 1, 3 or 5 (default: 1). Can be increased later
    #[arg(long, value_parser = master_count)]
    masters: Option<u16>,
    /// Number of chunk servers (default: 3). Can be increased later
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=i64::from(SERVERS_MAX)))]
    servers: Option<u16>,
    /// Number of disks per chunk server (default: 1). Can be increased later
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=64))]
    disks: Option<u16>,
    /// Storage classes of the chunk servers, assigned in turn, such as ssd,hdd,hdd
    #[arg(long, value_name = "CLASS,...", value_delimiter = ',')]
    classes: Vec<String>,
    /// Cluster goal in replicas per chunk (default: 2). Fixed at creation
    #[arg(long, value_parser = clap::value_parser!(u8).range(1..=16))]
    replicas: Option<u8>,
    /// Mount point
    #[arg(long)]
    mount: Option<PathBuf>,
    /// Master port. Chunk servers use the following ports, further masters those from 65 above it, and the gateway
    /// those from 70 above it (default: any free ports)
    #[arg(long)]
    base_port: Option<u16>,
    /// Chunk size: a power of two from 64KiB to 64MiB (default: 64MiB). Fixed at creation. A bare number is bytes
    #[arg(long, value_name = "SIZE", value_parser = |text: &str| master_options::chunk_size(text).map(ChunkSize::bytes))]
    chunk_size: Option<u32>,
    /// Mount options, as for dfs-fuse -o
    #[arg(short = 'o')]
    mount_options: Option<String>,
    /// Create a secure cluster, which is the default. Programs of the cluster's owner find its credentials. The admin
    /// credential is DIR/admin.credential
    #[arg(long)]
    secure: bool,
    /// Create a cluster without authentication and encryption, which every local user can administer. Fixed at creation
    #[arg(long, conflicts_with = "secure")]
    open: bool,
    /// Also run dfs-gateway (S3, WebHDFS and the file browser), with an account that acts as root on all files
    #[arg(long)]
    gateway: bool,
    /// Use TCP instead of Unix sockets between the processes
    #[arg(long)]
    tcp: bool,
    /// Extra daemon options: `master OPTION...` and `cs OPTION...`, in either order
    #[arg(last = true)]
    daemon_options: Vec<String>,
}

fn master_count(text: &str) -> anyhow::Result<u16> {
    text.parse().ok().filter(|count| [1, 3, 5].contains(count)).context("a cluster has 1, 3 or 5 masters")
}

pub(crate) fn run(command: &Command, json: bool) -> anyhow::Result<()> {
    match command {
        Command::Up(args) => up(args),
        Command::Down { dir, wipe } => Cluster::load(&dir.dir)?.down(*wipe),
        Command::Demo { dir, cold } => demo::run(&Cluster::load(&dir.dir)?, &dir.dir, *cold),
        Command::Kill(process) => process.interrupt(Cluster::kill),
        Command::Stop(process) => process.interrupt(Cluster::stop),
        Command::Pause(process) => process.interrupt(|cluster, it| cluster.signal(it, Signal::STOP)),
        Command::Resume(process) => process.revive(|cluster, it| cluster.signal(it, Signal::CONT)),
        Command::Start(process) => process.revive(Cluster::start),
        Command::Addr(dir) => Cluster::load(&dir.dir)?.master_addr().map(|addr| println!("{addr}")),
        Command::Env(dir) => env::run(&Cluster::load(&dir.dir)?, json),
        Command::Admin(process) => {
            let (cluster, member) = process.select()?;
            cluster.admin_addr(member).map(|addr| println!("{addr}"))
        }
        Command::Status(dir) => status::run(&Cluster::load(&dir.dir)?, json),
        Command::Logs(process) => {
            let (cluster, member) = process.select()?;
            let file = cluster.daemon(member).log_file;
            let log = std::fs::read(&file).with_context(|| shown(&file))?;
            String::from_utf8_lossy(&log).lines().for_each(|line| say!("{line}"));
            Ok(())
        }
    }
}

type Action = fn(&Cluster, Member) -> anyhow::Result<()>;

impl ProcessArgs {
    fn select(&self) -> anyhow::Result<(Cluster, Member)> {
        let cluster = Cluster::load(&self.dir.dir)?;
        let member = cluster.select(self.member)?;
        Ok((cluster, member))
    }

    /// Kills, stops or pauses the process. Prints the leader's name, which is needed to revive it.
    fn interrupt(&self, action: Action) -> anyhow::Result<()> {
        let (cluster, member) = self.select()?;
        action(&cluster, member)?;
        if self.member == Selector::Leader {
            println!("{member}");
        }
        Ok(())
    }

    /// Starts or resumes the process.
    fn revive(&self, action: Action) -> anyhow::Result<()> {
        let cluster = Cluster::load(&self.dir.dir)?;
        ensure!(
            self.member != Selector::Leader || cluster.members().contains(&Member::Master),
            "a stopped or paused master does not lead; use its name, which `dfs dev status` shows"
        );
        action(&cluster, cluster.select(self.member)?)
    }
}

fn up(args: &UpArgs) -> anyhow::Result<()> {
    let before = Cluster::stored_spec(&args.dir.dir)?;
    match before.as_ref().map(|old| old.secure || admin_credential(&args.dir.dir).is_some()) {
        Some(false) if args.secure => bail!(
            "--secure: this cluster was created open; start it without the flag and convert it with `dfs secure begin`"
        ),
        Some(true) if args.open => bail!(
            "--open: this cluster is secure and cannot be opened; start it without the flag, or use another --dir"
        ),
        Some(_) | None => {}
    }
    let spec = spec(args, before.clone())?;
    if spec.gateway {
        crate::programs::find_gateway()?;
    }
    let cluster = Cluster::prepare(&args.dir.dir, spec)?;
    cluster.up(before)?;
    let master = cluster.master_addr()?;
    wait_for_targets(&cluster.target()?)?;
    println!("master  {master}");
    if let Some(at) = &cluster.spec.mount {
        println!("mount   {}", shown(at));
    }
    match cluster.admin_credential() {
        Some(path) => {
            println!("status  run `dfs --master {master} page` for a login link");
            println!("admin   {}", shown(path));
        }
        None => println!("status  http://{}/", cluster.admin_addr(cluster.leader()?)?),
    }
    println!("logs    {}", shown(args.dir.dir.join("log")));
    if cluster.spec.gateway { env::summarise(&cluster, &args.dir.dir) } else { Ok(()) }
}

/// Waits until every eligible server is a placement target. Until then, a new file would start below its goal, and a
/// goal equal to the number of servers would be refused. A timeout is no error, because the other servers work.
fn wait_for_targets(target: &Target) -> anyhow::Result<()> {
    let has_space = |disk: &DiskReport| disk.failed.is_none() && disk.free_bytes > disk.total_bytes / 10;
    let is_eligible = |server: &&ServerReport| {
        let writable = server.disks.is_empty() || server.disks.iter().any(has_space);
        writable && !server.draining && server.maintenance_ms.is_none()
    };
    let conn = target.connection(None)?;
    Deadline::after(TARGETS_TIMEOUT).wait_for(|| {
        let wanted = conn.call(&ServerList {})?.servers.iter().filter(is_eligible).count();
        let targets = conn.call(&ShowGoal { ino: Ino::ROOT })?.servers;
        Ok(usize::try_from(targets).is_ok_and(|targets| targets >= wanted))
    })?;
    Ok(())
}

/// Merges the arguments with `before`, the cluster's previous specification.
fn spec(args: &UpArgs, before: Option<Spec>) -> anyhow::Result<Spec> {
    let (master_options, cs_options) = split_options(&args.daemon_options)?;
    // Later commands may run in another working directory.
    let mount = args.mount.as_deref().map(std::path::absolute).transpose()?;
    let old = before.unwrap_or_else(|| Spec {
        masters: args.masters.unwrap_or_else(one),
        servers: args.servers.unwrap_or(SERVERS),
        disks: args.disks.unwrap_or_else(one),
        replicas: args.replicas.unwrap_or(REPLICAS),
        chunk_size: args.chunk_size,
        secure: !args.open,
        ..Spec::default()
    });
    let created = "cannot be changed; this cluster was created with";
    let replicas = args.replicas.unwrap_or(old.replicas);
    ensure!(replicas == old.replicas, "--replicas {replicas}: {created} {}", old.replicas);
    let old_size = old.chunk_size.unwrap_or(ChunkSize::DEFAULT.bytes());
    let size = args.chunk_size.unwrap_or(old_size);
    ensure!(size == old_size, "--chunk-size {size}: {created} {old_size}");
    let masters = args.masters.unwrap_or(old.masters);
    ensure!(
        masters >= old.masters,
        "--masters {masters}: cannot be reduced from {}; use `dfs master remove`",
        old.masters
    );
    let (servers, disks) = (args.servers.unwrap_or(old.servers), args.disks.unwrap_or(old.disks));
    let in_use = "cannot be reduced; this cluster stores data on";
    ensure!(servers >= old.servers, "--servers {servers}: {in_use} {} servers", old.servers);
    ensure!(disks >= old.disks, "--disks {disks}: {in_use} {} disks per server", old.disks);
    let or_old = |new: Vec<String>, old| if new.is_empty() { old } else { new };
    Ok(Spec {
        classes: or_old(args.classes.clone(), old.classes),
        masters,
        servers,
        disks,
        mount: mount.or(old.mount),
        base_port: args.base_port.or(old.base_port),
        mount_options: args.mount_options.clone().or(old.mount_options),
        gateway: args.gateway || old.gateway,
        tcp: args.tcp || old.tcp,
        master_options: or_old(master_options, old.master_options),
        cs_options: or_old(cs_options, old.cs_options),
        ..old
    })
}

/// Splits the options after `--` by the daemon name that precedes them.
fn split_options(words: &[String]) -> anyhow::Result<(Vec<String>, Vec<String>)> {
    let (mut master, mut cs) = (Vec::new(), Vec::new());
    let mut for_master: Option<bool> = None;
    for word in words {
        match (word.as_str(), for_master) {
            ("master", _) => for_master = Some(true),
            ("cs", _) => for_master = Some(false),
            (_, Some(true)) => master.push(word.clone()),
            (_, Some(false)) => cs.push(word.clone()),
            (_, None) => {
                bail!("{word:?} after `--` needs a daemon name: use `-- master {word}` or `-- cs {word}`")
            }
        }
    }
    Ok((master, cs))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_go_to_their_daemon() {
        let words = |text: &str| text.split(' ').map(str::to_owned).collect::<Vec<_>>();
        let (master, cs) = split_options(&words("cs --io-threads 2 master --gc-delay 5")).unwrap();
        assert_eq!(master, words("--gc-delay 5"));
        assert_eq!(cs, words("--io-threads 2"));
        assert!(split_options(&words("--io-threads 2")).is_err());
    }

    fn parse_args(text: &str) -> UpArgs {
        #[derive(clap::Parser)]
        struct Line {
            #[command(flatten)]
            up: UpArgs,
        }
        let words = ["up", "--dir", "x"].into_iter().chain(text.split_whitespace());
        <Line as clap::Parser>::parse_from(words).up
    }

    #[test]
    fn existing_cluster_keeps_its_settings() {
        let created = spec(
            &parse_args(
                "--masters 3 --servers 5 --replicas 3 --mount /m --gateway --tcp -- cs --io-threads 2",
            ),
            None,
        )
        .unwrap();
        assert_eq!((created.servers, created.replicas), (5, 3));
        let again = spec(&parse_args(""), Some(created.clone())).unwrap();
        assert_eq!(format!("{created:?}"), format!("{again:?}"));
        let grown = spec(&parse_args("--servers 6 --replicas 3 --mount /n"), Some(created.clone())).unwrap();
        assert_eq!((grown.servers, grown.mount), (6, Some(PathBuf::from("/n"))));
        for refused in ["--replicas 2", "--chunk-size 65536", "--servers 4", "--masters 1"] {
            let error = spec(&parse_args(refused), Some(created.clone())).unwrap_err().to_string();
            assert!(error.starts_with(refused), "{error}");
        }
        spec(&parse_args("--chunk-size 67108864"), Some(created)).unwrap();
    }
}
