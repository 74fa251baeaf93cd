//! Killed, restarted and missing daemons.

use std::time::Duration;

use dfs_client::fs::{ConnectOptions, Filesystem};
use dfs_tests::cluster::Cluster;
use dfs_tests::sandbox::Sandbox;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{Instant, timeout};

use crate::{MIB, connect, pattern};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn open_files_survive_a_killed_chunk_server_and_a_restarted_master() {
    let cluster = Cluster::up(&[]);
    let fs = connect(&cluster).await;
    let data = pattern(6 * MIB, 3);
    let mut file = fs.create("f").await.unwrap();
    file.write_all(&data[..2 * MIB]).await.unwrap();
    file.sync_all().await.unwrap();

    cluster.dev("kill", &[&cluster.holders(&cluster.path("f"))[0]]);
    let (mut reader, mut got) = (fs.open("f").await.unwrap(), Vec::new());
    reader.read_to_end(&mut got).await.unwrap();
    file.write_all(&data[2 * MIB..4 * MIB]).await.unwrap();
    file.sync_data().await.unwrap();

    file.write_all(&data[4 * MIB..]).await.unwrap();
    cluster.dev("kill", &["master"]);
    let mut waiting = Box::pin(fs.create_dir("d"));
    assert!(timeout(Duration::from_millis(200), &mut waiting).await.is_err());
    cluster.dev("start", &["master"]);
    waiting.await.unwrap();
    file.close().await.unwrap();
    reader.read_to_end(&mut got).await.unwrap();
    assert!(got == data && std::fs::read(cluster.path("f")).unwrap() == data);
    fs.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_writes_are_reported_by_sync_close_and_shutdown() {
    let cluster = Cluster::up(&[]);
    let mut options = ConnectOptions::new();
    let fs = options.timeout(Some(Duration::from_secs(3))).connect(&cluster.master_addrs()).await.unwrap();
    let [synced, closed, dropped] = ["synced", "closed", "dropped"].map(|name| fs.create(name));
    let (synced, closed, dropped) = (synced.await.unwrap(), closed.await.unwrap(), dropped.await.unwrap());
    for server in ["cs1", "cs2", "cs3"] {
        cluster.dev("kill", &[server]);
    }
    for file in [&synced, &closed, &dropped] {
        file.write_all_at(b"lost", 0).await.unwrap();
    }
    drop(dropped);
    let (first, closed) = tokio::join!(synced.sync_all(), closed.close());
    let first = first.unwrap_err();
    assert!(closed.unwrap_err().to_string().starts_with(r#"cannot close "closed": "#));
    assert_eq!(synced.write_at(b"x", 0).await.unwrap_err().errno(), first.errno());
    assert_eq!(synced.close().await.unwrap_err().errno(), first.errno());
    assert!(fs.close().await.unwrap_err().to_string().starts_with(r#"cannot write "dropped": "#));
}

/// The sandbox has its own loopback interface and name service, and this runtime's threads start inside it.
#[tokio::test]
async fn timed_connect_accepts_a_host_name_and_explains_a_missing_master() {
    let mut sandbox = Sandbox::enter("127.0.0.1 localhost master");
    let failure = async |address: &str| {
        let start = Instant::now();
        let error =
            ConnectOptions::new().connect_timeout(Duration::from_secs(1)).connect(address).await.unwrap_err();
        assert!(start.elapsed() < Duration::from_secs(3), "{error}");
        assert!(error.to_string().contains(address), "{error}");
        error.errno()
    };
    assert_eq!(failure("master:port").await, libc::EINVAL);
    assert_eq!(failure("unknown").await, libc::EHOSTUNREACH);
    let unresponsive = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    assert_eq!(failure(&unresponsive.local_addr().unwrap().to_string()).await, libc::ETIMEDOUT);
    let error = timeout(Duration::from_secs(12), Filesystem::connect("master")).await.unwrap().unwrap_err();
    assert_eq!(error.errno(), libc::ETIMEDOUT);
    assert!(error.to_string().starts_with("cannot reach the master at master: "), "{error}");

    sandbox.master(1, "");
    for address in ["master", "master:9400", "unknown,master"] {
        let fs = Filesystem::connect(address).await.unwrap();
        assert!(fs.metadata("/").await.unwrap().is_dir());
        fs.close().await.unwrap();
    }
}
