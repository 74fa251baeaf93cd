//! A program written against the released dfs-client, run on a real cluster. Do not adapt it to an API change.

use std::future::{Pending, pending};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use dfs_client::config::SharedUpcalls;
use dfs_client::net::tcp::{TcpConfig, TcpNet, resolve};
use dfs_client::net::{LinkId, Net, NetError, Notices, Peer};
use dfs_client::{
    Ack, CAPABILITY, CacheState, Caller, Changed, Client, Config, Counts, DirHandle, DirPage, Error, FRESH,
    FileHandle, Found, LISTING_LEFT, LockAsk, NoUpcalls, Place, Result, Seek, SetAttrs, Told, ToldAttr,
    Upcalls,
};
use dfs_proto::conn::PeerAddr;
use dfs_proto::conn::Step;
use dfs_proto::frame::{Frame, Outgoing};
use dfs_proto::ids::{Handle, Ino, OsBootId};
use dfs_proto::locks::{LockKind, Range};
use dfs_proto::meta::{Access, Attr, FileKind, NewMode, Removed, RenameMode, Renamed, SetxattrMode};
use dfs_proto::units::Micros;
use dfs_tests::cluster::Cluster;

const ROOT: Caller = Caller { uid: 0, gid: 0, pid: 1 };
const READ_WRITE: Access = Access { read: true, write: true };
const TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Clone)]
struct CustomNet(TcpNet);

impl Net for CustomNet {
    fn now(&self) -> Micros {
        self.0.now()
    }

    async fn dial_master(&self, notices: Notices) -> Result<LinkId, NetError> {
        self.0.dial_master(notices).await
    }

    fn hang_up(&self, link: LinkId) {
        self.0.hang_up(link);
    }

    fn together(&self, sends: impl FnOnce()) {
        self.0.together(sends);
    }

    async fn exchange(
        &self,
        link: LinkId,
        out: Outgoing,
        deadline: Duration,
        step: Step,
    ) -> Result<(), NetError> {
        self.0.exchange(link, out, deadline, step).await
    }

    async fn call(&self, to: &Peer, out: Outgoing, deadline: Duration) -> Result<Frame, NetError> {
        self.0.call(to, out, deadline).await
    }
}

struct CustomUpcalls;

impl Upcalls for CustomUpcalls {
    fn invalidate(&self, _ino: Ino, done: Ack) {
        done.ack();
    }

    fn changed(&self, _changed: Changed, done: Ack) {
        done.ack();
    }

    fn forget_all(&self, done: Ack) {
        done.ack();
    }

    fn groups(&self, _pid: u32) -> Option<Vec<u32>> {
        Some(Vec::new())
    }
}

