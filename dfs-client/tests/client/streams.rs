//! The background flush of a file whose writer never pauses.

use std::time::Duration;

use dfs_proto::request::Op;

use crate::fake::{CALLER, CHUNK, FakeNet, Fault, pattern};
use crate::{make, put};

/// The pause between two writes. Six are in flight at a time, which is within the limit.
const PACE: Duration = Duration::from_millis(50);
const LATENCY: Duration = Duration::from_millis(300);
const WRITES: u64 = 100;
/// The writes of two seconds.
const LAG_MAX: u64 = 40;

fn with_slow_writes() -> FakeNet {
    let net = FakeNet::new();
    (0..10 * WRITES).for_each(|_| net.fault(Op::Write, Fault::Slow(LATENCY)));
    net
}

#[tokio::test(start_paused = true)]
async fn stream_never_waits_for_the_commit_of_its_size() {
    // Requests end within records.
    const RECORD: u64 = CHUNK as u64 - 100;
    for append in [false, true] {
        let net = with_slow_writes();
        let client = net.client().await;
        let created = make(&client, "a").await;
        let ino = created.ino();
        let file = if append { client.open_to_append(ino, CALLER).await.unwrap() } else { created };
        let record = pattern(RECORD as usize, 1);
        for nth in 0..WRITES {
            let written = client.try_write(&file, nth * RECORD, &record, append);
            assert_eq!(written, Some(Ok(record.len())), "write {nth} must wait");
            tokio::time::sleep(PACE).await;
            let committed = net.world().master.files[&ino].attr.size;
            assert!(committed + LAG_MAX * RECORD > nth * RECORD, "{committed} bytes after write {nth}");
            assert!(!append || committed.is_multiple_of(RECORD), "{committed} bytes end within an append");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn overwrites_do_not_starve_the_commit() {
    let net = with_slow_writes();
    let client = net.client().await;
    let file = make(&client, "a").await;
    let data = pattern(CHUNK as usize, 1);
    for nth in 0..WRITES {
        put(&client, &file, 0, &data).await;
        put(&client, &file, (nth + 1) * u64::from(CHUNK), &data).await;
        tokio::time::sleep(PACE).await;
        let committed = net.world().master.files[&file.ino()].attr.size;
        assert!(committed / u64::from(CHUNK) + LAG_MAX > nth, "{committed} bytes after write {nth}");
    }
}
