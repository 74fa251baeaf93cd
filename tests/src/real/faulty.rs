//! A directory that fails on demand. A FUSE server in this process passes calls through to a real directory. It can
//! fail reads, writes or syncs with EIO, report a full disk, or hang. To a daemon, it behaves like a failing disk.
//!
//! It supports only the calls that `dfs-disk` makes: files and directories, but no links.

mod tree;

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, AtomicU64, Ordering};
use std::time::Duration;

use anyhow::Context;
use fuser::{
    BackgroundSession, Config, Errno, FileHandle, Filesystem, FopenFlags, Generation, INodeNo, LockOwner,
    Mode, MountOption, OpenFlags, Owner, RenameFlags, ReplyAttr, ReplyCreate, ReplyData, ReplyDirectory,
    ReplyEmpty, ReplyEntry, ReplyOpen, ReplyStatfs, ReplyWrite, Request, SecurityContext, SetAttr,
    WriteFlags,
};
use rustix::fs::FallocateFlags;

use self::tree::Tree;

/// Disables caching. Names change only through this mount, but faults come and go.
const TTL: Duration = Duration::ZERO;
/// How often a blocked sync checks whether the fault has ended.
const HANG_POLL: Duration = Duration::from_millis(10);

/// The injected fault.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Fault {
    None = 0,
    /// Reading a file fails with EIO.
    Read = 1,
    /// Writing fails with EIO.
    Write = 2,
    /// fsync and fdatasync fail with EIO.
    Sync = 3,
    /// No space is free, and every call that needs space fails with ENOSPC. Overwrites and writes to preallocated space
    /// still succeed, as on a filesystem that updates blocks in place.
    Full = 4,
    /// The next sync blocks until the fault ends, and all later calls wait behind it.
    Hang = 5,
}

/// The state that the FUSE server shares with the test.
#[derive(Debug)]
struct Shared {
    tree: Tree,
    fault: AtomicU8,
    /// The number of calls that a fault has affected.
    failed: AtomicU64,
}

/// A mounted directory with fault injection.
#[derive(Debug)]
pub struct Faulty {
    shared: Arc<Shared>,
    session: Option<BackgroundSession>,
    at: PathBuf,
}

impl Faulty {
    /// Mounts a passthrough of the directory `under` on the directory `at`.
    ///
    /// # Errors
    /// When the FUSE mount fails.
    pub fn new(under: &Path, at: &Path) -> anyhow::Result<Faulty> {
        let fault = AtomicU8::new(Fault::None as u8);
        let shared = Arc::new(Shared { tree: Tree::new(under), fault, failed: AtomicU64::new(0) });
        let mut config = Config::default();
        config.mount_options = vec![MountOption::FSName("dfs-faulty".to_owned())];
        let session = fuser::spawn_mount(Server(Arc::clone(&shared)), at, &config);
        let session = Some(session.with_context(|| format!("cannot mount {}", at.display()))?);
        Ok(Faulty { shared, session, at: at.to_owned() })
    }

    /// Returns the number of calls that a fault has failed or blocked.
    #[must_use]
    pub fn failed(&self) -> u64 {
        self.shared.failed.load(Ordering::Relaxed)
    }

    /// Sets the fault. [`Fault::None`] heals the directory.
    pub fn set(&self, fault: Fault) {
        self.shared.fault.store(fault as u8, Ordering::Relaxed);
    }
}

impl Faulty {
    /// Aborts the FUSE connection. It would otherwise live as long as any mount namespace has the mount, and another
    /// test may have copied this namespace.
    fn abort(&self) -> io::Result<()> {
        let connection = libc::minor(std::fs::metadata(&self.at)?.dev());
        File::options()
            .write(true)
            .open(format!("/sys/fs/fuse/connections/{connection}/abort"))
            .and_then(|mut abort| abort.write_all(b"1"))
    }
}

impl Drop for Faulty {
    fn drop(&mut self) {
        self.set(Fault::None);
        // If the FUSE control filesystem is not mounted, the connection ends with the last mount.
        drop(self.abort());
        if let Some(Err(error)) = self.session.take().map(BackgroundSession::umount_and_join) {
            eprintln!("left behind: {}: {error}", self.at.display());
        }
    }
}

impl Shared {
    fn has(&self, fault: Fault) -> bool {
        self.fault.load(Ordering::Relaxed) == fault as u8
    }

    fn wait_while_hung(&self) {
        self.failed.fetch_add(u64::from(self.has(Fault::Hang)), Ordering::Relaxed);
        while self.has(Fault::Hang) {
            std::thread::sleep(HANG_POLL);
        }
    }

