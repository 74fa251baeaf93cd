//! `create_atomic` and `publish`: visibility, conditions, permissions, and what a failure leaves behind.

use std::io::Write;
use std::os::unix::fs::MetadataExt;
use std::time::{Duration, SystemTime};

use dfs_client::fs::{Condition, Filesystem, PublishOptions};
use dfs_tests::cluster::{Cluster, sh};
use libc::{EACCES, EDQUOT, EEXIST, EINVAL, EIO, EISDIR, ELOOP, ENOENT, ENOTDIR, EPERM, EROFS, ESTALE};
use tokio::task::JoinSet;

use crate::{MIB, as_user, connect, errno, only_if, pattern, put, staged};

fn text(path: &std::path::Path) -> &str {
    path.to_str().unwrap()
}

fn trash(cluster: &Cluster) -> Vec<serde_json::Value> {
    cluster.json(&["trash", "list", text(&cluster.mount())])["entries"].as_array().unwrap().clone()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn file_appears_complete_and_replaces_like_an_overwrite() {
    let cluster = Cluster::up(&[]);
    let (fs, mount) = (connect(&cluster).await, cluster.mount());
    let modified = SystemTime::UNIX_EPOCH + Duration::new(1_000, 7);
    for len in [0, 1, MIB - 1, MIB, MIB + 1] {
        let (name, data) = (format!("new{len}"), pattern(len, 1));
        let file = staged(&fs, &name, &data).await.unwrap();
        assert!(!cluster.path(&name).exists());
        let options = PublishOptions { modified: Some(modified), ..only_if(Condition::Absent) };
        let published = file.publish(&options).await.unwrap();
        assert_eq!((published.len(), published.modified(), published.nlink()), (len as u64, modified, 1));
        assert_eq!(errno(file.publish(&options).await), EINVAL);
        file.close().await.unwrap();
        assert!(std::fs::read(cluster.path(&name)).unwrap() == data);
        assert_eq!(cluster.path(&name).metadata().unwrap().modified().unwrap(), modified);
    }

    sh(
        &mount,
        "printf old > f; chown 7:8 f; chmod 6750 f; setfacl -m u:9:rw f; setfattr -n user.a -v 1 f; ln f link",
    );
    _ = cluster.dfs(&["goal", "set", text(&cluster.path("f")), "3"]);
    let (acl, reader) = (sh(&mount, "getfacl -c f"), fs.open("f").await.unwrap());
    put(&as_user(&fs, 9), "f", "new").await.unwrap();
    assert_eq!(sh(&mount, "cat f link; stat -c ' %u:%g %a %h' f").trim(), "newold 7:8 770 1");
    assert_eq!(sh(&mount, "getfacl -c f"), acl);
    assert_eq!(sh(&mount, "getfattr -d f | grep =").trim(), r#"user.tag="new""#);
    assert_eq!(cluster.holders(&cluster.path("f")).len(), 3);
    assert_eq!(reader.read_bytes_at(9, 0).await.unwrap(), "old");
    assert_eq!(Vec::from_iter(trash(&cluster).iter().map(|entry| entry["cause"].clone())), ["replaced"]);

    // The path is resolved again at each publish.
    sh(&mount, "ln -s a/b/target dangling; ln -s loop loop; mkfifo fifo");
    let file = staged(&fs, "dangling", "through").await.unwrap();
    assert_eq!(errno(file.publish(&PublishOptions::default()).await), ENOENT);
    fs.create_dir_all("a/b").await.unwrap();
    file.publish(&only_if(Condition::Absent)).await.unwrap();
    file.write_all_at(b"!", 7).await.unwrap();
    drop(file);
    assert_eq!(sh(&mount, "test -L dangling; cat a/b/target"), "through!");
    for (path, expected) in [
        ("", ENOENT),
        ("a", EISDIR),
        ("x/", EISDIR),
        ("/", EISDIR),
        ("f/x", ENOTDIR),
        ("loop", ELOOP),
        ("fifo", EINVAL),
    ] {
        assert_eq!(errno(fs.create_atomic(path, 0o666).await), expected, "{path}");
    }
    let file = staged(&fs, "limits", "").await.unwrap();
    for (name, len, expected) in [
        ("user.a", 65_537, libc::E2BIG),
        ("other.a", 1, libc::EOPNOTSUPP),
        ("system.posix_acl_access", 1, libc::EOPNOTSUPP),
        ("user.a", 65_536, 0),
    ] {
        let options =
            PublishOptions { xattr: Some((name.to_owned(), vec![1; len])), ..PublishOptions::default() };
        assert_eq!(errno(file.publish(&options).await), expected, "{name}");
    }
    fs.close().await.unwrap();
    _ = cluster.dfs(&["fsck"]);
}

/// Returns the errnos of 32 simultaneous publishes, by the number that each has written.
async fn race(sessions: &[Filesystem; 2], condition: &Condition) -> Vec<(usize, i32)> {
    let mut files = Vec::new();
    for n in 0..32 {
        files.push((n, staged(&sessions[n % 2], "lock", n.to_string()).await.unwrap()));
    }
    let tasks = files.into_iter().map(|(n, file)| {
        let options = only_if(condition.clone());
        async move { (n, errno(file.publish(&options).await)) }
    });
    tasks.collect::<JoinSet<_>>().join_all().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn conditions_are_atomic_and_see_buffered_writes() {
    let cluster = Cluster::up(&[]);
    let sessions = [connect(&cluster).await, connect(&cluster).await];
    let (fs, mut condition, mut refusal) = (&sessions[0], Condition::Absent, EEXIST);
    for _ in 0..3 {
        let (won, lost): (Vec<_>, Vec<_>) =
            race(&sessions, &condition).await.into_iter().partition(|it| it.1 == 0);
        assert!(won.len() == 1 && lost.iter().all(|it| it.1 == refusal), "{won:?} {lost:?}");
        assert_eq!(std::fs::read_to_string(cluster.path("lock")).unwrap(), won[0].0.to_string());
        (condition, refusal) = (Condition::Unchanged(fs.metadata("lock").await.unwrap()), ESTALE);
    }
    assert_eq!(trash(&cluster).len(), 2, "the losers must not be in the trash");

    // The mount buffers these writes. Only a stat makes it report them.
    let replacement = staged(fs, "log", "replaced").await.unwrap();
    let mut log = std::fs::File::create(cluster.path("log")).unwrap();
    let before = fs.metadata("log").await.unwrap();
    log.write_all(b"buffered").unwrap();
    assert_eq!(errno(replacement.publish(&only_if(Condition::Unchanged(before))).await), ESTALE);
    drop(log);
    let mut log = std::fs::File::options().append(true).open(cluster.path("log")).unwrap();
    log.write_all(b" more").unwrap();
    let current = fs.metadata("log").await.unwrap();
    assert_eq!(current.len(), 13);
    replacement.publish(&only_if(Condition::Unchanged(current))).await.unwrap();

    let (own, replacement) = (fs.create("own").await.unwrap(), staged(fs, "own", "").await.unwrap());
    let unchanged = only_if(Condition::Unchanged(own.metadata().await.unwrap()));
    own.write_all_at(b"buffered", 0).await.unwrap();
    assert_eq!(errno(replacement.publish(&unchanged).await), ESTALE);
    fs.remove_file("own").await.unwrap();
    assert_eq!(errno(replacement.publish(&unchanged).await), ESTALE);
    for fs in sessions {
        fs.close().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn permissions_flags_snapshots_and_quotas_apply() {
    let cluster = Cluster::up(&[]);
    let (fs, mount) = (connect(&cluster).await, cluster.mount());
    let user = as_user(&fs, 1000);
    sh(
        &mount,
        "mkdir -m 755 closed; mkdir -m 700 secret; mkdir -m 777 open frozen limited; mkdir -m 1777 sticky
         for dir in closed secret open sticky; do echo old > $dir/ro; echo old > $dir/rw; chmod 666 $dir/rw; done
         cp -p open/rw open/immutable; cp -p open/rw open/append; chattr +i open/immutable frozen; chattr +a open/append",
    );
    _ = cluster.dfs(&["snapshot", "create", text(&cluster.path("open")), "s"]);
    for (path, expected) in [
        ("closed/new", EACCES),
        ("closed/missing/new", EACCES),
        ("closed/rw", 0),
        ("secret/rw", EACCES),
        ("open/ro", EACCES),
        ("open/rw", 0),
        ("open/new", 0),
        ("sticky/ro", EACCES),
        ("sticky/rw", 0),
        ("open/immutable", EPERM),
        ("open/append", EPERM),
        ("frozen/new", EPERM),
        ("open/.snapshots/s/rw", EROFS),
    ] {
        assert_eq!(errno(user.create_atomic(path, 0o666).await), expected, "{path}");
        assert_eq!(errno(put(&user, path, "new").await), expected, "{path}");
    }
    assert_eq!(
        sh(&mount, "cat open/rw open/.snapshots/s/rw; stat -c %u closed/rw open/new"),
        "newold\n0\n1000\n"
    );

    let late = staged(&user, "open/rw", "late").await.unwrap();
    for (change, expected) in [("chmod 644 open/rw", EACCES), ("chmod 666 open/rw; chattr +i open/rw", EPERM)]
    {
        sh(&mount, change);
        assert_eq!(errno(late.publish(&PublishOptions::default()).await), expected);
    }

    // Each of the two fits by itself.
    _ = cluster.dfs(&["quota", "set", text(&cluster.path("limited")), "--bytes", "96KiB", "--inodes", "2"]);
    let first = staged(&user, "limited/a", [1; 64 << 10]).await.unwrap();
    let second = staged(&user, "limited/b", [2; 64 << 10]).await.unwrap();
    first.publish(&PublishOptions::default()).await.unwrap();
    assert_eq!(errno(second.publish(&PublishOptions::default()).await), EDQUOT);
    put(&user, "limited/c", "fits").await.unwrap();
    assert_eq!(errno(user.create_atomic("limited/d", 0o666).await), EDQUOT);
    put(&user, "limited/a", "replaces at the inode limit").await.unwrap();
    assert_eq!(errno(staged(&user, "limited/a", pattern(MIB, 1)).await), EDQUOT);
    fs.close().await.unwrap();
}

/// A runtime that shuts down without closing the session is a killed process for the master.
fn stage_and_die(address: String) {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        let fs = Filesystem::connect(&address).await.unwrap();
        let file = staged(&fs, "f", pattern(2 * MIB, 2)).await.unwrap();
        file.sync_all().await.unwrap();
        std::mem::forget((fs, file));
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unpublished_file_leaves_nothing_and_the_session_recovers() {
    let cluster = Cluster::up(&["--", "master", "--session-lease-ms", "5000"]);
    let fs = connect(&cluster).await;
    let kept = put(&fs, "f", "old").await.unwrap();
    drop(staged(&fs, "f", pattern(3 * MIB + 1, 1)).await.unwrap());
    staged(&fs, "g", "closed").await.unwrap().close().await.unwrap();
    let master = cluster.master_addrs();
    std::thread::spawn(move || stage_and_die(master)).join().unwrap();
    cluster.wait_for("only the root and f remain", |status| status["inodes"] == 2 && status["chunks"] == 1);
    assert_eq!((trash(&cluster).len(), fs.memory_used()), (0, 0));
    assert_eq!(cluster.path("f").metadata().unwrap().ino(), kept.ino());

    let survivor = staged(&fs, "f", "after the restart").await.unwrap();
    cluster.dev("kill", &["master"]);
    cluster.dev("start", &["master"]);
    survivor.publish(&only_if(Condition::Unchanged(kept))).await.unwrap();

    let (buffered, synced) =
        (staged(&fs, "buffered", "data").await.unwrap(), staged(&fs, "synced", "data").await.unwrap());
    synced.sync_all().await.unwrap();
    let list = cluster.json(&["session", "list"]);
    let names = list["sessions"].as_array().unwrap().iter().map(|session| session["name"].as_str().unwrap());
    let ours = names.into_iter().find(|name| name.ends_with(&format!("[{}]", std::process::id()))).unwrap();
    _ = cluster.dfs(&["session", "evict", "--yes", ours]);
    assert_eq!(fs.read_to_string("f").await.unwrap(), "after the restart");
    // A file survives if it was flushed in time, and is reopened before the master frees it.
    for (name, file) in [("buffered", buffered), ("synced", synced)] {
        let outcome = errno(file.publish(&PublishOptions::default()).await);
        let found = std::fs::read_to_string(cluster.path(name)).ok();
        assert!(
            matches!((outcome, found.as_deref()), (0, Some("data")) | (EIO, None)),
            "{outcome} {found:?}"
        );
    }
    put(&fs, "f", "in the new session").await.unwrap();
    assert!(fs.session_left().is_some());
    fs.close().await.unwrap();
}
