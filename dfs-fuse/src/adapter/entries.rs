//! Serves names and attributes: lookup, getattr, setattr, and all requests that create, link, rename or remove a name.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;
use std::time::Duration;

use dfs_client::fs::common::to_timespec;
use dfs_client::{CacheState, CachedAttr, Caller, Error, Found, LeaseStamp, SetAttrs};
use dfs_proto::ids::Ino;
use dfs_proto::meta::{Attr, FileKind, NewMode, RenameMode, SetTime};
use dfs_proto::protect::SpaceReport;
use dfs_proto::units::NAME_MAX;
use fuser::{
    Errno, FileAttr, FileHandle, INodeNo, RenameFlags, ReplyAttr, ReplyData, ReplyEmpty, ReplyEntry,
    ReplyStatfs, ReplyStatx, SetAttr, StatxAttr, TimeOrNow,
};

use super::programs::unless_running;
use super::retries::Cause;
use super::{Context, GENERATION, Shared, empty, link_code, resets};
use crate::inodes::NameHash;
use crate::page_cache::{Risk, own_call};
use crate::procfs::call;

/// The unit of sizes in statfs, in bytes.
const STATFS_UNIT: u32 = 4096;
/// How often a getattr is repeated because the file is being truncated.
const GETATTR_TRIES: u32 = 3;

/// The reply to a getattr or a statx.
pub(crate) enum AttrReply {
    Stat(ReplyAttr),
    Statx(ReplyStatx),
}

impl AttrReply {
    fn attr(self, ttl: &Duration, attr: &FileAttr) {
        match self {
            AttrReply::Stat(reply) => reply.attr(ttl, attr),
            AttrReply::Statx(reply) => {
                reply.statx(ttl, &StatxAttr { btime: Some(attr.crtime), ..StatxAttr::from(*attr) })
            }
        }
    }

    pub(super) fn error(self, code: Errno) {
        match self {
            AttrReply::Stat(reply) => reply.error(code),
            AttrReply::Statx(reply) => reply.error(code),
        }
    }
}

impl Shared {
    /// Returns how long the kernel may cache these attributes. The TTL is zero while the inode is open here without a
    /// grant, so every stat and every page read then revalidates.
    ///
    /// Call it after the reply is recorded in the inode table: a later callback then waits until the kernel has applied
    /// the reply.
    pub(super) fn attr_ttl(&self, attr: &CachedAttr) -> Duration {
        let (ino, stamp) = (attr.ino, attr.told);
        if !self.options.default_permissions {
            // The owner depends on the caller; see `Shared::kernel_attr_for`.
            return Duration::ZERO;
        }
        if !self.features().may_cache_attrs() || attr.kind == FileKind::Dir && !self.inodes.may_cache_dir(ino)
        {
            return Duration::ZERO;
        }
        let left = match self.client.cache_state(ino) {
            CacheState::Granted(left) => left.min(self.client.trust(ino, stamp)),
            CacheState::Unopened => self.client.trust(ino, stamp),
            CacheState::Shared => Duration::ZERO,
        };
        self.callbacks.attr_ttl(ino, left)
    }

    /// Returns how long the kernel may cache the names in a directory.
    pub(super) fn name_ttl(&self, dir: Ino, stamp: LeaseStamp) -> Duration {
        self.callbacks.name_ttl(self.client.trust(dir, stamp))
    }

    /// Returns how long the kernel may cache one name that was looked up or created.
    pub(super) fn entry_ttl(&self, dir: Ino, stamp: LeaseStamp) -> Duration {
        self.callbacks.name_ttl(self.client.trust_name(dir, stamp))
    }

    /// Returns a function that invalidates the kernel's negative entry for a name that was created after its caller
    /// had been interrupted.
    pub(super) fn late_entry<T>(&self, parent: Ino, name: &OsStr) -> impl FnOnce(T) + Send + use<T> {
        let (callbacks, name) = (self.callbacks.clone(), owned(name));
        move |_| callbacks.invalidate_locked_entries(vec![(parent, name)])
    }

