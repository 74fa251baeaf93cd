//! Checks that each chunk server's configuration file is valid, and that its systemd unit can use its disks.

use std::ffi::OsStr;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use dfs_daemon::kernel::Feature;
use dfs_daemon::mountinfo::device_of;
use dfs_disk::real::RealDisk;
use dfs_disk::{Disk, Traits};
use dfs_proto::admin::ClusterReport;
use dfs_proto::conn::port;
use dfs_proto::ids::ClusterId;
use dfs_proto::units::ChunkSize;
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::{Findings, Verdict, advice, good, processes, wrong};
use crate::output::bytes;
use crate::programs::print_config;

/// The unit may write here without a drop-in.
pub(crate) const DEFAULT_DISK_DIR: &str = "/srv/dfs";
pub(crate) const USE_XFS: &str =
    "if you will take snapshots, use XFS, which keeps only the changed blocks; see docs/guide/disks.md";
const UNIT: &str = "dfs-chunkserver@";
const USER: &str = "dfs-chunkserver";

/// The magic numbers of filesystems that lack features that the chunk store needs.
const UNSUPPORTED: [(u64, &str); 4] =
    [(0x0102_1994, "tmpfs"), (0x794c_7630, "overlayfs"), (0x6969, "NFS"), (0x6573_5546, "FUSE")];

/// The effective options that are checked.
#[derive(Deserialize)]
struct Options {
    #[serde(default)]
    disk: Vec<PathBuf>,
    listen: String,
    #[serde(default, rename = "trust-syncfs")]
    trust_syncfs: bool,
}

/// The part of a disk's label that is checked.
#[derive(Deserialize)]
pub(crate) struct Label {
    pub(crate) cluster: ClusterId,
}

pub(super) fn check(etc: &Path, status: Option<&ClusterReport>, findings: &mut Findings) {
    let cluster = status.map(|status| status.cluster);
    let user = user(etc);
    for (name, file) in files(&etc.join("dfs")) {
        let subject = file.display().to_string();
        let Options { disk: disks, listen, trust_syncfs } = match options("dfs-chunkserver", &file) {
            Ok(options) => options,
            Err(error) => {
                let todo = "correct the file; the server cannot start with it";
                findings.add(&subject, wrong(error.to_string(), todo));
                continue;
            }
        };
        findings.add(&subject, good(format!("is valid (disks: {})", disks.len())));
        if !trust_syncfs {
            super::kernel::require(Feature::SyncfsErrors, &subject, findings);
        }
        let port = processes::port("dfs-chunkserver", &file, &listen, port::CHUNK_SERVER);
        findings.add(format!("port {listen}"), port);
        let writable = writable(etc, &name);
        let table = std::fs::read(etc.join("fstab")).unwrap_or_default();
        for disk in disks {
            let subject = format!("disk {}", disk.display());
            if let Some(at) = dfs_daemon::fstab::missing_mount(&table, &disk) {
                let todo = format!("run `mount {}`, and restart {UNIT}{name}", at.display());
                findings.add(subject, wrong("is not mounted", todo));
                continue;
            }
            findings.add(subject, check_disk(&name, &disk, user, &writable, cluster));
            check_features(&disk, status.map_or(ChunkSize::DEFAULT, |status| status.chunk_size), findings);
        }
    }
}

/// Returns each instance's name and configuration file.
pub(crate) fn files(dir: &Path) -> Vec<(String, PathBuf)> {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let mut files = Vec::from_iter(entries.filter_map(|entry| {
        let file = entry.file_name();
        let name = file.to_str()?.strip_prefix("chunkserver-")?.strip_suffix(".toml")?.to_owned();
        Some((name, entry.path()))
    }));
    files.sort();
    files
}

/// Returns a file's options as the daemon itself parses them.
pub(super) fn options<T: DeserializeOwned>(daemon: &str, file: &Path) -> anyhow::Result<T> {
    let output = print_config(daemon, file)?.output()?;
    if !output.status.success() {
        let why = String::from_utf8_lossy(&output.stderr);
        anyhow::bail!("{}", why.trim_start_matches(&format!("{daemon}: ")).trim());
    }
    Ok(toml::from_str(std::str::from_utf8(&output.stdout)?)?)
}

