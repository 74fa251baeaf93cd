//! The command line as typed ([`Args`]), and as checked ([`Config`]).

use std::path::PathBuf;
use std::time::Duration;

use clap::Parser;
use dfs_admin::{AdminArgs, BadAdmin};
use dfs_daemon::encryption::Requirement;
use dfs_daemon::settings::FileArgs;
use dfs_proto::conn::{BadEndpoint, Endpoint, MasterList, host_name, port};
use dfs_proto::values;

/// A write to a fast disk runs on the thread that received it, one at a time. If that disk hangs, another thread must keep
/// serving and sending heartbeats.
const THREADS_MIN: usize = 2;
const THREADS_MAX: usize = 64;
const DEFAULT_THREADS_MAX: usize = 32;
/// More threads per disk would only wait for one another.
const IO_THREADS_MAX: usize = 64;
const MEGABYTE: u64 = 1_000_000;
const DAY: Duration = Duration::from_hours(24);

/// The dfs chunk server: stores chunk replicas on local disks and serves them to clients.
#[derive(Parser, Clone, Debug)]
#[command(
    version,
    after_help = "Example:\n  dfs-chunkserver --master master1 --disk /srv/dfs/disk1\n\n`dfs-chunkserver headers \
         --disk DIR` prints the replica headers on a stopped server's disk."
)]
pub struct Args {
    /// The master's HOST or HOST:PORT (default port 9400), or unix:/PATH. For a group of masters, list any of them,
    /// separated by commas
    #[arg(long, value_name = "ADDR")]
    pub master: String,
    /// Credential file that `dfs join` wrote, or `none` to connect without one. Defaults to
    /// /var/lib/dfs-chunkserver/security/chunkserver.credential, if that exists
    #[arg(long, value_name = "FILE")]
    pub credential: Option<PathBuf>,
    /// Address to listen on. A name stands for all its local addresses; port 0 takes a free port. A server without
    /// a credential defaults to loopback if the rest of its cluster listens only there
    #[arg(long, value_name = "HOST[:PORT]", default_value = "0.0.0.0:9720")]
    pub listen: String,
    /// Address that clients and other servers connect to, or `auto`. Defaults to --listen or, if that is a wildcard, to
    /// the local address of the route to the master
    #[arg(long, value_name = "HOST[:PORT]")]
    pub advertise: Option<String>,
    /// Also listen on this Unix socket, for clients and servers on the same host
    #[arg(long, value_name = "PATH")]
    pub unix: Option<PathBuf>,
    /// Storage directory, which must exist and be empty on first use. Repeat for each disk. SIGHUP adds new and replaced
    /// disks
    #[arg(long = "disk", value_name = "DIR", required = true)]
    pub disks: Vec<PathBuf>,
    /// Label for replica placement, such as rack=r1. Can be repeated
    #[arg(long = "label", value_name = "KEY=VALUE")]
    pub labels: Vec<String>,
    /// Server name in commands and status output. Defaults to the host name
    #[arg(long)]
    pub name: Option<String>,
    /// Write the bound address to this file once the server is ready
    #[arg(long, value_name = "PATH")]
    pub port_file: Option<PathBuf>,
    /// Whether the disks are scheduled for long sequential runs or for many parallel requests. `auto` asks the kernel about
    /// each disk; virtual disks often claim to rotate
    #[arg(long, value_name = "TYPE", default_value = "auto", ignore_case = true)]
    pub disk_type: DiskType,
    /// Reads that run at once on each disk, and likewise writes and syncs (1 to 64). Flash gets at least 16
    #[arg(long, value_name = "N", default_value_t = 3)]
    pub io_threads: usize,
    /// Threads that serve connections (2 to 64). The default, `auto`, is one per core, up to 32
    #[arg(long, value_name = "N", value_parser = threads)]
    pub threads: Option<usize>,
    /// Maximum throughput, used to compute utilization: 125MB/s, 10Gbit, or a bare number in MB/s. The default,
    /// `auto`, estimates it from the link speed and the throughput measured under saturation
    #[arg(long, value_name = "RATE", value_parser = capacity)]
    pub capacity: Option<u64>,
    /// Period in which the disks verify the checksums of every replica: 36h, 2w, or a bare number of days
    #[arg(long = "scrub-days", visible_alias = "scrub-period", value_name = "DURATION", default_value = "14", value_parser = scrub_period_ms)]
    pub scrub_period_ms: u64,
    /// Start on a kernel before Linux 5.8. This is safe only if its vendor has backported syncfs's reports of write errors
    #[arg(long)]
    pub trust_syncfs: bool,
    #[command(flatten)]
    pub encryption: Requirement,
    #[command(flatten)]
    pub admin: AdminArgs,
    #[command(flatten)]
    pub file: FileArgs,
}

