//! A program written from the examples of `docs/reference/library.md`, run on a real cluster. Do not adapt it to an API change.

use std::io::{self, ErrorKind};
use std::path::Path;
use std::time::Duration;

use dfs_client::fs::{
    Condition, ConnectOptions, Credentials, Error, Filesystem, KeyRange, OpenOptions, PublishOptions,
};
use dfs_tests::cluster::Cluster;
use tokio::io::AsyncWriteExt;

#[tokio::test(flavor = "multi_thread")]
async fn documented_program_runs() {
    let cluster = Cluster::up(&[]);
    let master = cluster.master_addrs();
    // Spawned, because callers rely on the futures being Send.
    let program = tokio::spawn(async move {
        let fs = Filesystem::connect(&master).await?;
        write_and_read(&fs).await?;
        act_as_another_user(&fs, &master).await?;
        replace_and_remove(&fs).await?;
        list_in_order(&fs).await?;
        report_errors(&fs).await;
        io::Result::Ok(fs.close().await?)
    });
    tokio::time::timeout(Duration::from_secs(120), program).await.unwrap().unwrap().unwrap();
    assert_eq!(std::fs::read(cluster.path("reports/today")).unwrap(), b"hello\n");
}

async fn write_and_read(fs: &Filesystem) -> io::Result<()> {
    fs.create_dir_all("/reports").await?;
    let mut file = fs.create("/reports/today").await?;
    file.write_all(b"hello\n").await?;
    file.flush().await?;
    file.sync_all().await?;
    file.close().await?;
    assert_eq!(fs.read_to_string("/reports/today").await?, "hello\n");
    assert!(fs.space("/reports").await?.total_bytes() > 0);
    Ok(())
}

async fn act_as_another_user(owner: &Filesystem, master: &str) -> io::Result<()> {
    owner.create_dir_all("/home/alice").await?;
    owner.chown("/home/alice", Some(1000), Some(1000)).await?;
    let mut options = ConnectOptions::new();
    options.connect_timeout(Duration::from_secs(30)).timeout(None).cache_size(8 << 20).credential("none");
    let fs = options.connect(master).await?;
    let home = fs.with_root("/home/alice").await?.with_credentials(Credentials::new(1000, 1000));
    let log = OpenOptions::new().append(true).create(true).open(&home.with_umask(0o077), "/log").await?;
    log.close().await?;
    let metadata = owner.metadata("/home/alice/log").await?;
    assert_eq!((metadata.uid(), metadata.mode() & 0o777), (1000, 0o600));
    Ok(fs.close().await?)
}

async fn replace_and_remove(fs: &Filesystem) -> io::Result<()> {
    let file = fs.create_atomic("/result.json", 0o666).await?;
    file.write_all_at(b"{}", 0).await?;
    file.publish(&PublishOptions { condition: Condition::Absent, ..Default::default() }).await?;
    file.close().await?;
    let first = fs.metadata("/result.json").await?;
    assert_eq!(first.len(), 2);

    let file = fs.create_atomic("/result.json", 0o666).await?;
    file.write_all_at(b"[1]", 0).await?;
    file.publish(&PublishOptions { condition: Condition::Unchanged(first.clone()), ..Default::default() })
        .await?;
    file.close().await?;
    assert_eq!(fs.remove_file_if_unchanged("/result.json", &first).await.unwrap_err().errno(), libc::ESTALE);
    let seen = fs.metadata("/result.json").await?;
    assert_ne!((seen.data_version(), seen.len()), (first.data_version(), first.len()));
    Ok(fs.remove_file_if_unchanged("/result.json", &seen).await?)
}

async fn list_in_order(fs: &Filesystem) -> io::Result<()> {
    for name in ["2031-03", "2030-12", "2031-01", "2031-02"] {
        fs.create_dir_all(format!("/logs/{name}")).await?;
    }
    let mut listed = Vec::new();
    let mut range = KeyRange { prefix: "2031-".into(), limit: 2, ..Default::default() };
    loop {
        let page = fs.read_dir_sorted("/logs", &range).await?;
        listed.extend(page.entries.iter().map(|(_key, entry)| entry.path()));
        let Some(next) = page.next else { break };
        range.from = next;
    }
    assert_eq!(listed, ["/logs/2031-01", "/logs/2031-02", "/logs/2031-03"].map(Path::new));
    Ok(fs.remove_dir_all("/logs").await?)
}

async fn report_errors(fs: &Filesystem) {
    let error = fs.open("/a/b").await.unwrap_err();
    assert_eq!(error.to_string(), r#"cannot open "/a/b": no such file or directory"#);
    assert_eq!((error.kind(), error.path()), (ErrorKind::NotFound, Some(Path::new("/a/b"))));
    assert_eq!(io::Error::from(error).downcast::<Error>().unwrap().errno(), libc::ENOENT);
}
