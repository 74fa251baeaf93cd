//! `log-mirrors.txt`: the addresses of the chosen log mirrors, saved on every disk of every server.
//!
//! With it, a disaster recovery finds the mirrors through any server. The file is only a hint, and does not exist while
//! every server keeps a mirror.

use std::io;
use std::path::PathBuf;

use dfs_disk::real::RealDisk;
use dfs_disk::{Disk, read_file, replace_file};
use dfs_proto::control::{LOG_MIRRORS_MAX, MIRROR_LIST_FILE};

use super::MirrorStatus;

/// Enough for host names of the maximum length.
const LEN_MAX: usize = LOG_MIRRORS_MAX * 512;

/// Returns the addresses, or none if the file is missing or unreadable.
pub(crate) fn read<D: Disk>(disk: &D) -> Vec<String> {
    let bytes = read_file(disk, MIRROR_LIST_FILE, LEN_MAX).unwrap_or_default();
    String::from_utf8_lossy(&bytes).lines().take(LOG_MIRRORS_MAX).map(str::to_owned).collect()
}

fn store<D: Disk>(disk: &D, list: &[String]) -> io::Result<()> {
    if read(disk) == list {
        Ok(())
    } else if list.is_empty() {
        disk.remove(MIRROR_LIST_FILE)
    } else {
        replace_file(disk, MIRROR_LIST_FILE, (list.join("\n") + "\n").as_bytes())
    }
}

/// Saves every change of the list on one disk.
pub(crate) async fn keep_current(path: PathBuf, status: MirrorStatus) {
    let what = "the addresses of the log mirrors";
    crate::saved_value::keep_current(path, status.list.subscribe(), what, |root, list| {
        list.map_or(Ok(()), |list| store(&RealDisk::new(root)?, &list))
    })
    .await;
}
