//! Creates, finds, lists and deletes the snapshots of volumes. The master's table of snapshots is their only record.

use std::ffi::OsStr;
use std::ops::ControlFlow;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use dfs_manage::retry::new_token;
use dfs_proto::ids::Ino;
use dfs_proto::meta::Name;
use dfs_proto::protect::{CreateSnapshot, DeleteSnapshot, ListSnapshots, SNAPSHOTS_DIR, SnapshotReport};
use tonic::Status;

use super::cluster::{Cluster, step};
use super::error::Result;
use super::volumes;
use crate::layout::{DATA, DELETED, ID_MAX, VOLUMES, VolumeId, is_plain, name_before_deletion};
use crate::proto::{csi, signed};

/// The most snapshots in a reply, which keeps it below gRPC's usual limit of 4 MiB.
const PAGE_MAX: usize = 8192;
/// Starts a token for the next page. The number of its first snapshot follows.
const TOKEN_PREFIX: &str = "from-";

/// A snapshot of a volume's directory.
pub(super) struct Snapshot {
    pub(super) report: SnapshotReport,
    volume: String,
    /// The volume's directory in the export. It moves when the volume is deleted.
    dir: PathBuf,
}

impl Snapshot {
    /// Returns `None` for a snapshot of any other directory. `export` is the path of the export's root.
    fn of(report: SnapshotReport, export: &Path) -> Option<Snapshot> {
        let dir = path_of(&report.path).strip_prefix(export).ok()?.to_owned();
        let (parent, name) = (dir.parent()?.to_str()?, dir.file_name()?.to_str()?);
        let volume = match parent {
            VOLUMES => name,
            DELETED => name_before_deletion(name, report.ino.0 & ((1 << Ino::LIVE_BITS) - 1))?,
            _ => return None,
        };
        Some(Snapshot { volume: volume.to_owned(), dir, report })
    }

    /// Returns `NUMBER-NAME`. The name guards against a number that a master issues again after a restore from a backup.
    fn id(&self) -> String {
        let name =
            self.report.name.iter().map(|byte| char::from(*byte)).map(|c| if is_plain(c) { c } else { '_' });
        format!("{}-", self.report.id).chars().chain(name).take(ID_MAX).collect()
    }

    pub(super) fn to_message(&self) -> csi::Snapshot {
        let created = self.report.created;
        csi::Snapshot {
            size_bytes: signed(self.report.bytes),
            snapshot_id: self.id(),
            source_volume_id: self.volume.clone(),
            creation_time: Some(csi::Timestamp { seconds: created.sec, nanos: created.nsec.cast_signed() }),
            ready_to_use: true,
        }
    }

    /// Returns the inode of [`DATA`] inside the snapshot.
    pub(super) async fn data(&self, cluster: &Cluster) -> Result<Ino> {
        let root = self.dir.join(path_of(SNAPSHOTS_DIR)).join(path_of(&self.report.name));
        let root = cluster.fs.with_root(root).await?;
        if root.metadata("/").await?.ino() != self.report.ino.0 {
            return Err(Status::aborted(format!("{} was replaced meanwhile", self.dir.display())).into());
        }
        Ok(Ino(root.symlink_metadata(DATA).await?.ino()))
    }
}

fn path_of(bytes: &[u8]) -> &Path {
    Path::new(OsStr::from_bytes(bytes))
}

fn number_of(id: &str) -> Option<u64> {
    id.split_once('-')?.0.parse().ok()
}

/// Visits the snapshots of all volumes, oldest first, starting at the number `from`.
async fn scan(
    cluster: &Cluster,
    from: u64,
    mut visit: impl FnMut(Snapshot) -> ControlFlow<()>,
) -> Result<()> {
    let dir = cluster.existing(Path::new("")).await?;
    let (export, mut next) = (cluster.quota(dir).await?.path, Some(from));
    while let Some(from) = next {
        let page = cluster.leader.call(&ListSnapshots { dir, recursive: true, from }).await?;
        let mut snapshots = page.snapshots.into_iter().filter_map(|it| Snapshot::of(it, path_of(&export)));
        next = snapshots.try_for_each(&mut visit).continue_value().and(page.next);
    }
    Ok(())
}

pub(super) async fn find(cluster: &Cluster, id: &str) -> Result<Option<Snapshot>> {
    let (Some(number), mut first) = (number_of(id), None) else { return Ok(None) };
    let visit = |snapshot| {
        first = Some(snapshot);
        ControlFlow::Break(())
    };
    scan(cluster, number, visit).await?;
    Ok(first.filter(|snapshot| snapshot.id() == id))
}

