//! The cache of names and attributes: it saves requests, and never shows an old state or grants an old right.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::time::SystemTime;

use dfs_client::fs::{Filesystem, OpenOptions, Result};
use dfs_proto::acl::{Acl, Named};
use dfs_tests::cluster::{Cluster, sh};
use libc::{EACCES, ENOENT};

use crate::{as_user, connect, eventually, put, requests};

const FILE: &str = "a/b/f";
const ACL: &str = "system.posix_acl_access";
/// The requests that a read or a write of a small file can need.
const OPS: [&str; 9] =
    ["lookup", "lease_dir", "getattr", "getxattr", "open", "map_read", "map_write", "commit", "open_chunks"];

/// Reads a file as a web server does. Returns its contents and its tag.
async fn get(fs: &Filesystem) -> Result<String> {
    let (stat, file) = (fs.metadata(FILE).await?, fs.open(FILE).await?);
    let (tag, fstat) = (file.xattr("user.tag").await?, file.metadata().await?);
    let data = file.read_bytes_at(4096, 0).await?;
    assert_eq!((stat.len(), stat.modified()), (data.len() as u64, fstat.modified()));
    assert_eq!(fs.xattr(FILE, "user.tag").await?, tag);
    Ok(format!("{}/{}", String::from_utf8_lossy(&data), String::from_utf8_lossy(&tag.unwrap_or_default())))
}

