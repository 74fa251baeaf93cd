//! Converts attributes between the cluster's and fuser's types.

use dfs_client::fs::common::to_system_time;
use dfs_proto::meta::{Attr, FileKind, NewMode};
use fuser::{FileAttr, FileType, INodeNo, Mode};

/// The preferred I/O size in stat(2): one page. A larger value would enlarge every stdio buffer of every application,
/// and the kernel uses it as the unit of its page cache.
const BLOCK_SIZE: u32 = 4096;

/// Converts attributes for a reply. `number` is the kernel's inode number, see [`super::numbers`].
pub(crate) fn file_attr(attr: &Attr, number: INodeNo) -> FileAttr {
    FileAttr {
        ino: number,
        size: attr.size,
        blocks: attr.blocks,
        atime: to_system_time(attr.atime),
        mtime: to_system_time(attr.mtime),
        ctime: to_system_time(attr.ctime),
        crtime: to_system_time(attr.btime),
        kind: file_type(attr.kind),
        perm: attr.mode,
        nlink: attr.nlink,
        uid: attr.uid,
        gid: attr.gid,
        rdev: attr.rdev,
        blksize: BLOCK_SIZE,
        flags: 0,
    }
}

pub(crate) fn file_type(kind: FileKind) -> FileType {
    match kind {
        FileKind::File => FileType::RegularFile,
        FileKind::Dir => FileType::Directory,
        FileKind::Symlink => FileType::Symlink,
        FileKind::Fifo => FileType::NamedPipe,
        FileKind::Socket => FileType::Socket,
        FileKind::BlockDev => FileType::BlockDevice,
        FileKind::CharDev => FileType::CharDevice,
    }
}

/// Returns `None` for a kind that mknod(2) cannot create.
pub(crate) fn mknod_kind(kind: FileType) -> Option<FileKind> {
    match kind {
        FileType::RegularFile => Some(FileKind::File),
        FileType::NamedPipe => Some(FileKind::Fifo),
        FileType::Socket => Some(FileKind::Socket),
        FileType::BlockDevice => Some(FileKind::BlockDev),
        FileType::CharDevice => Some(FileKind::CharDev),
        FileType::Directory | FileType::Symlink => None,
    }
}

/// Returns the mode of a new inode. The kernel leaves the umask to the filesystem (see [`super::init`]). A kernel that
/// cannot do so has applied it already.
pub(crate) fn new_mode(mode: Mode, umask: Mode) -> NewMode {
    NewMode::new(mode.bits(), umask.bits())
}