    /// Fails if `fault` is active.
    fn fail_if(&self, fault: Fault) -> io::Result<()> {
        if !self.has(fault) {
            return Ok(());
        }
        self.failed.fetch_add(1, Ordering::Relaxed);
        let errno = if fault == Fault::Full { libc::ENOSPC } else { libc::EIO };
        Err(io::Error::from_raw_os_error(errno))
    }
}

struct Server(Arc<Shared>);

fn errno(error: &io::Error) -> Errno {
    Errno::from_i32(error.raw_os_error().unwrap_or(libc::EIO))
}

fn empty(reply: ReplyEmpty, result: io::Result<()>) {
    match result {
        Ok(()) => reply.ok(),
        Err(error) => reply.error(errno(&error)),
    }
}

impl Filesystem for Server {
    fn lookup(&self, _req: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        match self.0.tree.look_up(parent, name) {
            Ok(attr) => reply.entry(&TTL, &attr, Generation(0)),
            Err(error) => reply.error(errno(&error)),
        }
    }

    fn forget(&self, _req: &Request, ino: INodeNo, _nlookup: u64) {
        self.0.tree.forget(ino);
    }

    fn getattr(&self, _req: &Request, ino: INodeNo, _fh: Option<FileHandle>, reply: ReplyAttr) {
        match self.0.tree.attr(ino) {
            Ok(attr) => reply.attr(&TTL, &attr),
            Err(error) => reply.error(errno(&error)),
        }
    }

    fn setattr(
        &self,
        _req: &Request,
        ino: INodeNo,
        changes: SetAttr,
        _fh: Option<FileHandle>,
        _kill_suid_gid: bool,
        reply: ReplyAttr,
    ) {
        let set = || {
            self.0.fail_if(Fault::Write)?;
            if let Some(size) = changes.size {
                self.0.tree.file(ino)?.set_len(size)?;
            }
            self.0.tree.attr(ino)
        };
        match set() {
            Ok(attr) => reply.attr(&TTL, &attr),
            Err(error) => reply.error(errno(&error)),
        }
    }

    fn mkdir(
        &self,
        _req: &Request,
        parent: INodeNo,
        name: &OsStr,
        _mode: Mode,
        _umask: Mode,
        _owner: Owner,
        _labels: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let allowed = self.0.fail_if(Fault::Full).and_then(|()| self.0.fail_if(Fault::Write));
        match allowed.and_then(|()| self.0.tree.mkdir(parent, name)) {
            Ok(attr) => reply.entry(&TTL, &attr, Generation(0)),
            Err(error) => reply.error(errno(&error)),
        }
    }

    fn unlink(&self, _req: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        empty(reply, self.0.fail_if(Fault::Write).and_then(|()| self.0.tree.unlink(parent, name)));
    }

    fn rename(
        &self,
        _req: &Request,
        parent: INodeNo,
        name: &OsStr,
        newparent: INodeNo,
        newname: &OsStr,
        _flags: RenameFlags,
        _owner: Option<Owner>,
        reply: ReplyEmpty,
    ) {
        let passed = self.0.fail_if(Fault::Write);
        empty(reply, passed.and_then(|()| self.0.tree.rename((parent, name), (newparent, newname))));
    }

    fn open(&self, _req: &Request, ino: INodeNo, _flags: OpenFlags, _kill_suid_gid: bool, reply: ReplyOpen) {
        match self.0.tree.file(ino) {
            // Direct I/O sends every read to this server, so that it can fail.
            Ok(_) => reply.opened(FileHandle(0), FopenFlags::FOPEN_DIRECT_IO),
            Err(error) => reply.error(errno(&error)),
        }
    }

