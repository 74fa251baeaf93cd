//! The model of one file, to which changes apply one at a time.

use std::collections::BTreeSet;

use rustix::fs::OFlags;

use crate::history::{Attr, Call, Data, Op};

/// The mode of a new file.
pub(crate) const MODE: u32 = 0o644;

/// The first `len` bytes of `data` are at the offset `at`.
#[derive(Clone, Debug)]
struct Extent {
    at: u64,
    len: u64,
    data: Data,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Model {
    pub(crate) names: BTreeSet<String>,
    pub(crate) size: u64,
    pub(crate) xattr: Data,
    pub(crate) is_locked: bool,
    mode: Option<u32>,
    mtime: Option<i64>,
    /// Later extents cover earlier ones.
    extents: Vec<Extent>,
}

/// Returns whether the call has changed the file.
pub(crate) fn is_change(call: &Call) -> bool {
    call.result.is_ok()
        && match call.op {
            Op::Open(_, flags) => flags.intersects(OFlags::CREATE | OFlags::TRUNC),
            Op::Write { .. } | Op::Store { .. } | Op::Append(_) => true,
            Op::Truncate(_) | Op::Allocate(_) | Op::Punch { .. } => true,
            Op::Chmod(..) | Op::Utime(..) | Op::SetXattr(..) | Op::TryLock(_) => true,
            Op::Rename(..) | Op::Link(..) | Op::Unlink(_) | Op::Publish(..) | Op::PublishSymlink(..) => true,
            Op::Close | Op::Sync | Op::FailWrite | Op::Lock(_) | Op::Unlock(_) => false,
            Op::Read { .. } | Op::Fstat | Op::SeekEnd | Op::Stat(_) | Op::List(_) => false,
            Op::GetXattr(_) | Op::Fetch(_) | Op::ReadLink(_) => false,
        }
}

impl Model {
    /// Applies a change. Returns false if it cannot succeed in this state.
    ///
    /// Only a rename and an unlink need their name at that instant. Other calls look it up first, and then change the inode.
    pub(crate) fn apply(&mut self, op: &Op) -> bool {
        match op {
            Op::Open(name, flags) if flags.contains(OFlags::CREATE) => {
                return self.names.insert(name.clone());
            }
            Op::Open(..) => self.resize(0),
            Op::Write { at, data } | Op::Store { at, data } => self.write(*at, data),
            Op::Append(data) => self.write(self.size, data),
            Op::Truncate(size) => self.resize(*size),
            Op::Allocate(size) => self.resize(self.size.max(*size)),
            Op::Punch { at, len } => {
                let size = self.size;
                self.write(*at, &vec![0; *len].into());
                self.resize(size);
            }
            Op::TryLock(_) => return !std::mem::replace(&mut self.is_locked, true),
            Op::Chmod(_, mode) => self.mode = Some(*mode),
            Op::Utime(_, second) => self.mtime = Some(*second),
            Op::SetXattr(_, value) => self.xattr = value.clone(),
            Op::Rename(from, to) => return self.names.remove(from) && self.names.insert(to.clone()),
            Op::Link(_, to) => return self.names.insert(to.clone()),
            Op::Unlink(name) => return self.names.remove(name),
            Op::Publish(name, data) | Op::PublishSymlink(name, data) => {
                *self = Model { names: [name.clone()].into(), ..Model::default() };
                self.write(0, data);
            }
            _ => unreachable!("{op:?} changes nothing"),
        }
        true
    }

    fn write(&mut self, at: u64, data: &Data) {
        let len = data.len();
        self.extents.retain(|old| old.at < at || old.at + old.len > at + len);
        self.extents.push(Extent { at, len, data: data.clone() });
        (self.size, self.mtime) = (self.size.max(at + len), None);
    }

    fn resize(&mut self, size: u64) {
        for extent in &mut self.extents {
            extent.len = extent.len.min(size.saturating_sub(extent.at));
        }
        (self.size, self.mtime) = (size, None);
    }

    pub(crate) fn read(&self, at: u64, len: usize) -> Vec<u8> {
        let end = self.size.min(at.saturating_add(len as u64)).max(at);
        let index = |offset: u64| usize::try_from(offset).expect("an offset in a buffer");
        let mut bytes = vec![0; index(end - at)];
        for extent in &self.extents {
            let (from, to) = (extent.at.max(at), end.min(extent.at + extent.len));
            if from < to {
                let part = &extent.data.0[index(from - extent.at)..index(to - extent.at)];
                bytes[index(from - at)..index(to - at)].copy_from_slice(part);
            }
        }
        bytes
    }

    pub(crate) fn attr(&self) -> Attr {
        let (mode, links) = (self.mode.unwrap_or(MODE), self.names.len() as u64);
        Attr { size: self.size, mode, links, mtime: self.mtime }
    }
}
