//! Determines each file's chunks and size.
//!
//! Replicas of a file's former chunks remain on disk for a while. Two rules exclude them:
//! - Of two chunks at one index, the one with the higher id wins, because ids increase.
//! - A chunk that predates a truncation is dropped if it lies beyond a size that the file had afterwards.
//!
//! Recently truncated or deleted data that neither rule detects reappears.

use std::collections::BTreeMap;

use dfs_proto::ids::{Ino, SizeEpoch};
use dfs_proto::listing::ListedFile;
use dfs_proto::note::NotedGoals;
use dfs_proto::units::{ChunkIndex, ChunkSize, FILE_SIZE_MAX, Timespec};

use super::choose::{Chosen, Chunk, Lost};
use super::report::{RemarkKind, Remarks};
use crate::core::state::namespace::INO_END;

/// A file as reconstructed from its chunks.
#[derive(Clone, Debug)]
pub(super) struct File<'a> {
    pub(super) ino: Ino,
    pub(super) size: u64,
    pub(super) size_epoch: SizeEpoch,
    pub(super) modified: Timespec,
    /// Sorted by index, with one chunk per index.
    pub(super) chunks: Vec<Chunk<'a>>,
    /// The inclusive ranges of indices below the size that have no chunk.
    pub(super) holes: Vec<(u64, u64)>,
    /// The indices that have only unusable replicas.
    pub(super) lost: Vec<ChunkIndex>,
    /// The last known path. It does not begin with `/` if only a suffix is known.
    pub(super) path: Option<&'a [u8]>,
    /// The goals that were recorded with that path.
    pub(super) goals: NotedGoals,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Files<'a> {
    /// Sorted by inode.
    pub(super) list: Vec<File<'a>>,
    /// The highest inode that any header names.
    pub(super) last: Ino,
}

pub(super) fn gather<'a>(chosen: Chosen<'a>, chunk_size: ChunkSize, remarks: &mut Remarks) -> Files<'a> {
    let Chosen { chunks, lost } = chosen;
    let mut by_ino: BTreeMap<Ino, Parts<'a>> = BTreeMap::new();
    let fits = |ino: Ino, index: ChunkIndex| {
        let (last, _) = chunk_size.locate(FILE_SIZE_MAX - 1);
        (Ino::ROOT.0 + 1..INO_END).contains(&ino.0) && index <= last
    };
    for lost in lost.into_iter().filter(|lost| fits(lost.ino, lost.index)) {
        by_ino.entry(lost.ino).or_default().lost.push(lost);
    }
    for chunk in chunks {
        if !fits(chunk.ino, chunk.index) || chunk.extent > chunk_size.bytes() {
            let what =
                format!("names byte {} of chunk {} of inode {}", chunk.extent, chunk.index.0, chunk.ino);
            remarks.add(RemarkKind::Unfit, format!("chunk {}", chunk.id), what);
            continue;
        }
        let parts = by_ino.entry(chunk.ino).or_default();
        // The chunks arrive in id order, so the newest one at each index wins.
        if let Some(old) = parts.chunks.insert(chunk.index, chunk) {
            left(remarks, &old, "a newer chunk replaced it");
        }
    }
    let last = by_ino.keys().next_back().copied().unwrap_or_default();
    let list = by_ino.into_iter().filter_map(|(ino, parts)| parts.into_file(ino, chunk_size, remarks));
    Files { list: list.collect(), last }
}

fn left(remarks: &mut Remarks, chunk: &Chunk<'_>, why: &str) {
    let what = format!("chunk {} of inode {}: {why}", chunk.index.0, chunk.ino);
    remarks.add(RemarkKind::Left, format!("chunk {}", chunk.id), what);
}

#[derive(Default)]
struct Parts<'a> {
    chunks: BTreeMap<ChunkIndex, Chunk<'a>>,
    lost: Vec<Lost>,
}

