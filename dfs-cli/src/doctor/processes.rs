//! What daemons need of this machine besides disks: ports that are theirs, and enough descriptors.

use std::collections::BTreeSet;
use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};

use dfs_proto::conn::{Endpoint, port};
use serde::Deserialize;

use super::Findings;

/// Programs whose processes are looked at, and how many files each may have to open on a busy machine: what its unit gives it, but
/// for a chunk server, which goes on with fewer and opens them again and again.
const DAEMONS: [(&str, u64); 6] = [
    ("dfs-master", 4_096),
    ("dfs-chunkserver", 65_536),
    ("dfs-fuse", 4_096),
    ("dfs-gateway", 4_096),
    ("mount.dfs", 4_096),
    ("mount.fuse.dfs", 4_096),
];

/// A process that uses so many of ten of its descriptors is soon out of them.
const NEARLY_ALL: u64 = 8;

/// What is looked at of a master's options.
#[derive(Deserialize)]
struct Master {
    data: PathBuf,
    listen: String,
}

/// The port of the master that was made on this machine, if one was.
pub(super) fn master(etc: &Path, findings: &mut Findings) {
    let file = etc.join("dfs/master.toml");
    if !file.exists() {
        return;
    }
    match super::disks::options::<Master>("dfs-master", &file) {
        Ok(Master { data, listen }) if data.join("cluster.json").exists() => {
            port("dfs-master", &file, &listen, port::MASTER, findings);
        }
        Ok(_) => {}
        Err(error) => findings.wrong(
            &file.display().to_string(),
            error.to_string(),
            "correct the file; the master cannot start with it",
        ),
    }
}

/// Whether `daemon`, whose options are in `file`, has or can have the port that it is to listen on. The port itself is not tried: a
/// daemon that starts at this moment would not get it.
pub(super) fn port(daemon: &str, file: &Path, listen: &str, default_port: u16, findings: &mut Findings) {
    let what = format!("port {listen}");
    let listen = match local_addr(listen, default_port) {
        Ok(addr) => addr,
        Err(error) => {
            let todo = format!("set `listen` to a local address in {}", file.display());
            return findings.wrong(&what, error.to_string(), &todo);
        }
    };
    let Some(socket) = listening_socket(listen.port()) else {
        let todo =
            format!("{} configures a {daemon} that is not running; start it if needed", file.display());
        return findings.advice(&what, "has no listener", &todo);
    };
    match owner(socket) {
        Some((_, name)) if name == daemon => findings.good(&what, format!("is in use by {daemon}")),
        Some((pid, name)) => findings.wrong(
            &what,
            format!("is in use by {name}, process {pid}"),
            &format!("stop that process, or change `listen` in {}", file.display()),
        ),
        None => findings.advice(&what, "is in use", "run as root to identify the process"),
    }
}

/// Returns the first address of `listen` that belongs to this machine.
fn local_addr(listen: &str, default_port: u16) -> anyhow::Result<SocketAddr> {
    let addrs = Endpoint::parse(listen, default_port)?.socket_addrs()?;
    let local = addrs.into_iter().find(|addr| TcpListener::bind((addr.ip(), 0)).is_ok());
    local.ok_or_else(|| anyhow::anyhow!("is not an address of this machine"))
}

/// Returns the inode of a socket that listens on `port`.
pub(crate) fn listening_socket(port: u16) -> Option<u64> {
    socket_tables().find_map(|table| listener(&table, port))
}

/// Returns the users whose sockets listen on `port`.
pub(crate) fn listening_users(port: u16) -> BTreeSet<u32> {
    let users = |table: String| listeners(&table, port).map(|(uid, _)| uid).collect::<Vec<_>>();
    socket_tables().flat_map(users).collect()
}

fn socket_tables() -> impl Iterator<Item = String> {
    ["/proc/net/tcp", "/proc/net/tcp6"].into_iter().filter_map(|path| std::fs::read_to_string(path).ok())
}

/// The process that has a socket.
fn owner(socket: u64) -> Option<(u32, String)> {
    let link = format!("socket:[{socket}]");
    let has_it = |pid: u32| {
        let open = std::fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
        open.filter_map(|fd| std::fs::read_link(fd.path()).ok()).any(|at| at.as_os_str() == link.as_str())
    };
    processes().find(|(pid, _)| has_it(*pid))
}

/// Returns the inode of the table's first socket that listens on `port`.
fn listener(table: &str, port: u16) -> Option<u64> {
    listeners(table, port).next().map(|(_, inode)| inode)
}

/// Returns the user and inode of each line `N: ADDRESS:PORT REMOTE STATE ...` with state 0A (listening).
fn listeners(table: &str, port: u16) -> impl Iterator<Item = (u32, u64)> {
    let wanted = format!(":{port:04X}");
    table.lines().filter_map(move |line| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let is_it = fields.get(1)?.ends_with(&wanted) && *fields.get(3)? == "0A";
        is_it.then(|| fields.get(7)?.parse().ok().zip(fields.get(9)?.parse().ok())).flatten()
    })
}

/// All processes, with the names of their programs.
pub(crate) fn processes() -> impl Iterator<Item = (u32, String)> {
    let entries = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(|entry| {
        let pid = entry.file_name().to_str()?.parse().ok()?;
        let name = std::fs::read_to_string(entry.path().join("comm")).ok()?;
        Some((pid, name.trim_end().to_owned()))
    })
}

/// Whether daemons that run here may open as many files as they may have to.
pub(super) fn limits(findings: &mut Findings) {
    for (pid, name) in processes() {
        let Some((_, wanted)) = DAEMONS.iter().find(|(daemon, _)| *daemon == name) else { continue };
        let limits = std::fs::read_to_string(format!("/proc/{pid}/limits")).unwrap_or_default();
        let Some(limit) = open_files(&limits) else { continue };
        // Another user's are not shown.
        let open = std::fs::read_dir(format!("/proc/{pid}/fd")).map_or(0, Iterator::count) as u64;
        let (what, found) = (format!("{name} {pid}"), format!("has {open} of {limit} files open"));
        let todo = "raise the limit with LimitNOFILE= in the systemd unit, or with `ulimit -n`";
        if open.saturating_mul(10) >= limit.saturating_mul(NEARLY_ALL) {
            findings.wrong(&what, found, todo);
        } else if limit < *wanted {
            findings.advice(&what, format!("{found}; a limit of {wanted} is recommended"), todo);
        } else {
            findings.good(&what, found);
        }
    }
}

/// The limit that holds, of `/proc/PID/limits`.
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
    fn the_listener_of_a_port_is_found() {
        let table = "  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode\n   \
            0: 0100007F:24B8 00000000:0000 01 00000000:00000000 00:00000000 00000000     0        0 11 1 0\n   \
            1: 0100007F:24B8 00000000:0000 0A 00000000:00000000 00:00000000 00000000     0        0 4711 1 0\n";
        assert_eq!((listener(table, 9400), listener(table, 9401)), (Some(4711), None));
        let here = TcpListener::bind("127.0.0.1:0").unwrap();
        let table = std::fs::read_to_string("/proc/net/tcp").unwrap();
        let socket = listener(&table, here.local_addr().unwrap().port()).unwrap();
        assert_eq!(owner(socket).unwrap().0, std::process::id());
    }

    #[test]
    fn a_limit_is_read() {
        let limits = "Limit  Soft Limit  Hard Limit  Units\nMax open files            1024                 4096     files\n";
        assert_eq!(open_files(limits), Some(1024));
        assert_eq!(open_files(""), None);
    }
}