fn check_disk(
    name: &str,
    disk: &Path,
    user: Option<u32>,
    writable: &[PathBuf],
    cluster: Option<ClusterId>,
) -> Verdict {
    let (path, owner) = match std::fs::metadata(disk) {
        Ok(meta) => (disk.display(), meta.uid()),
        Err(error) => return wrong(error.to_string(), "mount the disk, or remove it from the configuration"),
    };
    if let Some(fs) = unsupported_filesystem(disk) {
        return wrong(format!("is on {fs}"), "use XFS, btrfs or ext4");
    }
    if !writable.iter().any(|dir| disk.starts_with(dir)) {
        let todo = format!("run `systemctl edit {UNIT}{name}` and add [Service] ReadWritePaths={path}");
        return wrong("is read-only for the systemd unit", todo);
    }
    if let Some(user) = user.filter(|user| *user != owner) {
        let (found, chown) =
            (format!("belongs to user {owner}, not {user}"), format!("`chown {USER}: {path}`"));
        if label(disk).is_none() && !dfs_daemon::fstab::is_mount_point(disk) {
            let todo = format!("mount the disk. Only if this is meant to be a plain directory, run {chown}");
            return wrong(format!("is not mounted, and {found}"), todo);
        }
        return wrong(found, format!("mount the disk, then run {chown}"));
    }
    if let Some((label, cluster)) = label(disk).zip(cluster).filter(|(label, ours)| label.cluster != *ours) {
        let found = format!("belongs to cluster {}, but the master serves {cluster}", label.cluster);
        return wrong(found, "correct `master` in the configuration, or use an empty disk");
    }
    if disk.parent().is_some_and(|above| device_of(above) == device_of(disk)) {
        let todo = "mount a dedicated disk; other applications can fill a shared filesystem";
        return advice("is not a mount point", todo);
    }
    good("is usable")
}

/// Explains what the disk's filesystem does with snapshots, and whether btrfs compresses.
fn check_features(disk: &Path, chunk_size: ChunkSize, findings: &mut Findings) {
    let Some(traits) = traits(disk) else { return };
    let subject = |feature| format!("{feature} on {}", disk.display());
    if !traits.reflinks {
        let found = format!("not supported, so {}", snapshot_cost(chunk_size));
        findings.add(subject("reflinks"), advice(found, USE_XFS));
    }
    if traits.compresses {
        findings.add(subject("compression"), good("is on"));
    } else if traits.is_btrfs {
        let todo = "to compress new data, mount the disk with the option compress-force=zstd:1; see docs/guide/disks.md";
        findings.add(subject("compression"), advice("is off, although btrfs offers it", todo));
    }
}

pub(crate) fn traits(dir: &Path) -> Option<Traits> {
    RealDisk::new(dir).ok().map(|disk| disk.traits())
}

/// Describes what snapshots cost on a disk without reflinks.
pub(crate) fn snapshot_cost(chunk_size: ChunkSize) -> String {
    let size = bytes(u64::from(chunk_size.bytes()));
    format!("each snapshot keeps a full copy of every changed chunk: up to {size} for one changed byte")
}

pub(crate) fn unsupported_filesystem(disk: &Path) -> Option<&'static str> {
    let kind = u64::try_from(rustix::fs::statfs(disk).ok()?.f_type).ok()?;
    UNSUPPORTED.iter().find(|(magic, _)| *magic == kind).map(|(_, name)| *name)
}

pub(crate) fn label(disk: &Path) -> Option<Label> {
    serde_json::from_slice(&std::fs::read(disk.join("disk.json")).ok()?).ok()
}

/// Returns the directories that the instance's unit may write to, including those of its drop-ins.
pub(crate) fn writable(etc: &Path, name: &str) -> Vec<PathBuf> {
    let mut dirs = vec![PathBuf::from(DEFAULT_DISK_DIR)];
    for unit in [format!("{UNIT}{name}.service.d"), format!("{UNIT}.service.d")] {
        let entries = std::fs::read_dir(etc.join("systemd/system").join(unit));
        let drop_ins = entries.into_iter().flatten().flatten().map(|entry| entry.path());
        for file in drop_ins.filter(|path| path.extension() == Some(OsStr::new("conf"))) {
            dirs.extend(paths(&std::fs::read_to_string(file).unwrap_or_default()));
        }
    }
    dirs
}

fn paths(unit: &str) -> Vec<PathBuf> {
    let values = unit.lines().filter_map(|line| line.trim().strip_prefix("ReadWritePaths="));
    values.flat_map(str::split_whitespace).map(|path| path.trim_start_matches(['-', '+']).into()).collect()
}

fn user(etc: &Path) -> Option<u32> {
    let passwd = std::fs::read_to_string(etc.join("passwd")).ok()?;
    let line = passwd.lines().find(|line| line.split(':').next() == Some(USER))?;
    line.split(':').nth(2)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drop_ins_add_writable_paths() {
        let unit = "[Service]\nReadWritePaths=-/data/a +/data/b\n  ReadWritePaths=/c\n#ReadWritePaths=/d\n";
        assert_eq!(paths(unit), ["/data/a", "/data/b", "/c"].map(PathBuf::from));
    }
}
