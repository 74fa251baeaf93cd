//! Routes each of fuser's callbacks to its handler.

use std::ffi::OsStr;
use std::io;
use std::path::Path;

use dfs_client::Caller;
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
use super::entries::{self, AttrReply};
use super::{Adapter, copy, dirs, files, flags, init, locks, relay, space, squash, syncfs, writes, xattrs};
use crate::stats::Kind;

/// Returns the request's credentials. The mount is never idmapped, so they are also a new inode's [`Owner`].
fn caller(req: &Request) -> Caller {
    const NOBODY: u32 = 65_534;
    Caller { uid: req.uid().unwrap_or(NOBODY), gid: req.gid().unwrap_or(NOBODY), pid: req.pid() }
}

impl Filesystem for Adapter {
    fn init(&mut self, _req: &Request, config: &mut KernelConfig) -> io::Result<()> {
        let shared = &self.shared;
        self.acls = init::negotiate(config, shared.max_background, shared.locks, shared.default_permissions);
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
        self.guarded(req, Kind::Lookup, parent, || {
            entries::lookup(&self.shared, caller(req), self.inode(parent), name, reply)
        });
    }

    fn forget(&self, _req: &Request, ino: INodeNo, nlookup: u64) {
        // One request may carry thousands of forgets.
        self.counted(Kind::Forget, ino, || self.shared.drop_references(ino, nlookup));
    }

    fn getattr(&self, req: &Request, ino: INodeNo, fh: Option<FileHandle>, reply: ReplyAttr) {
        self.guarded(req, Kind::Getattr, ino, || {
            entries::getattr(&self.shared, caller(req), self.inode(ino), fh, AttrReply::Stat(reply))
        });
    }

    fn statx(
        &self,
        req: &Request,
        ino: INodeNo,
        _fh: Option<FileHandle>,
        _mask: StatxMask,
        reply: ReplyStatx,
    ) {
        self.guarded(req, Kind::Getattr, ino, || {
            entries::getattr(&self.shared, caller(req), self.inode(ino), None, AttrReply::Statx(reply))
        });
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
        self.guarded(req, Kind::Setattr, ino, || {
            let set = entries::set_attrs(changes);
            entries::setattr(&self.shared, caller(req), self.inode(ino), fh, set, kill_suid_gid, reply);
        });
    }

