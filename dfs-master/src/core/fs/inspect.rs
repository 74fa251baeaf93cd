//! Serves the reads that only path-based clients need: an inode's path, and listings with an extended attribute or in key order.

use dfs_proto::meta::{
    InodePath, KeyListing, ListKeys, Name, PathOf, READDIR_MAX, ReaddirXattr, XattrListing,
};
use dfs_proto::status::Status;

use super::context::Context;
use super::dir_views::is_unsettled;
use crate::core::Core;
use crate::core::engine::request::Client;
use crate::core::state::namespace::{PAGE_VALUES_MAX, Space};

/// The most components of a path: Linux accepts no longer one.
const DEPTH_MAX: usize = 2048;

pub(crate) fn list_keys(cx: &Context<'_>, client: &Client, request: &ListKeys) -> Result<KeyListing, Status> {
    let mut listing = cx.state.ns.list_keys(request)?;
    for found in &mut listing.entries {
        found.entry.attr.take_if(|attr| is_unsettled(cx, attr.ino, client.session));
    }
    Ok(listing)
}

pub(crate) fn list_with_xattr(
    cx: &Context<'_>,
    client: &Client,
    request: &ReaddirXattr,
) -> Result<XattrListing, Status> {
    let ns = &cx.state.ns;
    Space::of(&request.name)?;
    let page = ns.readdir(request.dir, request.cookie, READDIR_MAX, true)?;
    let (mut entries, mut bytes) = (Vec::with_capacity(page.entries.len()), 0);
    for mut entry in page.entries {
        if bytes >= PAGE_VALUES_MAX {
            return Ok(XattrListing { entries, end: false });
        }
        let value = ns.xattrs_of(entry.ino).and_then(|all| all.get(request.name.as_slice()));
        bytes += value.map_or(0, |value| value.len());
        // The client looks such an entry up, which waits for its writer.
        entry.attr.take_if(|_| is_unsettled(cx, entry.ino, client.session));
        entries.push((entry, value.map(|value| Name::from(&value[..]))));
    }
    Ok(XattrListing { entries, end: page.end })
}

impl Core {
    pub(crate) fn path_of(&mut self, client: &Client, PathOf { ino, root }: PathOf) -> Result<(), Status> {
        let chain = self.state.ns.chain(root, ino).ok_or(Status::NotFound)?;
        if chain.len() > DEPTH_MAX + 1 {
            return Err(Status::NameTooLong);
        }
        let names: Option<_> =
            chain.windows(2).map(|step| self.replication.name_in(&self.state, step[0], step[1])).collect();
        self.respond(client.caller, &InodePath { names: names.ok_or(Status::NotFound)? })
    }
}
