//! The releases of new files travel with later commits, and are sent alone if none follows or another client needs the file.

use std::time::Duration;

use dfs_client::Client;
use dfs_proto::ids::Ino;
use dfs_proto::meta::Recall;
use dfs_proto::request::Op;
use dfs_proto::status::Status;

use crate::fake::{FakeNet, Fault, pattern};
use crate::{make, put};

async fn start(takes_releases: bool) -> (FakeNet, Client<FakeNet>) {
    let net = FakeNet::new();
    net.world().master.takes_releases = takes_releases;
    let client = net.client().await;
    (net, client)
}

async fn sleep(ms: u64) {
    tokio::time::sleep(Duration::from_millis(ms)).await;
}

/// Writes and closes files, with a pause after each. Returns the last.
async fn write_files(client: &Client<FakeNet>, names: std::ops::Range<usize>, pause_ms: u64) -> Ino {
    let mut last = Ino(0);
    for name in names {
        let file = make(client, &name.to_string()).await;
        put(client, &file, 0, &pattern(100, 1)).await;
        client.flush(&file).await.unwrap();
        last = file.ino();
        client.release(file);
        sleep(pause_ms).await;
    }
    last
}

/// Returns the handles that were released by requests of their own, and those that commits have carried.
fn released(net: &FakeNet) -> (usize, usize) {
    let master = &net.world().master;
    (master.releases, master.commits.iter().map(|commit| commit.released.len()).sum())
}

#[tokio::test(start_paused = true)]
async fn only_the_first_and_last_file_of_a_burst_need_a_release() {
    for (takes_releases, pause_ms, expected) in
        [(true, 90, (2, 18)), (true, 110, (20, 0)), (false, 20, (20, 0))]
    {
        let (net, client) = start(takes_releases).await;
        write_files(&client, 0..20, pause_ms).await;
        sleep(20).await;
        assert_eq!(released(&net), expected, "{takes_releases} {pause_ms}");
    }
}

#[tokio::test(start_paused = true)]
async fn recall_does_not_wait_for_a_lazy_release() {
    let (net, client) = start(true).await;
    let ino = write_files(&client, 0..2, 20).await;
    assert_eq!(released(&net), (1, 0));
    net.take_log();
    let grant = net.world().master.files[&ino].grant.unwrap().1.id;
    net.notify(&Recall { ino, grant });
    sleep(5).await;
    assert_eq!(net.take_log(), [Op::Release, Op::GrantBack]);
}

#[tokio::test(start_paused = true)]
async fn release_does_not_wait_for_a_stuck_or_refused_commit() {
    for fault in [Fault::Slow(Duration::from_secs(1)), Fault::Refuse(Status::Stale)] {
        let (net, client) = start(true).await;
        write_files(&client, 0..2, 20).await;
        net.fault(Op::Commit, fault);
        let file = make(&client, "stuck").await;
        put(&client, &file, 0, &pattern(100, 1)).await;
        let observe = async {
            sleep(100).await;
            released(&net)
        };
        assert_eq!(tokio::join!(client.flush(&file), observe).1, (2, 0));
    }
}

#[tokio::test(start_paused = true)]
async fn master_that_ignores_carried_releases_gets_none_after_a_failover() {
    let (net, client) = start(true).await;
    write_files(&client, 0..2, 20).await;
    net.world().master.takes_releases = false;
    net.cut_links();
    write_files(&client, 2..6, 20).await;
    sleep(200).await;
    assert_eq!(released(&net), (6, 0));
}
