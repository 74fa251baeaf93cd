//! One page of a directory listing, and its fetch from the master.

use std::sync::Arc;
use std::time::Duration;

use dfs_proto::ids::{Ino, LogIndex};
use dfs_proto::meta::{DirEntry, Listing, READDIR_MAX, Readdir};
use dfs_proto::units::Micros;

use crate::cache::Caches;
use crate::config::Caller;
use crate::deadline::Until;
use crate::error::Result;
use crate::lease::LeaseStamp;
use crate::net::Net;
use crate::rpc::{Reply, Rpc, Scope};

/// The most entries returned per call: as many as a kernel's buffer holds with attributes.
const SERVE_MAX: usize = 256;

/// How long after its request a page may be served with its attributes. After that, the whole page is fetched again.
pub const FRESH: Duration = Duration::from_millis(250);
/// The lease time that a kernel's cached listing must have left to be reused: enough for an application to walk the directory.
pub const LISTING_LEFT: Duration = Duration::from_secs(2);

/// Cookies that differ only in this many low bits form a *group*. A page ends within a group only if it has no other, so a caller
/// can tell which entries are the last of their groups, and continue after them with the high bits alone.
pub const COOKIE_GROUP_BITS: u32 = 33;

/// Returns the position of the first entry in the group of the entry `at`, unless that is 0.
fn group_start(entries: &[DirEntry], at: usize) -> Option<usize> {
    let group = entries.get(at)?.cookie >> COOKIE_GROUP_BITS;
    Some(entries.partition_point(|entry| entry.cookie >> COOKIE_GROUP_BITS < group))
        .filter(|start| *start > 0)
}

/// Leaves the last group to the next page, because it may continue there.
fn whole_groups(mut entries: Vec<DirEntry>, end: bool) -> Arc<[DirEntry]> {
    if !end && let Some(start) = group_start(&entries, entries.len().saturating_sub(1)) {
        entries.truncate(start);
    }
    entries.into()
}

#[derive(Debug)]
pub(crate) struct Page {
    /// The cookie of the request.
    pub(crate) after: u64,
    /// The time of the request.
    pub(crate) requested: Micros,
    pub(crate) told: LeaseStamp,
    /// The log index at which the master read it.
    pub(crate) index: LogIndex,
    pub(crate) parent: Ino,
    pub(crate) entries: Arc<[DirEntry]>,
    pub(crate) end: bool,
}

impl Page {
    /// Returns the position of the entries after `cookie`, if this page has them.
    pub(crate) fn position(&self, cookie: u64) -> Option<usize> {
        if cookie == self.after {
            return Some(0);
        }
        let at = self.entries.iter().position(|entry| entry.cookie == cookie)? + 1;
        // After its last entry, the page can only report the end of the directory.
        (at < self.entries.len() || self.end).then_some(at)
    }

    /// Returns the entries for one call, from position `at`.
    pub(crate) fn part(&self, at: usize) -> &[DirEntry] {
        let rest = &self.entries[at..];
        &rest[..group_start(rest, SERVE_MAX).unwrap_or(rest.len().min(SERVE_MAX))]
    }

    /// Returns the time from the page's request to `called`.
    pub(crate) fn age(&self, called: Micros) -> Duration {
        Duration::from_micros(called.0.saturating_sub(self.requested.0))
    }

    pub(crate) fn last_cookie(&self) -> u64 {
        self.entries.last().map_or(self.after, |entry| entry.cookie)
    }
}

impl<N: Net> Caches<N> {
    /// Returns the page after `cookie`, from the directory's table if possible.
    pub(crate) async fn fetch_page(&self, rpc: &Rpc<N>, dir: Ino, cookie: u64) -> Result<Page> {
        let until = self.env.default_deadline();
        // The reply with a grant lists the directory.
        until.bound(self.dirs.request_ended(dir)).await?;
        self.revive(rpc, dir, until).await;
        let requested = self.env.now();
        let (listing, told, index) = match self.dirs.list(dir, cookie) {
            // The table has all of this client's commits.
            Some((listing, told)) => (listing, told, LogIndex(u64::MAX)),
            None => {
                let (listing, told, index) = Box::pin(self.request_page(rpc, dir, cookie, until)).await?;
                let mut attrs = self.attrs.lock();
                for attr in listing.entries.iter().filter_map(|entry| entry.attr.as_ref()) {
                    attrs.note(attr, told);
                }
                (listing, told, index)
            }
        };
        // An empty page that is not the end would make the caller loop forever.
        let end = listing.end || listing.entries.is_empty();
        let entries = whole_groups(listing.entries, listing.end);
        Ok(Page { after: cookie, requested, told, index, parent: listing.parent, entries, end })
    }

    async fn request_page(
        &self,
        rpc: &Rpc<N>,
        dir: Ino,
        cookie: u64,
        until: Until,
    ) -> Result<(Listing, LeaseStamp, LogIndex)> {
        if self.dirs.may_lease()
            && let Some(Reply { body, told, index, .. }) =
                self.fetch_view(rpc, dir, (None, Caller::default()), cookie, until).await?
        {
            let entries = body.children.into_iter().map(|child| child.entry).collect();
            return Ok((Listing { parent: body.parent, entries, end: body.end }, told, index));
        }
        let request = Readdir { dir, cookie, max: READDIR_MAX, plus: true };
        Ok(rpc.apply(&request, Scope::Any, until, |reply| (reply.body, reply.told, reply.index)).await?)
    }
}
