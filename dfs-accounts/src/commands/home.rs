//! Validates an account's root directory, and creates it if it is missing.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use anyhow::{Context, bail, ensure};
use dfs_client::fs::{DirBuilder, Filesystem};

use super::output::note;
use crate::Cluster;
use crate::accounts::{self, Account};
use crate::state::if_exists;

const HOME_MODE: u32 = 0o750;
const PARENT_MODE: u32 = 0o755;

/// Parses a root directory into the form that accounts store: absolute, without `.` or repeated slashes.
pub(super) fn normalise(text: &str) -> anyhow::Result<String> {
    let names: Vec<&str> = text.split('/').filter(|name| !matches!(*name, "" | ".")).collect();
    ensure!(
        text.starts_with('/') && !names.contains(&".."),
        "use a path from the cluster's root, without `..` or the mount point, such as /home/alice"
    );
    Ok(format!("/{}", names.join("/")))
}

/// Makes sure that the account can use its root. An existing directory is not changed.
pub(super) async fn prepare(cluster: &Cluster, account: &Account) -> anyhow::Result<()> {
    let Account { root, uid, .. } = account;
    let unusable = || format!("cannot use {root} as the root of account {}", account.name);
    let is_new = create(&cluster.files, account).await.with_context(unusable)?;
    match cluster.accounts.enter(account).await {
        Ok(fs) if fs.access("/", 0o7).await.is_ok() => {}
        Ok(_) => note(&format!("uid {uid} cannot list or write to {root}; change that with chown or chmod")),
        Err(error) => {
            if is_new {
                // A second attempt with another uid would take it for an existing directory.
                drop(cluster.files.remove_dir(root).await);
            }
            let accounts::Error::Root { reason, .. } = error else { return Err(error.into()) };
            bail!("{}: {reason}; uid {uid} needs search permission on it and on its parents", unusable());
        }
    }
    Ok(())
}

/// Returns whether the root was created. Each step is confined to the previous directory, so that a symlink that a user
/// plants meanwhile cannot redirect it.
async fn create(files: &Filesystem, account: &Account) -> anyhow::Result<bool> {
    let (mut dir, mut is_new) = (files.with_umask(0), false);
    let mut reached = Path::new("/").to_owned();
    for name in account.root.split('/').filter(|name| !name.is_empty()) {
        reached.push(name);
        let existing = match if_exists(dir.symlink_metadata(name).await) {
            // Root is denied nothing else.
            Err(error) if error.errno() == libc::EACCES => {
                bail!("{} is the gateways' state directory; choose another path", reached.display())
            }
            found => found?,
        };
        is_new = existing.is_none();
        if let Some(existing) = existing {
            let path = reached.display();
            ensure!(!existing.is_symlink(), "{path} is a symlink; give the path of its target");
            ensure!(existing.is_dir(), "{path} is not a directory");
        } else {
            let mode = if reached == Path::new(&account.root) { HOME_MODE } else { PARENT_MODE };
            match DirBuilder::new().mode(mode).create(&dir, name).await {
                // Another command has just created it.
                Err(error) if error.errno() == libc::EEXIST => is_new = false,
                created => created?,
            }
        }
        dir = dir.with_root(name).await?;
    }
    if is_new {
        ensure!(files.path_of(dir.metadata("/").await?.ino()).await? == reached, "it was replaced meanwhile");
        dir.chown("/", Some(account.uid), Some(account.gid)).await?;
        dir.set_permissions("/", Permissions::from_mode(HOME_MODE)).await?;
        dir.sync_dir("/").await?;
    }
    Ok(is_new)
}
