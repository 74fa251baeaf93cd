//! Pages through a directory, for [`ReadDir`](super::ReadDir) and for the removal of trees. Omits hidden directories.

use std::collections::VecDeque;

use dfs_proto::ids::Ino;
use dfs_proto::meta::{Attr, DirEntry, Name, XattrListing};

use super::common::{READ, SEARCH};
use super::view::View;
use crate::{DirHandle, Error, Result};

/// A position in a directory, with the entries that were fetched and not yet returned.
#[derive(Debug)]
pub(super) struct Listing {
    handle: DirHandle,
    /// The extended attribute to fetch with each entry.
    xattr: Option<Name>,
    /// Without search permission, a user may see the names but not their attributes.
    searchable: bool,
    entries: VecDeque<(DirEntry, Option<Name>)>,
    /// The cookie of the next page, or `None` at the end.
    next: Option<u64>,
}

impl Listing {
    /// Checks read permission and fetches the first page.
    pub(super) async fn open(view: &View, dir: &Attr, xattr: Option<Name>) -> Result<Listing> {
        if !view.may(dir, READ).await? {
            return Err(Error::Access);
        }
        let (handle, searchable) = (view.client().opendir(dir.ino), view.may(dir, SEARCH).await?);
        let xattr = xattr.filter(|name| searchable && view.sees_xattr(name));
        let mut listing = Listing { handle, xattr, searchable, entries: VecDeque::new(), next: None };
        let page = listing.fetch(view, 0).await?;
        listing.accept(view, Some(page));
        Ok(listing)
    }

    pub(super) fn dir(&self) -> Ino {
        self.handle.ino()
    }

    fn fetch(&self, view: &View, cookie: u64) -> impl Future<Output = Result<XattrListing>> + use<> {
        let (client, handle, xattr) = (view.client().clone(), self.handle.clone(), self.xattr.clone());
        async move {
            if let Some(name) = xattr {
                return client.readdir_with_xattr(handle.ino(), cookie, &name).await;
            }
            let page = client.readdir(&handle, cookie).await?;
            let entries = page.entries.into_iter().map(|entry| (entry, None)).collect();
            Ok(XattrListing { entries, end: page.end })
        }
    }

    /// Returns the request for the next page, if one is needed. It yields `None` if the directory was removed.
    pub(super) fn refill(
        &self,
        view: &View,
    ) -> Option<impl Future<Output = Result<Option<XattrListing>>> + use<>> {
        let page = self.fetch(view, self.next.filter(|_| self.entries.is_empty())?);
        Some(async move { unless_gone(page.await) })
    }

    pub(super) fn accept(&mut self, view: &View, page: Option<XattrListing>) {
        let last = page.as_ref().filter(|page| !page.end).and_then(|page| page.entries.last());
        self.next = last.map(|(entry, _)| entry.cookie);
        let entries = page.into_iter().flat_map(|page| page.entries);
        self.entries.extend(entries.filter(|(entry, _)| !view.hides(entry.ino)));
    }

    /// Returns the next fetched entry with the value of its extended attribute.
    pub(super) fn pop(&mut self) -> Option<(DirEntry, Option<Name>)> {
        let (mut entry, value) = self.entries.pop_front()?;
        entry.attr.take_if(|_| !self.searchable);
        Some((entry, value))
    }
}

/// Maps the errors of a concurrent removal to `None`.
pub(super) fn unless_gone<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(Error::NotFound | Error::Stale) => Ok(None),
        result => result.map(Some),
    }
}
