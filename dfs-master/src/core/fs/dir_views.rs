//! Serves lookups and listings that request a directory lease, and decides how far that lease covers each entry.

use dfs_proto::ids::{Ino, SessionId};
use dfs_proto::meta::{
    Attr, Child, ChunkPlace, Cover, DirEntry, DirView, FileKind, LEASED_FILE_MAX, LeaseDir, Listing,
    READDIR_MAX, Readdir, XattrSummary,
};
use dfs_proto::security::Squash;
use dfs_proto::status::Status;
use dfs_proto::units::ChunkIndex;

use super::context::Context;
use super::size_query::WriterSize;
use crate::core::Core;
use crate::core::engine::request::{Client, decode};
use crate::core::state::chunks::ChunkSlot;
use crate::core::state::namespace::{Caller as By, Namespace, READ, SEARCH};

/// The most distinct summaries in one view, and the longest ACLs in one summary. Together they bound the reply and the client's cache.
const SUMMARIES_MAX: usize = 64;
const SUMMARY_BYTES_MAX: usize = 1024;

/// Returns the summary of an inode's extended attributes, unless it has none or its ACLs are too long to send unasked.
pub(super) fn short_summary(ns: &Namespace, attr: &Attr) -> Option<XattrSummary> {
    attr.xattrs.then(|| ns.xattr_summary(attr.ino)).filter(|summary| summary.acl_bytes() <= SUMMARY_BYTES_MAX)
}

/// Adds an inode's summary to those of a view, and returns its position. Returns `None` if it has no extended attributes, or the
/// client must request them.
fn summarize(ns: &Namespace, attr: &Attr, summaries: &mut Vec<XattrSummary>) -> Option<u16> {
    let summary = short_summary(ns, attr)?;
    let position = summaries.iter().position(|other| *other == summary).unwrap_or(summaries.len());
    if position == summaries.len() {
        (position < SUMMARIES_MAX).then(|| summaries.push(summary))?;
    }
    u16::try_from(position).ok()
}

/// Returns whether the client's export gives it these rights on an inode that it can reach.
fn may(cx: &Context<'_>, client: &Client, ino: Ino, rights: u16) -> bool {
    let squashed = cx.engine.link(client.caller.conn).filter(|link| link.squash != Squash::None);
    squashed.is_none_or(|link| cx.state.ns.allows_squashed((link.squash, &link.squash_groups), ino, rights))
}

/// Lists a directory. Omits the attributes that a client may have changed unseen, and those of busy directories. The caller
/// requests them singly.
pub(super) fn listing_for(cx: &Context<'_>, client: &Client, request: Readdir) -> Result<Listing, Status> {
    let Readdir { dir, cookie, max, plus } = request;
    let mut listing = cx.state.ns.readdir(dir, cookie, max.min(READDIR_MAX), plus)?;
    if cx.engine.link(client.caller.conn).is_some_and(|link| link.root == dir) {
        listing.parent = dir;
    }
    for entry in &mut listing.entries {
        entry.attr.take_if(|attr| {
            is_unsettled(cx, attr.ino, client.session)
                || cx.coherence.busy_dirs().is_busy(attr.ino, client.session, cx.now.mono)
        });
    }
    Ok(listing)
}

/// Returns whether the logged attributes may lack buffered or queued changes, apart from the session's own writes.
pub(super) fn is_unsettled(cx: &Context<'_>, ino: Ino, session: SessionId) -> bool {
    let dirs = &cx.state.dir_grants;
    cx.coherence.grants().is_open_by_other_writer(ino, session)
        || dirs.holder(ino).is_some()
        || dirs.unconfirmed(ino).is_some()
}

impl Core {
    /// Serves a [`LeaseDir`]. `size` is the result of a size query to the writer of the file that it looks up.
    pub(super) fn lease_dir(&mut self, client: &Client, body: &[u8], size: WriterSize) -> Result<(), Status> {
        let LeaseDir { dir, name, creds, cookie, max, with_locations } = decode(body)?;
        let found = match name.as_ref().map(|name| self.state.ns.lookup(dir, name, &By::from(&creds))) {
            Some(Ok(attr)) => match self.with_writer_size(client, body, attr, size) {
                Some(attr) => Some(attr),
                None => return Ok(()),
            },
            Some(Err(Status::NotFound)) | None => None,
            Some(Err(status)) => return Err(status),
        };
        let is_leased = self.may_lease_dir(dir, client.session);
        let is_listing = name.is_none();
        let max = if is_leased || is_listing { max } else { 0 };
        let mut view = self.view_of(client, dir, (cookie, max), is_leased, with_locations)?;
        // As for a lookup or a listing, so that the reply is useful even if the client cannot keep the directory's lease.
        let mut inos = vec![dir];
        match name.zip(found) {
            Some((name, attr)) => {
                self.replication.remember_name(attr.kind, attr.ino, &name);
                let entry = DirEntry { name, ino: attr.ino, kind: attr.kind, cookie: 0, attr: Some(attr) };
                view.found = Some(self.child_of(client, dir, entry, (is_leased, true), &mut view.summaries));
                inos.push(attr.ino);
            }
            None if is_listing => {
                let entries = view.children.iter().filter_map(|child| Some(child.entry.attr?.ino));
                self.reply_with_listing(client, &view, dir, entries);
                return Ok(());
            }
            None => {}
        }
        self.reply_with_lease(client.caller, &view, inos);
        Ok(())
    }

