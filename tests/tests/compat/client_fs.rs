//! A program written against `dfs_client::fs` of release 0.3.0, run on a real cluster. Do not adapt it to an API change.

use std::ffi::OsString;
use std::fmt::Debug;
use std::hash::Hash;
use std::io::{self, ErrorKind, SeekFrom};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use dfs_client::fs::{
    Bytes, ChunkLocation, Condition, ConnectOptions, Credentials, DirBuilder, DirEntry, Error, File,
    FileType, Filesystem, Metadata, OpenOptions, Permissions, PublishOptions, ReadDir, Result, Space,
};
use dfs_proto::conn::Keyring;
use dfs_tests::cluster::Cluster;
use tokio::io::{AsyncReadExt, AsyncSeekExt, AsyncWriteExt};

const TIMEOUT: Duration = Duration::from_secs(30);

#[tokio::test(flavor = "multi_thread")]
async fn released_program_runs() {
    let cluster = Cluster::up(&[]);
    let master = cluster.master_addrs();
    // Spawned, because callers rely on the futures being Send.
    let program = tokio::spawn(async move {
        let mut options = ConnectOptions::new();
        options.connect_timeout(TIMEOUT).timeout(Some(TIMEOUT)).cache_size(8 << 20).credential("none");
        let fs = options.connect(&master).await?;
        stream(&fs).await?;
        data(&fs).await?;
        names(&fs).await?;
        attributes(&fs).await?;
        views(&fs).await?;
        publish(&fs).await?;
        io::Result::Ok(fs.close().await?)
    });
    tokio::time::timeout(4 * TIMEOUT, program).await.unwrap().unwrap().unwrap();
    assert_eq!(std::fs::read(cluster.path("file")).unwrap(), b"hello world!");
}

async fn stream(fs: &Filesystem) -> io::Result<()> {
    let mut options = OpenOptions::new();
    options.read(true).write(true).append(false).truncate(false).create(true).create_new(true).mode(0o600);
    let mut file = options.open(fs, "/file").await?;
    file.write_all(b"hello").await?;
    file.seek(SeekFrom::Start(1)).await?;
    let mut text = String::new();
    file.read_to_string(&mut text).await?;
    assert_eq!(text, "ello");
    Ok(file.close().await?)
}

async fn data(fs: &Filesystem) -> Result<()> {
    let file = OpenOptions::default().read(true).write(true).open(fs, "/file").await?;
    assert_eq!(file.write_at(b" ", 5).await?, 1_usize);
    file.write_all_at(b"world", 6).await?;
    file.write_bytes_at(Bytes::from("!?"), 11).await?;
    file.set_len(12).await?;
    file.sync_data().await?;
    let mut buffer = [0; 5];
    assert_eq!(file.read_at(&mut buffer, 0).await?, 5_usize);
    file.read_exact_at(&mut buffer, 6).await?;
    assert_eq!(file.read_bytes_at(5, 6).await?, buffer[..]);
    let chunks: Vec<ChunkLocation> = file.locations(0, 12).await?;
    assert_eq!(chunks[0].replicas.len(), 2);

    let copy = fs.create_new("/copy").await?;
    assert_eq!(copy.copy_from(&file, 6, 0, 5).await?, 5_u64);
    copy.sync_all().await?;
    copy.close().await?;
    fs.truncate("/copy", 4).await?;
    assert_eq!(fs.read("/copy").await?, b"worl");
    file.close().await
}

async fn names(fs: &Filesystem) -> Result<()> {
    DirBuilder::new().recursive(true).mode(0o755).create(fs, "/dir/a").await?;
    fs.create_dir("/dir/b").await?;
    fs.create_dir_all("/dir/b/c").await?;
    fs.remove_dir("/dir/a").await?;
    fs.remove_dir_all("/dir/b").await?;
    fs.hard_link("/file", "/dir/old").await?;
    fs.rename("/dir/old", "/dir/new").await?;
    fs.symlink("file", "/link").await?;
    assert_eq!(fs.read_link("/link").await?, Path::new("file"));
    assert!(fs.symlink_metadata("/link").await?.is_symlink());
    assert_eq!(fs.rename_noreplace("/link", "/copy").await.unwrap_err().kind(), ErrorKind::AlreadyExists);

    let mut listing: ReadDir = fs.read_dir("/dir").await?;
    let entry: DirEntry = listing.next_entry().await?.unwrap();
    assert_eq!((entry.path(), entry.file_name()), (PathBuf::from("/dir/new"), OsString::from("new")));
    assert_eq!(entry.metadata().await?.nlink(), 2);
    assert_eq!(fs.path_of(fs.metadata("/dir").await?.ino()).await?, Path::new("/dir"));
    fs.remove_file("/dir/new").await?;
    assert!(!fs.try_exists("/dir/new").await?);
    let error: Error = fs.open("/missing").await.unwrap_err();
    assert_eq!((error.errno(), error.path()), (libc::ENOENT, Some(Path::new("/missing"))));
    fs.sync_dir("/dir").await
}

