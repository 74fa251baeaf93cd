//! Dropped files, cancelled calls, and the end of a session.

use std::cell::RefCell;
use std::io::SeekFrom;

use dfs_client::fs::OpenOptions;
use dfs_tests::cluster::Cluster;
use tokio::io::{AsyncReadExt, AsyncSeekExt, AsyncWriteExt};
use tokio::runtime::{Builder, Handle};

use crate::{MIB, connect, eventually, open_files, pattern, poll_once};

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn dropped_files_are_flushed_and_released() {
    let cluster = Cluster::up(&[]);
    connect(&cluster).await.create_dir("d").await.unwrap();
    eventually("all tasks end", || Handle::current().metrics().num_alive_tasks() == 0).await;

    let data = pattern(MIB + 1, 1);
    let fs = connect(&cluster).await;
    drop(fs.create("shared").await.unwrap());
    let _reader = std::fs::File::open(cluster.path("shared")).unwrap();
    let (other, mut still_open) = (fs.clone(), fs.create("open").await.unwrap());
    still_open.write_all(&data).await.unwrap();
    for name in ["shared", "buffered"] {
        fs.create(name).await.unwrap().write_all(&data).await.unwrap();
    }
    fs.close().await.unwrap();
    assert_eq!(open_files(&cluster), [0; 0]);
    for name in ["shared", "buffered", "open"] {
        assert!(std::fs::read(cluster.path(name)).unwrap() == data, "{name}");
    }
    assert_eq!(other.metadata("/").await.unwrap_err().errno(), libc::ENOTCONN);
    assert_eq!(still_open.write_at(b"x", 0).await.unwrap_err().errno(), libc::ENOTCONN);
    still_open.close().await.unwrap();
    other.close().await.unwrap();

    // A file keeps its session alive, and can be dropped outside the runtime.
    let mut file = connect(&cluster).await.create("last").await.unwrap();
    file.write_all(&data).await.unwrap();
    std::thread::spawn(move || drop(file)).join().unwrap();
    eventually("the session ends", || open_files(&cluster).is_empty()).await;
    assert!(std::fs::read(cluster.path("last")).unwrap() == data);
    eventually("all connections close", || Handle::current().metrics().num_alive_tasks() == 0).await;
}

/// On this single-threaded runtime, no task runs during `poll_once`, so every call that needs the cluster is cancelled.
#[tokio::test]
async fn cancelled_calls_lose_no_data_and_leak_no_handle() {
    let cluster = Cluster::up(&[]);
    let fs = connect(&cluster).await;
    let reader = std::fs::File::create_new(cluster.path("f")).unwrap();
    let mut file = OpenOptions::new().read(true).write(true).open(&fs, "f").await.unwrap();
    file.write_all(b"0123456789").await.unwrap();
    assert!(poll_once(file.write(b"cancelled")).await.is_none());
    file.write_all(b"ab").await.unwrap();
    assert!(poll_once(file.shutdown()).await.is_none());
    file.rewind().await.unwrap();

    let mut two = [0; 2];
    assert!(poll_once(file.read(&mut [0; 8])).await.is_none());
    file.read_exact(&mut two).await.unwrap();
    assert_eq!(&two, b"01");
    assert!(poll_once(file.read(&mut [0; 8])).await.is_none());
    file.metadata().await.unwrap();
    assert!(poll_once(file.write_at(b"xx", 2)).await.is_none());
    file.read_exact(&mut two).await.unwrap();
    assert_eq!(&two, b"xx");

    assert!(poll_once(file.write_at(b"old", 4)).await.is_none());
    file.write_all_at(b"new", 4).await.unwrap();
    assert!(poll_once(file.set_len(11)).await.is_none());
    assert!(poll_once(file.seek(SeekFrom::End(0))).await.is_none());
    assert_eq!(file.seek(SeekFrom::End(-1)).await.unwrap(), 10);
    assert!(poll_once(file.sync_all()).await.is_none());
    file.write_all(b"!").await.unwrap();
    assert!(poll_once(file.close()).await.is_none());

    // Each awaited change waits for the cancelled call before it, so that the next cancelled call starts.
    fs.create_dir("first").await.unwrap();
    for n in 0..20 {
        assert!(poll_once(fs.create(format!("new{n}"))).await.is_none());
        fs.remove_file(format!("new{n}")).await.unwrap();
        assert!(poll_once(OpenOptions::new().write(true).open(&fs, "f")).await.is_none());
        fs.create_dir(format!("new{n}")).await.unwrap();
    }
    eventually("no file is open", || open_files(&cluster) == [0]).await;
    fs.close().await.unwrap();
    assert_eq!(std::io::read_to_string(reader).unwrap(), "01xxnew789!");
}

#[tokio::test]
async fn retry_is_not_overtaken_by_the_cancelled_call() {
    let cluster = Cluster::shared();
    let fs = connect(&cluster).await;
    for round in 0..150 {
        let name = format!("f{round}");
        // An open on the mount makes the writes of every other round wait for the cluster.
        let path = cluster.path(&name);
        let open = move || (round % 2 == 0).then(|| std::fs::File::create_new(path).unwrap());
        let _reader = tokio::task::spawn_blocking(open).await.unwrap();
        let mut first = Box::pin(fs.write(&name, "the cancelled contents"));
        for _ in 0..=round {
            if poll_once(&mut first).await.is_some() {
                break;
            }
            tokio::task::yield_now().await;
        }
        drop(first);
        fs.write(&name, "retried").await.unwrap();
    }
    fs.close().await.unwrap();
    for round in 0..150 {
        assert_eq!(
            std::fs::read_to_string(cluster.path(&format!("f{round}"))).unwrap(),
            "retried",
            "round {round}"
        );
    }
}

/// Runs the body of a `main` that closes nothing, and ends its runtime.
fn write_and_exit(mut runtime: Builder, cluster: &Cluster, name: &str, data: &[u8]) {
    runtime.enable_all().build().unwrap().block_on(async {
        let fs = connect(cluster).await;
        let mut file = fs.create(name).await.unwrap();
        file.write_all(data).await.unwrap();
    });
}

#[test]
fn main_that_closes_nothing_keeps_its_writes() {
    let cluster = Cluster::up(&[]);
    for len in [1, 3 * MIB + 1] {
        let (name, data) = (len.to_string(), pattern(len, 1));
        write_and_exit(Builder::new_multi_thread(), &cluster, &name, &data);
        assert_eq!(open_files(&cluster), [0; 0]);
        assert!(std::fs::read(cluster.path(&name)).unwrap() == data, "{name}");
    }
}

#[test]
fn runtime_that_ends_before_the_flush_logs_the_loss() {
    thread_local!(static ERRORS: RefCell<String> = const { RefCell::new(String::new()) });
    struct Errors;
    impl log::Log for Errors {
        fn enabled(&self, _: &log::Metadata) -> bool {
            true
        }
        fn log(&self, record: &log::Record) {
            ERRORS.with_borrow_mut(|errors| errors.push_str(&record.args().to_string()));
        }
        fn flush(&self) {}
    }
    log::set_logger(&Errors).unwrap();
    log::set_max_level(log::LevelFilter::Error);
    write_and_exit(Builder::new_current_thread(), &Cluster::up(&[]), "f", b"data");
    assert!(ERRORS.take().contains("may be lost"));
}
