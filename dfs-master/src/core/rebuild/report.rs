//! The report that a rebuild produces.

use dfs_proto::ids::{ClusterId, Generation};
use dfs_proto::units::ChunkSize;
use serde::Serialize;

use super::Disk;

/// The category of a remark.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum RemarkKind {
    /// A configuration had more members than replicas were found.
    Missing,
    /// A chunk has replicas, but none is usable.
    Lost,
    /// A chunk has fragments of an earlier write epoch, which may lack its last writes.
    Older,
    /// A file has no chunk at some index. It may never have had one.
    Hole,
    /// A file could not keep its recorded path.
    Renamed,
    LostAndFound,
    /// A replica was not chosen as a member.
    Aside,
    /// A chunk no longer belongs to any file.
    Left,
    /// A file in a chunk directory is not a replica, or its header is invalid.
    Unfit,
}

impl RemarkKind {
    /// All kinds, the most severe first.
    pub const ALL: [RemarkKind; 9] = [
        RemarkKind::Missing,
        RemarkKind::Lost,
        RemarkKind::Older,
        RemarkKind::Hole,
        RemarkKind::Renamed,
        RemarkKind::LostAndFound,
        RemarkKind::Aside,
        RemarkKind::Left,
        RemarkKind::Unfit,
    ];

    /// Returns the kind's name for display.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            RemarkKind::Missing => "missing",
            RemarkKind::Lost => "lost",
            RemarkKind::Older => "older",
            RemarkKind::Hole => "hole",
            RemarkKind::Renamed => "renamed",
            RemarkKind::LostAndFound => "lost+found",
            RemarkKind::Aside => "aside",
            RemarkKind::Left => "left",
            RemarkKind::Unfit => "unfit",
        }
    }
}

/// An observation for the operator.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct Remark {
    pub kind: RemarkKind,
    /// A path, a chunk or a file on a disk.
    pub object: String,
    pub what: String,
}

/// The summary of a rebuild.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct Report {
    pub cluster: ClusterId,
    pub generation: Generation,
    pub chunk_size: ChunkSize,
    pub goal: u8,
    pub servers: u64,
    pub disks: u64,
    /// All replicas found on the disks, whether or not they are used.
    pub replicas: u64,
    pub files: u64,
    /// Includes the root.
    pub directories: u64,
    pub chunks: u64,
    /// The sum of the files' sizes.
    pub bytes: u64,
    /// The number of corrupt header slots. The replicas' other slots were used instead.
    pub damaged_slots: u64,
    /// Sorted by kind.
    pub remarks: Vec<Remark>,
}

impl Report {
    /// Returns the number of remarks of this kind.
    #[must_use]
    pub fn count(&self, kind: RemarkKind) -> usize {
        self.remarks.iter().filter(|remark| remark.kind == kind).count()
    }
}

#[derive(Debug, Default)]
pub(super) struct Remarks(Vec<Remark>);

impl Remarks {
    pub(super) fn add(&mut self, kind: RemarkKind, object: String, what: String) {
        self.0.push(Remark { kind, object, what });
    }

    pub(super) fn unfit(&mut self, disk: &Disk) {
        for unfit in &disk.unfit {
            let object = format!("{}/{}", disk.disk.path, unfit.file);
            self.add(RemarkKind::Unfit, object, unfit.why.clone());
        }
    }

    pub(super) fn into_list(mut self) -> Vec<Remark> {
        self.0.sort_by_key(|remark| remark.kind);
        self.0
    }
}