impl<'a> Parts<'a> {
    fn into_file(mut self, ino: Ino, chunk_size: ChunkSize, remarks: &mut Remarks) -> Option<File<'a>> {
        // An older chunk must not substitute for a newer one that is lost.
        for lost in &self.lost {
            if self.chunks.get(&lost.index).is_some_and(|chunk| chunk.id < lost.id)
                && let Some(old) = self.chunks.remove(&lost.index)
            {
                left(remarks, &old, "a newer chunk replaced it and is lost");
            }
        }
        let backrefs: Vec<(Timespec, &'a ListedFile)> =
            self.chunks.values().flat_map(|chunk| chunk.backrefs.iter().copied()).collect();
        let start = |index: ChunkIndex| index.0 * u64::from(chunk_size.bytes());
        let is_truncated = |chunk: &Chunk<'_>| {
            backrefs
                .iter()
                .any(|(_, backref)| backref.epoch > chunk.size_epoch && backref.size <= start(chunk.index))
        };
        for (_, old) in self.chunks.extract_if(.., |_, chunk| is_truncated(chunk)) {
            left(remarks, &old, "a truncation removed it");
        }
        let epochs = self.chunks.values().map(|chunk| chunk.size_epoch);
        let size_epoch =
            epochs.chain(backrefs.iter().map(|(_, backref)| backref.epoch)).max().unwrap_or_default();
        let size = size_of(self.chunks.values(), &backrefs, size_epoch, chunk_size);
        // Drop chunks without data. Either their first write never arrived, or a truncation removed all of it.
        for (_, old) in self.chunks.extract_if(.., |index, _| start(*index) >= size) {
            left(remarks, &old, "it is empty");
        }
        if self.chunks.is_empty() && self.lost.is_empty() {
            return None;
        }
        let last = chunk_size.chunks_for(size);
        let lost = self.lost.iter().filter(|lost| !self.chunks.contains_key(&lost.index));
        let recorded = newest_backref(&backrefs);
        Some(File {
            ino,
            size,
            size_epoch,
            modified: self.chunks.values().map(|chunk| chunk.modified).max().unwrap_or_default(),
            holes: holes(self.chunks.keys().copied(), last),
            lost: lost.map(|lost| lost.index).collect(),
            path: recorded.map(|backref| backref.path.as_bytes()).filter(|path| !path.is_empty()),
            goals: recorded.map(|backref| backref.goals).unwrap_or_default(),
            chunks: self.chunks.into_values().collect(),
        })
    }
}

/// Returns the file's size. Within one size epoch a file only grows, so the largest recorded size is valid. A chunk
/// that was written after its back-reference can extend the size. A finalized chunk cannot, because the master knew at
/// finalization how much of it belonged to the file.
fn size_of<'c, 'a: 'c>(
    chunks: impl Iterator<Item = &'c Chunk<'a>>,
    backrefs: &[(Timespec, &'a ListedFile)],
    size_epoch: SizeEpoch,
    chunk_size: ChunkSize,
) -> u64 {
    let recorded =
        backrefs.iter().filter(|(_, backref)| backref.epoch == size_epoch).map(|(_, backref)| backref.size);
    let reaches = |chunk: &Chunk<'_>| {
        let end = chunk.index.0 * u64::from(chunk_size.bytes()) + u64::from(chunk.extent);
        let finalized_size = chunk.backrefs.iter().map(|(_, backref)| backref.size).max();
        chunk.digest.and(finalized_size).map_or(end, |size| end.min(size))
    };
    chunks.map(reaches).chain(recorded).max().unwrap_or(0).min(FILE_SIZE_MAX)
}

fn holes(indices: impl Iterator<Item = ChunkIndex>, last: u64) -> Vec<(u64, u64)> {
    let mut holes = Vec::new();
    let mut next = 0;
    for index in indices.map(|index| index.0).chain([last]) {
        if index > next {
            holes.push((next, index - 1));
        }
        next = index + 1;
    }
    holes
}

/// Returns the newest back-reference. Prefers one with a full path, and then one with a partial path.
fn newest_backref<'a>(backrefs: &[(Timespec, &'a ListedFile)]) -> Option<&'a ListedFile> {
    let known = |backref: &ListedFile| {
        (backref.path.as_bytes().starts_with(b"/"), !backref.path.as_bytes().is_empty())
    };
    backrefs.iter().max_by_key(|(at, backref)| (known(backref), *at)).map(|(_, backref)| *backref)
}
