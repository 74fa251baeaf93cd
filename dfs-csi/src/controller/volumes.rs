//! Creates, expands and deletes volumes. A volume appears and disappears in one rename.

use std::path::Path;

use dfs_client::fs::DirBuilder;
use dfs_proto::admin::{Goal, GoalSet, SetStorage};
use dfs_proto::ids::Ino;
use dfs_proto::protect::{Limit, SetQuota, SetTrash, Subject};
use tonic::Status;

use super::cluster::{Cluster, PRIVATE, step};
use super::copy;
use super::error::{Result, if_exists, unless_protected};
use super::specification::{Capacity, Parameters, Specification};
use crate::layout::{DATA, STAGING, VOLUMES, VolumeId};

/// The attribute of a volume's directory that holds [`Specification::record`].
const RECORD: &str = "trusted.dfs.csi";
/// The mode of an empty volume. The driver cannot know the users of its pods.
const SHARED: u32 = 0o777;

/// Creates a volume unless it exists. Returns its quota.
pub(super) async fn create(cluster: &Cluster, wanted: &Specification) -> Result<Option<u64>> {
    if cluster.directory(&wanted.id.dir()).await?.is_none() {
        let name = cluster.staging_name()?;
        let building = cluster.building.share(&name);
        let built = build(cluster, wanted, &Path::new(STAGING).join(&name)).await;
        drop(building);
        if let Err(error) = built {
            cluster.garbage.notify_one();
            // Another controller may have been faster.
            if error.errno != Some(libc::EEXIST) {
                return Err(error);
            }
        }
    }
    let dir = wanted.id.dir();
    let taken = |why: String| Status::already_exists(format!("{} exists already, {why}", dir.display()));
    let ino = cluster.directory(&dir).await?.ok_or_else(|| taken("and is not a directory".to_owned()))?;
    if cluster.fs.xattr(&dir, RECORD).await? != Some(wanted.record().into_bytes()) {
        return Err(taken("with other parameters or another source".to_owned()).into());
    }
    let quota = cluster.quota(ino).await?.limit.bytes;
    if !wanted.capacity.admits(quota) {
        return Err(taken(format!("with {}", describe(quota))).into());
    }
    step("sync");
    cluster.fs.sync_dir(VOLUMES).await?;
    Ok(quota)
}

async fn build(cluster: &Cluster, wanted: &Specification, dir: &Path) -> Result<()> {
    let Cluster { fs, leader, .. } = cluster;
    let Parameters { goal, trash_retention, ref storage } = wanted.parameters;
    cluster.create_layout().await?;
    step("create the directory");
    DirBuilder::new().mode(PRIVATE).create(fs, dir).await?;
    let ino = Ino(fs.metadata(dir).await?.ino());
    step("store the record");
    fs.set_xattr(dir, RECORD, wanted.record().as_bytes()).await?;
    let placement = (goal.is_some() || !storage.is_empty()).then(|| SetStorage {
        ino,
        goal: goal.map(|goal| Goal { goal: Some(goal), max: None }),
        changes: storage.clone(),
        below: None,
    });
    if let Some(placement) = &placement {
        step("set the goal");
        place(cluster, placement).await?;
    }
    if let Some(source) = &wanted.source {
        copy::fill(cluster, source, ino, wanted.capacity.quota()).await?;
        if let Some(placement) = &placement {
            // Copies have the settings of their originals.
            step("set the goal of the copies");
            place_below(cluster, placement).await?;
        }
    } else {
        step("create the data directory");
        DirBuilder::new().mode(SHARED).create(fs, dir.join(DATA)).await?;
    }
    if trash_retention.is_some() {
        step("set the retention");
        unless_protected(leader.call(&SetTrash { dir: ino, keep_s: trash_retention }).await)?;
    }
    if let bytes @ Some(_) = wanted.capacity.quota() {
        set_quota(cluster, ino, Limit { bytes, inodes: None }).await?;
    }
    step("rename the directory into place");
    Ok(fs.rename_noreplace(dir, wanted.id.dir()).await?)
}

async fn set_quota(cluster: &Cluster, dir: Ino, limit: Limit) -> Result<()> {
    step("set the quota");
    cluster.leader.call(&SetQuota { subject: Subject::Directory(dir), limit }).await?;
    Ok(())
}

/// Sets the goal, the storage class and the cold layout.
async fn place(cluster: &Cluster, request: &SetStorage) -> Result<GoalSet> {
    let set = cluster.leader.call(request).await?;
    // The usual cause is a lack of servers, which may be temporary.
    set.refused.clone().map_or(Ok(set), |why| Err(Status::resource_exhausted(why).into()))
}

async fn place_below(cluster: &Cluster, top: &SetStorage) -> Result<()> {
    // Depth first, so that it holds at most one batch for each level.
    let mut pending = vec![(top.ino, 0)];
    while let Some((dir, cookie)) = pending.pop() {
        let set = place(cluster, &SetStorage { ino: dir, below: Some(cookie), ..top.clone() }).await?;
        pending.extend(set.next.map(|cookie| (dir, cookie)));
        pending.extend(set.inner.into_iter().map(|dir| (dir, 0)));
    }
    Ok(())
}

/// Raises a volume's quota, and returns it. A volume without a quota is large enough already.
pub(super) async fn expand(cluster: &Cluster, id: &VolumeId, capacity: Capacity) -> Result<Option<u64>> {
    let ino = existing(cluster, id).await?;
    let limit = cluster.quota(ino).await?.limit;
    let bytes = limit.bytes.map(|bytes| bytes.max(capacity.quota().unwrap_or(0)));
    if !capacity.admits(bytes) {
        let why = format!("it has {}, and cannot shrink", describe(limit.bytes));
        return Err(Status::out_of_range(why).into());
    }
    // Also if it is unchanged: the reply proves that an earlier attempt is durable.
    set_quota(cluster, ino, Limit { bytes, ..limit }).await?;
    Ok(bytes)
}

/// Hands a volume to the reaper, unless it is gone.
pub(super) async fn delete(cluster: &Cluster, id: &VolumeId) -> Result<()> {
    if let Some(ino) = cluster.directory(&id.dir()).await? {
        if if_exists(cluster.fs.xattr(id.dir(), RECORD).await)? == Some(None) {
            let why = format!("the driver did not create {}; remove it by hand", id.dir().display());
            return Err(Status::failed_precondition(why).into());
        }
        step("move the volume away");
        cluster.discard(VOLUMES, id.as_str(), ino).await?;
    }
    step("sync");
    if_exists(cluster.fs.sync_dir(VOLUMES).await)?;
    cluster.garbage.notify_one();
    Ok(())
}

/// Returns the inode of a volume's directory, or `NOT_FOUND`.
pub(super) async fn existing(cluster: &Cluster, id: &VolumeId) -> Result<Ino> {
    cluster.existing(&id.data()).await?;
    cluster.existing(&id.dir()).await
}

/// Returns whether the volume whose pods see `data` was created with these parameters, if there are any.
pub(super) async fn has_parameters(cluster: &Cluster, data: &Path, wanted: Parameters) -> Result<bool> {
    cluster.existing(data).await?;
    if wanted == Parameters::default() {
        return Ok(true);
    }
    let record = cluster.fs.xattr(Path::new("/").join(data).join(".."), RECORD).await?;
    Ok(record.is_some_and(|record| record.starts_with(wanted.record().as_bytes())))
}

fn describe(quota: Option<u64>) -> String {
    quota.map_or_else(|| "no quota".to_owned(), |bytes| format!("a capacity of {bytes} bytes"))
}
