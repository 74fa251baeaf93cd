//! Fetches chunk headers and log mirrors from running chunk servers that have lost their master. The result has the
//! format that `dfs-chunkserver headers` prints for stopped servers.

use std::io::Write;
use std::path::{Path, PathBuf};

use anyhow::{Context, anyhow, bail, ensure};
use dfs_auth::{Authority, secret_file};
use dfs_manage::progress::Progress;
use dfs_proto::checksum::crc32c;
use dfs_proto::conn::Keyring;
use dfs_proto::control::{
    CopyFile, CopyFiles, LOG_MIRRORS_MAX, LOG_READ_MAX, ListCopies, ListHeaders, ReadCopy,
};
use dfs_proto::ids::{ChunkId, ClusterId, PrincipalId};
use dfs_proto::listing::{Line, ListedCopy, ListedDisk};
use dfs_proto::security::{Identity, PrincipalRole, random_bytes};

use crate::connect::{self, Connection, Refused, Target};
use crate::offline;
use crate::output::{bytes, shown, warn};

/// Returns the command's credential, or with a saved CA, an admin credential that exists only in this process.
pub(crate) fn keyring(target: &Target, ca: Option<&Path>) -> anyhow::Result<Keyring> {
    let Some(ca) = ca else { return Ok(target.credential()?.keyring) };
    let issue = || {
        let key = secret_file::read_json(ca, "CA key")?;
        let authority = Authority(key.context("no such file; give security/ca.key of a backup or a master")?);
        let (cluster, principal) = (authority.0.cluster, PrincipalId(u64::from_le_bytes(random_bytes()?)));
        let admin = Identity { cluster, role: PrincipalRole::Admin, principal, generation: 1 };
        let keyring = authority.issue(&admin, Vec::new()).and_then(Keyring::fixed);
        keyring.map_err(|_| anyhow!("the CA is damaged; use another copy"))
    };
    issue().with_context(|| format!("--ca {}", shown(ca)))
}

/// Connects to a chunk server, which must be of `cluster` once that is known.
fn dial(server: &str, keyring: &Keyring, cluster: &mut Option<ClusterId>) -> anyhow::Result<Connection> {
    let conn = connect::chunk_server(server, *cluster, keyring).map_err(|error| {
        if !error.is::<Refused>() {
            return error;
        }
        anyhow!("{error}; while no master runs, give an admin's --credential or the saved CA with --ca, or stop the server and use --disk")
    })?;
    cluster.get_or_insert(conn.cluster());
    Ok(conn)
}

/// Returns the combined listing of these disks and servers.
///
/// # Errors
/// Names the first server that does not respond, or belongs to another cluster than the previous one. With
/// `skip_failed`, such a server is skipped with a warning.
pub(crate) fn listing(
    disks: &[PathBuf],
    servers: &[String],
    keyring: &Keyring,
    skip_failed: bool,
) -> anyhow::Result<Vec<Line>> {
    let mut lines = offline::lines(disks, &[])?;
    let mut cluster = cluster_of(&lines);
    for server in servers {
        match headers_of(server, keyring, &mut cluster) {
            Ok(more) => lines.extend(more),
            Err(error) if skip_failed => warn(&format!("dfs: server skipped: {error:#}")),
            Err(error) => bail!("{error:#}; use --accept-missing-replicas to continue without this server"),
        }
    }
    ensure!(lines.iter().any(|line| matches!(line, Line::End { .. })), "no chunk server is reachable");
    Ok(finish(lines))
}

/// Appends the last line of a listing, which counts its disks.
fn finish(mut lines: Vec<Line>) -> Vec<Line> {
    let disks = lines.iter().filter(|line| matches!(line, Line::End { .. })).count() as u64;
    lines.push(Line::Done { disks });
    lines
}

fn cluster_of(lines: &[Line]) -> Option<ClusterId> {
    lines.iter().find_map(|line| match line {
        Line::Disk(disk) => Some(disk.cluster),
        _ => None,
    })
}

/// Returns the combined listing of the log mirrors on these disks and servers, and on the servers that those list as
/// the chosen mirrors. The servers' mirrors are fetched into `dir`.
///
/// # Errors
/// Names the first server that does not respond, or belongs to another cluster than the previous one. Also fails if
/// `dir` is not writable.
pub(crate) fn mirrors(
    disks: &[PathBuf],
    servers: &[String],
    keyring: &Keyring,
    dir: &Path,
) -> anyhow::Result<Vec<Line>> {
    let lines = offline::lines(disks, &["--copies"])?;
    let mut search = Search { cluster: cluster_of(&lines), lines, servers: servers.to_vec() };
    search.add_listed(offline::listed_mirrors(disks));
    let mut next = 0;
    while let Some(server) = search.servers.get(next).cloned() {
        let conn = dial(&server, keyring, &mut search.cluster);
        let is_reached = conn.is_ok();
        match conn.and_then(|conn| fetch_mirrors(&conn, &server, &mut search, &dir.join(&server))) {
            Ok(more) => search.lines.extend(more),
            // Another attempt can get this mirror, so an older one must not take its place.
            Err(error) if is_reached && is_curable(&error) => return Err(error),
            Err(error) if next < servers.len() => {
                bail!("{error:#}; omit this server to continue without its log mirror, or name another")
            }
            Err(error) => warn(&format!("dfs: log mirror skipped: {error:#}")),
        }
        next += 1;
    }
    Ok(finish(search.lines))
}

