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

/// The most runs of changed bytes in one write, which bounds its memory. An array of small numbers has a run for each element.
const RUNS_MAX: usize = 8 * RANGES_MAX;

/// The result of [`Client::merge`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[must_use]
pub enum Merged {
    All,
    /// Another write had changed some of the changed bytes too, the first at this offset. Those keep their value. The others are stored.
    Conflict(u64),
}

/// Returns the first [`RUNS_MAX`] runs of bytes that differ. The slices have the same length.
fn differences(old: &[u8], new: &[u8]) -> Vec<Range<usize>> {
    let mut differ = old.iter().zip(new).map(|(old, new)| old != new).enumerate();
    let next_run = || {
        let (start, _) = differ.find(|(_, differs)| *differs)?;
        Some(start..differ.find(|(_, differs)| !differs).map_or(new.len(), |(end, _)| end))
    };
    std::iter::from_fn(next_run).take(RUNS_MAX).collect()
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
        let (merged, mut from) = (Bytes::from(merged), 0);
        // A plain write takes no lock, so the bytes that have not changed are left alone.
        while let runs @ [.., last] = differences(&current[from..], &merged[from..]).as_slice() {
            let part = merged.slice(from..from + last.end);
            let write = Write { within, ..Write::new(offset + from as u64, &part, runs, false) };
            self.write_runs(handle, write, &mut AppendLock::default()).await?;
            from += last.end;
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
    fn runs_cover_only_the_changed_bytes() {
        assert_eq!(differences(b"...................", b"ab.c..............d"), [0..2, 3..4, 18..19]);
        for runs in [RUNS_MAX - 1, RUNS_MAX, RUNS_MAX + 1] {
            assert_eq!(differences(&b"..".repeat(runs), &b"x.".repeat(runs)).len(), runs.min(RUNS_MAX));
        }
    }
}
