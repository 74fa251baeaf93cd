//! Routes each of fuser's callbacks to its handler.

use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use dfs_daemon::mount_cache::WARM;
use dfs_proto::relay::{RECEIVE, SEND};
use fuser::{
    AccessFlags, CopyFileRangeFlags, Errno, FallocateFlags, FileHandle, FileType, Filesystem, INodeNo,
    IoctlFlags, KernelConfig, LockOwner, LockType, Mode, OpenFlags, Owner, RenameFlags, ReplyAttr,
    ReplyCopyFileRange, ReplyCreate, ReplyData, ReplyDirectoryPlus, ReplyEmpty, ReplyEntry, ReplyIoctl,
    ReplyLock, ReplyLseek, ReplyOpen, ReplyStatfs, ReplyStatx, ReplyWrite, ReplyXattr, Request, RequestId,
    SecurityContext, SetAttr, StatxMask, Whence, WriteFlags, XattrFlags,
};

use super::attr::{self, new_mode};
use super::entries::{self, AttrReply, NewNode};
use super::{
    Adapter, caller, copy, dirs, files, flags, init, locks, relay, space, squash, syncfs, writes, xattrs,
};
use crate::stats::Kind;

impl Filesystem for Adapter {
    fn init(&mut self, _req: &Request, config: &mut KernelConfig) -> io::Result<()> {
        self.acls = init::negotiate(config, &self.shared.options);
        Ok(())
    }

    fn destroy(&self) {
        // fuser also calls this when the connection has ended without a DESTROY.
        if !self.device.is_disconnected() {
            self.shared.control.delay_unmount(crate::unmount::SYNC_LIMIT);
        }
    }

    fn interrupt(&self, _req: &Request, request: RequestId) -> Result<(), Errno> {
        self.shared.tasks.interrupts.interrupt(request);
        Ok(())
    }

    fn lookup(&self, req: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        self.guarded(req, Kind::Lookup, parent, |cx| entries::lookup(cx, name, reply));
    }

    fn forget(&self, _req: &Request, ino: INodeNo, nlookup: u64) {
        // One request may carry thousands of forgets.
        self.counted(Kind::Forget, ino, |_| self.shared.drop_references(ino, nlookup));
    }

    fn getattr(&self, req: &Request, ino: INodeNo, fh: Option<FileHandle>, reply: ReplyAttr) {
        self.guarded(req, Kind::Getattr, ino, |cx| entries::getattr(cx, fh, AttrReply::Stat(reply)));
    }

    fn statx(
        &self,
        req: &Request,
        ino: INodeNo,
        _fh: Option<FileHandle>,
        _mask: StatxMask,
        reply: ReplyStatx,
    ) {
        self.guarded(req, Kind::Getattr, ino, |cx| entries::getattr(cx, None, AttrReply::Statx(reply)));
    }

    fn setattr(
        &self,
        req: &Request,
        ino: INodeNo,
        changes: SetAttr,
        fh: Option<FileHandle>,
        kill_suid_gid: bool,
        reply: ReplyAttr,
    ) {
        self.guarded(req, Kind::Setattr, ino, |cx| {
            entries::setattr(cx, fh, entries::set_attrs(changes), kill_suid_gid, reply)
        });
    }

    fn readlink(&self, req: &Request, ino: INodeNo, reply: ReplyData) {
        self.guarded(req, Kind::Readlink, ino, |cx| entries::readlink(cx, reply));
    }

    fn mknod(
        &self,
        req: &Request,
        parent: INodeNo,
        name: &OsStr,
        kind: FileType,
        mode: Mode,
        umask: Mode,
        rdev: u32,
        _owner: Owner,
        _labels: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        self.guarded(req, Kind::Mknod, parent, |cx| match attr::mknod_kind(kind) {
            Some(kind) => entries::make(cx, name, NewNode::Other(kind, new_mode(mode, umask), rdev), reply),
            None => reply.error(Errno::EINVAL),
        });
    }

    fn mkdir(
        &self,
        req: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: Mode,
        umask: Mode,
        _owner: Owner,
        _labels: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let node = NewNode::Dir(new_mode(mode, umask));
        self.guarded(req, Kind::Mkdir, parent, |cx| entries::make(cx, name, node, reply));
    }

    fn unlink(&self, req: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        self.guarded(req, Kind::Unlink, parent, |cx| entries::unlink(cx, name, reply));
    }

    fn rmdir(&self, req: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        self.guarded(req, Kind::Rmdir, parent, |cx| entries::rmdir(cx, name, reply));
    }

    fn symlink(
        &self,
        req: &Request,
        parent: INodeNo,
        name: &OsStr,
        target: &Path,
        _owner: Owner,
        _labels: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        self.guarded(req, Kind::Symlink, parent, |cx| {
            entries::make(cx, name, NewNode::Symlink(target.as_os_str().as_bytes().to_vec()), reply)
        });
    }