/// The progress of a search for log mirrors.
struct Search {
    cluster: Option<ClusterId>,
    lines: Vec<Line>,
    /// The operator's servers, and then those that any server has listed.
    servers: Vec<String>,
}

impl Search {
    fn add_listed(&mut self, addresses: Vec<String>) {
        for address in addresses.into_iter().take(LOG_MIRRORS_MAX) {
            // The address also names a directory.
            let is_tcp = address.contains(':') && !address.contains('/') && !address.starts_with("unix:");
            if is_tcp && !self.servers.contains(&address) {
                self.servers.push(address);
            }
        }
    }

    /// Returns whether the disk was already read, under another address of its server.
    fn has(&self, disk: &ListedDisk) -> bool {
        self.lines.iter().any(|line| matches!(line, Line::Disk(known) if known.disk == disk.disk))
    }
}

/// Returns whether a fetch has failed on the scratch directory, or because the server still has a lease.
fn is_curable(error: &anyhow::Error) -> bool {
    error.is::<std::io::Error>() || format!("{error:#}").contains("this server has a master")
}

fn fetch_mirrors(
    conn: &Connection,
    server: &str,
    search: &mut Search,
    dir: &Path,
) -> anyhow::Result<Vec<Line>> {
    let mut lines = Vec::new();
    let progress = Progress::show(format!("fetching log mirrors from {server}"));
    for disk in 0.. {
        let part = conn.call(&ListCopies { disk }).with_context(|| server.to_owned())?;
        let Some(of) = part.disk else { break };
        search.add_listed(part.mirror_list);
        if search.has(&of) {
            continue;
        }
        let dir = dir.join(disk.to_string());
        std::fs::create_dir_all(&dir).with_context(|| dir.display().to_string())?;
        lines.push(Line::Disk(ListedDisk { path: dir.display().to_string(), ..of }));
        for CopyFiles { about, written, dir: mirror, files } in part.copies {
            for file in &files {
                progress.say(format!("fetching {} from {server}, {}", file.name.as_str(), bytes(file.len)));
                fetch(conn, disk, file, &dir.join(file.name.as_str()))
                    .with_context(|| format!("{server}: {}", file.name.as_str()))?;
            }
            let path = dir.join(mirror.as_str());
            // Servers list only files, and the mirror of a new cluster has no checkpoint yet.
            std::fs::create_dir_all(path.join("snapshot")).with_context(|| shown(&path))?;
            let path = path.display().to_string();
            lines.push(Line::Copy(ListedCopy { path, about, written }));
        }
        lines.push(Line::End { replicas: 0, damaged_slots: 0 });
    }
    Ok(lines)
}

fn fetch(conn: &Connection, disk: u16, file: &CopyFile, to: &Path) -> anyhow::Result<()> {
    if let Some(dir) = to.parent() {
        std::fs::create_dir_all(dir)?;
    }
    let mut out = std::fs::File::create_new(to)?;
    let mut offset = 0;
    while offset < file.len {
        let len = u32::try_from(file.len - offset).unwrap_or(u32::MAX).min(LOG_READ_MAX);
        let (body, bytes) =
            conn.call_with_payload(&ReadCopy { disk, name: file.name.clone(), offset, len })?;
        let is_intact = crc32c(&bytes) == body.crc && bytes.len() <= LOG_READ_MAX as usize;
        ensure!(is_intact, "checksum or length mismatch in the received data");
        ensure!(!bytes.is_empty(), "the file was truncated during the transfer");
        out.write_all(&bytes)?;
        offset += bytes.len() as u64;
    }
    Ok(())
}

/// Returns the listing of all disks of a server.
fn headers_of(server: &str, keyring: &Keyring, cluster: &mut Option<ClusterId>) -> anyhow::Result<Vec<Line>> {
    let conn = dial(server, keyring, cluster)?;
    let mut lines = Vec::new();
    let progress = Progress::show(format!("reading the headers of {server}"));
    for disk in 0.. {
        let (mut from, mut count, mut listed) = (ChunkId(0), 0, false);
        loop {
            let part = conn.call(&ListHeaders { disk, from }).with_context(|| server.to_owned())?;
            let Some(of) = part.disk else { return Ok(lines) };
            if !std::mem::replace(&mut listed, true) {
                lines.push(Line::Disk(of));
            }
            count += part.replicas.len() as u64;
            progress.say(format!("reading the headers of {server}: {count} on disk {disk}"));
            lines.extend(part.replicas.into_iter().map(Line::Replica));
            let Some(next) = part.next else { break };
            ensure!(next > from, "{server}: invalid reply: the header listing does not advance");
            from = next;
        }
        lines.push(Line::End { replicas: count, damaged_slots: 0 });
    }
    Ok(lines)
}