/// Takes a snapshot of a volume unless it exists. CSI makes the name unique among all volumes.
pub(super) async fn create(cluster: &Cluster, volume: &VolumeId, name: &str) -> Result<Snapshot> {
    let mut found = None;
    let visit = |snapshot: Snapshot| {
        if *snapshot.report.name != *name.as_bytes() {
            return ControlFlow::Continue(());
        }
        let is_repeated = found.insert(snapshot).volume == volume.as_str();
        if is_repeated { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    };
    scan(cluster, 0, visit).await?;
    match found {
        Some(snapshot) if snapshot.volume == volume.as_str() => Ok(snapshot),
        Some(other) => {
            Err(Status::already_exists(format!("volume {} has one of that name", other.volume)).into())
        }
        None => {
            volumes::existing(cluster, volume).await?;
            let report = take(cluster, &volume.dir(), Some(Name::from(name))).await?;
            Ok(Snapshot { report, volume: volume.as_str().to_owned(), dir: volume.dir() })
        }
    }
}

/// Takes a snapshot of a directory. Without a name, it is temporary.
pub(super) async fn take(cluster: &Cluster, dir: &Path, name: Option<Name>) -> Result<SnapshotReport> {
    let root = cluster.existing(dir).await?;
    step("take a snapshot");
    let created = cluster.leader.call(&CreateSnapshot { root, name, token: new_token()? }).await?;
    step("check the snapshot");
    // If the volume was deleted meanwhile, the reaper may have removed files before the snapshot was taken.
    let refusal = if cluster.directory(dir).await? != Some(root) {
        Status::not_found(format!("{} was deleted meanwhile", dir.display()))
    } else if !created.unresponsive.is_empty() {
        let clients = created.unresponsive.join(", ");
        let why = format!("clients that may have buffered writes did not respond: {clients}; try again");
        Status::unavailable(why)
    } else {
        return Ok(created.snapshot);
    };
    cluster.leader.call(&DeleteSnapshot { id: created.snapshot.id }).await?;
    cluster.garbage.notify_one();
    Err(refusal.into())
}

pub(super) async fn delete(cluster: &Cluster, id: &str) -> Result<()> {
    if let Some(snapshot) = find(cluster, id).await? {
        if cluster.restoring.contains(id) {
            return Err(Status::failed_precondition("a volume is being restored from it; try again").into());
        }
        step("delete the snapshot");
        cluster.leader.call(&DeleteSnapshot { id: snapshot.report.id }).await?;
    }
    step("wake the reaper");
    cluster.garbage.notify_one();
    Ok(())
}

/// A valid `ListSnapshots` request.
pub(super) struct Filter {
    from: u64,
    count: usize,
    volume: Option<String>,
    id: Option<String>,
}

impl Filter {
    pub(super) fn of(request: csi::ListSnapshotsRequest) -> tonic::Result<Filter> {
        let count = match usize::try_from(request.max_entries) {
            Ok(0) => PAGE_MAX,
            Ok(count) => count.min(PAGE_MAX),
            Err(_) => return Err(Status::invalid_argument("max_entries is negative")),
        };
        let from = match request.starting_token.as_str() {
            "" => Some(0),
            token => token.strip_prefix(TOKEN_PREFIX).and_then(|number| number.parse().ok()),
        };
        let from = from.ok_or_else(|| Status::aborted("invalid starting token; start again without one"))?;
        let given = |text: String| Some(text).filter(|text| !text.is_empty());
        Ok(Filter { from, count, volume: given(request.source_volume_id), id: given(request.snapshot_id) })
    }

    fn admits(&self, snapshot: &Snapshot) -> bool {
        snapshot.report.id >= self.from
            && self.volume.as_ref().is_none_or(|volume| *volume == snapshot.volume)
    }
}

/// Returns a page of snapshots, and the token for the next one. The last page has an empty token.
pub(super) async fn list(cluster: &Cluster, filter: &Filter) -> Result<(Vec<Snapshot>, String)> {
    let (mut page, mut token) = (Vec::new(), String::new());
    if let Some(id) = &filter.id {
        page.extend(find(cluster, id).await?.filter(|snapshot| filter.admits(snapshot)));
        return Ok((page, token));
    }
    let visit = |snapshot: Snapshot| {
        if filter.admits(&snapshot) {
            if page.len() == filter.count {
                token = format!("{TOKEN_PREFIX}{}", snapshot.report.id);
                return ControlFlow::Break(());
            }
            page.push(snapshot);
        }
        ControlFlow::Continue(())
    };
    scan(cluster, filter.from, visit).await?;
    Ok((page, token))
}