async fn connect(master: &str, seed: u64, upcalls: SharedUpcalls) -> Client<CustomNet> {
    let os_boot = OsBootId(1);
    let net = TcpNet::new(TcpConfig {
        masters: vec![master.to_owned()],
        name: "compat".to_owned(),
        os_boot,
        cluster: None,
        unix: false,
        dial_timeout: TIMEOUT,
    });
    Client::connect(Config::new("compat", os_boot, seed), CustomNet(net), upcalls).await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn released_program_runs() {
    let cluster = Cluster::up(&[]);
    let master = cluster.master_addrs();
    assert_eq!(resolve(&master).await.unwrap(), [PeerAddr::Tcp(master.parse().unwrap())]);
    let client = connect(&master, 1, Arc::new(CustomUpcalls)).await;
    let other = connect(&master, 2, Arc::new(NoUpcalls)).await;
    // Spawned, because callers rely on the futures being Send.
    let program = tokio::spawn(async move {
        let (_, file) = client.create(Ino::ROOT, b"file", 0o644, READ_WRITE, true, false, ROOT).await?;
        data(&client, &file).await?;
        names(&client, file.ino()).await?;
        attributes(&client, &file).await?;
        locks(&client, &other, &file).await?;
        client.release(file);
        other.shutdown(TIMEOUT).await?;
        client.shutdown(TIMEOUT).await
    });
    tokio::time::timeout(4 * TIMEOUT, program).await.unwrap().unwrap().unwrap();
    assert_eq!(std::fs::read(cluster.path("file")).unwrap(), b"\0ello worldhello\0\0");
}

async fn data(client: &Client<CustomNet>, file: &FileHandle) -> Result<()> {
    client.check_room(file, 0, 100).await?;
    assert_eq!(client.write(file, 0, Bytes::from("hello"), false).await?, 5);
    assert_eq!(client.write(file, 0, Bytes::from(" world"), true).await?, 6);
    client.flush(file).await?;
    assert_eq!(client.read(file, 6, 100).await?, "world");
    let source: Place<'_> = (file, 0);
    assert_eq!(client.copy(source, (file, 11), 5, &mut pending::<()>()).await?, 5);
    client.punch(file, 0, 1).await?;
    client.extend(file, 18).await?;
    assert_eq!(client.seek(file, 1, Seek::Data).await?, Some(1));
    assert!(client.statfs().await?.total_bytes > 0);
    client.fsync(file, false).await
}

async fn names(client: &Client<CustomNet>, ino: Ino) -> Result<()> {
    let dir = client.mkdir(Ino::ROOT, b"dir", NewMode::new(0o777, 0o022), ROOT).await?.attr.ino;
    assert_eq!(client.link(ino, dir, b"old", ROOT).await?.attr.nlink, 2);
    let renamed = client.rename((dir, b"old"), (dir, b"new"), RenameMode::NoReplace, ROOT).await?;
    assert_eq!(renamed, Renamed { ino, replaced: None });
    assert_eq!(client.lookup(dir, b"new", ROOT).await?.attr.ino, ino);
    assert!(matches!(client.find(dir, b"old", ROOT).await?, Found::Nothing(_)));
    let link = client.symlink(dir, b"link", b"new", ROOT).await?.attr.ino;
    assert_eq!(client.readlink(link).await?, b"new");
    client.mknod(dir, b"fifo", FileKind::Fifo, 0o600, 0, ROOT).await?;

    let handle = client.opendir(dir);
    let page = client.readdir(&handle, 0).await?;
    let mut listed: Vec<_> = page.entries.iter().map(|entry| entry.name.as_slice()).collect();
    listed.sort_unstable();
    assert_eq!(listed, [&b"fifo"[..], b"link", b"new"]);
    assert_eq!(client.rmdir(Ino::ROOT, b"dir", ROOT).await, Err(Error::NotEmpty));
    // No kernel checks a library caller's permissions, so the master must.
    let stranger = Caller { uid: 1000, gid: 1000, pid: 2 };
    assert_eq!(client.unlink(dir, b"new", stranger).await, Err(Error::Access));
    assert_eq!(client.unlink(dir, b"new", ROOT).await?, Removed { ino, nlink: 1 });
    client.fsyncdir(&handle).await
}

async fn attributes(client: &Client<CustomNet>, file: &FileHandle) -> Result<()> {
    let ino = file.ino();
    let chmod = SetAttrs { mode: Some(0o640), ..SetAttrs::default() };
    assert_eq!(client.setattr(ino, Some(file), chmod, ROOT).await?.mode, 0o640);
    assert_eq!(client.getattr(ino).await?.attr.size, 18);
    client.setxattr(ino, b"user.key", b"value", SetxattrMode::Create, ROOT).await?;
    assert_eq!(client.listxattr(ino).await?, [b"user.key"]);
    assert_eq!(client.getxattr(ino, b"user.key").await?, b"value");
    client.removexattr(ino, b"user.key", ROOT).await?;
    assert_eq!(client.getxattr(ino, b"user.key").await, Err(Error::NoData));
    client.accessed(ino).await
}

async fn locks(client: &Client<CustomNet>, other: &Client<CustomNet>, file: &FileHandle) -> Result<()> {
    const NO_WAIT: Option<Pending<()>> = None;
    let second = other.open(file.ino(), READ_WRITE, false, ROOT).await?;
    let lock = LockAsk { owner: 7, pid: 1, range: Range::ALL, kind: LockKind::Write };
    client.lock(file, lock, NO_WAIT).await?;
    assert!(client.has_locked(file, 7));
    assert_eq!(other.test_lock(&second, lock).await?.map(|held| held.kind), Some(LockKind::Write));
    assert_eq!(other.lock(&second, lock, NO_WAIT).await, Err(Error::Locked));
    client.unlock(file, 7, Range::ALL).await?;
    other.lock(&second, lock, NO_WAIT).await?;
    assert!(other.end_locks(&second, 7));
    other.unlock_ended(&second, 7).await?;
    assert_eq!(client.test_lock(file, lock).await?, None);
    other.release(second);
    Ok(())
}

#[expect(dead_code, reason = "these results depend on the cache's state, so only the signatures are checked")]
async fn remaining_signatures(client: Client<TcpNet>, file: FileHandle, dir: DirHandle, told: Told) {
    let ino: Ino = dir.ino();
    let _: Option<Told> = client.told_absent(ino, b"");
    let _: [Option<ToldAttr>; 2] = [client.try_getattr(ino), client.try_dir_attr(ino)];
    let _: Option<(Attr, Option<_>)> = client.try_setattr(ino, &SetAttrs::default(), ROOT);
    let _: [bool; 2] = [client.is_bare(ino), client.try_setxattr(ino, CAPABILITY, b"", ROOT)];
    let _: Option<Vec<Vec<u8>>> = client.try_listxattr(ino);
    let _: Option<DirPage> = client.try_readdir(&dir, 0);
    let _: Option<Result<Bytes>> = client.try_read(&file, 0, 0);
    let _: Option<Result<usize>> = client.try_write(&file, 0, b"", false);
    let _: Option<Result<()>> = client.try_flush(&file);
    let _: (CacheState, u64, Counts) = (client.cache_state(ino), client.memory_used(), client.counts());
    let _: (Option<Duration>, Duration) = (client.session_left(), client.lease_left());
    let _: [Duration; 3] =
        [client.trust(ino, told), client.trust_name(ino, told), client.trust_listed(ino, told)];
    let _: (Duration, Duration, &[Error]) = (FRESH, LISTING_LEFT, Error::ALL);
    let _: (Handle, Access, u64) = (file.id(), file.access(), file.known_size());
    let _: [bool; 4] = [file.is_stale(), file.is_settled(), file.cached(), file.keeps_pages()];
    let _: [Error; 2] = [Error::Io.status(), NetError::Closed.status()].map(Error::from_status);
    let _: (Ack, tokio::sync::oneshot::Receiver<()>) = Ack::new();
    let _: Result<(), NetError> = client.end_session_of_dead(client.session()).await;
    file.reaches_kernel();
    client.forget_pages(ino).await;
}