    fn readlink(&self, req: &Request, ino: INodeNo, reply: ReplyData) {
        self.guarded(req, Kind::Readlink, ino, || {
            entries::readlink(&self.shared, caller(req), self.inode(ino), reply)
        });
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
        self.guarded(req, Kind::Mknod, parent, || {
            let node = attr::mknod_kind(kind).map(|kind| (kind, new_mode(mode, umask), rdev));
            entries::mknod(&self.shared, caller(req), self.inode(parent), name, node, reply)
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
        self.guarded(req, Kind::Mkdir, parent, || {
            let mode = new_mode(mode, umask);
            entries::mkdir(&self.shared, caller(req), self.inode(parent), name, mode, reply)
        });
    }

    fn unlink(&self, req: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        self.guarded(req, Kind::Unlink, parent, || {
            entries::unlink(&self.shared, caller(req), self.inode(parent), name, reply)
        });
    }

    fn rmdir(&self, req: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        self.guarded(req, Kind::Rmdir, parent, || {
            entries::rmdir(&self.shared, caller(req), self.inode(parent), name, reply)
        });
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
        self.guarded(req, Kind::Symlink, parent, || {
            entries::symlink(&self.shared, caller(req), self.inode(parent), name, target, reply)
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
        let (from, to) = ((self.inode(parent), name), (self.inode(newparent), newname));
        self.guarded(req, Kind::Rename, parent, || {
            entries::rename(&self.shared, caller(req), from, to, flags, reply)
        });
    }

    fn link(&self, req: &Request, ino: INodeNo, newparent: INodeNo, newname: &OsStr, reply: ReplyEntry) {
        let to = (self.inode(newparent), newname);
        self.guarded(req, Kind::Link, ino, || {
            entries::link(&self.shared, caller(req), self.inode(ino), to, reply)
        });
    }

    fn open(&self, req: &Request, ino: INodeNo, flags: OpenFlags, _kill_suid_gid: bool, reply: ReplyOpen) {
        self.guarded(req, Kind::Open, ino, || {
            files::open(&self.shared, caller(req), self.inode(ino), flags.0, reply)
        });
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
        self.guarded(req, Kind::Create, parent, || {
            let mode = new_mode(mode, umask);
            files::create(&self.shared, caller(req), self.inode(parent), name, (mode, flags.0), reply)
        });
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
        self.guarded(req, Kind::Create, parent, || {
            let mode = new_mode(mode, umask);
            files::create_unnamed(&self.shared, caller(req), self.inode(parent), (mode, flags.0), reply)
        });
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
        self.guarded(req, Kind::Ioctl, ino, || match command {
            SEND if is_dir => relay::send(&self.shared, caller(req), (self.inode(ino), fh), input, reply),
            RECEIVE if is_dir => relay::receive(&self.shared, caller(req), fh, input, reply),
            WARM if !is_dir => super::warm::ioctl(&self.shared, caller(req), fh, input, reply),
            _ => flags::ioctl(&self.shared, caller(req), self.inode(ino), command, input, reply),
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
        self.guarded(req, Kind::Read, ino, || {
            files::read(&self.shared, req.pid(), fh, offset, size, (fills_pages, flags.0), reply)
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
        self.guarded_as(req, Kind::Write, mapped, ino, || serve(&self.shared, request, data, reply));
    }

    fn flush(&self, req: &Request, ino: INodeNo, fh: FileHandle, owner: LockOwner, reply: ReplyEmpty) {
        self.guarded(req, Kind::Flush, ino, || files::flush(&self.shared, req.pid(), fh, owner, reply));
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
        self.guarded(req, Kind::Getlk, ino, || locks::test(&self.shared, req.pid(), fh, lock, reply));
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
        self.guarded(req, Kind::Setlk, ino, || locks::set(&self.shared, caller(req), fh, lock, sleep, reply));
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
        self.guarded(req, Kind::Setlk, ino, || {
            locks::flock(&self.shared, caller(req), fh, typ, sleep, reply)
        });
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
        self.guarded(req, Kind::Release, ino, || files::release(&self.shared, fh, reply));
    }

    fn fsync(&self, req: &Request, ino: INodeNo, fh: FileHandle, datasync: bool, reply: ReplyEmpty) {
        self.guarded(req, Kind::Fsync, ino, || files::fsync(&self.shared, req.pid(), fh, datasync, reply));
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
        self.guarded(req, Kind::Fallocate, ino, || {
            space::fallocate(&self.shared, caller(req), fh, (offset, length), mode.bits(), reply)
        });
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
        self.guarded(req, Kind::Copy, ino_in, || {
            copy::copy(&self.shared, caller(req), (from, to), len, reply)
        });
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
        self.guarded(req, Kind::Lseek, ino, || {
            space::seek(&self.shared, req.pid(), fh, (offset, whence), reply)
        });
    }

    fn opendir(&self, req: &Request, ino: INodeNo, flags: OpenFlags, reply: ReplyOpen) {
        self.guarded(req, Kind::Opendir, ino, || {
            dirs::opendir(&self.shared, caller(req), self.inode(ino), flags.0, reply)
        });
    }

    fn readdirplus(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        offset: u64,
        reply: ReplyDirectoryPlus,
    ) {
        self.guarded(req, Kind::Readdir, ino, || dirs::readdir(&self.shared, caller(req), fh, offset, reply));
    }

    fn releasedir(&self, req: &Request, ino: INodeNo, fh: FileHandle, _flags: OpenFlags, reply: ReplyEmpty) {
        self.guarded(req, Kind::Releasedir, ino, || dirs::releasedir(&self.shared, fh, reply));
    }

    fn fsyncdir(&self, req: &Request, ino: INodeNo, fh: FileHandle, _datasync: bool, reply: ReplyEmpty) {
        self.guarded(req, Kind::Fsyncdir, ino, || dirs::fsyncdir(&self.shared, req.pid(), fh, reply));
    }

    fn syncfs(&self, req: &Request, ino: INodeNo, reply: ReplyEmpty) {
        self.guarded(req, Kind::Fsyncdir, ino, || syncfs::syncfs(&self.shared, req.pid(), reply));
    }

    fn access(&self, req: &Request, ino: INodeNo, mask: AccessFlags, reply: ReplyEmpty) {
        self.guarded(req, Kind::Access, ino, || {
            squash::access(&self.shared, caller(req), self.inode(ino), mask.bits(), reply)
        });
    }

    fn statfs(&self, req: &Request, ino: INodeNo, reply: ReplyStatfs) {
        self.guarded(req, Kind::Statfs, ino, || {
            entries::statfs(&self.shared, req.pid(), self.inode(ino), reply)
        });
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
        self.guarded(req, Kind::Setxattr, ino, || {
            if !self.acls && xattrs::is_acl(name) {
                return reply.error(Errno::EOPNOTSUPP);
            }
            xattrs::set(&self.shared, caller(req), self.inode(ino), name, (value, flags.bits()), reply)
        });
    }

    fn getxattr(&self, req: &Request, ino: INodeNo, name: &OsStr, size: u32, reply: ReplyXattr) {
        self.guarded(req, Kind::Getxattr, ino, || {
            if !self.acls && xattrs::is_acl(name) {
                return reply.error(Errno::EOPNOTSUPP);
            }
            xattrs::get(&self.shared, caller(req), self.inode(ino), name, size, reply)
        });
    }

    fn listxattr(&self, req: &Request, ino: INodeNo, size: u32, reply: ReplyXattr) {
        self.guarded(req, Kind::Listxattr, ino, || {
            xattrs::list(&self.shared, caller(req), self.inode(ino), size, reply)
        });
    }

    fn removexattr(&self, req: &Request, ino: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        self.guarded(req, Kind::Removexattr, ino, || {
            if !self.acls && xattrs::is_acl(name) {
                return reply.error(Errno::EOPNOTSUPP);
            }
            xattrs::remove(&self.shared, caller(req), self.inode(ino), name, reply)
        });
    }
}