    fn rename(
        &self,
        req: &Request,
        parent: INodeNo,
        name: &OsStr,
        newparent: INodeNo,
        newname: &OsStr,
        flags: RenameFlags,
        _owner: Option<Owner>,
        reply: ReplyEmpty,
    ) {
        let to = (self.inode(newparent), newname);
        self.guarded(req, Kind::Rename, parent, |cx| entries::rename(cx, name, to, flags, reply));
    }

    fn link(&self, req: &Request, ino: INodeNo, newparent: INodeNo, newname: &OsStr, reply: ReplyEntry) {
        let to = (self.inode(newparent), newname);
        self.guarded(req, Kind::Link, ino, |cx| entries::link(cx, to, reply));
    }

    fn open(&self, req: &Request, ino: INodeNo, flags: OpenFlags, _kill_suid_gid: bool, reply: ReplyOpen) {
        self.guarded(req, Kind::Open, ino, |cx| files::open(cx, flags.0, reply));
    }

    fn create(
        &self,
        req: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: Mode,
        umask: Mode,
        flags: OpenFlags,
        _kill_suid_gid: bool,
        _owner: Owner,
        _labels: &[SecurityContext<'_>],
        reply: ReplyCreate,
    ) {
        let mode = new_mode(mode, umask);
        self.guarded(req, Kind::Create, parent, |cx| files::create(cx, name, mode, flags.0, reply));
    }

    fn tmpfile(
        &self,
        req: &Request,
        parent: INodeNo,
        mode: Mode,
        umask: Mode,
        flags: OpenFlags,
        _kill_suid_gid: bool,
        _owner: Owner,
        _labels: &[SecurityContext<'_>],
        reply: ReplyCreate,
    ) {
        let mode = new_mode(mode, umask);
        self.guarded(req, Kind::Create, parent, |cx| files::create_unnamed(cx, mode, flags.0, reply));
    }

    fn ioctl(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        flags: IoctlFlags,
        command: u32,
        input: &[u8],
        _out_size: u32,
        reply: ReplyIoctl,
    ) {
        // Files and directories number their handles separately.
        let is_dir = flags.contains(IoctlFlags::FUSE_IOCTL_DIR);
        self.guarded(req, Kind::Ioctl, ino, |cx| match command {
            SEND if is_dir => relay::send(cx, fh, input, reply),
            RECEIVE if is_dir => relay::receive(cx, fh, input, reply),
            WARM if !is_dir => super::warm::ioctl(cx, fh, input, reply),
            _ => flags::ioctl(cx, command, input, reply),
        });
    }

    fn read(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        offset: u64,
        size: u32,
        flags: OpenFlags,
        lock_owner: Option<LockOwner>,
        reply: ReplyData,
    ) {
        // Only direct reads carry a lock owner.
        let fills_pages = lock_owner.is_none();
        self.guarded(req, Kind::Read, ino, |cx| {
            files::read(cx, fh, offset, size, (fills_pages, flags.0), reply)
        });
    }

    fn write(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        offset: u64,
        data: &[u8],
        write_flags: WriteFlags,
        flags: OpenFlags,
        _lock_owner: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        let mapped = write_flags.contains(WriteFlags::FUSE_WRITE_CACHE);
        let drops_privileges = write_flags.contains(WriteFlags::FUSE_WRITE_KILL_SUIDGID);
        let request = writes::Request { caller: caller(req), fh, offset, drops_privileges, flags: flags.0 };
        let serve = if mapped { writes::write_back } else { writes::write };
        // Repeated writeback stores the page's content again, which changes nothing.
        self.guarded_as(req, Kind::Write, mapped, ino, |cx| serve(cx.shared, request, data, reply));
    }

    fn flush(&self, req: &Request, ino: INodeNo, fh: FileHandle, owner: LockOwner, reply: ReplyEmpty) {
        self.guarded(req, Kind::Flush, ino, |cx| files::flush(cx, fh, owner, reply));
    }

    fn getlk(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        owner: LockOwner,
        start: u64,
        end: u64,
        typ: LockType,
        reply: ReplyLock,
    ) {
        let lock = locks::Lock { owner: owner.0, start, end, typ, process: 0 };
        self.guarded(req, Kind::Getlk, ino, |cx| locks::test(cx, fh, lock, reply));
    }

    fn setlk(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        owner: LockOwner,
        start: u64,
        end: u64,
        typ: LockType,
        pid: u32,
        sleep: bool,
        reply: ReplyEmpty,
    ) {
        let lock = locks::Lock { owner: owner.0, start, end, typ, process: pid };
        self.guarded(req, Kind::Setlk, ino, |cx| locks::set(cx, fh, lock, sleep, reply));
    }

    fn flock(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        _owner: LockOwner,
        typ: LockType,
        _pid: u32,
        sleep: bool,
        reply: ReplyEmpty,
    ) {
        self.guarded(req, Kind::Setlk, ino, |cx| locks::flock(cx, fh, typ, sleep, reply));
    }

    fn release(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        _flags: OpenFlags,
        _lock_owner: Option<LockOwner>,
        _flush: bool,
        reply: ReplyEmpty,
    ) {
        self.guarded(req, Kind::Release, ino, |cx| files::release(cx.shared, fh, reply));
    }

    fn fsync(&self, req: &Request, ino: INodeNo, fh: FileHandle, datasync: bool, reply: ReplyEmpty) {
        self.guarded(req, Kind::Fsync, ino, |cx| files::fsync(cx, fh, datasync, reply));
    }

    fn fallocate(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        offset: u64,
        length: u64,
        mode: FallocateFlags,
        reply: ReplyEmpty,
    ) {
        let range = (offset, length);
        self.guarded(req, Kind::Fallocate, ino, |cx| space::fallocate(cx, fh, range, mode.bits(), reply));
    }

    fn copy_file_range(
        &self,
        req: &Request,
        ino_in: INodeNo,
        fh_in: FileHandle,
        offset_in: u64,
        _ino_out: INodeNo,
        fh_out: FileHandle,
        offset_out: u64,
        len: u64,
        _flags: CopyFileRangeFlags,
        reply: ReplyCopyFileRange,
    ) {
        let from = copy::Position { fh: fh_in, offset: offset_in };
        let to = copy::Position { fh: fh_out, offset: offset_out };
        self.guarded(req, Kind::Copy, ino_in, |cx| copy::copy(cx, from, to, len, reply));
    }

    fn lseek(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        offset: u64,
        whence: Whence,
        reply: ReplyLseek,
    ) {
        self.guarded(req, Kind::Lseek, ino, |cx| space::seek(cx, fh, offset, whence, reply));
    }

    fn opendir(&self, req: &Request, ino: INodeNo, flags: OpenFlags, reply: ReplyOpen) {
        self.guarded(req, Kind::Opendir, ino, |cx| dirs::opendir(cx, flags.0, reply));
    }

    fn readdirplus(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        offset: u64,
        reply: ReplyDirectoryPlus,
    ) {
        self.guarded(req, Kind::Readdir, ino, |cx| dirs::readdir(cx, fh, offset, reply));
    }

    fn releasedir(&self, req: &Request, ino: INodeNo, fh: FileHandle, _flags: OpenFlags, reply: ReplyEmpty) {
        self.guarded(req, Kind::Releasedir, ino, |cx| dirs::releasedir(cx.shared, fh, reply));
    }

    fn fsyncdir(&self, req: &Request, ino: INodeNo, fh: FileHandle, _datasync: bool, reply: ReplyEmpty) {
        self.guarded(req, Kind::Fsyncdir, ino, |cx| dirs::fsyncdir(cx, fh, reply));
    }

    fn syncfs(&self, req: &Request, ino: INodeNo, reply: ReplyEmpty) {
        self.guarded(req, Kind::Fsyncdir, ino, |cx| syncfs::syncfs(cx, reply));
    }

    fn access(&self, req: &Request, ino: INodeNo, mask: AccessFlags, reply: ReplyEmpty) {
        self.guarded(req, Kind::Access, ino, |cx| squash::access(cx, mask.bits(), reply));
    }

    fn statfs(&self, req: &Request, ino: INodeNo, reply: ReplyStatfs) {
        self.guarded(req, Kind::Statfs, ino, |cx| entries::statfs(cx, reply));
    }

    fn setxattr(
        &self,
        req: &Request,
        ino: INodeNo,
        name: &OsStr,
        value: &[u8],
        flags: XattrFlags,
        _position: u32,
        _kill_sgid: bool,
        reply: ReplyEmpty,
    ) {
        self.guarded(req, Kind::Setxattr, ino, |cx| {
            if !self.acls && xattrs::is_acl(name) {
                return reply.error(Errno::EOPNOTSUPP);
            }
            xattrs::set(cx, name, value, flags.bits(), reply)
        });
    }

    fn getxattr(&self, req: &Request, ino: INodeNo, name: &OsStr, size: u32, reply: ReplyXattr) {
        self.guarded(req, Kind::Getxattr, ino, |cx| {
            if !self.acls && xattrs::is_acl(name) {
                return reply.error(Errno::EOPNOTSUPP);
            }
            xattrs::get(cx, name, size, reply)
        });
    }

    fn listxattr(&self, req: &Request, ino: INodeNo, size: u32, reply: ReplyXattr) {
        self.guarded(req, Kind::Listxattr, ino, |cx| xattrs::list(cx, size, reply));
    }

    fn removexattr(&self, req: &Request, ino: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        self.guarded(req, Kind::Removexattr, ino, |cx| {
            if !self.acls && xattrs::is_acl(name) {
                return reply.error(Errno::EOPNOTSUPP);
            }
            xattrs::remove(cx, name, reply)
        });
    }
}
