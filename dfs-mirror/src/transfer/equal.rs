//! Finds the blocks of a file that the target has already, from hashes that the chunk servers of both clusters compute.

use std::ops::Range;
use std::rc::Rc;

use dfs_proto::chunk::HashUnit;
use dfs_proto::units::{BLOCK_SIZE, IO_MAX};
use futures_util::future::try_join_all;

use super::{Transfer, append, without};
use crate::failure::Result;
use crate::fs::File;

const BLOCK: u64 = BLOCK_SIZE as u64;
const GROUP: u64 = HashUnit::Group.bytes() as u64;
const REQUEST: u64 = IO_MAX as u64;
/// About the bytes that a request for hashes and its reply take on the link, without the hashes.
const OVERHEAD: u64 = 320;

/// Returns ascending ranges below `size` in which both files are equal. Looks only in and near the ascending ranges `data`.
pub(super) async fn equal_ranges(
    files: &[Rc<File>; 2],
    data: &[Range<u64>],
    size: u64,
    transfer: &Transfer,
) -> Result<Vec<Range<u64>>> {
    let Some((first, last)) = data.first().zip(data.last()) else { return Ok(Vec::new()) };
    let (from, to) = (first.start / GROUP * GROUP, last.end.min(size) / BLOCK * BLOCK);
    let parts =
        (from / REQUEST..to.div_ceil(REQUEST)).map(|at| from.max(at * REQUEST)..to.min((at + 1) * REQUEST));
    let has_data = |part: &Range<u64>| !part.is_empty() && without(part.clone(), data).first() != Some(part);
    let compared = parts.filter(has_data).map(async |part| {
        let _turn = transfer.hashing.acquire_many(len(&part)).await;
        // The hashes of all blocks would take 4 MiB for each GiB, so only the groups that differ are compared by blocks.
        let unit = if part.end - part.start > GROUP { HashUnit::Group } else { HashUnit::Block };
        let Some(mut equal) = compare(files, part.clone(), unit, transfer).await? else {
            return Ok(Vec::new());
        };
        let differing = without(part, &equal).into_iter().filter(|_| unit == HashUnit::Group);
        let blocks =
            try_join_all(differing.map(|run| compare(files, run, HashUnit::Block, transfer))).await?;
        equal.extend(blocks.into_iter().flatten().flatten());
        equal.sort_by_key(|range| range.start);
        Ok(equal)
    });
    try_join_all(compared).await.map(|parts| parts.concat())
}

/// Returns the runs of equal units in `range`, or `None` if a cluster cannot hash it.
async fn compare(
    [source, target]: &[Rc<File>; 2],
    range: Range<u64>,
    unit: HashUnit,
    transfer: &Transfer,
) -> Result<Option<Vec<Range<u64>>>> {
    let (start, len, step) = (range.start, len(&range), u64::from(unit.bytes()));
    transfer.pace(OVERHEAD + u64::from(len) / step * HashUnit::HASH_LEN as u64).await;
    let (new, old) = tokio::try_join!(source.hashes(start, len, unit), target.hashes(start, len, unit))?;
    let Some((new, old)) = new.zip(old) else { return Ok(None) };
    let (mut runs, pairs) = (Vec::new(), new.chunks(HashUnit::HASH_LEN).zip(old.chunks(HashUnit::HASH_LEN)));
    for (at, _) in (0..).map(|at| start + at * step).zip(pairs).filter(|(_, (new, old))| new == old) {
        append(&mut runs, at..range.end.min(at + step));
    }
    Ok(Some(runs))
}

fn len(range: &Range<u64>) -> u32 {
    u32::try_from(range.end - range.start).expect("it fits one request")
}
