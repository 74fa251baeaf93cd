//! Write-through appends that race a truncation or a new write grant, and writes of extreme lengths.

use std::time::Duration;

use bytes::Bytes;
use dfs_client::SetAttrs;
use dfs_proto::request::Op;
use dfs_proto::units::IO_MAX;

use crate::fake::{CALLER, FakeNet, Fault, pattern};
use crate::{RW, get, make, put};

const MIB: usize = IO_MAX as usize;
const STALL: Duration = Duration::from_millis(200);

/// Appends 100 bytes to a file of `size` bytes. Another client sets each of `new_sizes` while the request
/// `stalled` (its operation, and how many of them pass first) is delayed. Returns the file.
async fn append_during_truncation(size: usize, stalled: (Op, usize), new_sizes: &[usize]) -> Bytes {
    let net = FakeNet::with_chunk_size(2 * IO_MAX);
    net.world().master.shared = true;
    let (appender, other) = (net.client().await, net.client().await);
    let file = make(&appender, "log").await;
    put(&appender, &file, 0, &pattern(size, 1)).await;
    for _ in 0..stalled.1 {
        net.fault(stalled.0, Fault::Slow(Duration::ZERO));
    }
    net.fault(stalled.0, Fault::Slow(STALL));
    let truncate = async {
        tokio::time::sleep(STALL / 2).await;
        for size in new_sizes {
            let set = SetAttrs { size: Some(*size as u64), ..SetAttrs::default() };
            other.setattr(file.ino(), None, set, CALLER).await.unwrap();
        }
    };
    let (written, ()) = tokio::join!(appender.write(&file, 0, pattern(100, 2), true), truncate);
    assert_eq!(written, Ok(100));
    get(&appender, &file, 0, 4 * IO_MAX).await
}

#[tokio::test(start_paused = true)]
async fn append_moves_to_the_new_end_after_a_truncation() {
    // One piece, two pieces in one chunk, and two pieces in two chunks.
    for (size, pieces) in [(5000, 1), (MIB - 40, 2), (2 * MIB - 40, 2)] {
        for stalled in (0..pieces).map(|passed| (Op::Write, passed)).chain([(Op::Commit, 0)]) {
            for new_size in [0, 10, size - 1] {
                let found = append_during_truncation(size, stalled, &[new_size]).await;
                let expected = [pattern(new_size, 1), pattern(100, 2)].concat();
                assert!(found == expected, "{size} to {new_size} at {stalled:?}: {} bytes", found.len());
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn append_that_a_truncation_kept_is_not_repeated() {
    let found = append_during_truncation(5000, (Op::Commit, 0), &[6000, 5100]).await;
    assert!(found == [pattern(5000, 1), pattern(100, 2)].concat(), "{} bytes", found.len());
}

#[tokio::test(start_paused = true)]
async fn buffered_append_waits_for_a_write_through_append() {
    let net = FakeNet::new();
    net.world().master.shared = true;
    let client = net.client().await;
    let file = make(&client, "log").await;
    net.fault(Op::Write, Fault::Slow(STALL));
    let second = async {
        tokio::time::sleep(STALL / 2).await;
        net.world().master.shared = false;
        let granted = client.open(file.ino(), RW, false, CALLER).await.unwrap();
        assert!(granted.cached());
        assert_eq!(client.try_write(&granted, 0, b"second", true), None);
        client.write(&granted, 0, Bytes::from_static(b"second"), true).await
    };
    let written = tokio::join!(client.write(&file, 0, Bytes::from_static(b"first "), true), second);
    assert_eq!(written, (Ok(6), Ok(6)));
    assert_eq!(get(&client, &file, 0, 100).await, "first second");
}

#[tokio::test(start_paused = true)]
async fn write_larger_than_the_memory_budget_completes() {
    let net = FakeNet::new();
    let client = net.client_with(|config| config.memory_bytes = MIB).await.0;
    let (file, data) = (make(&client, "a").await, pattern(MIB + 1, 1));
    tokio::time::timeout(Duration::from_secs(60), put(&client, &file, 0, &data)).await.unwrap();
    client.flush(&file).await.unwrap();
    assert!(get(&client, &file, 0, 2 * IO_MAX).await == data);
}

#[tokio::test(start_paused = true)]
async fn empty_write_does_not_extend_the_file() {
    let client = FakeNet::new().client().await;
    let file = make(&client, "a").await;
    put(&client, &file, 5000, &Bytes::new()).await;
    assert_eq!(get(&client, &file, 0, 10_000).await.len(), 0);
}
