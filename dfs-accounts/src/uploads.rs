//! The directories of unfinished uploads. Gateways fill them, and the end of a link deletes those of its visitors.

use std::path::{Path, PathBuf};

use dfs_client::fs::{self, Filesystem};

use crate::state::if_exists;

pub const DIR: &str = "uploads";
/// The name of an upload's record. Parts must have other names.
pub const INFO: &str = "info";
/// The kind of the file browser's uploads.
pub const WEB: &str = "web";
/// How often a removal starts over because a part has arrived meanwhile.
const REMOVALS_MAX: usize = 8;

/// Returns the directory that holds an account's uploads of one kind.
pub fn dir_of(account_id: &str, kind: &str) -> PathBuf {
    Path::new(DIR).join(account_id).join(kind)
}

/// Returns the account ID of the visitors of an account's links. With an ID of their own, they use up neither the owner's
/// request slots nor its unfinished uploads.
pub fn visitors_id(account_id: &str) -> String {
    format!("{account_id}.visitors")
}

/// Deletes an upload with its parts.
pub async fn remove(state: &Filesystem, dir: &Path) -> fs::Result<()> {
    // The record goes first, so that no request finds an upload that has lost some of its parts.
    if_exists(state.remove_file(dir.join(INFO)).await)?;
    for _ in 0..REMOVALS_MAX {
        match if_exists(state.remove_dir_all(dir).await) {
            Err(error) if error.errno() == libc::ENOTEMPTY => {}
            result => return result.map(drop),
        }
    }
    // A gateway's expiry removes the rest.
    Ok(())
}
