//! LISTSTATUS and LISTSTATUS_BATCH: directory listings in the order of their names, in bounded memory.
//!
//! Directories are stored in hash order. One scan keeps the first [`SORT_MAX`] names after a given one, so a larger
//! directory is scanned several times. As on a mount, a listing is not a snapshot.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::response::Response;
use dfs_client::fs::DirEntry;
use futures_util::{StreamExt, TryStreamExt, future, stream};
use tokio::sync::OwnedSemaphorePermit;

use super::Call;
use super::error::{Error, Kind, Result, error};

/// The most entries that one request holds.
const SORT_MAX: usize = 100_000;
/// The smallest batch, and the number of entries that are converted to JSON at once.
const PIECE: usize = 1000;
/// The most requests that hold more than [`SMALL_MAX`] entries at once.
pub(super) const LARGE_LISTINGS_MAX: usize = 4;
const SMALL_MAX: usize = 2 * PIECE;
/// How long a further large listing waits for its turn.
const WAIT_MAX: Duration = Duration::from_secs(30);
/// The most entries whose goals and link targets are requested at once.
const LOOKUPS_MAX: usize = 32;

#[derive(Default)]
struct Page {
    /// By the name that clients see, and by the inode number, since names that are not UTF-8 may look the same.
    entries: BTreeMap<(String, u64), DirEntry>,
    /// The number of entries that sort after these.
    remaining: usize,
    permit: Option<OwnedSemaphorePermit>,
}

impl Page {
    /// Scans the directory for the first `limit` entries after a name.
    async fn scan(call: &Call, after: &str, limit: usize) -> Result<Page> {
        let (mut dir, mut page) = (call.user.fs.read_dir(&call.path).await?, Page::default());
        while let Some(entry) = dir.next_entry().await? {
            let name = entry.file_name().to_string_lossy().into_owned();
            if name.as_str() > after {
                page.entries.insert((name, entry.ino()), entry);
                page.shorten(limit);
            }
            if page.entries.len() > SMALL_MAX && page.permit.is_none() {
                let turn = Arc::clone(&call.service.large_listings).acquire_owned();
                let permit = tokio::time::timeout(WAIT_MAX, turn).await.ok().and_then(Result::ok);
                let busy = || error!(Busy, "too many large directories are being listed; retry shortly");
                page.permit = Some(permit.ok_or_else(busy)?);
            }
        }
        Ok(page)
    }

    fn shorten(&mut self, len: usize) {
        while self.entries.len() > len {
            self.entries.pop_last();
            self.remaining += 1;
        }
    }
}

/// Produces the JSON of a listing piece by piece.
struct Listing {
    call: Arc<Call>,
    page: Page,
    is_batch: bool,
    last_name: String,
    has_output: bool,
}

impl Listing {
    /// Returns the next entries, with their commas, or `None` at the end.
    async fn next(&mut self) -> Result<Option<String>> {
        if self.page.entries.is_empty() && self.page.remaining > 0 && !self.is_batch {
            self.page.permit = None;
            self.page = Page::scan(&self.call, &self.last_name, SORT_MAX).await?;
        }
        let piece: Vec<_> = std::iter::from_fn(|| self.page.entries.pop_first()).take(PIECE).collect();
        let Some(((last, _), _)) = piece.last() else { return Ok(None) };
        self.last_name.clone_from(last);
        let call = &self.call;
        let statuses = stream::iter(piece).map(|((name, _), entry)| describe(call, entry, name));
        let statuses: Vec<_> = statuses.buffered(LOOKUPS_MAX).try_collect().await?;
        let mut text = String::new();
        for status in statuses.into_iter().flatten() {
            if std::mem::replace(&mut self.has_output, true) {
                text.push(',');
            }
            text.push_str(&status);
        }
        Ok(Some(text))
    }
}

/// Returns an entry's `FileStatus`, or `None` if it was removed meanwhile.
///
/// Hadoop's tools do not follow symlinks, and would take one for an empty file. A link is therefore described as its
/// target, if it has one.
async fn describe(call: &Call, entry: DirEntry, name: String) -> Result<Option<String>> {
    let status = async {
        let (path, mut file) = (entry.path(), entry.metadata().await?);
        if file.is_symlink() {
            match call.user.fs.metadata(&path).await.map_err(Error::from) {
                Ok(target) => file = target,
                Err(error) if error.kind == Kind::Failed => return Err(error),
                Err(_) => {}
            }
        }
        call.describe(&path, &file, &name).await
    };
    match status.await {
        Err(error) if error.kind == Kind::NotFound => Ok(None),
        status => Ok(Some(status?.to_string())),
    }
}

pub(super) async fn list(call: Arc<Call>, is_batch: bool) -> Result<Response> {
    let envelope = |remaining: usize| match is_batch {
        true => (
            r#"{"DirectoryListing":{"partialListing":{"FileStatuses":{"FileStatus":["#,
            format!(r#"]}}}},"remainingEntries":{remaining}}}}}"#),
        ),
        false => (r#"{"FileStatuses":{"FileStatus":["#, "]}}".to_owned()),
    };
    let file = call.user.fs.metadata(&call.path).await?;
    if !file.is_dir() {
        let ((head, tail), status) = (envelope(0), call.describe(&call.path, &file, "").await?);
        return Ok(Response::new(format!("{head}{status}{tail}").into()));
    }
    let after = call.query.text("startafter")?.filter(|_| is_batch).unwrap_or_default();
    let mut page = Page::scan(&call, after, SORT_MAX).await?;
    if is_batch {
        // Each batch costs a scan, so batches of a fixed size would take quadratic time.
        page.shorten(PIECE.max((page.entries.len() + page.remaining) / 4));
    }
    let (head, tail) = envelope(page.remaining);
    let mut listing = Listing { call, page, is_batch, last_name: String::new(), has_output: false };
    // A failure in the first piece can still get its own status. A later one aborts the response.
    let head = format!("{head}{}", listing.next().await?.unwrap_or_default());
    if listing.page.entries.is_empty() {
        return Ok(Response::new((head + &tail).into()));
    }
    let rest = stream::try_unfold(listing, |mut listing| async {
        Ok::<_, Error>(listing.next().await?.map(|text| (text, listing)))
    });
    let once = |text| stream::once(future::ok(text));
    Ok(Response::new(Body::from_stream(once(head).chain(rest).chain(once(tail)))))
}
