//! The files in a dev cluster's directory through which any command finds its masters and its credential.

use std::path::{Path, PathBuf};

pub(crate) use dfs_auth::dev_cluster::{ADMIN, SPEC};
use dfs_proto::security::Blob;

use crate::master_dir::{MasterDir, authority_of};

/// Returns all directories under `dir` that a master may have.
pub(crate) fn master_dirs(dir: &Path) -> impl Iterator<Item = MasterDir> {
    let numbered = (1..=dfs_proto::group::VOTERS_MAX).map(|n| format!("master{n}"));
    numbered.chain(["master".to_owned()]).map(|name| MasterDir(dir.join(name)))
}

/// Returns the admin credential of the dev cluster in `dir`, if it has one. `dfs secure` leaves its credentials in a
/// master's directory, and those are newer.
pub(crate) fn admin_credential(dir: &Path) -> Option<PathBuf> {
    let authority = dir.join(SPEC).exists().then(|| authority(dir)).flatten()?;
    let mut paths = master_dirs(dir).map(|master| master.files().admin_credential()).chain([dir.join(ADMIN)]);
    paths.find(|path| authority_of(path).as_ref() == Some(&authority))
}

/// Returns the certificate of its CA.
pub(crate) fn authority(dir: &Path) -> Option<Blob> {
    master_dirs(dir).find_map(|master| master.authority())
}
