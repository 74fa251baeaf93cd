//! Stores the changes to a cached copy of some bytes, while other clients change their own copies.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use dfs_proto::chunk::RANGES_MAX;
use dfs_proto::locks;

use super::data::AppendLock;
use crate::client::Client;
use crate::error::{Error, Result};
use crate::inode::{FileHandle, OpenFile};
use crate::io::Write;
use crate::net::Net;

/// With more runs of changed bytes, whole words are written. An array of small numbers would otherwise take one request for each 2 KiB.
/// A simultaneous plain write into such a word can be undone.
const EXACT_RUNS_MAX: usize = 8 * RANGES_MAX;
const WORD: usize = 8;

/// The result of [`Client::merge`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[must_use]
pub enum Merged {
    All,
    /// Another write had changed some of the changed bytes too, the first at this offset. Those keep their value. The others are stored.
    Conflict(u64),
}

/// Returns the runs of bytes that differ, compared in units of `N` bytes. Returns `None` if there are more than `most`.
fn differences<const N: usize>(old: &[u8], new: &[u8], most: usize) -> Option<Vec<Range<usize>>> {
    let ((old_units, old_rest), (new_units, new_rest)) = (old.as_chunks::<N>(), new.as_chunks::<N>());
    let mut differ = old_units
        .iter()
        .zip(new_units)
        .map(|(old, new)| old != new)
        .chain([old_rest != new_rest])
        .enumerate();
    let mut runs = Vec::new();
    while let Some((start, _)) = differ.find(|(_, differs)| *differs) {
        if runs.len() == most {
            return None;
        }
        let end = differ.find(|(_, differs)| !differs).map_or(new.len(), |(end, _)| end * N);
        runs.push(start * N..end);
    }
    Some(runs)
}

/// Applies the changes from `base` to `ours` to a copy of `current`. Also returns the first byte that both sides have changed.
fn combine(
    base: &[u8],
    ours: &[u8],
    current: &[u8],
    is_own: impl Fn(usize) -> bool,
) -> (Vec<u8>, Option<usize>) {
    if base.starts_with(current) {
        return (ours[..current.len()].to_vec(), None);
    }
    let triples = || base.iter().zip(ours).zip(current);
    let merged = triples().map(|((base, ours), current)| if current == base { *ours } else { *current });
    let conflicts =
        |(at, ((base, ours), current))| ours != base && current != base && !(ours == current && is_own(at));
    (merged.collect(), triples().enumerate().position(conflicts))
}

impl<N: Net> Client<N> {
    /// Writes the bytes in which `data` differs from `base`, the earlier contents at `offset`. Merges into the same bytes run one at a time, on
    /// all clients. Changes beyond the end of the file are dropped, as if they had preceded its truncation.
    ///
    /// Other clients drop their cached copies at the next flush or sync, or after a second. A merge does not wait for that, because they may
    /// need a merge of their own first.
    ///
    /// `is_own` tells whether the change at an offset came from a write of the caller's, which may have been stored already.
    ///
    /// # Errors
    /// Those of [`Client::read`] and [`Client::write`], and [`Error::Invalid`] if the lengths differ.
    pub async fn merge(
        &self,
        handle: &FileHandle,
        offset: u64,
        base: &[u8],
        data: &[u8],
        is_own: impl Fn(u64) -> bool,
    ) -> Result<Merged> {
        let len =
            u32::try_from(data.len()).ok().filter(|_| base.len() == data.len()).ok_or(Error::Invalid)?;
        if base == data {
            return Ok(Merged::All);
        }
        let (shared, until) = (&self.shared, self.shared.env.default_deadline());
        let reserve = |open: Arc<OpenFile>| async move {
            shared.io.check_writer(&open, offset, len.into(), false)?;
            shared.locks.reserve(&open, locks::Range::merging(offset, len.into()), None, until).await
        };
        let _reserved = shared.files.across_sessions(handle, until, reserve).await?;
        let within = Some(handle.open().inode.size_epoch());
        let current = self.read(handle, offset, len).await?;
        let (merged, conflict) = combine(base, data, &current, |at| is_own(offset + at as u64));
        // A plain write takes no lock, so the bytes that have not changed are left alone.
        let words = || differences::<WORD>(&current, &merged, usize::MAX);
        let runs = differences::<1>(&current, &merged, EXACT_RUNS_MAX).or_else(words).unwrap_or_default();
        if !runs.is_empty() {
            let write = Write {
                offset,
                data: &Bytes::from(merged),
                runs: &runs,
                append: false,
                follows: None,
                within,
                takes_turn: false,
            };
            self.write_runs(handle, write, &mut AppendLock::default()).await?;
        }
        Ok(conflict.map_or(Merged::All, |at| Merged::Conflict(offset + at as u64)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_side_keeps_its_bytes_and_the_first_writer_wins() {
        assert_eq!(combine(b"....", b"a..d", b".b..", |_| false), (b"ab.d".to_vec(), None));
        assert_eq!(combine(b"....", b"ax.d", b".b..", |_| false), (b"ab.d".to_vec(), Some(1)));
        assert_eq!(combine(b"0", b"1", b"1", |_| false).1, Some(0), "one of two increments would be lost");
        assert_eq!(combine(b"...", b"aab", b"aac", |_| true).1, Some(2));
        assert_eq!(combine(b"..", b"aa", b"aa", |at| at == 0).1, Some(1));
        assert_eq!(combine(b"....", b"a..d", b"..", |_| false), (b"a.".to_vec(), None));
    }

    #[test]
    fn runs_cover_the_changed_bytes_or_their_words() {
        let (old, new) = (b"...................", b"ab.c..............d");
        assert_eq!(differences::<1>(old, new, 3), Some(vec![0..2, 3..4, 18..19]));
        assert_eq!(differences::<1>(old, new, 2), None);
        assert_eq!(differences::<WORD>(old, new, 2), Some(vec![0..8, 16..19]));
    }
}
