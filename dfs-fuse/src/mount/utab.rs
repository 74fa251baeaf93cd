//! Lists a mount in libmount's table of user-space options, so that umount(8) runs our helper.
//!
//! For a mount that this table lacks, umount(8) takes the type from statfs(2). That is plain `fuse`, which has no helper. The option
//! `_netdev` also makes systemd unmount before it stops the network, which the final sync needs. umount(8) removes the entry.

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::Path;

use dfs_daemon::fstab::escape;

use super::table;

const DIR: &str = "/run/mount";

/// Adds the entry, if the helper is installed.
pub(super) fn add(target: &Path) {
    let entry = std::fs::read(table::PATH).ok().and_then(|all| table::find(&all, target));
    let Some(entry) = entry else { return };
    let has_helper = Path::new("/sbin").join(format!("umount.{}", entry.fs_type)).exists();
    if has_helper && let Err(error) = add_in(Path::new(DIR), &entry.source_bytes, target) {
        log::warn!("cannot list the mount in {DIR}/utab: {error}; run `dfs sync` before you unmount it");
    }
}

fn add_in(dir: &Path, source: &[u8], target: &Path) -> io::Result<()> {
    std::fs::create_dir_all(dir)?;
    // libmount's monitor, which systemd uses, wakes for a read-only close of the lock up to 2.39, and for the event file after that.
    let lock = File::options().read(true).custom_flags(libc::O_CREAT).open(dir.join("utab.lock"))?;
    lock.lock()?;
    let (table, next) = (dir.join("utab"), dir.join("utab.dfs"));
    let mut text = match std::fs::read(&table) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        read => read?,
    };
    let (source, target) = (escape(source), escape(target.as_os_str().as_bytes()));
    let entry = [b"SRC=", &source[..], b" TARGET=", &target, b" ROOT=/ OPTS=_netdev\n"].concat();
    // A client that unmounts by itself leaves its entry.
    if text.split_inclusive(|byte| *byte == b'\n').any(|line| line == entry) {
        return Ok(());
    }
    text.extend(entry);
    let mut file = File::options().create(true).write(true).truncate(true).open(&next)?;
    file.write_all(&text)?;
    file.set_permissions(PermissionsExt::from_mode(0o644))?;
    std::fs::rename(next, table)?;
    File::create(dir.join("utab.event")).map(drop)
}