async fn attributes(fs: &Filesystem) -> Result<()> {
    let time = SystemTime::UNIX_EPOCH + Duration::from_secs(1_000_000_000);
    let file = fs.create("/dir/owned").await?;
    file.set_permissions(Permissions::from_mode(0o600)).await?;
    file.set_modified(time).await?;
    fs.set_permissions("/dir/owned", Permissions::from_mode(0o640)).await?;
    fs.chown("/dir/owned", Some(1234), None).await?;
    fs.set_times("/dir/owned", Some(time), None).await?;
    let metadata = file.metadata().await?;
    assert_eq!((metadata.mode() & 0o777, metadata.uid()), (0o640, 1234));
    assert_eq!((metadata.accessed(), metadata.modified()), (time, time));

    fs.set_xattr("/dir/owned", "user.key", b"value").await?;
    assert_eq!(file.xattr("user.key").await?, Some(b"value".to_vec()));
    let entry = fs.read_dir_with_xattr("/dir", "user.key").await?.next_entry().await?.unwrap();
    assert_eq!(entry.xattr(), Some(&b"value"[..]));
    fs.remove_xattr("/dir/owned", "user.key").await?;
    assert_eq!(fs.xattr("/dir/owned", "user.key").await?, None::<Vec<u8>>);
    file.close().await
}

async fn views(fs: &Filesystem) -> Result<()> {
    let stranger = Credentials::new(1000, 1000).groups([500]);
    let confined = fs.with_root("/dir").await?.with_credentials(stranger).with_umask(0o077);
    assert_eq!(confined.access("/../owned", 4_u16).await.unwrap_err().errno(), libc::EACCES);
    assert_eq!(fs.hiding("/dir").await?.read("/dir/owned").await.unwrap_err().errno(), libc::EACCES);
    assert!(fs.space("/").await?.total_bytes() > 0);
    Ok(())
}

async fn publish(fs: &Filesystem) -> Result<()> {
    fs.write("/result", "old").await?;
    let file = fs.create_atomic("/result", 0o666).await?;
    file.write_all_at(b"new", 0).await?;
    let absent = PublishOptions { condition: Condition::Absent, ..PublishOptions::default() };
    assert_eq!(file.publish(&absent).await.unwrap_err().errno(), libc::EEXIST);
    let condition = Condition::Unchanged(fs.metadata("/result").await?);
    let published: Metadata = file.publish(&PublishOptions { condition, ..absent }).await?;
    assert_eq!(published.len(), 3);
    assert_eq!(fs.read_to_string("/result").await?, "new");
    file.close().await
}

#[expect(dead_code, reason = "only the signatures are checked")]
async fn remaining_signatures(fs: Filesystem, file: File, entry: DirEntry, metadata: Metadata, space: Space) {
    let _: Result<Filesystem, Error> = Filesystem::connect("master").await;
    let _: (u64, u64, Option<Duration>) = (fs.chunk_size(), fs.memory_used(), fs.session_left());
    let _: (Vec<String>, Keyring) = (fs.masters(), fs.keyring());
    let _: [FileType; 2] = [entry.file_type(), metadata.file_type()];
    let _: [bool; 3] =
        [FileType::is_dir, FileType::is_file, FileType::is_symlink].map(|is| is(&entry.file_type()));
    let _: [bool; 2] = [metadata.is_dir(), metadata.is_file()];
    let _: [u64; 5] = [entry.ino(), metadata.ino(), metadata.len(), metadata.blocks(), metadata.nlink()];
    let _: ([u32; 3], Permissions) =
        ([metadata.mode(), metadata.uid(), metadata.gid()], metadata.permissions());
    let _: [SystemTime; 2] = [metadata.changed(), metadata.created()];
    let _: [u64; 4] =
        [space.total_bytes(), space.available_bytes(), space.used_inodes(), space.available_inodes()];
    file.limit_read_ahead(0_u64);
}

const _: () = {
    const fn shared<T: Debug + Send + Sync + Unpin + 'static>() {}
    const fn cloned<T: Clone + Debug + Send + Sync>() {}
    const fn options<T: Clone + Debug + Default>() {}
    const fn compared<T: Clone + Eq>() {}
    const fn key<T: Copy + Eq + Hash>() {}
    const fn copied<T: Copy>() {}
    const fn error<T: std::error::Error + Into<io::Error>>() {}
    shared::<(File, ReadDir, DirEntry)>();
    cloned::<(Filesystem, Metadata, Credentials, Error, FileType, Space, ChunkLocation)>();
    options::<(ConnectOptions, OpenOptions, DirBuilder, PublishOptions, Condition)>();
    compared::<(Credentials, ChunkLocation)>();
    key::<FileType>();
    copied::<Space>();
    error::<Error>();
};
