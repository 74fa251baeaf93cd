//! The file operations of one cluster, as root and by inode number.

use std::ops::Range;
use std::rc::Rc;

use bytes::Bytes;
use dfs_client::net::tcp::TcpNet;
use dfs_client::{Caller, Client, Error, FileHandle, SetAttrs};
use dfs_proto::chunk::HashUnit;
use dfs_proto::ids::Ino;
use dfs_proto::meta::{Access, Attr, FileKind, InodeFlags, Name, RenameMode, SetxattrMode};

use crate::failure::{Failure, Result, Side};

const ROOT: Caller = Caller { uid: 0, gid: 0, pid: 0 };
const READ: Access = Access { read: true, write: false };
const READ_WRITE: Access = Access { read: true, write: true };
/// New entries are accessible to root only, until they are complete.
const PRIVATE_FILE: u16 = 0o600;
const PRIVATE_DIR: u16 = 0o700;

#[derive(Clone)]
pub(crate) struct Fs {
    pub(crate) client: Client<TcpNet>,
    pub(crate) side: Side,
}

/// An open file, which is released when it is dropped.
pub(crate) struct File {
    pub(crate) fs: Fs,
    handle: Option<FileHandle>,
}

impl Fs {
    pub(crate) fn failure(&self, error: Error) -> Failure {
        Failure::new(self.side, error)
    }

    async fn call<T>(&self, operation: impl Future<Output = dfs_client::Result<T>>) -> Result<T> {
        // The client's futures are large.
        Box::pin(operation).await.map_err(|error| self.failure(error))
    }

    /// Like [`Fs::call`], but returns `None` in place of the error `absent`.
    async fn find<T>(
        &self,
        absent: Error,
        operation: impl Future<Output = dfs_client::Result<T>>,
    ) -> Result<Option<T>> {
        match self.call(operation).await {
            Err(failure) if failure.error == absent => Ok(None),
            result => result.map(Some),
        }
    }

    pub(crate) async fn getattr(&self, ino: Ino) -> Result<Attr> {
        Ok(self.call(self.client.getattr(ino)).await?.attr)
    }

    /// Looks a name up. The virtual `.snapshots` does not count.
    pub(crate) async fn lookup(&self, dir: Ino, name: &[u8]) -> Result<Option<Attr>> {
        let found = self.find(Error::NotFound, self.client.lookup(dir, name, ROOT)).await?;
        Ok(found.map(|it| it.attr).filter(|attr| attr.ino.is_in_snapshot() == dir.is_in_snapshot()))
    }

    pub(crate) async fn list(&self, dir: Ino) -> Result<Vec<(Name, Attr)>> {
        let (mut all, mut next) = (Vec::new(), Some(0));
        while let Some(cookie) = next {
            // Unlike `readdir`, it takes no lease, and makes the client prefetch nothing.
            let page = self.call(self.client.readdir_with_xattr(dir, cookie, InodeFlags::XATTR)).await?;
            next = page.entries.last().filter(|_| !page.end).map(|(entry, _)| entry.cookie);
            for (entry, _) in page.entries {
                let attr = if let Some(attr) = entry.attr { attr } else { self.getattr(entry.ino).await? };
                all.push((entry.name, attr));
            }
        }
        Ok(all)
    }

    /// Returns whether `ino` is the directory `top` or is below it.
    pub(crate) async fn contains(&self, top: Ino, ino: Ino) -> Result<bool> {
        Ok(self.find(Error::NotFound, self.client.path_of(top, ino)).await?.is_some())
    }

    /// Returns the names that lead from the directory `top` down to `ino`.
    pub(crate) async fn path_of(&self, top: Ino, ino: Ino) -> Result<Vec<Name>> {
        self.call(self.client.path_of(top, ino)).await
    }

    pub(crate) async fn parent(&self, dir: Ino) -> Result<Ino> {
        self.call(self.client.parent(dir)).await
    }

