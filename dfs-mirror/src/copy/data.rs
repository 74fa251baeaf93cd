//! Copies the contents of files, and recognizes those that an earlier run has completed.
//!
//! A complete file has a *stamp* as its atime, which identifies the source's inode and its ctime. Size and mtime alone would miss
//! a change that keeps both. Snapshots do not record atime, so the stamp does not show in a copy.

use std::collections::VecDeque;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use dfs_client::{Error, SetAttrs};
use dfs_proto::meta::{Attr, FileKind, SetTime};
use dfs_proto::units::{BLOCK_SIZE, Timespec};
use serde::{Deserialize, Serialize};
use tokio::task::JoinHandle;
use tokio::time::Instant;
use xxhash_rust::xxh3::xxh3_64;

use super::{Copier, Entry};
use crate::failure::{Failure, Result, Side};
use crate::fs::File;
use crate::metadata::PROGRESS_XATTR;
use crate::tasks::joined;
use crate::transfer::{Piece, Pieces, allocated, append, total};

/// How often a large file is synced and its progress recorded. An interruption loses about this much work.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(5);

/// The value of [`PROGRESS_XATTR`]: below `offset`, the file equals the source's version with this stamp.
#[derive(Serialize, Deserialize)]
struct Checkpoint {
    stamp: Timespec,
    offset: u64,
}

/// The copy of one file's data.
struct Contents {
    source: Attr,
    /// The target's attributes, with the size up to which it may have old data.
    target: Attr,
    /// The source's file and the target's.
    files: [Rc<File>; 2],
    /// The pieces in flight, with their end offsets, in ascending order.
    pending: VecDeque<(u64, JoinHandle<Result<u64>>)>,
    /// The target's size after the pieces that have ended.
    size: u64,
    checkpointed: Instant,
}

impl Drop for Contents {
    fn drop(&mut self) {
        self.pending.iter().for_each(|(_, task)| task.abort());
    }
}

impl Copier {
    /// Returns the stamp for the copy of an inode, if that has data.
    pub(super) fn stamp(&self, source: &Attr) -> Option<Timespec> {
        let (ino, Timespec { sec, nsec }) = (source.ino.live().0, source.ctime);
        let identity = [
            &self.source_cluster.0.to_le_bytes()[..],
            &self.salt.to_le_bytes(),
            &ino.to_le_bytes(),
            &nsec.to_le_bytes(),
        ]
        .concat();
        let nsec = u32::try_from(xxh3_64(&identity) % 1_000_000_000).expect("the remainder fits");
        (source.kind == FileKind::File && source.size > 0).then_some(Timespec { sec, nsec })
    }

    /// Writes the data of a file that was just created. Returns its attributes, but with the old size and times.
    pub(super) async fn fill_new_file(
        self: &Rc<Self>,
        source: &Attr,
        target: Attr,
        file: Rc<File>,
    ) -> Result<Attr> {
        self.write_ranges(source, target, file, vec![Range { start: 0, end: source.size }]).await
    }

    /// Brings the data of an existing file up to date. Returns its new attributes.
    pub(super) async fn update_file(self: &Rc<Self>, entry: &Entry, target: Attr) -> Result<Attr> {
        let (source, stamp) = (&entry.source, self.stamp(&entry.source));
        let change = self.change_of(entry).filter(|change| change.differences.is_some());
        // A writer that crashed before its commit has changed the data, but not the ctime.
        let trusts_stamp = change.and_then(|it| it.differences).is_none_or(|it| it.ctime);
        let mut ranges = match self.plan.as_ref().zip(change) {
            Some((plan, change)) => plan.ranges(change),
            None => vec![Range { start: 0, end: source.size }],
        };
        ranges.retain(|range| !range.is_empty());
        let is_stamped = trusts_stamp && (Some(target.atime), target.mtime) == (stamp, source.mtime);
        if target.size == source.size && (is_stamped || ranges.is_empty()) {
            self.transfer.advance(0, total(&ranges).min(allocated(source)));
            return Ok(target);
        }
        if target.xattrs {
            let value = self.target.xattr(target.ino, PROGRESS_XATTR).await?;
            let checkpoint = value.and_then(|value| serde_json::from_slice::<Checkpoint>(&value).ok());
            if let Some(Checkpoint { offset, .. }) = checkpoint.filter(|it| Some(it.stamp) == stamp) {
                let before = total(&ranges);
                ranges.iter_mut().for_each(|range| range.start = offset.clamp(range.start, range.end));
                self.transfer.advance(0, (before - total(&ranges)).min(allocated(source)));
            } else {
                let remove = async || self.target.remove_xattr(target.ino, PROGRESS_XATTR).await;
                self.target.force(&[target.ino], remove).await?;
            }
        }
        // The old stamp must go before the old data does.
        let unstamp = SetAttrs { atime: Some(SetTime::At(Timespec::default())), ..SetAttrs::default() };
        let mut target =
            self.target.force(&[target.ino], async || self.target.setattr(target.ino, unstamp).await).await?;
        let file = self.target.open(target.ino).await?;
        let written = async {
            if target.size != source.size {
                // A file that grows is truncated too: a killed run may have left data beyond its committed size.
                target.size = target.size.min(source.size);
                file.set_len(target.size).await?;
            }
            self.write_ranges(source, target, Rc::clone(&file), ranges).await
        };
        let is_unreadable =
            |it: &Failure| it.side == Side::Target && matches!(it.error, Error::Io | Error::TimedOut);
        match written.await {
            Err(failure) if self.repairs && is_unreadable(&failure) => {
                self.target.remove_xattr(target.ino, PROGRESS_XATTR).await?;
                file.set_len(0).await?;
                self.fill_new_file(source, Attr { size: 0, ..target }, file).await?
            }
            result => result?,
        };
        self.target.getattr(target.ino).await
    }

