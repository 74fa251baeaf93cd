//! Converts attributes between the cluster's and fuser's types.

use dfs_client::fs::common::to_system_time;
use dfs_proto::meta::{Attr, FileKind, NewMode};
use fuser::{FileAttr, FileType, INodeNo};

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

/// Returns the file kind that a mknod(2) mode selects, or `None` for a kind that mknod cannot create.
pub(crate) fn mknod_kind(mode: u32) -> Option<FileKind> {
    match mode & libc::S_IFMT {
        0 | libc::S_IFREG => Some(FileKind::File),
        libc::S_IFIFO => Some(FileKind::Fifo),
        libc::S_IFSOCK => Some(FileKind::Socket),
        libc::S_IFBLK => Some(FileKind::BlockDev),
        libc::S_IFCHR => Some(FileKind::CharDev),
        _ => None,
    }
}

/// Returns the permission bits of a mode, including setuid, setgid and sticky.
pub(crate) fn permissions(mode: u32) -> u16 {
    u16::try_from(mode & 0o7777).unwrap_or(0)
}

/// Returns the mode of a new inode. The kernel leaves the umask to the filesystem (see [`super::init`]). A kernel that
/// cannot do so has applied it already.
pub(crate) fn new_mode(mode: u32, umask: u32) -> NewMode {
    NewMode::new(permissions(mode), permissions(umask))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mknod_mode_selects_kind_and_permissions() {
        assert_eq!(mknod_kind(libc::S_IFIFO | 0o600), Some(FileKind::Fifo));
        assert_eq!(mknod_kind(0o600), Some(FileKind::File));
        assert_eq!(mknod_kind(libc::S_IFDIR | 0o700), None);
        assert_eq!(permissions(libc::S_IFREG | 0o4755), 0o4755);
    }
}