    pub(super) fn reply_entry(
        &self,
        parent: Ino,
        name: NameHash,
        attr: &CachedAttr,
        viewer: u32,
        reply: ReplyEntry,
    ) {
        // Record the reference first: a forget can arrive as soon as the kernel has the reply.
        let (generation, may_cache) = self.note_reference(attr, name);
        let name_ttl = if may_cache { self.entry_ttl(parent, attr.told) } else { Duration::ZERO };
        let attr_ttl = self.attr_ttl(attr);
        reply.entry_with_ttls(&attr_ttl, &name_ttl, &self.kernel_attr_for(attr, viewer), generation);
    }

    /// Replies to a renaming thread with an [alias](super::renames).
    fn reply_alias(&self, attr: &Attr, caller: Caller, reply: ReplyEntry) {
        self.tasks.retries.begin(caller.pid, Cause::Aliased);
        let attr = FileAttr { ino: self.numbers.alias(attr.ino), ..self.kernel_attr_for(attr, caller.uid) };
        reply.entry_with_ttls(&Duration::ZERO, &Duration::ZERO, &attr, GENERATION);
    }

    /// Replies that the name does not exist.
    fn reply_negative(&self, parent: Ino, stamp: LeaseStamp, reply: ReplyEntry) {
        let ttl = self.name_ttl(parent, stamp);
        if ttl.is_zero() {
            return reply.error(Errno::ENOENT);
        }
        // Inode 0 makes the kernel cache a negative entry.
        let negative = FileAttr { ino: INodeNo(0), ..self.kernel_attr(&Attr::new(Ino(0), FileKind::File)) };
        reply.entry_with_ttls(&Duration::ZERO, &ttl, &negative, GENERATION);
    }

    pub(super) fn reply_attr(&self, attr: &CachedAttr, viewer: u32, reply: AttrReply) {
        self.inodes.attributes_requested(attr);
        reply.attr(&self.attr_ttl(attr), &self.kernel_attr_for(attr, viewer));
    }

    pub(super) fn reply_setattr(
        &self,
        ino: Ino,
        result: Result<Attr, Errno>,
        caller: Caller,
        reply: ReplyAttr,
    ) {
        let mut attr = match result {
            Ok(attr) => attr,
            Err(code) => {
                self.pages.change_failed(ino);
                return reply.error(code);
            }
        };
        if self.client.cache_state(attr.ino) == CacheState::Shared {
            // Only for this reply does the kernel accept a new mtime and keep its pages, which may predate another
            // client's write. A wrong mtime makes it drop them when it fetches the right one, which it does before it
            // uses the pages or the mtime.
            attr.mtime.nsec ^= 1;
        }
        self.pages.force(&attr, caller.pid, |size| {
            let attr = Attr { size, ..attr };
            self.inodes.attributes_set(&attr);
            // The kernel applies this reply even over newer attributes, so it must not cache it.
            reply.attr(&Duration::ZERO, &self.kernel_attr_for(&attr, caller.uid));
        });
    }
}

/// Copies a name so that it can outlive the request.
fn owned(name: &OsStr) -> Vec<u8> {
    name.as_bytes().to_vec()
}

