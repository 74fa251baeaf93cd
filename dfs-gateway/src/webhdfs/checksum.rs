//! GETFILECHECKSUM: HDFS's default checksum, which DistCp compares between filesystems.
//!
//! It is the MD5 of the blocks' MD5s, each of which covers the CRC32Cs of the block's 512-byte slices. Chunk servers store
//! other checksums, so the gateway reads the whole file.

use std::io;
use std::time::Duration;

use axum::body::Body;
use axum::response::Response;
use futures_util::{TryStreamExt, stream};
use md5::{Digest, Md5};
use serde_json::{Value, json};
use tokio::time::timeout;

use super::error::{Result, error};
use super::{Call, reply};
use crate::transfer;

const SLICE: usize = 512;
const MD5_LEN: usize = 16;
/// The longest time for which a response sends no bytes. Hadoop and proxies time out after 60 s.
const SILENCE_MAX: Duration = Duration::from_secs(10);

pub(super) async fn file_checksum(call: &Call) -> Result<Response> {
    let file = call.user.fs.open(&call.path).await?;
    if call.query.flag("noredirect")? == Some(true) && !call.is_redirected()? {
        return call.redirect(None, "");
    }
    let (metadata, configured) =
        (file.metadata().await?, call.service.gateway.config.webhdfs_checksum_block_size);
    let hasher = Hasher::new(configured.unwrap_or(call.user.fs.chunk_size()));
    let pieces = transfer::send(file, 0..metadata.len(), metadata);
    let mut work = Box::pin(async {
        let add = |mut hasher: Hasher, piece: bytes::Bytes| async move {
            hasher.update(&piece);
            Ok(hasher)
        };
        pieces.try_fold(hasher, add).await.map(Hasher::finish)
    });
    if let Ok(checksum) = timeout(SILENCE_MAX, &mut work).await {
        let path = call.path.display();
        let failed = |error| error!(Failed, "cannot compute the checksum of {path}: {error}");
        return Ok(reply(&checksum.map_err(failed)?));
    }
    Ok(Response::new(after_spaces(work)))
}

/// Sends spaces, which JSON allows, until the reply is ready. A failure aborts the response.
fn after_spaces(work: impl Future<Output = io::Result<Value>> + Unpin + Send + 'static) -> Body {
    Body::from_stream(stream::unfold(Some(work), |work| async {
        let mut work = work?;
        Some(match timeout(SILENCE_MAX, &mut work).await {
            Ok(reply) => (reply.map(|reply| reply.to_string()), None),
            Err(_) => (Ok(" ".to_owned()), Some(work)),
        })
    }))
}

#[derive(Default)]
struct Hasher {
    slices_per_block: u64,
    /// The data of an incomplete slice.
    partial: Vec<u8>,
    /// The digest of the current block, and the number of its slices so far.
    block: Md5,
    slices: u64,
    /// The digest of the complete blocks, and their number.
    file: Md5,
    blocks: u64,
}

impl Hasher {
    fn new(block_size: u64) -> Hasher {
        Hasher { slices_per_block: block_size / SLICE as u64, ..Hasher::default() }
    }

    fn update(&mut self, mut data: &[u8]) {
        while !data.is_empty() {
            let (head, rest) = data.split_at(data.len().min(SLICE - self.partial.len()));
            if head.len() == SLICE {
                self.add_slice(crc_fast::crc32_iscsi(head));
            } else {
                self.partial.extend_from_slice(head);
                if self.partial.len() == SLICE {
                    self.end_slice();
                }
            }
            data = rest;
        }
    }

    fn end_slice(&mut self) {
        self.add_slice(crc_fast::crc32_iscsi(&self.partial));
        self.partial.clear();
    }

    fn add_slice(&mut self, crc: u32) {
        self.block.update(crc.to_be_bytes());
        self.slices += 1;
        if self.slices == self.slices_per_block {
            self.end_block();
        }
    }

    fn end_block(&mut self) {
        self.file.update(self.block.finalize_reset());
        self.slices = 0;
        self.blocks += 1;
    }

    fn finish(mut self) -> Value {
        if !self.partial.is_empty() {
            self.end_slice();
        }
        if self.slices > 0 {
            self.end_block();
        }
        // HDFS hashes the whole buffer of block digests. It starts with room for two, and doubles when it is full.
        for _ in self.blocks..self.blocks.next_power_of_two().max(2) {
            self.file.update([0; MD5_LEN]);
        }
        let (slice, crc) = if self.blocks == 0 { (0, "CRC32") } else { (SLICE as u64, "CRC32C") };
        let per_block = if self.blocks > 1 { self.slices_per_block } else { 0 };
        let bytes = format!("{slice:08x}{per_block:016x}{}", hex::encode(self.file.finalize()));
        let algorithm = format!("MD5-of-{per_block}MD5-of-{slice}{crc}");
        json!({ "FileChecksum": { "algorithm": algorithm, "length": bytes.len() / 2, "bytes": bytes } })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checksum_does_not_depend_on_the_pieces() {
        let data = Vec::from_iter((0..=250).cycle().take(5000));
        let checksum = |piece| {
            let mut hasher = Hasher::new(1024);
            data.chunks(piece).for_each(|piece| hasher.update(piece));
            hasher.finish()
        };
        for piece in [1, SLICE - 1, SLICE, SLICE + 1] {
            assert_eq!(checksum(piece), checksum(data.len()), "{piece}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn slow_reply_is_preceded_by_spaces() {
        let work = Box::pin(async {
            tokio::time::sleep(SILENCE_MAX * 5 / 2).await;
            Ok(json!({}))
        });
        assert_eq!(axum::body::to_bytes(after_spaces(work), 100).await.unwrap(), "  {}");
    }
}
