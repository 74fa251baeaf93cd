//! Checks that this machine keeps no data in plain text, if it or its cluster uses encryption at rest.

use std::path::{Path, PathBuf};

use dfs_daemon::encryption::is_encrypted;
use dfs_proto::admin::ClusterReport;
use serde::Deserialize;

use super::{Findings, advice, disks, good, wrong};
use crate::output::shown;

const ADVICE: &str = "move it to a LUKS volume, as in docs/guide/encryption.md";

/// The effective options of a master or a chunk server that are checked.
#[derive(Deserialize, Default)]
#[serde(default, rename_all = "kebab-case")]
struct Options {
    data: Option<PathBuf>,
    audit_log: Option<PathBuf>,
    disk: Vec<PathBuf>,
    require_encryption: bool,
}

/// A place that holds data, names or keys.
struct Place {
    subject: String,
    encrypted: Option<bool>,
    is_required: bool,
}

impl Place {
    fn at(kind: &str, path: &Path, is_required: bool) -> Place {
        Place { subject: format!("{kind} {}", shown(path)), encrypted: is_encrypted(path), is_required }
    }
}

/// Checks that this machine's data directories, disk `caches`, log and swap are encrypted, if the cluster uses encrypted disks at all.
pub(super) fn check(etc: &Path, status: Option<&ClusterReport>, caches: &[PathBuf], findings: &mut Findings) {
    let mut places = configured(&etc.join("dfs"));
    places.extend(caches.iter().map(|dir| Place::at("disk cache", dir, false)));
    if status.is_none_or(|status| status.disks.encrypted == 0)
        && !places.iter().any(|it| it.is_required || it.encrypted == Some(true))
    {
        return;
    }
    places.push(Place::at("system log", Path::new("/var/log"), false));
    let swaps = std::fs::read_to_string("/proc/swaps").unwrap_or_default();
    let swaps = swaps.lines().skip(1).filter_map(|line| line.split_whitespace().next());
    // zram is memory.
    let swaps = swaps.filter(|name| !name.starts_with("/dev/zram")).map(|name| name.replace("\\040", " "));
    places.extend(swaps.map(|name| Place::at("swap", name.as_ref(), false)));
    for Place { subject, encrypted, is_required } in places {
        let found = if encrypted.is_some() { "is not encrypted" } else { "is not known to be encrypted" };
        let verdict = match encrypted {
            Some(true) => good("is encrypted"),
            _ if is_required => wrong(format!("{found}, so require-encryption refuses it"), ADVICE),
            _ => advice(format!("{found}, unlike other parts of the cluster"), ADVICE),
        };
        findings.add(subject, verdict);
    }
}

/// Returns the directories of the daemons that are configured in `dir`. Other checks report invalid files.
fn configured(dir: &Path) -> Vec<Place> {
    let master = Some(("dfs-master", dir.join("master.toml"))).filter(|(_, file)| file.exists());
    let servers = disks::files(dir).into_iter().map(|(_, file)| ("dfs-chunkserver", file));
    let mut places = Vec::new();
    for (daemon, file) in master.into_iter().chain(servers) {
        let Options { data, audit_log, disk, require_encryption } =
            disks::options(daemon, &file).unwrap_or_default();
        places.extend(disk.iter().map(|disk| Place::at("disk", disk, require_encryption)));
        if let Some(data) = data.filter(|data| require_encryption || data.join("cluster.json").exists()) {
            places.push(Place::at("data directory", &data, require_encryption));
            let audit_log = audit_log.filter(|log| !log.as_os_str().eq_ignore_ascii_case("off"));
            places.extend(audit_log.map(|log| Place::at("audit log", &data.join(log), require_encryption)));
        }
    }
    places
}