pub(super) fn lookup(cx: Context<'_>, name: &OsStr, reply: ReplyEntry) {
    let Context { shared, caller, ino: parent } = cx;
    if name == "." || name == ".." {
        return super::export::lookup(shared, caller, parent, name == "..", reply);
    }
    if let Some(ino) = own_call::target(caller.pid, name) {
        return resets::lookup(shared, caller, ino, reply);
    }
    if let Some(stamp) = shared.client.told_absent(parent, name.as_bytes()) {
        return shared.reply_negative(parent, stamp, reply);
    }
    let hash = NameHash::of(parent, name.as_bytes());
    let (finder, fs, name) = (Arc::clone(shared), Arc::clone(shared), owned(name));
    let operation = async move {
        let found = finder.lookup_with_retry(parent, &name, hash, caller).await?;
        let Found::Inode(attr) = &found else { return Ok((found, false)) };
        finder.numbers.note_entry(parent, &name, attr.ino);
        finder.pages.before_attrs(attr).await;
        let needs_alias = finder.needs_alias(attr, (&name, hash), caller.pid).await;
        Ok((found, needs_alias))
    };
    shared.tasks.run(caller.pid, operation, move |result| match result {
        Ok((Found::Inode(attr), true)) => fs.reply_alias(&attr, caller, reply),
        Ok((Found::Inode(attr), false)) => fs.reply_entry(parent, hash, &attr, caller.uid, reply),
        Ok((Found::Nothing(stamp), _)) => fs.reply_negative(parent, stamp, reply),
        Err(code) => reply.error(code),
    });
}

/// Serves getattr and statx. `fh` is set if the kernel revalidates on its own, before it reads cached pages or seeks to
/// the end of the file.
pub(super) fn getattr(cx: Context<'_>, fh: Option<FileHandle>, reply: AttrReply) {
    let Context { shared, caller, ino } = cx;
    if ino != shared.numbers.root && own_call::is_own(caller.pid) {
        return resets::getattr(shared, caller, ino, reply);
    }
    // In this order, attributes of a new session cannot pass a check that predates it.
    if let Some(attr) = shared.client.try_getattr(ino)
        && shared.pages.is_ready_for(&attr, fh.is_some())
    {
        return shared.reply_attr(&attr, caller.uid, reply);
    }
    if let Some(attr) = shared.client.try_dir_attr(ino) {
        return shared.reply_attr(&attr, caller.uid, reply);
    }
    let route = fh.and_then(|fh| shared.files.get(fh.0)).map(|file| file.route());
    let (fetcher, fs) = (Arc::clone(shared), Arc::clone(shared));
    let operation = async move {
        // FUSE does not tell a permission check from a stat. The reply has no lease, so no application sees its outdated times.
        if fetcher.client.try_permissions(ino).is_some()
            && Box::pin(call::checks_only_permissions(caller.pid)).await
            && let Some(attr) = fetcher.client.try_permissions(ino)
        {
            return Ok(CachedAttr { attr, told: LeaseStamp::default() });
        }
        let mut tries = 0;
        loop {
            let requested = fetcher.pages.mark(ino);
            // The attributes are cached if only the kernel is stale.
            let found = match fetcher.client.try_getattr(ino) {
                Some(attr) => Ok(attr),
                None => fetcher.client.getattr(ino).await,
            };
            let mut attr = match found {
                // The inode was removed, but is still open or a working directory.
                Err(Error::Stale) => fetcher.inodes.unlinked_attr(ino).ok_or(Error::Stale),
                found => found,
            }?;
            tries += 1;
            if fetcher.pages.before_getattr(&mut attr.attr, requested, route).await || tries == GETATTR_TRIES
            {
                return Ok(attr);
            }
        }
    };
    shared.tasks.run(caller.pid, operation, move |result| match result {
        Ok(attr) => fs.reply_attr(&attr, caller.uid, reply),
        Err(code) => reply.error(code),
    });
}

/// Converts the arguments of a setattr request.
pub(crate) fn set_attrs(SetAttr { mode, uid, gid, size, atime, mtime, .. }: SetAttr) -> SetAttrs {
    let time = |time| match time {
        TimeOrNow::Now => SetTime::Now,
        TimeOrNow::SpecificTime(time) => SetTime::At(to_timespec(time)),
    };
    let (mode, atime, mtime) = (mode.map(|mode| mode.bits()), atime.map(time), mtime.map(time));
    SetAttrs { mode, uid, gid, size, atime, mtime }
}

