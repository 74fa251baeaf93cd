//! A private network of hosts. Each host is a namespace, and a bridge in one more namespace connects them. Links have a
//! delay, and can be cut in one or both directions or rate-limited. The machine's own network is unaffected, and
//! deleting the namespaces removes everything.

use std::path::Path;
use std::sync::atomic::{AtomicU32, Ordering};

use anyhow::{Context, ensure};
use tempfile::NamedTempFile;

use super::daemon::{Daemon, Host};
use super::volume::run;

/// Numbers the networks of one process.
static NETWORKS: AtomicU32 = AtomicU32::new(0);
/// The burst size and queue latency of a slow link. Both are typical values for tbf.
const BURST: &str = "16kb";
const QUEUE_LATENCY: &str = "400ms";
/// The round-trip time between two hosts.
const ROUND_TRIP_MS: u32 = 1;
const DELAY_SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../scripts/delay.sh");

/// A host of a network.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Port(pub u8);

/// Connected hosts. Dropping the network deletes their namespaces.
#[derive(Debug)]
pub struct Network {
    /// The prefix of each namespace's name.
    prefix: String,
    namespaces: Vec<String>,
    /// One process per host, which delays its incoming packets.
    delays: Vec<Daemon>,
}

impl Network {
    /// Creates `hosts` hosts. The processes that delay their packets log to `dir`.
    ///
    /// # Errors
    /// Without root, or when a tool is missing.
    pub fn new(hosts: u8, dir: &Path) -> anyhow::Result<Network> {
        // It may install packages, which the hosts' namespaces cannot reach.
        run(DELAY_SCRIPT, &["--prepare"])?;
        let number = NETWORKS.fetch_add(1, Ordering::Relaxed);
        let prefix = format!("dfs-{}-{number}", std::process::id());
        let mut network = Network { prefix, namespaces: Vec::new(), delays: Vec::new() };
        let switch = format!("{}-switch", network.prefix);
        network.add_namespace(&switch)?;
        ip(&["-n", &switch, "link", "add", "br0", "type", "bridge"])?;
        ip(&["-n", &switch, "link", "set", "br0", "up"])?;
        for host in (0..hosts).map(Port) {
            network.join(host, &switch).with_context(|| format!("host {}", host.0))?;
            network.delay(host, dir)?;
        }
        Ok(network)
    }

    fn add_namespace(&mut self, name: &str) -> anyhow::Result<()> {
        ip(&["netns", "add", name])?;
        self.namespaces.push(name.to_owned());
        ip(&["-n", name, "link", "set", "lo", "up"])
    }

    fn join(&mut self, host: Port, switch: &str) -> anyhow::Result<()> {
        let name = self.namespace(host);
        self.add_namespace(&name)?;
        let port = format!("port{}", host.0);
        let pair = ["type", "veth", "peer", "name", "eth0", "netns", &name];
        ip(&[&["-n", switch, "link", "add", &port][..], &pair[..]].concat())?;
        ip(&["-n", switch, "link", "set", &port, "master", "br0", "up"])?;
        ip(&["-n", &name, "addr", "add", &format!("{}/24", self.address(host)), "dev", "eth0"])?;
        ip(&["-n", &name, "link", "set", "eth0", "up"])?;
        let rules = [
            "add table inet dfs",
            "add set inet dfs cut { type ipv4_addr ; }",
            "add chain inet dfs in { type filter hook input priority 0 ; }",
            "add rule inet dfs in ip saddr @cut drop",
        ];
        self.filter(host, &rules.join(" ; "))
    }

    fn delay(&mut self, host: Port, dir: &Path) -> anyhow::Result<()> {
        let log = dir.join(format!("delay{}.log", host.0));
        let at = Host { netns: Some(self.namespace(host)), boot_id: None };
        self.delays.push(delay(&at, "eth0", ROUND_TRIP_MS, &log)?);
        Ok(())
    }

    /// Returns the name of a host's namespace.
    #[must_use]
    pub fn namespace(&self, host: Port) -> String {
        format!("{}-{}", self.prefix, host.0)
    }

    /// Returns a host's IP address.
    #[must_use]
    pub fn address(&self, host: Port) -> String {
        format!("10.77.0.{}", host.0 + 1)
    }