    pub(crate) async fn readlink(&self, ino: Ino) -> Result<Vec<u8>> {
        self.call(self.client.readlink(ino)).await
    }

    pub(crate) async fn xattr(&self, ino: Ino, name: &[u8]) -> Result<Option<Vec<u8>>> {
        self.find(Error::NoData, self.client.getxattr(ino, name)).await
    }

    pub(crate) async fn xattr_names(&self, ino: Ino) -> Result<Vec<Vec<u8>>> {
        self.call(self.client.listxattr(ino)).await
    }

    pub(crate) async fn set_xattr(&self, ino: Ino, name: &[u8], value: &[u8]) -> Result<()> {
        self.call(self.client.setxattr(ino, name, value, SetxattrMode::Any, ROOT)).await
    }

    pub(crate) async fn remove_xattr(&self, ino: Ino, name: &[u8]) -> Result<()> {
        self.find(Error::NoData, self.client.removexattr(ino, name, ROOT)).await.map(drop)
    }

    pub(crate) async fn flags(&self, ino: Ino) -> Result<InodeFlags> {
        let value = self.xattr(ino, InodeFlags::XATTR).await?;
        Ok(value.and_then(|value| InodeFlags::from_value(&value)).unwrap_or_default())
    }

    pub(crate) async fn set_flags(&self, ino: Ino, flags: InodeFlags) -> Result<()> {
        self.set_xattr(ino, InodeFlags::XATTR, &flags.to_value()).await
    }

    /// Clears the flags of an immutable or append-only inode, and returns them.
    pub(crate) async fn unprotect(&self, ino: Ino) -> Result<Option<InodeFlags>> {
        let flags = Some(self.flags(ino).await?).filter(|flags| flags.intersects(InodeFlags::PROTECTED));
        if flags.is_some() {
            self.set_flags(ino, InodeFlags::default()).await?;
        }
        Ok(flags)
    }

    /// Runs a change. If flags forbid it, clears those of `inos` for good and tries again.
    pub(crate) async fn force<T>(&self, inos: &[Ino], change: impl AsyncFn() -> Result<T>) -> Result<T> {
        match change().await {
            Err(failure) if failure.error == Error::NotPermitted => {
                for ino in inos {
                    self.unprotect(*ino).await?;
                }
                change().await
            }
            result => result,
        }
    }

    /// Runs a change with the flags of `ino` cleared, and then puts them back.
    pub(crate) async fn unprotected<T>(
        &self,
        ino: Ino,
        change: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        let flags = self.unprotect(ino).await?;
        let result = change.await;
        if let Some(flags) = flags {
            self.set_flags(ino, flags).await?;
        }
        result
    }

    pub(crate) async fn setattr(&self, ino: Ino, set: SetAttrs) -> Result<Attr> {
        self.call(self.client.setattr(ino, None, set, ROOT)).await
    }

    /// Makes the changes of names and attributes durable.
    pub(crate) async fn sync(&self, ino: Ino) -> Result<()> {
        self.call(self.client.sync_attrs(ino)).await
    }

    pub(crate) async fn mkdir(&self, dir: Ino, name: &[u8]) -> Result<Attr> {
        Ok(self.call(self.client.mkdir(dir, name, PRIVATE_DIR, ROOT)).await?.attr)
    }

    pub(crate) async fn symlink(&self, dir: Ino, name: &[u8], target: &[u8]) -> Result<Attr> {
        Ok(self.call(self.client.symlink(dir, name, target, ROOT)).await?.attr)
    }

    pub(crate) async fn mknod(&self, dir: Ino, name: &[u8], kind: FileKind, rdev: u32) -> Result<Attr> {
        Ok(self.call(self.client.mknod(dir, name, kind, PRIVATE_FILE, rdev, ROOT)).await?.attr)
    }

    pub(crate) async fn link(&self, ino: Ino, dir: Ino, name: &[u8]) -> Result<()> {
        self.call(self.client.link(ino, dir, name, ROOT)).await.map(drop)
    }