pub(super) fn setattr(
    Context { shared, caller, ino }: Context<'_>,
    fh: Option<FileHandle>,
    set: SetAttrs,
    kill_suid_gid: bool,
    reply: ReplyAttr,
) {
    shared.pages.change_requested(ino, set.size);
    shared.appends.take_rest(ino);
    if own_call::is_own(caller.pid) {
        return resets::setattr(shared, caller, ino, reply);
    }
    let truncates = set.size.is_some();
    let set = SetAttrs { uid: set.uid.map(|uid| shared.meant_owner(uid, caller)), ..set };
    if !shared.is_sync()
        && let Some((attr, send_data)) = shared.client.try_setattr(ino, &set, caller)
    {
        shared.inodes.changed(ino);
        shared.note_unsent_attrs(ino);
        shared.reply_setattr(ino, Ok(attr), caller, reply);
        if let Some(send_data) = send_data {
            shared.tasks.run_after_reply(send_data);
        }
        return;
    }
    let file = fh.and_then(|fh| shared.files.get(fh.0));
    let (changer, fs) = (Arc::clone(shared), Arc::clone(shared));
    let risk = file.as_ref().filter(|_| truncates).map(|file| shared.pages.truncation_risk(file));
    let operation = async move {
        if let Some(risk @ (Risk::Lagging | Risk::LaggingAfterFailure)) = risk {
            Box::pin(resets::refuse_undo(caller.pid, risk)).await?;
        }
        let result =
            unless_running(|| changer.change_attrs(ino, file.as_deref(), set, caller, kill_suid_gid)).await;
        let is_disturbed = truncates && changer.pages.truncated(ino).await;
        if truncates {
            changer.save_unsynced(ino);
        }
        changer.inodes.changed(ino);
        let mut attr = result?;
        if is_disturbed && let Ok(current) = Box::pin(changer.client.getattr(ino)).await {
            attr = current.attr;
        }
        changer.sync_inode(ino, file.as_ref()).await?;
        // A truncation adds only zeros, and blocks the writeback that an invalidation may need. Before a reset, the last page is
        // being read again, and that read waits for this call's lock.
        if !truncates && !changer.pages.invalidator.overshoots(ino) {
            changer.pages.before_attrs(&attr).await;
        }
        Ok(attr)
    };
    shared.tasks.run(caller.pid, operation, move |result| fs.reply_setattr(ino, result, caller, reply));
}

pub(super) fn readlink(Context { shared, caller, ino }: Context<'_>, reply: ReplyData) {
    let client = shared.client.clone();
    shared.tasks.run(caller.pid, async move { client.readlink(ino).await }, |result| match result {
        Ok(target) => reply.data(&target),
        Err(code) => reply.error(code),
    });
}

/// An inode to create without opening it.
pub(super) enum NewNode {
    Dir(NewMode),
    /// With its target.
    Symlink(Vec<u8>),
    /// With its device number.
    Other(FileKind, NewMode, u32),
}

/// Serves mkdir, symlink and mknod.
pub(super) fn make(cx: Context<'_>, name: &OsStr, node: NewNode, reply: ReplyEntry) {
    let Context { shared, caller, ino: parent } = cx;
    let (maker, fs, late_entry) = (Arc::clone(shared), Arc::clone(shared), shared.late_entry(parent, name));
    let (hash, name) = (NameHash::of(parent, name.as_bytes()), owned(name));
    let operation = async move {
        let client = &maker.client;
        let attr = match node {
            NewNode::Dir(mode) => client.mkdir(parent, &name, mode, caller).await?,
            NewNode::Symlink(target) => client.symlink(parent, &name, &target, caller).await?,
            NewNode::Other(kind, mode, rdev) => client.mknod(parent, &name, kind, mode, rdev, caller).await?,
        };
        maker.sync_entries(&[(parent, &name)]).await?;
        Ok(attr)
    };
    let respond = move |result| match result {
        Ok(attr) => fs.reply_entry(parent, hash, &attr, caller.uid, reply),
        Err(code) => reply.error(code),
    };
    shared.tasks.run_or_undo(caller.pid, operation, respond, late_entry);
}