    /// Makes the ranges equal to the source's, extends the file to its size, and syncs it.
    async fn write_ranges(
        self: &Rc<Self>,
        source: &Attr,
        target: Attr,
        file: Rc<File>,
        ranges: Vec<Range<u64>>,
    ) -> Result<Attr> {
        let files = [self.source.open(source.ino).await?, Rc::clone(&file)];
        let (pending, checkpointed) = (VecDeque::new(), Instant::now());
        let mut contents =
            Contents { source: *source, target, files, pending, size: target.size, checkpointed };
        let started = self.start_pieces(&mut contents, ranges).await;
        let ended = self.reap(&mut contents, true).await;
        started.and(ended)?;
        if contents.size < source.size {
            file.set_len(source.size).await?;
        }
        file.sync().await?;
        Ok(contents.target)
    }

    /// Starts the copy of each piece as the window allows.
    async fn start_pieces(self: &Rc<Self>, contents: &mut Contents, ranges: Vec<Range<u64>>) -> Result<()> {
        for range in ranges {
            let mut pieces =
                Pieces::new(contents.files.clone(), &contents.source, contents.target.size, range);
            while let Some(reached) = pieces.find_changes(&self.transfer).await? {
                while let Some(piece) = pieces.pop(&self.transfer) {
                    match piece {
                        Piece::Hole(range) => contents.files[1].punch(&range).await?,
                        Piece::Data(range) => self.start_piece(contents, range).await,
                    }
                    self.reap(contents, false).await?;
                }
                // Equal data is progress too, which an interruption must not lose.
                contents.pending.push_back((reached, tokio::task::spawn_local(async { Ok(0) })));
                self.reap(contents, false).await?;
            }
        }
        Ok(())
    }

    async fn start_piece(self: &Rc<Self>, contents: &mut Contents, range: Range<u64>) {
        let share = self.transfer.admit(&range).await;
        let (this, [source, target]) = (Rc::clone(self), contents.files.clone());
        let (end, old_size) = (range.end, contents.target.size);
        let task = tokio::task::spawn_local(async move {
            let data = this.transfer.fetch(&source, &range, &share).await?;
            // The piece may be one that a cluster could not hash.
            let old = if range.start < old_size { target.read(&range).await? } else { Bytes::new() };
            let mut end = 0;
            for changed in changed_blocks(&old, &data) {
                end = range.start + changed.end as u64;
                target.write(range.start + changed.start as u64, data.slice(changed)).await?;
            }
            Ok(end)
        });
        contents.pending.push_back((end, task));
    }

    /// Collects the pieces that have ended, or waits for `all`. Records the progress from time to time.
    async fn reap(&self, contents: &mut Contents, all: bool) -> Result<()> {
        while let Some((offset, task)) = contents.pending.pop_front_if(|(_, task)| all || task.is_finished())
        {
            if let Err(failure) = joined(task.await).map(|end| contents.size = contents.size.max(end)) {
                // A repair goes on to use the file, so no write may be abandoned.
                while let Some((_, task)) = contents.pending.pop_front().filter(|_| self.repairs) {
                    drop(task.await);
                }
                contents.pending.drain(..).for_each(|(_, task)| task.abort());
                return Err(failure);
            }
            if contents.checkpointed.elapsed() >= CHECKPOINT_INTERVAL && offset < contents.source.size {
                self.checkpoint(contents, offset).await?;
            }
        }
        Ok(())
    }

    async fn checkpoint(&self, contents: &mut Contents, offset: u64) -> Result<()> {
        contents.files[1].sync().await?;
        let checkpoint =
            Checkpoint { stamp: self.stamp(&contents.source).expect("the file has data"), offset };
        let value = serde_json::to_vec(&checkpoint).expect("it has only numbers");
        // A file can have all the attributes that fit. It then starts over after an interruption.
        _ = self.target.set_xattr(contents.target.ino, PROGRESS_XATTR, &value).await;
        (contents.target.xattrs, contents.checkpointed) = (true, Instant::now());
        Ok(())
    }
}

/// Returns the runs of blocks in which `new` differs from `old`, which counts as zeros beyond its end.
///
/// Unchanged data thus stays shared with the target's earlier snapshots. The target's holes stay too, also if the source's block count hides its own.
fn changed_blocks(old: &[u8], new: &[u8]) -> Vec<Range<usize>> {
    const BLOCK: usize = BLOCK_SIZE as usize;
    static ZEROS: [u8; BLOCK] = [0; BLOCK];
    let (mut runs, mut old_blocks) = (Vec::<Range<usize>>::new(), old.chunks(BLOCK));
    for (start, block) in (0..).step_by(BLOCK).zip(new.chunks(BLOCK)) {
        let rest = block.strip_prefix(old_blocks.next().unwrap_or_default());
        if rest.is_some_and(|rest| *rest == ZEROS[..rest.len()]) {
            continue;
        }
        append(&mut runs, start..start + block.len());
    }
    runs
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_differing_blocks_are_written() {
        let blocks =
            |values: &[u8], len| Vec::from_iter(values.iter().flat_map(|value| [*value; 4096]).take(len));
        let new = blocks(&[1, 0, 2, 3, 0, 4], 5 * 4096 + 1);
        assert_eq!(changed_blocks(&[], &new), [0..4096, 2 * 4096..4 * 4096, 5 * 4096..new.len()]);
        assert_eq!(
            changed_blocks(&blocks(&[1, 9, 2, 3], 4 * 4096 - 1), &new),
            [4096..2 * 4096, 3 * 4096..4 * 4096, 5 * 4096..new.len()]
        );
        assert!(changed_blocks(&new, &new).is_empty());
    }
}
