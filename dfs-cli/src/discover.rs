//! Finds master addresses when the command line gives none, from this machine's mounts and running daemons.

mod master;

use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use dfs_daemon::settings;
use dfs_daemon::sockets::listeners;
use dfs_proto::conn::{Endpoint, PeerAddr, port};

pub(crate) use self::master::{LocalMaster, is_local};
use crate::mounts::{self, Mount};

/// Returns the addresses from the first source that has any: mounts, masters, chunk servers, the default port.
pub(crate) fn masters() -> anyhow::Result<BTreeSet<String>> {
    let mut found: BTreeSet<String> = mounts::of_dfs()?.iter().map(Mount::master).collect();
    if found.is_empty() {
        found.extend(running("dfs-master").filter_map(|master| Some(dialable(master.listen()?).to_string())));
    }
    if found.is_empty() {
        let servers = running("dfs-chunkserver");
        found.extend(servers.filter_map(|server| server.option("master")?.into_string().ok()));
    }
    // The master's process is invisible with `hidepid`, or from another container.
    if found.is_empty() && listeners(port::MASTER).next().is_some() {
        found.insert(SocketAddr::from((Ipv4Addr::LOCALHOST, port::MASTER)).to_string());
    }
    Ok(found)
}

/// Returns the certificate files of the running gateways.
pub(crate) fn gateway_certificates() -> impl Iterator<Item = PathBuf> {
    running("dfs-gateway")
        .filter_map(|gateway| Some(gateway.dir.join("cwd").join(gateway.option("tls-cert")?)))
}

/// Returns all processes with their program names.
pub(crate) fn processes() -> impl Iterator<Item = (u32, String)> {
    let entries = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(|entry| {
        let pid = entry.file_name().to_str()?.parse().ok()?;
        let name = std::fs::read_to_string(entry.path().join("comm")).ok()?;
        Some((pid, name.trim_end().to_owned()))
    })
}

/// A running daemon.
struct Process {
    /// Its directory under `/proc`.
    dir: PathBuf,
    command_line: Vec<u8>,
}

/// Returns the processes of `program` in this network namespace. Addresses from another would lead elsewhere.
fn running(program: &str) -> impl Iterator<Item = Process> {
    // Each namespace has its own inode for this file. Unlike `ns/net`, it is visible to other users.
    let namespace = |dir: &Path| dir.join("net/tcp").metadata().ok().map(|file| file.ino());
    let ours = namespace(Path::new("/proc/self"));
    processes()
        .filter(move |(_, name)| name == program)
        .map(|(pid, _)| PathBuf::from(format!("/proc/{pid}")))
        .filter(move |dir| namespace(dir) == ours)
        .filter_map(|dir| Some(Process { command_line: std::fs::read(dir.join("cmdline")).ok()?, dir }))
}

impl Process {
    fn args(&self) -> impl Iterator<Item = &[u8]> {
        self.command_line.split(|byte| *byte == 0).skip(1)
    }

    /// Returns the value of `--NAME VALUE` or `--NAME=VALUE`.
    fn flag(&self, name: &str) -> Option<OsString> {
        let flag = format!("--{name}");
        let value = self.args().zip(self.args().skip(1)).find_map(|(arg, next)| {
            let rest = arg.strip_prefix(flag.as_bytes())?;
            if rest.is_empty() { Some(next) } else { rest.strip_prefix(b"=") }
        })?;
        Some(OsStr::from_bytes(value).to_owned())
    }

    /// Returns an option from the command line, or else from the configuration file.
    fn option(&self, name: &str) -> Option<OsString> {
        self.flag(name).or_else(|| {
            let config = settings::parse_table(&self.read(&self.flag("config")?)?).ok()?;
            Some(config.get(name)?.as_str()?.into())
        })
    }

    /// Reads a regular file, relative to the daemon's working directory.
    fn read(&self, path: &OsStr) -> Option<String> {
        let path = Some(self.dir.join("cwd").join(path)).filter(|path| path.is_file())?;
        settings::read_text(&path).ok()
    }

    /// Returns the address at which this master listens.
    fn listen(&self) -> Option<Endpoint> {
        self.args().next().filter(|command| *command == b"run")?;
        let listen = self.option("listen").unwrap_or_else(|| "0.0.0.0".into());
        let endpoint = Endpoint::parse(listen.to_str()?, port::MASTER).ok()?;
        if endpoint.port() == Some(0) {
            return Endpoint::parse(self.read(&self.option("port-file")?)?.trim(), port::MASTER).ok();
        }
        Some(endpoint)
    }
}

/// Replaces a wildcard address with loopback.
pub(crate) fn dialable(mut endpoint: Endpoint) -> Endpoint {
    if let Endpoint::Literal(PeerAddr::Tcp(addr)) = &mut endpoint
        && addr.ip().is_unspecified()
    {
        addr.set_ip(if addr.is_ipv4() { Ipv4Addr::LOCALHOST.into() } else { Ipv6Addr::LOCALHOST.into() });
    }
    endpoint
}
