//! Server-side copies: the data that passes through the client, and the fallback when the servers fail.

use std::future::pending;

use dfs_client::Error;
use dfs_proto::request::Op;
use dfs_proto::status::Status;

use crate::fake::{CHUNK, FakeNet, Fault, pattern};
use crate::{get, make, put};

const LEN: u32 = 3 * CHUNK;

/// Copies at an offset that prevents cloning, with these faults. Returns the numbers of read, write and copy requests.
async fn copy_with(faults: &[Fault]) -> (FakeNet, [usize; 3]) {
    let net = FakeNet::new();
    let client = net.client().await;
    let (from, to, data) = (make(&client, "from").await, make(&client, "to").await, pattern(LEN as usize, 1));
    put(&client, &from, 0, &data).await;
    client.flush(&from).await.unwrap();
    net.take_log();
    faults.iter().for_each(|fault| net.fault(Op::CopyRange, fault.clone()));
    let copied = client.copy((&from, 5), (&to, 0), u64::MAX >> 2, &mut pending::<()>()).await;
    assert_eq!(copied, Ok(u64::from(LEN) - 5));
    client.fsync(&to, false).await.unwrap();
    let log = net.take_log();
    assert_eq!(net.world().master.files[&to.ino()].attr.size, u64::from(LEN) - 5);
    assert!(get(&client, &to, 0, LEN).await == data.slice(5..));
    let counts = [Op::Read, Op::Write, Op::CopyRange].map(|of| log.iter().filter(|op| **op == of).count());
    (net, counts)
}

#[tokio::test(start_paused = true)]
async fn only_the_first_block_of_a_chunk_passes_through_the_client() {
    let (_, counts) = copy_with(&[]).await;
    // Each target chunk except the last has parts of two source chunks.
    assert_eq!(counts, [3, 3, 5]);
}

#[tokio::test(start_paused = true)]
async fn unreadable_source_falls_back_to_a_client_copy() {
    let (_, [.., copies]) = copy_with(&[Fault::Refuse(Status::NoSource)]).await;
    assert_eq!(copies, 1, "the client copies the rest of the call");
}

#[tokio::test(start_paused = true)]
async fn copy_without_a_reply_takes_effect_once() {
    let (net, _) = copy_with(&[Fault::LoseReply]).await;
    assert_eq!(net.world().servers.repeated, 1);
    let (net, _) = copy_with(&[Fault::LoseRequest]).await;
    assert_eq!(net.world().servers.repeated, 0);
}

#[tokio::test(start_paused = true)]
async fn copy_to_full_disks_fails_with_enospc() {
    let net = FakeNet::new();
    let client = net.client().await;
    let (from, to) = (make(&client, "from").await, make(&client, "to").await);
    for file in [&from, &to] {
        put(&client, file, 0, &pattern(20_000, 1)).await;
        client.flush(file).await.unwrap();
    }
    net.fault(Op::CopyRange, Fault::Refuse(Status::NoSpace));
    (0..100).for_each(|_| net.fault(Op::Write, Fault::Refuse(Status::NoSpace)));
    let copied = client.copy((&from, 0), (&to, 20_000), 20_000, &mut pending::<()>()).await;
    assert_eq!(copied, Err(Error::NoSpace));
    assert_eq!(client.getattr(to.ino()).await.unwrap().size, 20_000);
}
