//! Runs the same calls through the library and through `std::fs`, confined to a local directory.

use std::ffi::OsString;
use std::fs::{self, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use dfs_client::fs::{Credentials, DirBuilder, Filesystem, OpenOptions};
use tokio::io::AsyncWriteExt;

const UMASK: u32 = 0o027;

#[derive(Clone, Copy, Debug)]
pub(crate) struct User {
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    pub(crate) groups: &'static [u32],
}

#[derive(Clone, Debug)]
pub(crate) enum Op {
    Stat,
    Lstat,
    Exists,
    Read,
    ReadLink,
    List,
    Write,
    Append,
    CreateNew,
    Truncate,
    Mkdir,
    MkdirAll,
    Unlink,
    Rmdir,
    RemoveAll,
    Chmod(u32),
    Chown(Option<u32>, Option<u32>),
    /// The call's path is the new name in these three.
    Symlink(PathBuf),
    Link(PathBuf),
    Rename(PathBuf),
}

pub(crate) type Call = (Op, PathBuf);

/// Compares the result of every call, and the errno and kind of every failure.
pub(crate) async fn compare(fs: &Filesystem, local: &Path, user: User, calls: &[Call]) {
    let expected = confined(local, user, || calls.iter().map(through_std).collect::<Vec<_>>());
    let credentials = Credentials::new(user.uid, user.gid).groups(user.groups.iter().copied());
    let fs = fs.with_credentials(credentials).with_umask(UMASK);
    let mut differences = Vec::new();
    for (call, expected) in calls.iter().zip(expected) {
        // std rejects a NUL in a path without a system call.
        let expected = expected.map_err(|error| (error.kind(), error.raw_os_error().unwrap_or(libc::EINVAL)));
        let got = through_library(&fs, call).await;
        let got =
            got.map_err(|error| (error.kind(), error.downcast::<dfs_client::fs::Error>().unwrap().errno()));
        if got != expected {
            differences.push(format!("{:.200}: {got:?}, expected {expected:?}", format!("{call:?}")));
        }
    }
    assert!(differences.is_empty(), "as {user:?}:\n{}", differences.join("\n"));
}

/// Runs `work` on a thread that has `root` as its root directory and `user` as its filesystem credentials.
fn confined<T: Send>(root: &Path, user: User, work: impl FnOnce() -> T + Send) -> T {
    let thread = || {
        // SAFETY: the call takes no pointer. It gives this thread its own root, working directory and umask.
        assert_eq!(unsafe { libc::unshare(libc::CLONE_FS) }, 0);
        std::os::unix::fs::chroot(root).unwrap();
        std::env::set_current_dir("/").unwrap();
        // SAFETY: setgroups reads exactly the slice. Unlike libc's wrapper, the system call affects only this thread.
        unsafe {
            libc::umask(UMASK);
            assert_eq!(libc::syscall(libc::SYS_setgroups, user.groups.len(), user.groups.as_ptr()), 0);
            libc::setfsgid(user.gid);
            libc::setfsuid(user.uid);
        }
        work()
    };
    std::thread::scope(|scope| scope.spawn(thread).join().unwrap())
}

/// Formats either kind of metadata. The size of a directory depends on the filesystem.
macro_rules! describe {
    ($metadata:expr) => {{
        let m = $metadata;
        let of_file = (!m.is_dir()).then(|| (m.len(), m.nlink()));
        format!(
            "{:o} {}:{} {of_file:?} {} {}",
            m.permissions().mode(),
            m.uid(),
            m.gid(),
            m.is_file(),
            m.is_symlink()
        )
    }};
}

fn listing(mut entries: Vec<(OsString, bool, Result<String, io::ErrorKind>)>) -> String {
    entries.sort();
    format!("{entries:?}")
}

fn through_std((op, path): &Call) -> io::Result<String> {
    let mut options = fs::OpenOptions::new();
    match op {
        Op::Stat => return Ok(describe!(fs::metadata(path)?)),
        Op::Lstat => return Ok(describe!(fs::symlink_metadata(path)?)),
        Op::Exists => return Ok(fs::exists(path)?.to_string()),
        Op::Read => return fs::read_to_string(path),
        Op::ReadLink => return Ok(format!("{:?}", fs::read_link(path)?)),
        Op::List => {
            let mut entries = Vec::new();
            for entry in fs::read_dir(path)? {
                let entry = entry?;
                let metadata = entry.metadata().map(|m| describe!(m)).map_err(|error| error.kind());
                entries.push((entry.path().into_os_string(), entry.file_type()?.is_dir(), metadata));
            }
            return Ok(listing(entries));
        }
        Op::Write => fs::File::create(path)?.write_all(b"contents")?,
        Op::Append => options.append(true).create(true).mode(0o764).open(path)?.write_all(b"+")?,
        Op::CreateNew => drop(fs::File::create_new(path)?),
        Op::Truncate => options.write(true).open(path)?.set_len(3)?,
        Op::Mkdir => fs::DirBuilder::new().mode(0o7775).create(path)?,
        Op::MkdirAll => fs::create_dir_all(path)?,
        Op::Unlink => fs::remove_file(path)?,
        Op::Rmdir => fs::remove_dir(path)?,
        Op::RemoveAll => fs::remove_dir_all(path)?,
        Op::Chmod(mode) => fs::set_permissions(path, Permissions::from_mode(*mode))?,
        Op::Chown(uid, gid) => std::os::unix::fs::chown(path, *uid, *gid)?,
        Op::Symlink(target) => std::os::unix::fs::symlink(target, path)?,
        Op::Link(original) => fs::hard_link(original, path)?,
        Op::Rename(from) => fs::rename(from, path)?,
    }
    Ok(String::new())
}

async fn through_library(fs: &Filesystem, (op, path): &Call) -> io::Result<String> {
    match op {
        Op::Stat => return Ok(describe!(fs.metadata(path).await?)),
        Op::Lstat => return Ok(describe!(fs.symlink_metadata(path).await?)),
        Op::Exists => return Ok(fs.try_exists(path).await?.to_string()),
        Op::Read => return Ok(fs.read_to_string(path).await?),
        Op::ReadLink => return Ok(format!("{:?}", fs.read_link(path).await?)),
        Op::List => {
            let (mut dir, mut entries) = (fs.read_dir(path).await?, Vec::new());
            while let Some(entry) = dir.next_entry().await? {
                let metadata = entry.metadata().await.map(|m| describe!(m)).map_err(|error| error.kind());
                entries.push((entry.path().into_os_string(), entry.file_type().is_dir(), metadata));
            }
            return Ok(listing(entries));
        }
        Op::Write => fs.write(path, "contents").await?,
        Op::Append => {
            let mut file = OpenOptions::new().append(true).create(true).mode(0o764).open(fs, path).await?;
            file.write_all(b"+").await?;
            file.close().await?;
        }
        Op::CreateNew => drop(fs.create_new(path).await?),
        Op::Truncate => fs.truncate(path, 3).await?,
        Op::Mkdir => DirBuilder::new().mode(0o7775).create(fs, path).await?,
        Op::MkdirAll => fs.create_dir_all(path).await?,
        Op::Unlink => fs.remove_file(path).await?,
        Op::Rmdir => fs.remove_dir(path).await?,
        Op::RemoveAll => fs.remove_dir_all(path).await?,
        Op::Chmod(mode) => fs.set_permissions(path, Permissions::from_mode(*mode)).await?,
        Op::Chown(uid, gid) => fs.chown(path, *uid, *gid).await?,
        Op::Symlink(target) => fs.symlink(target, path).await?,
        Op::Link(original) => fs.hard_link(original, path).await?,
        Op::Rename(from) => fs.rename(from, path).await?,
    }
    Ok(String::new())
}

/// Describes every entry below `dir`, in order.
pub(crate) fn tree(dir: &Path) -> Vec<String> {
    let mut lines = Vec::new();
    for entry in fs::read_dir(dir).unwrap().map(Result::unwrap) {
        let (name, metadata) = (entry.file_name(), entry.metadata().unwrap());
        lines.push(format!("{name:?} {} {:?}", describe!(&metadata), fs::read_link(entry.path()).ok()));
        if metadata.is_dir() {
            lines.extend(tree(&entry.path()).iter().map(|line| format!("{name:?}/{line}")));
        }
    }
    lines.sort();
    lines
}
