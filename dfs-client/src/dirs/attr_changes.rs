//! Completes changes of modes, owners, times and ACLs locally, under the rule of [`super::changes`].

use dfs_proto::acl::{self, Acl};
use dfs_proto::ids::Ino;
use dfs_proto::meta::{Attr, Change, FileKind, Name, SetTime, XattrSummary};
use dfs_proto::permission::SETGID;

use super::tables::Node;
use super::{Dirs, State};
use crate::config::{Caller, SetAttrs};
use crate::net::Net;
use crate::permission::{SPECIAL, Summary, user_of};

/// Larger ACLs count against the master's limits on metadata, which may refuse them. Two ACLs of 12 entries each fit.
const QUEUED_ACL_BYTES_MAX: usize = 200;

/// An inode whose attributes this client may change.
struct Subject {
    /// The directory whose grant allows that: its parent, or itself.
    dir: Ino,
    attr: Attr,
    xattrs: Summary,
}

/// Returns whether the master is certain to allow the change, and to change no other attribute but the ctime and the access ACL.
/// A kernel that `is_checked` has verified the caller's groups.
fn surely_sets(Subject { attr, xattrs, .. }: &Subject, set: &SetAttrs, by: Caller, is_checked: bool) -> bool {
    let is_valid = |time: Option<SetTime>| !matches!(time, Some(SetTime::At(at)) if at.nsec >= 1_000_000_000);
    let is_member = |gid: u32| by.uid == 0 || is_checked || gid == by.gid;
    let is_dir = attr.kind == FileKind::Dir;
    let allows_mode = |mode: u16| match attr.kind {
        FileKind::Dir => {
            mode & !0o7777 == 0 && (mode & SETGID == 0 || is_member(set.gid.unwrap_or(attr.gid)))
        }
        FileKind::Symlink => false,
        _ => mode & !acl::MODE == 0,
    };
    user_of(by).owns(attr.into())
        && *set != SetAttrs::default()
        && set.size.is_none()
        && !xattrs.has_capability
        && (is_dir || attr.mode & SPECIAL == 0)
        && set.mode.is_none_or(allows_mode)
        && set.uid.is_none_or(|uid| uid != u32::MAX && (by.uid == 0 || uid == attr.uid))
        && set.gid.is_none_or(|gid| gid != u32::MAX && (gid == attr.gid || is_member(gid)))
        && is_valid(set.atime)
        && is_valid(set.mtime)
}

impl State {
    fn store(&mut self, dir: Ino, attr: Attr, xattrs: &XattrSummary) -> Attr {
        let attr = Attr { xattrs: *xattrs != XattrSummary::default(), ..attr };
        let xattrs = attr.xattrs.then(|| self.tables.share(xattrs));
        match self.tables.nodes.get_mut(&attr.ino).filter(|_| dir != attr.ino) {
            // An explicit mtime can replace the commit of writes, which may have moved the chunk.
            Some(node) => (node.attr, node.xattrs, node.first) = (attr, xattrs, None),
            None => {
                self.update_dir(dir, |own| *own = attr);
                self.tables.dirs.entry(dir).and_modify(|table| table.xattrs = xattrs);
            }
        }
        attr
    }
}

impl<N: Net> Dirs<N> {
    fn subject(&self, state: &mut State, ino: Ino) -> Option<Subject> {
        let Some(&Node { dir, attr, .. }) = state.exclusive(ino).filter(|node| node.is_current) else {
            return self.changeable(state, ino).map(|(attr, xattrs)| Subject { dir: ino, attr, xattrs });
        };
        self.granted(state, dir)?;
        Some(Subject { dir, attr, xattrs: state.tables.summary(ino)? })
    }

    /// Changes attributes other than the size, and returns the new ones.
    pub(crate) fn setattr(&self, ino: Ino, set: &SetAttrs, caller: Caller) -> Option<Attr> {
        let state = &mut *self.lock()?;
        let (subject, stamp) = (self.subject(state, ino)?, self.stamp(state, caller)?);
        let (dir, old) = (subject.dir, subject.attr);
        let time = |time| if let SetTime::At(at) = time { at } else { stamp.at };
        let (SetAttrs { mode, uid, gid, .. }, atime, mtime) =
            (*set, set.atime.map(time), set.mtime.map(time));
        let (new_uid, new_gid) = (uid.filter(|uid| *uid != old.uid), gid.filter(|gid| *gid != old.gid));
        let fits = state.terms(dir)?.may_give_to(new_uid, new_gid);
        (fits && surely_sets(&subject, set, stamp.by, self.env.is_kernel_checked())).then_some(())?;
        let attr = Attr {
            mode: mode.unwrap_or(old.mode),
            uid: uid.unwrap_or(old.uid),
            gid: gid.unwrap_or(old.gid),
            atime: atime.unwrap_or(old.atime),
            mtime: mtime.unwrap_or(old.mtime),
            ctime: stamp.at,
            ..old
        };
        let mut xattrs = XattrSummary::clone(&subject.xattrs);
        if let Some((mode, mut acl)) = mode.zip(xattrs.access_acl()) {
            acl.set_mode(mode);
            xattrs.access = Some(acl.to_value().into());
        }
        let change = Change::Setattr { ino, mode, uid, gid, atime, mtime };
        self.enqueue(state, change, stamp, vec![dir], vec![ino]);
        Some(state.store(dir, attr, &xattrs))
    }

    /// Sets an ACL, or without a value removes it.
    pub(crate) fn set_acl(
        &self,
        ino: Ino,
        is_default: bool,
        value: Option<&[u8]>,
        caller: Caller,
    ) -> Option<()> {
        let state = &mut *self.lock()?;
        let (Subject { dir, attr: old, xattrs }, stamp) =
            (self.subject(state, ino)?, self.stamp(state, caller)?);
        let (user, acl) = (user_of(stamp.by), value.map(Acl::read).transpose().ok()?);
        // Root may lack the capability that keeps the bit.
        let keeps_setgid = old.mode & SETGID == 0 || user.gid == old.gid;
        let fits_kind = if is_default {
            old.kind == FileKind::Dir
        } else {
            old.kind != FileKind::Symlink && keeps_setgid
        };
        // Other attributes count against the same limit on an inode's attributes.
        let has_space = state.terms(dir)?.has_space() && !xattrs.has_others;
        (has_space && user.owns((&old).into()) && fits_kind).then_some(())?;
        let (mut attr, mut new) = (Attr { ctime: stamp.at, ..old }, XattrSummary::clone(&xattrs));
        if is_default {
            new.default = acl.as_ref().map(|acl| acl.to_value().into());
        } else {
            new.access = acl.as_ref().and_then(Acl::stored_value).map(Name::from);
            attr.mode = acl.as_ref().map_or(old.mode, |acl| old.mode & !acl::MODE | acl.mode());
        }
        (new.acl_bytes() <= xattrs.acl_bytes().max(QUEUED_ACL_BYTES_MAX)).then_some(())?;
        // The removal of an ACL that does not exist changes nothing.
        if acl.is_some() || new != *xattrs {
            let change = Change::SetAcl { ino, is_default, value: value.map(Name::from) };
            self.enqueue(state, change, stamp, vec![dir], vec![ino]);
            state.store(dir, attr, &new);
        }
        Some(())
    }
}