pub(super) fn link(Context { shared, caller, ino }: Context<'_>, to: (Ino, &OsStr), reply: ReplyEntry) {
    let (parent, name) = (to.0, owned(to.1));
    let hash = NameHash::of(parent, &name);
    let (linker, fs) = (Arc::clone(shared), Arc::clone(shared));
    shared.pages.change_requested(ino, None);
    let operation = async move {
        let attr = if linker.inodes.is_unnamed(ino) {
            let attr = Box::pin(linker.client.link_unnamed(ino, parent, &name, caller)).await?;
            linker.inodes.set_unnamed(ino, false);
            attr
        } else {
            linker.client.link(ino, parent, &name, caller).await?
        };
        linker.inodes.changed(ino);
        linker.sync_entries(&[(parent, &name)]).await?;
        linker.pages.before_attrs(&attr).await;
        Ok(attr)
    };
    shared.tasks.run(caller.pid, operation, move |result| match result {
        Ok(linked) => {
            fs.inodes.linked(ino, hash);
            fs.pages.force(&linked, caller.pid, |size| {
                // The lease does not cover a size that the master did not report.
                let stamp = if size == linked.size { linked.told } else { LeaseStamp::default() };
                let attr = CachedAttr { attr: Attr { size, ..linked.attr }, told: stamp };
                fs.reply_entry(parent, hash, &attr, caller.uid, reply);
            });
        }
        Err(code) => reply.error(link_code(code)),
    });
}

pub(super) fn unlink(Context { shared, caller, ino: parent }: Context<'_>, name: &OsStr, reply: ReplyEmpty) {
    let (client, fs, name) = (shared.client.clone(), Arc::clone(shared), owned(name));
    let operation = async move {
        let removed =
            fs.as_remover(&[(parent, &name)], caller, |by| client.unlink(parent, &name, by)).await?;
        fs.inodes.changed(removed.ino);
        fs.sync_entries(&[(parent, &name)]).await
    };
    shared.tasks.run(caller.pid, operation, empty(reply));
}

pub(super) fn rmdir(Context { shared, caller, ino: parent }: Context<'_>, name: &OsStr, reply: ReplyEmpty) {
    let (fs, name) = (Arc::clone(shared), owned(name));
    let operation = async move {
        let removed =
            fs.as_remover(&[(parent, &name)], caller, |by| fs.client.rmdir(parent, &name, by)).await?;
        fs.inodes.removed(removed.ino);
        fs.sync_entries(&[(parent, &name)]).await
    };
    shared.tasks.run(caller.pid, operation, empty(reply));
}