    fn filter(&self, host: Port, command: &str) -> anyhow::Result<()> {
        let name = self.namespace(host);
        let words = ["netns", "exec", &name, "nft"];
        ip(&words.into_iter().chain(command.split(' ')).collect::<Vec<_>>())
    }

    /// Drops all packets from `from` to `to`. The other direction is unaffected.
    ///
    /// # Errors
    /// When the filter cannot be set.
    pub fn cut(&self, from: Port, to: Port) -> anyhow::Result<()> {
        self.filter(to, &format!("add element inet dfs cut {{ {} }}", self.address(from)))
    }

    /// Drops the packets between two hosts in both directions.
    ///
    /// # Errors
    /// When the filter cannot be set.
    pub fn cut_both(&self, a: Port, b: Port) -> anyhow::Result<()> {
        self.cut(a, b).and_then(|()| self.cut(b, a))
    }

    /// Lets a host receive from all hosts again.
    ///
    /// # Errors
    /// When the filter cannot be set.
    pub fn heal(&self, host: Port) -> anyhow::Result<()> {
        self.filter(host, "flush set inet dfs cut")
    }

    /// Limits a host's outgoing traffic to `rate`, in the syntax of tc(8). `None` removes the limit.
    ///
    /// # Errors
    /// When `tc` fails.
    pub fn limit(&self, host: Port, rate: Option<&str>) -> anyhow::Result<()> {
        let name = self.namespace(host);
        let tbf = ["tbf", "rate", rate.unwrap_or(""), "burst", BURST, "latency", QUEUE_LATENCY];
        let words: &[&str] = if rate.is_some() { &tbf } else { &[] };
        let how = if rate.is_some() { "replace" } else { "del" };
        run("tc", &[&["-n", &name, "qdisc", how, "dev", "eth0", "root"][..], words].concat()).map(drop)
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        for name in self.namespaces.iter().rev() {
            if let Err(error) = ip(&["netns", "del", name]) {
                eprintln!("left behind: {error:#}");
            }
        }
    }
}

/// The network of a single host, whose loopback device has a delay. It stops working on drop.
#[derive(Debug)]
pub struct DelayedLoopback {
    _relay: Daemon,
}

impl DelayedLoopback {
    /// Moves the calling thread into a new network namespace. Threads and processes that it starts later are there too.
    ///
    /// # Errors
    /// Without root, when a tool is missing, or when packets are not delayed.
    pub fn enter(round_trip_ms: u32) -> anyhow::Result<DelayedLoopback> {
        // It may install packages, which the namespace cannot reach.
        run(DELAY_SCRIPT, &["--prepare"])?;
        // SAFETY: this flag affects neither memory nor the descriptor table.
        if unsafe { libc::unshare(libc::CLONE_NEWNET) } != 0 {
            return Err(std::io::Error::last_os_error())
                .context("cannot create a network namespace; run as root");
        }
        ip(&["link", "set", "lo", "up"])?;
        let relay = delay(&Host::default(), "lo", round_trip_ms, NamedTempFile::new()?.path())?;
        let pings = run("ping", &["-n", "-q", "-c", "3", "-i", "0.01", "-w", "5", "127.0.0.1"])?;
        let fastest_ms =
            pings.rsplit_once(" = ").and_then(|(_, times)| times.split('/').next()?.parse().ok());
        ensure!(fastest_ms >= Some(f64::from(round_trip_ms)), "no round trip of {round_trip_ms} ms: {pings}");
        Ok(DelayedLoopback { _relay: relay })
    }
}

/// Starts the process that delays the packets that arrive on a host's device, by half of the round trip.
fn delay(host: &Host, device: &str, round_trip_ms: u32, log: &Path) -> anyhow::Result<Daemon> {
    let mut relay = Daemon::new("delay", log.to_owned());
    let args = [&round_trip_ms.to_string(), "--device", device].map(str::to_owned);
    relay.spawn(host, Path::new(DELAY_SCRIPT), &args)?;
    relay.wait_ready(|| std::fs::read_to_string(log).ok()?.ends_with("ready\n").then_some(()))?;
    Ok(relay)
}

fn ip(args: &[&str]) -> anyhow::Result<()> {
    run("ip", args).map(drop)
}
