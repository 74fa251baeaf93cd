//! Fills a new volume from a snapshot or another volume. The copies share their chunks with the source.

use dfs_manage::retry::new_token;
use dfs_proto::ids::Ino;
use dfs_proto::meta::Name;
use dfs_proto::protect::{CopyTree, DeleteSnapshot};
use dfs_proto::words::path_in_words;
use tonic::Status;

use super::cluster::{Cluster, step};
use super::error::{Error, Result};
use super::snapshots;
use super::specification::Source;
use crate::layout::DATA;

/// Creates [`DATA`] in `parent` as a copy of the source, which must fit into `quota`.
pub(super) async fn fill(cluster: &Cluster, source: &Source, parent: Ino, quota: Option<u64>) -> Result<()> {
    match source {
        Source::Snapshot(id) => {
            let _restoring = cluster.restoring.share(id);
            let missing = || Status::not_found(format!("snapshot {id} does not exist"));
            let snapshot = snapshots::find(cluster, id).await?.ok_or_else(missing)?;
            check_fit(snapshot.report.bytes, quota)?;
            copy_tree(cluster, snapshot.data(cluster).await?, parent).await
        }
        Source::Volume(id) => {
            let temporary = snapshots::take(cluster, &id.data(), None).await?;
            let copied = match check_fit(temporary.bytes, quota) {
                Ok(()) => copy_tree(cluster, temporary.ino, parent).await,
                refused => refused,
            };
            step("delete the temporary snapshot");
            if let Err(error) = cluster.leader.call(&DeleteSnapshot { id: temporary.id }).await {
                log::warn!("the temporary snapshot of {id} stays until it expires: {error}");
            }
            copied
        }
    }
}

fn check_fit(bytes: u64, quota: Option<u64>) -> Result<()> {
    let Some(quota) = quota.filter(|quota| *quota < bytes) else { return Ok(()) };
    Err(Status::out_of_range(format!("its source holds {bytes} bytes, and its capacity is only {quota}"))
        .into())
}

async fn copy_tree(cluster: &Cluster, from: Ino, parent: Ino) -> Result<()> {
    let name = Some(Name::from(DATA));
    let mut request = CopyTree { token: new_token()?, from, parent, name, exclusive: true };
    loop {
        step("copy a batch");
        match cluster.leader.call(&request).await.map_err(Error::from) {
            // The previous leader ran the first batch. Its successor compares the trees, and copies the rest.
            Err(error) if request.exclusive && error.errno == Some(libc::EEXIST) => {}
            Err(error) => return Err(error),
            Ok(batch) if batch.skipped > 0 => {
                let first =
                    batch.first_skipped.map_or_else(|| "an entry".to_owned(), |it| path_in_words(&it));
                return Err(Status::aborted(format!("the master could not copy {first}")).into());
            }
            Ok(batch) if batch.done => return Ok(()),
            Ok(_) => {}
        }
        request.exclusive = false;
    }
}