pub(super) fn rename(
    Context { shared, caller, ino: parent }: Context<'_>,
    from: &OsStr,
    to: (Ino, &OsStr),
    flags: RenameFlags,
    reply: ReplyEmpty,
) {
    let Some(mode) = rename_mode(flags - RenameFlags::RENAME_WHITEOUT) else {
        return reply.error(Errno::EINVAL);
    };
    let (client, fs) = (shared.client.clone(), Arc::clone(shared));
    let (from, to) = ((parent, owned(from)), (to.0, owned(to.1)));
    let has_alias = shared.tasks.retries.end(caller.pid, Cause::Aliased);
    let operation = async move {
        let (client, source, target) = (&client, (from.0, from.1.as_slice()), (to.0, to.1.as_slice()));
        let rename = |by| async move {
            if flags.contains(RenameFlags::RENAME_WHITEOUT) {
                Box::pin(client.rename_whiteout(source, target, mode, by)).await
            } else {
                client.rename(source, target, mode, by).await
            }
        };
        let renamed = fs.as_remover(&[source, target], caller, rename).await?;
        fs.inodes.changed(renamed.ino);
        if let Some(replaced) = renamed.replaced {
            fs.inodes.changed(replaced.ino);
            if mode != RenameMode::Exchange {
                fs.inodes.removed(replaced.ino);
            }
        }
        if has_alias {
            // The kernel updates the ctime and the link count of the alias only.
            for ino in [renamed.ino].into_iter().chain(renamed.replaced.map(|replaced| replaced.ino)) {
                fs.callbacks.invalidate_attrs(ino).await;
            }
        }
        fs.sync_entries(&[source, target]).await?;
        // The kernel moves the inode that it looked up, which another client may have replaced since. The callback for
        // that change waits for the rename's lock, and then invalidates only the old name.
        let (old, new) = (NameHash::of(from.0, &from.1), NameHash::of(to.0, &to.1));
        let other = renamed.replaced.filter(|_| mode == RenameMode::Exchange);
        let as_expected = [
            fs.inodes.moved(renamed.ino, old, new),
            other.is_none_or(|other| fs.inodes.moved(other.ino, new, old)),
        ];
        if as_expected.contains(&false) {
            fs.callbacks.invalidate_locked_entries(vec![from, to]);
        }
        Ok(())
    };
    shared.tasks.run(caller.pid, operation, |result| empty(reply)(result.map_err(link_code)));
}

fn rename_mode(flags: RenameFlags) -> Option<RenameMode> {
    match flags {
        RenameFlags::RENAME_NOREPLACE => Some(RenameMode::NoReplace),
        RenameFlags::RENAME_EXCHANGE => Some(RenameMode::Exchange),
        _ => flags.is_empty().then_some(RenameMode::Replace),
    }
}

pub(super) fn statfs(Context { shared, caller, ino }: Context<'_>, reply: ReplyStatfs) {
    let client = shared.client.clone();
    shared.tasks.run(caller.pid, async move { client.space_at(ino).await }, |result| match result {
        Ok(stats) => reply_statfs(stats, reply),
        Err(code) => reply.error(code),
    });
}

fn reply_statfs(stats: SpaceReport, reply: ReplyStatfs) {
    let units = |bytes: u64| bytes / u64::from(STATFS_UNIT);
    let free = units(stats.free_bytes);
    let name_max = u32::try_from(NAME_MAX).unwrap_or(u32::MAX);
    let files = stats.inodes.saturating_add(stats.free_inodes);
    // df shows the total less the unused blocks as used, also above the limit.
    let total = units(stats.total_bytes.max(stats.limit_bytes.unwrap_or(0)));
    let unused = total.saturating_sub(stats.used_bytes().div_ceil(STATFS_UNIT.into())).max(free);
    reply.statfs(total, unused, free, files, stats.free_inodes, STATFS_UNIT, name_max, STATFS_UNIT);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unsupported_rename_flags_are_refused() {
        assert_eq!(rename_mode(RenameFlags::empty()), Some(RenameMode::Replace));
        assert_eq!(rename_mode(RenameFlags::RENAME_NOREPLACE), Some(RenameMode::NoReplace));
        assert_eq!(rename_mode(RenameFlags::RENAME_EXCHANGE), Some(RenameMode::Exchange));
        assert_eq!(rename_mode(RenameFlags::RENAME_EXCHANGE | RenameFlags::RENAME_NOREPLACE), None);
    }

    #[test]
    fn setattr_arguments_are_converted() {
        let mut changes = SetAttr::default();
        (changes.mode, changes.atime) = (fuser::Mode::from_bits(0o640), Some(TimeOrNow::Now));
        (changes.gid, changes.size) = (Some(3), Some(9));
        let set = set_attrs(changes);
        let wanted = SetAttrs {
            mode: Some(0o640),
            gid: Some(3),
            size: Some(9),
            atime: Some(SetTime::Now),
            ..SetAttrs::default()
        };
        assert_eq!(set, wanted);
    }
}
