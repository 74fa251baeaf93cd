//! The sizes and checksums of a multipart object's parts.
//!
//! Listings fetch the record of every object, so it holds only runs of equal sizes. The rest is in further attributes,
//! `user.dfs.s3.parts.N`, which describe [`PAGE_PARTS`] parts each. Their value is a version byte and a [`Page`] in
//! postcard's format. Like the record, they are untrusted, and an unreadable one counts as absent.

use std::ops::Range;

use dfs_client::fs::File;
use serde::{Deserialize, Serialize};

use super::checksum::Checksum;
use super::error::Result;
use super::object::Object;
use super::record::{Multipart, XATTR};

const VERSION: u8 = 1;
/// With the longest checksums, a page takes about 41 KB of an attribute's 64 KiB.
const PAGE_PARTS: usize = 1000;

#[derive(PartialEq, Eq, Debug, Serialize, Deserialize)]
struct Page {
    /// Must equal [`Multipart::completion`], because attributes can be copied between files.
    completion: [u8; 8],
    /// The offset of the first part.
    start: u64,
    parts: Vec<(u64, Option<Checksum>)>,
}

impl Page {
    fn encode(&self) -> Vec<u8> {
        postcard::to_vec(&(VERSION, self)).expect("a vector accepts any page")
    }

    fn decode(bytes: &[u8]) -> Option<Page> {
        postcard::from_bytes(bytes.strip_prefix(&[VERSION])?).ok()
    }
}

fn page_name(page: usize) -> String {
    format!("{XATTR}.parts.{page}")
}

/// A part of a complete object.
#[derive(Debug)]
pub(super) struct PartInfo {
    pub(super) range: Range<u64>,
    pub(super) checksum: Option<Checksum>,
}

/// Stores the size and the checksum of each part in an unpublished file, unless its record will say as much.
pub(super) async fn store(
    file: &File,
    multipart: &Multipart,
    parts: &[(u64, Option<Checksum>)],
) -> Result<()> {
    if !multipart.runs.is_empty() && parts.iter().all(|(_, checksum)| checksum.is_none()) {
        return Ok(());
    }
    let mut start = 0;
    for (number, parts) in parts.chunks(PAGE_PARTS).enumerate() {
        let page = Page { completion: multipart.completion, start, parts: parts.to_vec() };
        match file.set_xattr(&page_name(number), &page.encode()).await {
            // A default ACL can make a new file read-only. That must not fail its upload.
            Err(error) if error.errno() == libc::EACCES => break,
            result => result?,
        }
        start += parts.iter().map(|(size, _)| size).sum::<u64>();
    }
    Ok(())
}

/// Returns the parts at these positions, counted from 0. The list ends with the last part, or early if the sizes are not
/// stored. Checksums may be missing unless `with_checksums` is set.
pub(super) async fn read(
    object: &Object,
    multipart: &Multipart,
    wanted: Range<usize>,
    with_checksums: bool,
) -> Result<Vec<PartInfo>> {
    let wanted = wanted.start..wanted.end.min(multipart.parts.into());
    let has_pages = multipart.runs.is_empty() || (with_checksums && object.content.checksum.is_some());
    let mut found = Vec::new();
    while let Some(file) = object.file.as_ref().filter(|_| has_pages && found.len() < wanted.len()) {
        let at = wanted.start + found.len();
        let page = file.xattr(&page_name(at / PAGE_PARTS)).await?.as_deref().and_then(Page::decode);
        let Some(page) =
            page.filter(|page| page.completion == multipart.completion && page.parts.len() > at % PAGE_PARTS)
        else {
            break;
        };
        let parts = place(page.start, page.parts.into_iter().take(PAGE_PARTS), object.len());
        found.extend(parts.skip(at % PAGE_PARTS).take(wanted.end - at));
    }
    let sizes =
        multipart.runs.iter().flat_map(|&(count, size)| std::iter::repeat_n((size, None), count.into()));
    let (next, missing) = (wanted.start + found.len(), wanted.len() - found.len());
    if missing > 0 {
        found.extend(place(0, sizes, object.len()).skip(next).take(missing));
    }
    Ok(found)
}

/// Gives consecutive parts their ranges within an object of `len` bytes.
fn place(
    start: u64,
    parts: impl Iterator<Item = (u64, Option<Checksum>)>,
    len: u64,
) -> impl Iterator<Item = PartInfo> {
    parts.scan(start.min(len), move |at, (size, checksum)| {
        let range = *at..at.saturating_add(size).min(len);
        *at = range.end;
        Some(PartInfo { range, checksum })
    })
}

#[cfg(test)]
mod tests {
    use dfs_proto::units::XATTR_VALUE_MAX;

    use super::super::checksum::Algorithm;
    use super::*;

    #[test]
    fn stored_format_is_stable() {
        let checksum = Checksum { algorithm: Algorithm::Crc32c, value: vec![1, 2, 3, 4], parts: 0 };
        let page = Page { completion: [0xbb; 8], start: 5, parts: vec![(6, Some(checksum)), (7, None)] };
        let bytes =
            hex::decode("01 bbbbbbbbbbbbbbbb 05 02 06 01 01 0401020304 00 07 00".replace(' ', "")).unwrap();
        assert_eq!(page.encode(), bytes);
        assert_eq!(Page::decode(&bytes), Some(page));
        assert!((0..bytes.len()).all(|len| Page::decode(&bytes[..len]).is_none()));
    }

    #[test]
    fn largest_page_fits_into_an_attribute() {
        let checksum = Checksum { algorithm: Algorithm::Sha256, value: vec![0xff; 32], parts: 0 };
        let page =
            Page { completion: [0; 8], start: u64::MAX, parts: vec![(5 << 30, Some(checksum)); PAGE_PARTS] };
        assert!(page.encode().len() <= XATTR_VALUE_MAX);
    }
}