#[derive(Clone, Copy, Debug)]
enum Change {
    Rename(&'static str, &'static str),
    Chmod(&'static str, u32),
    /// Gives the reader these rights through an ACL.
    Allow(&'static str, u16),
    Replace(&'static str),
    Tag(&'static str),
    Append(&'static str),
    Truncate,
    Remove,
}

impl Change {
    async fn apply(self, fs: &Filesystem) -> Result<()> {
        match self {
            Change::Rename(from, to) => fs.rename(from, to).await,
            Change::Chmod(path, mode) => fs.set_permissions(path, Permissions::from_mode(mode)).await,
            Change::Allow(path, rights) => {
                let users = vec![Named { id: 1000, rights }];
                let acl = Acl { owner: 7, users, group: 5, groups: Vec::new(), mask: Some(7), other: 5 };
                fs.set_xattr(path, ACL, &acl.to_value()).await
            }
            Change::Replace(text) => put(fs, FILE, text).await.map(drop),
            Change::Tag(text) => fs.set_xattr(FILE, "user.tag", text.as_bytes()).await,
            Change::Append(text) => {
                OpenOptions::new().append(true).open(fs, FILE).await?.write_all_at(text.as_bytes(), 0).await
            }
            Change::Truncate => fs.truncate(FILE, 1).await,
            Change::Remove => fs.remove_file(FILE).await,
        }
    }

    fn script(self) -> String {
        match self {
            Change::Rename(from, to) => format!("mv {from} {to}"),
            Change::Chmod(path, mode) => format!("chmod {mode:o} {path}"),
            Change::Allow(path, rights) => format!("setfacl -m u:1000:{rights} {path}"),
            Change::Replace(text) => {
                format!("printf {text} > new; setfattr -n user.tag -v {text} new; mv new {FILE}")
            }
            Change::Tag(text) => format!("setfattr -n user.tag -v {text} {FILE}"),
            Change::Append(text) => format!("printf {text} >> {FILE}"),
            Change::Truncate => format!("truncate -s 1 {FILE}"),
            Change::Remove => format!("rm {FILE}"),
        }
    }
}

const STEPS: [(Change, Result<&str, i32>); 21] = [
    (Change::Replace("one"), Ok("one/one")),
    (Change::Replace("two"), Ok("two/two")),
    (Change::Tag("new"), Ok("two/new")),
    (Change::Append("more"), Ok("twomore/new")),
    (Change::Truncate, Ok("t/new")),
    (Change::Rename("a", "z"), Err(ENOENT)),
    (Change::Rename("z", "a"), Ok("t/new")),
    (Change::Rename(FILE, "g"), Err(ENOENT)),
    (Change::Rename("g", FILE), Ok("t/new")),
    (Change::Chmod("a", 0o700), Err(EACCES)),
    (Change::Chmod("a", 0o755), Ok("t/new")),
    (Change::Chmod(".", 0o700), Err(EACCES)),
    (Change::Chmod(".", 0o755), Ok("t/new")),
    (Change::Chmod(FILE, 0o600), Err(EACCES)),
    (Change::Chmod(FILE, 0o644), Ok("t/new")),
    (Change::Allow("a/b", 5), Ok("t/new")),
    (Change::Allow("a/b", 4), Err(EACCES)),
    (Change::Allow("a/b", 1), Ok("t/new")),
    (Change::Allow(FILE, 0), Err(EACCES)),
    (Change::Allow(FILE, 4), Ok("t/new")),
    (Change::Remove, Err(ENOENT)),
];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_change_is_seen_at_once() {
    let cluster = Cluster::shared();
    let (fs, other) = (connect(&cluster).await, connect(&cluster).await);
    for (top, writer) in [("own", Some(&fs)), ("other", Some(&other)), ("mount", None)] {
        fs.create_dir_all(format!("{top}/a/b")).await.unwrap();
        let root = fs.with_root(top).await.unwrap();
        let reader = as_user(&root, 1000);
        for (change, expected) in STEPS {
            match writer {
                Some(writer) => change.apply(&writer.with_root(top).await.unwrap()).await.unwrap(),
                None => drop(sh(&cluster.path(top), &change.script())),
            }
            // Root fills the shared cache in between, also where the reader has no access.
            for _ in 0..2 {
                let got = get(&reader).await.map_err(|error| error.errno());
                assert_eq!(got, expected.map(str::to_owned), "after {change:?} by {top}");
                assert_eq!(get(&root).await.is_ok(), expected != Err(ENOENT));
            }
        }
    }

    // A writer that keeps the file open, with buffered data.
    put(&fs, "open", "").await.unwrap();
    for (n, writer) in [(0, &fs), (1, &other)] {
        let before = fs.metadata("open").await.unwrap();
        let file = OpenOptions::new().append(true).open(writer, "open").await.unwrap();
        for len in 2 * n + 1..=2 * n + 2 {
            file.write_all_at(b"x", 0).await.unwrap();
            assert_eq!(fs.metadata("open").await.unwrap().len(), len);
        }
        file.close().await.unwrap();
        assert!(fs.metadata("open").await.unwrap().modified() > before.modified());
        writer.set_times("open", None, Some(SystemTime::UNIX_EPOCH)).await.unwrap();
        assert_eq!(fs.metadata("open").await.unwrap().modified(), SystemTime::UNIX_EPOCH);
    }
    other.close().await.unwrap();
    fs.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn small_files_need_few_requests() {
    const ROUNDS: u32 = 200;
    let cluster = Cluster::up(&[]);
    let fs = connect(&cluster).await;
    fs.create_dir_all("a/b").await.unwrap();
    fs.chown("a/b", Some(1000), None).await.unwrap();
    let user = as_user(&fs, 1000);
    // Leases expire on a slow machine, so a few lookups are repeated.
    let assert_few = |before: f64| {
        let made = requests(&cluster, &OPS) - before;
        assert!(made < f64::from(ROUNDS / 4), "{made} requests in {ROUNDS} rounds");
    };
    let before = requests(&cluster, &OPS);
    for _ in 0..ROUNDS {
        put(&user, FILE, "text").await.unwrap();
    }
    assert_few(before);
    assert!(requests(&cluster, &["create_staged", "publish"]) >= f64::from(2 * ROUNDS));
    let served = |op| {
        let of_server = |server| {
            let text =
                dfs_tests::admin::get(cluster.dev("admin", &[server]).trim(), "/metrics").unwrap().body;
            let family = &dfs_tests::admin::parse(&text).unwrap()["dfs_chunkserver_request_seconds"];
            family.sum("dfs_chunkserver_request_seconds_count", &[("op", op)])
        };
        ["cs1", "cs2", "cs3"].map(of_server).iter().sum::<f64>()
    };
    // Each file's only write also syncs it.
    assert!(served("write") >= f64::from(ROUNDS) && served("sync") < f64::from(ROUNDS / 4));
    let before = requests(&cluster, &OPS);
    for _ in 0..ROUNDS {
        assert_eq!(get(&user).await.unwrap(), "text/text");
    }
    assert_few(before);

    // The writer has given its grant back, so another client need not wait for it.
    let returned = requests(&cluster, &["grant_back"]);
    put(&user, "a/b/g", "text").await.unwrap();
    eventually("the grant is returned", || requests(&cluster, &["grant_back"]) > returned).await;
    let opens = requests(&cluster, &["open"]);
    assert_eq!(connect(&cluster).await.read("a/b/g").await.unwrap(), b"text");
    assert!(requests(&cluster, &["open"]) < opens + 2.0, "the open was repeated after a recall");
    fs.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn absent_name_is_cached_until_any_client_creates_it() {
    const ROUNDS: u32 = 100;
    let cluster = Cluster::up(&[]);
    let (fs, other) = (connect(&cluster).await, connect(&cluster).await);
    fs.create_dir_all("a/b").await.unwrap();
    let before = requests(&cluster, &OPS);
    for _ in 0..ROUNDS {
        assert!(!fs.try_exists(FILE).await.unwrap() && !fs.try_exists("a/c/f").await.unwrap());
    }
    let made = requests(&cluster, &OPS) - before;
    assert!(made < f64::from(ROUNDS / 4), "{made} requests in {ROUNDS} rounds");

    put(&fs, "source", "text").await.unwrap();
    for (nth, creator) in [&fs, &other].into_iter().enumerate() {
        for way in ["publish", "create", "mkdir", "link", "rename"] {
            let path = format!("a/b/{way}{nth}");
            // The second lookup finds the directory leased.
            assert!(!fs.try_exists(&path).await.unwrap() && !fs.try_exists(&path).await.unwrap());
            match way {
                "publish" => put(creator, &path, "text").await.map(drop),
                "create" => OpenOptions::new().write(true).create(true).open(creator, &path).await.map(drop),
                "mkdir" => creator.create_dir(&path).await,
                "link" => creator.hard_link("source", &path).await,
                _ => creator.rename(format!("a/b/link{nth}"), &path).await,
            }
            .unwrap();
            assert!(fs.try_exists(&path).await.unwrap(), "{path}");
        }
    }
    fs.set_permissions("a", Permissions::from_mode(0o700)).await.unwrap();
    assert!(!fs.try_exists("a/c").await.unwrap());
    assert_eq!(as_user(&fs, 1000).try_exists("a/c").await.unwrap_err().errno(), EACCES);
    other.close().await.unwrap();
    fs.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn atomic_file_with_an_inherited_acl_is_checked_for_privileges_only_if_it_can_have_any() {
    const ROUNDS: u32 = 40;
    let cluster = Cluster::up(&[]);
    sh(&cluster.mount(), "install -d -m 777 a a/b; setfacl -m d:g:5002:rwx a/b");
    let fs = connect(&cluster).await;
    let user = as_user(&fs, 1000);
    let before = requests(&cluster, &["getattr", "listxattr"]);
    for _ in 0..ROUNDS {
        put(&user, FILE, "text").await.unwrap();
    }
    let made = requests(&cluster, &["getattr", "listxattr"]) - before;
    assert!(made < f64::from(ROUNDS / 2), "{made} requests in {ROUNDS} rounds");
    for is_set_later in [false, true] {
        let file = user.create_atomic("a/b/g", if is_set_later { 0o755 } else { 0o4755 }).await.unwrap();
        if is_set_later {
            file.set_permissions(Permissions::from_mode(0o4755)).await.unwrap();
        }
        file.write_all_at(b"text", 0).await.unwrap();
        assert_eq!(file.metadata().await.unwrap().permissions().mode() & 0o4000, 0);
    }
    fs.close().await.unwrap();
}

/// Small files open without a request, so the master does not know that this connection still needs them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn open_file_stays_readable_while_its_own_connection_replaces_it() {
    const NAMES: [&str; 4] = ["a", "b", "c", "d"];
    let cluster = Cluster::up(&[]);
    let fs = connect(&cluster).await;
    for name in NAMES {
        put(&fs, name, "text").await.unwrap();
    }
    let read = async |name: &str| {
        loop {
            let file = fs.open(name).await.unwrap();
            tokio::time::sleep(std::time::Duration::from_millis(10)).await;
            assert_eq!(file.read_bytes_at(100, 0).await.unwrap(), "text");
            file.close().await.unwrap();
        }
    };
    let replace = async {
        for name in NAMES.repeat(100) {
            put(&fs, name, "text").await.unwrap();
        }
    };
    tokio::select! {
        () = replace => {}
        _ = async { tokio::join!(read("a"), read("a"), read("b"), read("b"), read("c"), read("d")) } => {}
    }
    fs.close().await.unwrap();
}