    pub(crate) async fn rename(&self, from: (Ino, &[u8]), to: (Ino, &[u8])) -> Result<()> {
        self.call(self.client.rename(from, to, RenameMode::NoReplace, ROOT)).await.map(drop)
    }

    /// Removes a name. A directory must be empty.
    pub(crate) async fn remove(&self, dir: Ino, name: &[u8], kind: FileKind) -> Result<()> {
        if kind == FileKind::Dir {
            self.call(self.client.rmdir(dir, name, ROOT)).await.map(drop)
        } else {
            self.call(self.client.unlink(dir, name, ROOT)).await.map(drop)
        }
    }

    fn file(&self, handle: FileHandle) -> Rc<File> {
        Rc::new(File { fs: self.clone(), handle: Some(handle) })
    }

    pub(crate) async fn create(&self, dir: Ino, name: &[u8]) -> Result<(Attr, Rc<File>)> {
        let create = self.client.create(dir, name, PRIVATE_FILE, READ_WRITE, true, false, ROOT);
        self.call(create).await.map(|(attr, handle)| (attr.attr, self.file(handle)))
    }

    /// Creates a file that exists only while it is open. It is open for reading, because a stat would wait for a writer.
    pub(crate) async fn create_unnamed(&self, dir: Ino) -> Result<(Attr, Rc<File>)> {
        let create = self.client.create_unnamed(dir, PRIVATE_FILE, READ, ROOT);
        self.call(create).await.map(|(attr, handle)| (attr.attr, self.file(handle)))
    }

    /// Opens a file: for reading if it is in a snapshot, and otherwise for writing too.
    pub(crate) async fn open(&self, ino: Ino) -> Result<Rc<File>> {
        let access = if ino.is_in_snapshot() { READ } else { READ_WRITE };
        self.call(self.client.open(ino, access, false, ROOT)).await.map(|handle| self.file(handle))
    }
}

impl File {
    fn handle(&self) -> &FileHandle {
        self.handle.as_ref().expect("present until dropped")
    }

    /// Reads a range of less than 4 GiB. Returns less only at the end of the file.
    pub(crate) async fn read(&self, range: &Range<u64>) -> Result<Bytes> {
        let len = u32::try_from(range.end - range.start).expect("reads are split into pieces");
        self.fs.call(self.fs.client.read(self.handle(), range.start, len)).await
    }

    /// Returns the hashes of a range, or `None` if it must be read instead.
    pub(crate) async fn hashes(&self, offset: u64, len: u32, unit: HashUnit) -> Result<Option<Vec<u8>>> {
        self.fs.find(Error::NotSupported, self.fs.client.hashes(self.handle(), offset, len, unit)).await
    }

    /// Returns the next data ranges within `range`, or none if it is all holes.
    pub(crate) async fn extents(&self, range: Range<u64>) -> Result<Vec<Range<u64>>> {
        self.fs.call(self.fs.client.extents(self.handle(), range.start, range.end)).await
    }

    pub(crate) async fn write(&self, offset: u64, data: Bytes) -> Result<()> {
        self.fs.call(self.fs.client.write(self.handle(), offset, data, false)).await.map(drop)
    }

    pub(crate) async fn punch(&self, range: &Range<u64>) -> Result<()> {
        self.fs.call(self.fs.client.punch(self.handle(), range.start, range.end - range.start)).await
    }

    pub(crate) async fn set_len(&self, size: u64) -> Result<()> {
        let (handle, set) = (self.handle(), SetAttrs { size: Some(size), ..SetAttrs::default() });
        self.fs.call(self.fs.client.setattr(handle.ino(), Some(handle), set, ROOT)).await.map(drop)
    }

    pub(crate) async fn sync(&self) -> Result<()> {
        self.fs.call(self.fs.client.fsync(self.handle(), false)).await
    }
}

impl Drop for File {
    fn drop(&mut self) {
        self.handle.take().into_iter().for_each(|handle| self.fs.client.release(handle));
    }
}
