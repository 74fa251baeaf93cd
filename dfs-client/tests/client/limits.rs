//! Lists that are too long for one request.

use std::time::Duration;

use dfs_client::{CacheState, Client, FileHandle};
use dfs_proto::request::Op;

use crate::fake::{CHUNK, FakeNet, Fault, pattern};
use crate::{make, put};

/// Returns a client that lists two items in a request, and its five open files.
async fn five_files(net: &FakeNet) -> (Client<FakeNet>, Vec<FileHandle>) {
    let client = net.client_with(|config| config.items_per_request = 2).await.0;
    let mut files = Vec::new();
    for name in ["a", "b", "c", "d", "e"] {
        files.push(make(&client, name).await);
    }
    net.take_log();
    (client, files)
}

async fn count(net: &FakeNet, op: Op) -> usize {
    tokio::time::sleep(Duration::from_secs(2)).await;
    net.take_log().into_iter().filter(|sent| *sent == op).count()
}

#[tokio::test(start_paused = true)]
async fn resume_in_parts_starts_over_after_a_fault_and_keeps_every_grant() {
    let net = FakeNet::new();
    let (client, files) = five_files(&net).await;
    net.world().master.takes_releases = true;
    net.fault(Op::ResumeSession, Fault::LoseReply);
    net.cut_links();
    assert_eq!(count(&net, Op::ResumeSession).await, 1 + 3);
    assert!(files.iter().all(|file| matches!(client.cache_state(file.ino()), CacheState::Granted(_))));
}

#[tokio::test(start_paused = true)]
async fn master_that_takes_a_part_for_the_whole_gets_a_new_session() {
    let net = FakeNet::new();
    let _open = five_files(&net).await;
    net.cut_links();
    assert_eq!((count(&net, Op::ResumeSession).await, net.world().master.sessions.len()), (1, 2));
}

#[tokio::test(start_paused = true)]
async fn closed_handles_are_released_in_parts() {
    let net = FakeNet::new();
    let (client, files) = five_files(&net).await;
    files.into_iter().for_each(|file| client.release(file));
    assert_eq!((count(&net, Op::Release).await, net.world().master.releases), (3, 5));
}

#[tokio::test(start_paused = true)]
async fn synced_chunks_are_committed_in_parts() {
    let net = FakeNet::new();
    let (client, files) = five_files(&net).await;
    for index in 0..7 {
        put(&client, &files[0], index * u64::from(CHUNK), &pattern(100, 1)).await;
    }
    client.fsync(&files[0], false).await.unwrap();
    assert_eq!(count(&net, Op::Commit).await, 4);
    client.fsync(&files[0], false).await.unwrap();
    assert_eq!(count(&net, Op::Commit).await, 0);
}
