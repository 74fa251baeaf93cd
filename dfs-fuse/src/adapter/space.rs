//! Serves fallocate(2), and lseek(2) with SEEK_DATA and SEEK_HOLE.

use std::sync::Arc;

use dfs_client::Seek;
use fuser::{Errno, FileHandle, ReplyEmpty, ReplyLseek, Whence};

use super::privileges::DataChange;
use super::{Context, empty};

/// The effects of a fallocate mode.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Effects {
    /// The range reads as zeros afterwards.
    zeros: bool,
    /// The file extends at least to the end of the range afterwards.
    grows: bool,
    /// The range gets its space now. Otherwise it loses it.
    allocates: bool,
}

/// Returns `None` for unsupported modes, such as those that shift data within the file or unshare it.
fn effects(mode: i32) -> Option<Effects> {
    const PUNCH: i32 = libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE;
    const ZERO: i32 = libc::FALLOC_FL_ZERO_RANGE;
    const ZERO_WITHIN: i32 = libc::FALLOC_FL_ZERO_RANGE | libc::FALLOC_FL_KEEP_SIZE;
    match mode {
        PUNCH => Some(Effects { zeros: true, grows: false, allocates: false }),
        ZERO => Some(Effects { zeros: true, grows: true, allocates: true }),
        ZERO_WITHIN => Some(Effects { zeros: true, grows: false, allocates: true }),
        0 => Some(Effects { zeros: false, grows: true, allocates: true }),
        libc::FALLOC_FL_KEEP_SIZE => Some(Effects { zeros: false, grows: false, allocates: true }),
        _ => None,
    }
}

pub(super) fn fallocate(cx: Context<'_>, fh: FileHandle, range: (u64, u64), mode: i32, reply: ReplyEmpty) {
    let Context { shared, caller, .. } = cx;
    let Some(file) = shared.files.get(fh.0) else { return reply.error(Errno::EBADF) };
    let Some(effects) = effects(mode) else { return reply.error(Errno::EOPNOTSUPP) };
    let fs = Arc::clone(shared);
    let operation = async move {
        let (ino, client, (offset, len)) = (file.ino(), &fs.client, range);
        let end = offset.saturating_add(len);
        if effects.allocates {
            client.allocate(&file, range, caller).await?;
        } else {
            client.deallocate(&file, offset, caller).await?;
        }
        fs.before_data_change(ino, caller, DataChange { appends: !effects.zeros, unprivileged: None })
            .await?;
        if effects.zeros {
            client.punch(&file, offset, len).await?;
            fs.pages.invalidator.twins().punch(ino, offset..end);
        }
        if effects.grows {
            client.extend(&file, end).await?;
        }
        fs.inodes.written(ino, if effects.grows { end } else { 0 });
        fs.note_write(&file);
        fs.sync_inode(ino, Some(&file)).await
    };
    shared.tasks.run(caller.pid, operation, empty(reply));
}

pub(super) fn seek(cx: Context<'_>, fh: FileHandle, offset: u64, whence: Whence, reply: ReplyLseek) {
    let Context { shared, caller, .. } = cx;
    let Some(file) = shared.files.get(fh.0) else { return reply.error(Errno::EBADF) };
    let target = match whence {
        Whence::Data => Seek::Data,
        Whence::Hole => Seek::Hole,
    };
    let fs = Arc::clone(shared);
    let operation = async move {
        let may_be_dirty = fs.pages.may_be_dirty(file.ino());
        let found = fs.client.seek(&file, offset, target).await?;
        let without_holes = if target == Seek::Data { offset } else { file.known_size() };
        if !may_be_dirty || found == Some(without_holes) {
            return Ok(found);
        }
        // A store into a mapping may have filled the hole.
        fs.pages.drop_pages(file.ino()).await;
        fs.client.seek(&file, offset, target).await
    };
    shared.tasks.run(caller.pid, operation, |found| match found {
        Ok(Some(at)) => reply.offset(at),
        Ok(None) => reply.error(Errno::ENXIO),
        Err(errno) => reply.error(errno),
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fallocate_supports_only_in_place_modes() {
        let keep = libc::FALLOC_FL_KEEP_SIZE;
        let zeros = |mode| effects(mode).map(|effects| (effects.zeros, effects.grows));
        assert_eq!((zeros(0), zeros(keep)), (Some((false, true)), Some((false, false))));
        assert_eq!(zeros(libc::FALLOC_FL_PUNCH_HOLE | keep), Some((true, false)));
        assert_eq!(zeros(libc::FALLOC_FL_ZERO_RANGE), Some((true, true)));
        assert_eq!(zeros(libc::FALLOC_FL_ZERO_RANGE | keep), Some((true, false)));
        for mode in [
            libc::FALLOC_FL_PUNCH_HOLE,
            libc::FALLOC_FL_COLLAPSE_RANGE,
            libc::FALLOC_FL_INSERT_RANGE,
            libc::FALLOC_FL_UNSHARE_RANGE,
            libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_ZERO_RANGE | keep,
        ] {
            assert_eq!(effects(mode), None, "{mode}");
        }
    }
}
