//! Streams between HTTP bodies and files, in bounded memory.

use std::io;
use std::ops::Range;
use std::time::SystemTime;

use bytes::Bytes;
use dfs_client::fs::{self, File, Metadata};
use dfs_proto::contents::Xxh3Default;
use dfs_proto::units::IO_MAX;
use futures_util::{Stream, StreamExt, stream};

/// While a download reads its range again, it sends one withheld byte for this many, so that the client does not time out.
const CHECK_STEP: u64 = 64 << 20;
/// The least length of a download's last piece, which provides those bytes for 1 TiB.
const TAIL_MIN: u64 = 16 << 10;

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
/// It also fails before its end if the contents have changed since the attributes `opened`, so a client never completes a
/// download that mixes two versions. A file that has grown passes if it still has the bytes that were sent. A replaced or deleted
/// file is streamed to its end.
pub(crate) fn send(
    file: File,
    range: Range<u64>,
    opened: Metadata,
) -> impl Stream<Item = io::Result<Bytes>> + Send + 'static {
    file.limit_read_ahead(range.end);
    let download = Download { sent: Pass::new(range.clone()), file, range, opened, check: None };
    stream::try_unfold(download, |mut download| async move {
        Ok(download.next_piece().await?.map(|piece| (piece, download)))
    })
}

fn changed() -> io::Error {
    io::Error::other("the file changed during the download")
}

/// One pass over a download's byte range, with a hash of the data read so far.
struct Pass {
    rest: Range<u64>,
    /// Not a CRC, which the overwrite of a record that contains its own would keep.
    hash: Xxh3Default,
}

impl Pass {
    fn new(range: Range<u64>) -> Pass {
        Pass { rest: range, hash: Xxh3Default::new() }
    }

    async fn read(&mut self, file: &File) -> io::Result<Bytes> {
        // Aligned reads match the pieces of the read-ahead, and need no copy.
        let (left, aligned) =
            (self.rest.end - self.rest.start, u64::from(IO_MAX) - self.rest.start % u64::from(IO_MAX));
        let len = if left <= aligned.max(TAIL_MIN) { left } else { aligned.min(left - TAIL_MIN) };
        let piece = file.read_bytes_at(usize::try_from(len).unwrap_or(usize::MAX), self.rest.start).await?;
        self.rest.start += piece.len() as u64;
        self.hash.update(&piece);
        if piece.is_empty() { Err(changed()) } else { Ok(piece) }
    }
}

struct Download {
    file: File,
    range: Range<u64>,
    opened: Metadata,
    sent: Pass,
    /// The second reading of a file that has grown, and the bytes that are withheld until it ends.
    check: Option<(Pass, Bytes)>,
}

impl Download {
    async fn next_piece(&mut self) -> io::Result<Option<Bytes>> {
        if !self.sent.rest.is_empty() {
            let piece = self.sent.read(&self.file).await?;
            if !self.sent.rest.is_empty() {
                return Ok(Some(piece));
            }
            let (before, now) = (&self.opened, self.file.metadata().await?);
            if version(&now) == version(before) {
                return Ok(Some(piece));
            }
            if !has_grown(before, &now) {
                return Err(changed());
            }
            // The master cannot tell an append from an overwrite that also extends the file.
            self.check = Some((Pass::new(self.range.clone()), piece));
        }
        let Some((again, tail)) = &mut self.check else { return Ok(None) };
        let pause = again.rest.start.saturating_add(CHECK_STEP);
        while !again.rest.is_empty() {
            if again.rest.start >= pause && tail.len() > 1 {
                return Ok(Some(tail.split_to(1)));
            }
            again.read(&self.file).await?;
        }
        if again.hash.digest128() != self.sent.hash.digest128() {
            return Err(changed());
        }
        Ok(self.check.take().map(|(_, tail)| tail))
    }
}

fn has_grown(before: &Metadata, now: &Metadata) -> bool {
    now.len() > before.len() && now.truncations() == before.truncations()
}

/// Returns whether a copy of a range holds one version of its source, which had the attributes `before`. If the source has
/// grown since, the two are compared.
pub(crate) async fn is_faithful(
    copy: &File,
    source: &File,
    range: Range<u64>,
    before: &Metadata,
) -> fs::Result<bool> {
    let now = source.metadata().await?;
    if !has_grown(before, &now) {
        return Ok(version(&now) == version(before));
    }
    for offset in range.clone().step_by(IO_MAX as usize) {
        let copied = copy.read_bytes_at(IO_MAX as usize, offset - range.start).await?;
        if source.read_bytes_at(copied.len(), offset).await? != copied {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Returns the identity of a file's contents: its inode, size and data version.
pub(crate) fn version(file: &Metadata) -> (u64, u64, u32) {
    (file.ino(), file.len(), file.data_version())
}

/// Returns 32 hexadecimal digits that change with [`version`] and with the mtime, for entity tags.
pub(crate) fn version_tag(file: &Metadata) -> String {
    let mut text = format!("{} {} {}", file.ino(), file.len(), nanos(file.modified()));
    // Every other file keeps the tag that release 0.3.0 gave it.
    if !file.has_contents_of(file.modified()) {
        text = format!("{text} {}", file.data_version());
    }
    let mut tag = crate::secret::digest(&text);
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
