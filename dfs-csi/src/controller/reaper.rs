//! Removes deleted volumes and abandoned builds in the background. The directories themselves are its queue.

mod tree;

use std::sync::Arc;
use std::time::Duration;

use dfs_proto::ids::Ino;
use dfs_proto::protect::{ListSnapshots, ListTrash, PurgeTrash, Schedule, SetSchedule, TRASH_BATCH};

use super::cluster::{Cluster, step};
use super::connector::Connector;
use super::error::{Result, if_exists, unless_protected};
use crate::layout::{DELETED, STAGING, name_before_deletion};

/// The pause after a failed pass. It doubles with each further one.
const PAUSE_MIN: Duration = Duration::from_secs(1);
/// The pause between passes when nothing wakes the reaper. They find the snapshots that others have deleted.
const PAUSE_MAX: Duration = Duration::from_secs(600);

/// Connects to the cluster, and then removes garbage until the process exits.
pub(crate) async fn reap(connector: Arc<Connector>) {
    let cluster = connector.connect().await;
    // Only once for other controllers, or a standby would keep cancelling the active one's long copies.
    let (mut include_others, mut backoff) = (true, PAUSE_MIN);
    loop {
        let discarded = discard_abandoned(&cluster, include_others).await;
        include_others &= discarded.is_err();
        let pause = match discarded.and(remove_deleted(&cluster).await) {
            Ok(()) => {
                backoff = PAUSE_MIN;
                PAUSE_MAX
            }
            Err(error) => {
                log::warn!("cannot remove all deleted volumes yet: {error}");
                let doubled = (backoff * 2).min(PAUSE_MAX);
                std::mem::replace(&mut backoff, doubled)
            }
        };
        _ = tokio::time::timeout(pause, cluster.garbage.notified()).await;
    }
}

/// Moves abandoned builds to [`DELETED`]. If one is still in progress elsewhere, its final rename fails.
async fn discard_abandoned(cluster: &Cluster, include_others: bool) -> Result<()> {
    let Some(mut entries) = if_exists(cluster.fs.read_dir(STAGING).await)? else { return Ok(()) };
    while let Some(entry) = entries.next_entry().await? {
        let name = entry.file_name();
        if let Some(name) = name.to_str().filter(|name| cluster.is_abandoned(name, include_others)) {
            cluster.discard(STAGING, name, Ino(entry.ino())).await?;
        }
    }
    Ok(())
}

/// Removes what it can, and returns the last failure.
async fn remove_deleted(cluster: &Cluster) -> Result<()> {
    let Some(mut entries) = if_exists(cluster.fs.read_dir(DELETED).await)? else { return Ok(()) };
    let mut result = Ok(());
    while let Some(entry) = entries.next_entry().await? {
        let name = entry.file_name().into_string().unwrap_or_default();
        if entry.file_type().is_dir() && name_before_deletion(&name, entry.ino()).is_some() {
            result = remove_volume(cluster, &name, Ino(entry.ino())).await.and(result);
        }
    }
    result
}

/// Empties a volume's directory, and removes it unless it has snapshots.
async fn remove_volume(cluster: &Cluster, name: &str, dir: Ino) -> Result<()> {
    let list = ListSnapshots { dir, recursive: false, from: 0 };
    if cluster.leader.call(&list).await?.schedule != Schedule::default() {
        unless_protected(cluster.leader.call(&SetSchedule { dir, schedule: Schedule::default() }).await)?;
    }
    purge_trash(cluster, dir).await?;
    let deleted = cluster.fs.with_root(DELETED).await?;
    tree::empty(cluster, deleted.with_root(name).await?).await?;
    if cluster.leader.call(&list).await?.snapshots.is_empty() {
        tree::disable_trash(cluster, &deleted).await?;
        step("remove the volume's directory");
        if_exists(deleted.remove_dir(name).await)?;
        log::info!("removed {DELETED}/{name}");
    }
    Ok(())
}

/// Purges the files that the volume's pods deleted. They could not be restored without their directory.
async fn purge_trash(cluster: &Cluster, dir: Ino) -> Result<()> {
    let mut next = Some(0);
    while let Some(from) = next {
        let page = cluster.leader.call(&ListTrash { dir, rest: Vec::new(), from }).await?;
        for batch in page.entries.chunks(TRASH_BATCH) {
            step("purge the trash");
            let ids = batch.iter().map(|entry| entry.id).collect();
            unless_protected(cluster.leader.call(&PurgeTrash { ids }).await)?;
        }
        next = page.next;
    }
    Ok(())
}