#[derive(clap::ValueEnum, Clone, Copy, PartialEq, Eq, Debug)]
pub enum DiskType {
    Auto,
    Rotating,
    Flash,
}

/// The validated configuration.
#[derive(Clone, Debug)]
pub struct Config {
    /// Resolved again at each dial.
    pub master: MasterList,
    /// The value of `--credential`.
    pub credential: Option<PathBuf>,
    pub listen: Endpoint,
    /// Nothing has set `listen`, so an open cluster on loopback overrides it.
    pub is_default_listen: bool,
    /// Port 0 stands for the bound port. A wildcard is replaced at startup by the detected address.
    pub advertise: Endpoint,
    pub unix: Option<PathBuf>,
    pub disks: Vec<PathBuf>,
    pub labels: Vec<(String, String)>,
    pub name: String,
    pub port_file: Option<PathBuf>,
    pub disk_type: DiskType,
    pub io_threads: usize,
    pub threads: usize,
    /// `None` if the capacity is to be estimated.
    pub capacity_bytes_per_s: Option<u64>,
    pub scrub_period_ms: u64,
    pub encryption: Requirement,
    pub admin: AdminArgs,
}

/// An invalid command line.
#[derive(Debug, thiserror::Error)]
pub enum BadConfig {
    #[error("--master {0}")]
    Master(BadEndpoint),
    #[error("--listen {0}: expected HOST[:PORT], such as node1, 127.0.0.1:9720 or [::]:9720")]
    Listen(String),
    #[error("--advertise {0}: expected HOST[:PORT] without a wildcard, such as node1 or 10.0.0.5:9720")]
    Advertise(String),
    #[error(transparent)]
    Admin(#[from] BadAdmin),
    #[error("--label {0}: expected KEY=VALUE, such as rack=r1")]
    Label(String),
    #[error("--disk {0} is given twice")]
    SameDisk(PathBuf),
    #[error("--io-threads {0}: expected 1 to {IO_THREADS_MAX}")]
    Threads(usize),
}

impl Args {
    /// Validates the arguments, as far as that is possible without I/O.
    ///
    /// # Errors
    /// The first invalid argument.
    pub fn check(self) -> Result<Config, BadConfig> {
        self.admin.check()?;
        let master = MasterList::parse(&self.master).map_err(BadConfig::Master)?;
        let listen = match Endpoint::parse(&self.listen, port::CHUNK_SERVER) {
            Ok(listen) if listen.port().is_some() => listen,
            Ok(_) | Err(_) => return Err(BadConfig::Listen(self.listen)),
        };
        let advertise = match self.advertise.filter(|text| !values::is_auto(text)) {
            Some(text) => match Endpoint::parse(&text, 0) {
                Ok(advertise) if !advertise.is_wildcard() => advertise,
                Ok(_) | Err(_) => return Err(BadConfig::Advertise(text)),
            },
            None => listen.clone(),
        };
        let mut labels = Vec::with_capacity(self.labels.len());
        for label in self.labels {
            match label.split_once('=') {
                Some((key, value)) if !key.is_empty() => labels.push((key.to_owned(), value.to_owned())),
                _ => return Err(BadConfig::Label(label)),
            }
        }
        if let Some(twice) = self.disks.iter().enumerate().find(|(at, disk)| self.disks[..*at].contains(disk))
        {
            return Err(BadConfig::SameDisk(twice.1.clone()));
        }
        if !(1..=IO_THREADS_MAX).contains(&self.io_threads) {
            return Err(BadConfig::Threads(self.io_threads));
        }
        Ok(Config {
            master,
            credential: self.credential,
            listen,
            is_default_listen: false,
            advertise,
            unix: self.unix,
            disks: self.disks,
            labels,
            name: self.name.filter(|name| !name.is_empty()).unwrap_or_else(host_name),
            port_file: self.port_file,
            disk_type: self.disk_type,
            io_threads: self.io_threads,
            threads: self.threads.unwrap_or_else(threads_for_cores),
            capacity_bytes_per_s: self.capacity.filter(|rate| *rate > 0),
            scrub_period_ms: self.scrub_period_ms,
            encryption: self.encryption,
            admin: self.admin,
        })
    }
}

/// Parses bytes per second, with 0 for `auto`.
fn capacity(text: &str) -> Result<u64, String> {
    if values::is_auto(text) {
        return Ok(0);
    }
    match values::rate(text, MEGABYTE).map_err(|error| error.to_string())? {
        // Version 0.2.0 rounded 0 up to the minimum.
        0 => Ok(MEGABYTE),
        1..MEGABYTE => Err("the minimum is 1MB/s; use a value such as 125MB/s or 10Gbit".to_owned()),
        rate => Ok(rate),
    }
}

fn scrub_period_ms(text: &str) -> Result<u64, String> {
    let period = values::duration(text, Some(DAY)).map_err(|error| error.to_string())?;
    if !(DAY..=DAY * 3650).contains(&period) {
        return Err("expected 1 to 3650 days; use a value such as 14d".to_owned());
    }
    Ok(period.as_secs() * 1000)
}

fn threads(text: &str) -> Result<usize, String> {
    if text.eq_ignore_ascii_case("auto") {
        return Ok(threads_for_cores());
    }
    let number = text.parse().ok().filter(|number| (THREADS_MIN..=THREADS_MAX).contains(number));
    number.ok_or_else(|| format!("expected a number from {THREADS_MIN} to {THREADS_MAX}, or auto"))
}

fn threads_for_cores() -> usize {
    let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    cores.clamp(THREADS_MIN, DEFAULT_THREADS_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(more: &[&str]) -> Result<Config, BadConfig> {
        let base = ["dfs-chunkserver", "--master", "m:1", "--disk", "/d"];
        Args::try_parse_from(base.iter().chain(more)).unwrap().check()
    }

    #[test]
    fn values_take_units() {
        for (rate, period) in [("125", "14"), ("1Gbit", "2w"), ("125MB/s", "336h")] {
            let config = check(&["--capacity", rate, "--scrub-days", period]).unwrap();
            assert_eq!(
                (config.capacity_bytes_per_s, config.scrub_period_ms),
                (Some(125_000_000), 1_209_600_000)
            );
        }
        assert_eq!(check(&["--capacity", "AUTO"]).unwrap().capacity_bytes_per_s, None);
    }

    #[test]
    fn master_takes_a_list() {
        let check = |list| {
            Args::try_parse_from(["dfs-chunkserver", "--master", list, "--disk", "/d"]).unwrap().check()
        };
        assert_eq!(check("a,b:1").unwrap().master.to_string(), "a:9400,b:1");
        assert!(matches!(check("a,,b"), Err(BadConfig::Master(_))));
    }

    #[test]
    fn invalid_arguments_are_rejected() {
        assert!(check(&["--listen", "127.0.0.1:0"]).is_ok());
        assert!(check(&[]).unwrap().advertise.is_wildcard());
        assert!(check(&["--advertise", "10.0.0.5:1"]).is_ok());
        assert!(matches!(check(&["--listen", "x:y"]), Err(BadConfig::Listen(_))));
        for wrong in ["0.0.0.0", "[::]:1", "0:1", "a:b", "9720"] {
            assert!(matches!(check(&["--advertise", wrong]), Err(BadConfig::Advertise(_))), "{wrong}");
        }
        let listen = ["--listen", "127.0.0.1:0"];
        assert!(matches!(check(&[&listen[..], &["--label", "x"]].concat()), Err(BadConfig::Label(_))));
        assert!(matches!(check(&[&listen[..], &["--disk", "/d"]].concat()), Err(BadConfig::SameDisk(_))));
        assert!(matches!(check(&[&listen[..], &["--io-threads", "0"]].concat()), Err(BadConfig::Threads(0))));
    }
}
