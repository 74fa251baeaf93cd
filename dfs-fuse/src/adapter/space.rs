//! Serves fallocate(2), and lseek(2) with SEEK_DATA and SEEK_HOLE.

use std::sync::Arc;

use dfs_client::{Caller, Seek};
use fuser::{Errno, FileHandle, ReplyEmpty, ReplyLseek};

use super::privileges::DataChange;
use super::{Shared, empty};

/// The effects of a fallocate mode.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Wish {
    /// The range reads as zeros afterwards.
    zeros: bool,
    /// The file extends at least to the end of the range afterwards.
    grows: bool,
    /// The call fails now if free space is insufficient.
    room: bool,
}

/// Returns `None` for unsupported modes, such as those that shift data within the file or unshare it.
fn wish(mode: i32) -> Option<Wish> {
    const PUNCH: i32 = libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE;
    const ZERO: i32 = libc::FALLOC_FL_ZERO_RANGE;
    const ZERO_WITHIN: i32 = libc::FALLOC_FL_ZERO_RANGE | libc::FALLOC_FL_KEEP_SIZE;
    match mode {
        PUNCH => Some(Wish { zeros: true, grows: false, room: false }),
        ZERO => Some(Wish { zeros: true, grows: true, room: true }),
        ZERO_WITHIN => Some(Wish { zeros: true, grows: false, room: true }),
        0 => Some(Wish { zeros: false, grows: true, room: true }),
        libc::FALLOC_FL_KEEP_SIZE => Some(Wish { zeros: false, grows: false, room: true }),
        _ => None,
    }
}

pub(crate) fn fallocate(
    shared: &Arc<Shared>,
    caller: Caller,
    fh: FileHandle,
    (offset, len): (u64, u64),
    mode: i32,
    reply: ReplyEmpty,
) {
    let Some(file) = shared.files.get(fh.0) else { return reply.error(Errno::EBADF) };
    let Some(wish) = wish(mode) else { return reply.error(Errno::EOPNOTSUPP) };
    let then = Arc::clone(shared);
    let operation = async move {
        let ino = file.ino();
        let client = &then.client;
        if wish.room {
            client.check_room(&file, offset, len).await?;
        }
        then.before_data_change(ino, caller, DataChange { appends: !wish.zeros, unprivileged: None }).await?;
        if wish.zeros {
            client.punch(&file, offset, len).await?;
        }
        if wish.grows {
            client.extend(&file, offset.saturating_add(len)).await?;
        }
        then.inodes.written(ino, if wish.grows { offset.saturating_add(len) } else { 0 });
        then.sync_inode(ino, Some(&file)).await
    };
    shared.tasks.run(caller.pid, operation, empty(reply));
}

pub(crate) fn seek(
    shared: &Arc<Shared>,
    pid: u32,
    fh: FileHandle,
    (offset, whence): (i64, i32),
    reply: ReplyLseek,
) {
    let Some(file) = shared.files.get(fh.0) else { return reply.error(Errno::EBADF) };
    let what = match whence {
        libc::SEEK_DATA => Seek::Data,
        libc::SEEK_HOLE => Seek::Hole,
        // The kernel handles the other modes itself.
        _ => return reply.error(Errno::EINVAL),
    };
    let Ok(offset) = u64::try_from(offset) else { return reply.error(Errno::ENXIO) };
    let then = Arc::clone(shared);
    let operation = async move { then.client.seek(&file, offset, what).await };
    shared.tasks.run(pid, operation, |found| match found {
        Ok(Some(at)) => reply.offset(i64::try_from(at).unwrap_or(i64::MAX)),
        Ok(None) => reply.error(Errno::ENXIO),
        Err(errno) => reply.error(errno),
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_stays_in_its_place_is_served() {
        let keep = libc::FALLOC_FL_KEEP_SIZE;
        let zeros = |mode| wish(mode).map(|wish| (wish.zeros, wish.grows));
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
            assert_eq!(wish(mode), None, "{mode}");
        }
    }
}