    fn may_lease_dir(&self, dir: Ino, session: SessionId) -> bool {
        let is_open = match self.state.dir_grants.holder(dir) {
            Some(holder) => holder == session,
            None => self.coherence.dir_leases().is_available(dir) && !self.is_busy_for(dir, session),
        };
        let ns = &self.state.ns;
        // A directory in a snapshot changes only by vanishing. `.snapshots` itself belongs to none.
        let is_stable = ns.snapshots().of_inode(dir).is_some() && ns.dir(dir).is_ok();
        is_open && (is_stable || ns.live_dir(dir).is_ok()) && self.may_lease(session)
    }

    /// Lists up to `max` entries after `cookie`, and records the lease if `is_leased`.
    pub(super) fn view_of(
        &mut self,
        client: &Client,
        dir: Ino,
        (cookie, max): (u64, u32),
        is_leased: bool,
        with_locations: bool,
    ) -> Result<DirView, Status> {
        let session = client.session;
        let max = if may(&self.fs_context(), client, dir, READ) { max } else { 0 };
        let request = Readdir { dir, cookie: if max == 0 { u64::MAX } else { cookie }, max, plus: true };
        let Listing { parent, entries, end } = listing_for(&self.fs_context(), client, request)?;
        let (attr, mut summaries) = (self.state.ns.getattr(dir)?, Vec::new());
        let summary = is_leased.then(|| summarize(&self.state.ns, &attr, &mut summaries)).flatten();
        let children = entries
            .into_iter()
            .map(|entry| self.child_of(client, dir, entry, (is_leased, with_locations), &mut summaries))
            .collect();
        let renewal = is_leased.then(|| {
            self.add_dir_lease(session, dir);
            self.renew_dir_leases(session)
        });
        Ok(DirView { attr, summaries, summary, parent, found: None, children, end: end && max > 0, renewal })
    }

    fn child_of(
        &self,
        client: &Client,
        dir: Ino,
        entry: DirEntry,
        (is_leased, with_location): (bool, bool),
        summaries: &mut Vec<XattrSummary>,
    ) -> Child {
        let session = client.session;
        // The names of a hard-linked file are in several directories, of which the client may hold only one.
        let is_covered = |attr: &Attr| {
            is_leased
                && (attr.nlink == 1 || attr.kind == FileKind::Dir)
                && attr.ino.is_in_snapshot() == dir.is_in_snapshot()
                && !is_unsettled(&self.fs_context(), attr.ino, session)
                && !self.is_in_grace(attr.ino)
                && !self.fs.truncations.is_running(&self.state, attr.ino)
                && self.state.ns.intent(attr.ino).is_none()
        };
        let Some(attr) = entry.attr.filter(is_covered) else {
            return Child { entry, cover: Cover::default(), first: None, summary: None };
        };
        // A queued commit would not call a follower back.
        let is_exclusive = self.state.dir_grants.holder(dir) == Some(session)
            && !self.coherence.grants().is_followed(attr.ino)
            && !self.coherence.leases().is_held_by_other(attr.ino, session);
        let is_stable = self.has_stable_data(&attr)
            && may(&self.fs_context(), client, dir, SEARCH)
            && may(&self.fs_context(), client, attr.ino, READ);
        let cover = Cover::ATTRIBUTES.with(Cover::EXCLUSIVE, is_exclusive).with(Cover::DATA, is_stable);
        // The client's own writes may move the chunk without a callback.
        let is_placed = is_stable && with_location && !self.coherence.grants().is_written(attr.ino);
        let first = is_placed.then(|| self.first_location(session, attr.ino)).flatten();
        Child { entry, cover, first, summary: summarize(&self.state.ns, &attr, summaries) }
    }

    /// Returns whether a covered inode is a small file whose data no other client can change without a callback.
    fn has_stable_data(&self, attr: &Attr) -> bool {
        attr.kind == FileKind::File
            && attr.size <= LEASED_FILE_MAX
            && !self.may_have_abandoned_writes(attr.ino)
    }

    fn first_location(&self, session: SessionId, ino: Ino) -> Option<ChunkPlace> {
        let at = ChunkSlot { ino, index: ChunkIndex(0) };
        let chunk = self.state.ns.chunk_at(ino, at.index).ok()??;
        Some(self.serving_location(session, at, chunk, &self.state.chunks.get(chunk)?))
            .filter(|place| !place.members.is_empty())
    }
}
