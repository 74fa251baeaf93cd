//! Checks the daemons' ports, file descriptor limits and certificates.

use std::collections::BTreeSet;
use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::time::Duration;

use dfs_daemon::kernel::Feature;
use dfs_daemon::settings;
use dfs_daemon::sockets::listeners;
use dfs_proto::conn::{Endpoint, port};
use serde::Deserialize;

use super::{Findings, Verdict, advice, good, wrong};
use crate::discover::{gateway_certificates, processes};

/// The programs to check, with the descriptor limit that each needs on a busy machine. That is the limit of its unit,
/// except for a chunk server, which works with fewer by reopening files.
const DAEMONS: [(&str, u64); 7] = [
    ("dfs-master", 4_096),
    ("dfs-chunkserver", 65_536),
    ("dfs-fuse", 4_096),
    ("dfs-gateway", 4_096),
    ("mount.dfs", 4_096),
    ("mount.fuse.dfs", 4_096),
    // The kernel truncates process names to 15 bytes.
    ("mount.fuseblk.d", 4_096),
];

/// A process that uses this many tenths of its descriptors is about to run out.
const FULL_TENTHS: u64 = 8;

/// A certificate with less time left is about to expire. The alert `DfsGatewayCertificateExpires` has the same limit.
const RENEW_WITHIN: Duration = Duration::from_hours(14 * 24);

/// The master's options that are checked.
#[derive(Deserialize)]
struct Master {
    data: PathBuf,
    listen: String,
}

/// Checks the port of this machine's master, if one was initialised.
pub(super) fn master(etc: &Path, findings: &mut Findings) {
    let file = etc.join("dfs/master.toml");
    if !file.exists() {
        return;
    }
    let subject = file.display().to_string();
    match super::disks::options::<Master>("dfs-master", &file) {
        Ok(Master { data, listen }) if data.join("cluster.json").exists() => {
            super::kernel::require(Feature::FsyncErrors, &subject, findings);
            findings.add(format!("port {listen}"), port("dfs-master", &file, &listen, port::MASTER));
        }
        Ok(_) => {}
        Err(error) => {
            let todo = "correct the file; the master cannot start with it";
            findings.add(subject, wrong(error.to_string(), todo));
        }
    }
}

/// Checks that `daemon`, which is configured in `file`, has or can get its listen port. It does not bind the port,
/// because a daemon that starts at that moment would fail.
pub(super) fn port(daemon: &str, file: &Path, listen: &str, default_port: u16) -> Verdict {
    let file = file.display();
    let listen = match local_addr(listen, default_port) {
        Ok(addr) => addr,
        Err(error) => return wrong(error.to_string(), format!("set `listen` to a local address in {file}")),
    };
    let Some(socket) = listeners(listen.port()).next() else {
        let todo = format!("{file} configures a {daemon} that is not running; start it if needed");
        return advice("has no listener", todo);
    };
    match owner(socket.inode) {
        Some((_, name)) if name == daemon => good(format!("is in use by {daemon}")),
        Some((pid, name)) => wrong(
            format!("is in use by {name}, process {pid}"),
            format!("stop that process, or change `listen` in {file}"),
        ),
        None => advice("is in use", "run as root to identify the process"),
    }
}

/// Returns the first address of `listen` that belongs to this machine.
fn local_addr(listen: &str, default_port: u16) -> anyhow::Result<SocketAddr> {
    let addrs = Endpoint::parse(listen, default_port)?.socket_addrs()?;
    let local = addrs.into_iter().find(|addr| TcpListener::bind((addr.ip(), 0)).is_ok());
    local.ok_or_else(|| anyhow::anyhow!("is not an address of this machine"))
}

/// Returns the process that has the socket open.
fn owner(socket: u64) -> Option<(u32, String)> {
    let link = format!("socket:[{socket}]");
    let has_socket = |pid: u32| {
        let open = std::fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
        open.filter_map(|fd| std::fs::read_link(fd.path()).ok()).any(|at| at.as_os_str() == link.as_str())
    };
    processes().find(|(pid, _)| has_socket(*pid))
}

/// Checks the expiry of the certificates of this machine's gateways, whether they are configured or running.
pub(super) fn certificates(etc: &Path, findings: &mut Findings) {
    let text = settings::read_text(&etc.join("dfs/gateway.toml")).ok();
    let config = text.and_then(|text| settings::parse_table(&text).ok());
    let configured = config.and_then(|config| Some(PathBuf::from(config.get("tls-cert")?.as_str()?)));
    for file in configured.into_iter().chain(gateway_certificates()).collect::<BTreeSet<_>>() {
        findings.add(format!("gateway certificate {}", file.display()), certificate(&file));
    }
}

fn certificate(file: &Path) -> Verdict {
    let chain = Some(file).filter(|file| file.is_file()).and_then(|file| settings::read_text(file).ok());
    let Some(expiry) = chain.and_then(|chain| dfs_auth::certificate::expiry(chain.as_bytes())) else {
        return advice(
            "cannot be read",
            "run as root, and check that the file has certificates in PEM format",
        );
    };
    let at = dfs_proto::words::date(dfs_accounts::clock::unix(expiry));
    let todo = "renew it; the gateway loads the new files within 10 s";
    match expiry.duration_since(dfs_accounts::clock::now()) {
        Err(_) => wrong(format!("expired at {at}"), todo),
        Ok(left) if left < RENEW_WITHIN => advice(format!("expires soon, at {at}"), todo),
        Ok(_) => good(format!("is valid until {at}")),
    }
}

/// Checks that the running daemons may open enough files.
pub(super) fn limits(findings: &mut Findings) {
    for (pid, name) in processes() {
        let Some((_, wanted)) = DAEMONS.iter().find(|(daemon, _)| *daemon == name) else { continue };
        let limits = std::fs::read_to_string(format!("/proc/{pid}/limits")).unwrap_or_default();
        let Some(limit) = open_files(&limits) else { continue };
        // The descriptors of another user's process are not visible.
        let open = std::fs::read_dir(format!("/proc/{pid}/fd")).map_or(0, Iterator::count) as u64;
        let subject = format!("{name} {pid}");
        let found = match open {
            0 => format!("may open {limit} files"),
            _ => format!("has {open} of {limit} files open"),
        };
        let todo = "raise the limit with LimitNOFILE= in the systemd unit, or with `ulimit -n`";
        if open.saturating_mul(10) >= limit.saturating_mul(FULL_TENTHS) {
            findings.add(subject, wrong(found, todo));
        } else if limit < *wanted {
            findings.add(subject, advice(format!("{found}; a limit of {wanted} is recommended"), todo));
        } else {
            findings.add(subject, good(found));
        }
    }
}

/// Returns the soft limit from `/proc/PID/limits`.
fn open_files(limits: &str) -> Option<u64> {
    let line = limits.lines().find_map(|line| line.strip_prefix("Max open files"))?;
    match line.split_whitespace().next()? {
        "unlimited" => Some(u64::MAX),
        number => number.parse().ok(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_the_listener_of_a_port() {
        let here = TcpListener::bind("127.0.0.1:0").unwrap();
        let socket = listeners(here.local_addr().unwrap().port()).next().unwrap();
        assert_eq!(owner(socket.inode).unwrap().0, std::process::id());
    }

    #[test]
    fn parses_the_open_file_limit() {
        let limits = "Limit  Soft Limit  Hard Limit  Units\nMax open files            1024                 4096     files\n";
        assert_eq!(open_files(limits), Some(1024));
        assert_eq!(open_files(""), None);
    }
}
