//! Streams between HTTP bodies and files, in bounded memory.

use std::io;
use std::ops::Range;
use std::time::SystemTime;

use bytes::Bytes;
use dfs_client::fs::{self, File, Metadata};
use dfs_proto::units::IO_MAX;
use futures_util::{Stream, StreamExt, stream};

#[derive(Debug, thiserror::Error)]
pub(crate) enum ReceiveError<E> {
    #[error("cannot receive the request body: {0}")]
    Body(E),
    #[error("the upload exceeds the limit of {0} bytes")]
    TooLarge(u64),
    #[error(transparent)]
    File(fs::Error),
}

/// Writes a body to `file` from `offset`, and returns its length. Fails before writing more than `limit` bytes.
pub(crate) async fn receive<E>(
    file: &File,
    offset: u64,
    body: impl Stream<Item = Result<Bytes, E>>,
    limit: u64,
) -> Result<u64, ReceiveError<E>> {
    let (mut body, mut received) = (std::pin::pin!(body), 0);
    while let Some(piece) = body.next().await {
        let piece = piece.map_err(ReceiveError::Body)?;
        let len = piece.len() as u64;
        if len > limit - received {
            return Err(ReceiveError::TooLarge(limit));
        }
        file.write_bytes_at(piece, offset + received).await.map_err(ReceiveError::File)?;
        received += len;
    }
    Ok(received)
}

/// Streams a range of a file. The stream fails, which aborts the response, if the file ends early.
///
/// With `unchanged`, it also fails before its last piece if the file's size or mtime no longer match those. A client
/// therefore never completes a download that mixes two versions. A replaced or deleted file is streamed to its end.
pub(crate) fn send(
    file: File,
    range: Range<u64>,
    unchanged: Option<Metadata>,
) -> impl Stream<Item = io::Result<Bytes>> + Send + 'static {
    file.limit_read_ahead(range.end);
    stream::try_unfold((file, range, unchanged), |(file, mut range, unchanged)| async move {
        if range.is_empty() {
            return Ok(None);
        }
        // Aligned reads match the pieces of the read-ahead, and need no copy.
        let len = (range.end - range.start).min(u64::from(IO_MAX) - range.start % u64::from(IO_MAX));
        let piece = file.read_bytes_at(usize::try_from(len).unwrap_or(usize::MAX), range.start).await?;
        range.start += piece.len() as u64;
        let changed = match &unchanged {
            Some(before) if range.is_empty() => version(&file.metadata().await?) != version(before),
            _ => piece.is_empty(),
        };
        if changed {
            return Err(io::Error::other("the file changed during the download"));
        }
        Ok(Some((piece, (file, range, unchanged))))
    })
}

/// Returns the identity of a file's contents: its inode, size and mtime.
pub(crate) fn version(file: &Metadata) -> (u64, u64, SystemTime) {
    (file.ino(), file.len(), file.modified())
}

/// Returns [`version`] as 32 hexadecimal digits, for entity tags.
pub(crate) fn version_tag(file: &Metadata) -> String {
    let mut tag = crate::secret::digest(&format!("{} {} {}", file.ino(), file.len(), nanos(file.modified())));
    tag.truncate(32);
    tag
}

/// Returns the nanoseconds since 1970, which are negative for an earlier time.
pub(crate) fn nanos(time: SystemTime) -> i128 {
    match time.duration_since(SystemTime::UNIX_EPOCH) {
        Ok(after) => after.as_nanos().cast_signed(),
        Err(before) => -before.duration().as_nanos().cast_signed(),
    }
}