    fn create(
        &self,
        _req: &Request,
        parent: INodeNo,
        name: &OsStr,
        _mode: Mode,
        _umask: Mode,
        _flags: OpenFlags,
        _kill_suid_gid: bool,
        _owner: Owner,
        _labels: &[SecurityContext<'_>],
        reply: ReplyCreate,
    ) {
        let allowed = self.0.fail_if(Fault::Full).and_then(|()| self.0.fail_if(Fault::Write));
        match allowed.and_then(|()| self.0.tree.create(parent, name)) {
            Ok(attr) => {
                reply.created(&TTL, &attr, Generation(0), FileHandle(0), FopenFlags::FOPEN_DIRECT_IO);
            }
            Err(error) => reply.error(errno(&error)),
        }
    }

    fn read(
        &self,
        _req: &Request,
        ino: INodeNo,
        _fh: FileHandle,
        offset: u64,
        size: u32,
        _flags: OpenFlags,
        _lock_owner: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let read = || {
            self.0.fail_if(Fault::Read)?;
            read_up_to(&*self.0.tree.file(ino)?, offset, usize::try_from(size).unwrap_or(0))
        };
        match read() {
            Ok(bytes) => reply.data(&bytes),
            Err(error) => reply.error(errno(&error)),
        }
    }

    fn write(
        &self,
        _req: &Request,
        ino: INodeNo,
        _fh: FileHandle,
        offset: u64,
        data: &[u8],
        _write_flags: WriteFlags,
        _flags: OpenFlags,
        _lock_owner: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        let write = || {
            self.0.fail_if(Fault::Write)?;
            if offset + data.len() as u64 > self.0.tree.allocated_end(ino)? {
                self.0.fail_if(Fault::Full)?;
            }
            self.0.tree.file(ino)?.write_all_at(data, offset)
        };
        match write() {
            Ok(()) => reply.written(u32::try_from(data.len()).unwrap_or(0)),
            Err(error) => reply.error(errno(&error)),
        }
    }

    fn flush(&self, _req: &Request, _ino: INodeNo, _fh: FileHandle, _owner: LockOwner, reply: ReplyEmpty) {
        reply.ok();
    }

    fn fsync(&self, _req: &Request, ino: INodeNo, _fh: FileHandle, _datasync: bool, reply: ReplyEmpty) {
        self.0.wait_while_hung();
        let synced = self.0.fail_if(Fault::Sync);
        empty(reply, synced.and_then(|()| self.0.tree.file(ino)?.sync_data()));
    }

    fn fsyncdir(&self, _req: &Request, ino: INodeNo, _fh: FileHandle, _datasync: bool, reply: ReplyEmpty) {
        let synced = self.0.fail_if(Fault::Sync);
        empty(reply, synced.and_then(|()| File::open(self.0.tree.path(ino)?)?.sync_all()));
    }

    fn fallocate(
        &self,
        _req: &Request,
        ino: INodeNo,
        _fh: FileHandle,
        offset: u64,
        length: u64,
        mode: fuser::FallocateFlags,
        reply: ReplyEmpty,
    ) {
        let allocate = || {
            self.0.fail_if(Fault::Write)?;
            let how = FallocateFlags::from_bits_retain(mode.bits().cast_unsigned());
            if !how.contains(FallocateFlags::PUNCH_HOLE) {
                self.0.fail_if(Fault::Full)?;
            }
            rustix::fs::fallocate(&*self.0.tree.file(ino)?, how, offset, length)?;
            if !how.contains(FallocateFlags::PUNCH_HOLE) {
                self.0.tree.allocated(ino, offset + length);
            }
            Ok(())
        };
        empty(reply, allocate());
    }

    fn readdir(&self, _req: &Request, ino: INodeNo, _fh: FileHandle, offset: u64, mut reply: ReplyDirectory) {
        match self.0.tree.list(ino) {
            Ok(entries) => {
                let skipped = usize::try_from(offset).unwrap_or(usize::MAX);
                for (at, (ino, kind, name)) in entries.into_iter().enumerate().skip(skipped) {
                    if reply.add(ino, at as u64 + 1, kind, name) {
                        break;
                    }
                }
                reply.ok();
            }
            Err(error) => reply.error(errno(&error)),
        }
    }

    fn statfs(&self, _req: &Request, _ino: INodeNo, reply: ReplyStatfs) {
        match rustix::fs::statvfs(self.0.tree.root()) {
            Ok(stat) => {
                let full = self.0.fail_if(Fault::Full).is_err();
                let free = |blocks: u64| if full { 0 } else { blocks };
                let block = u32::try_from(stat.f_frsize).unwrap_or(4096);
                let (bfree, bavail) = (free(stat.f_bfree), free(stat.f_bavail));
                reply.statfs(stat.f_blocks, bfree, bavail, stat.f_files, stat.f_ffree, block, 255, block);
            }
            Err(error) => reply.error(errno(&error.into())),
        }
    }
}

/// Reads `size` bytes, or fewer at the end of the file.
fn read_up_to(file: &File, offset: u64, size: usize) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; size];
    let mut done = 0;
    while done < size {
        match file.read_at(&mut bytes[done..], offset + done as u64)? {
            0 => break,
            n => done += n,
        }
    }
    bytes.truncate(done);
    Ok(bytes)
}
