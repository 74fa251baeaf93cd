//! Deferred close: opens without a request, and the events that end it.

use std::time::Duration;

use dfs_client::Client;
use dfs_proto::ids::Ino;
use dfs_proto::meta::{Access, Callback, Recall};
use dfs_proto::request::Op;

use crate::fake::{CALLER, FakeNet};
use crate::make;

const READ: Access = Access { read: true, write: false };

/// Opens and closes the file. Returns the requests since the log was last taken.
async fn read(net: &FakeNet, client: &Client<FakeNet>, ino: Ino) -> Vec<Op> {
    client.release(client.open(ino, READ, false, CALLER).await.unwrap());
    after(net, 50).await
}

async fn after(net: &FakeNet, ms: u64) -> Vec<Op> {
    tokio::time::sleep(Duration::from_millis(ms)).await;
    net.take_log()
}

async fn was_read() -> (FakeNet, Client<FakeNet>, Ino) {
    let net = FakeNet::new();
    let client = net.client().await;
    let file = make(&client, "a").await;
    let ino = file.ino();
    client.release(file);
    after(&net, 2_000).await;
    assert_eq!(read(&net, &client, ino).await, [Op::Open]);
    (net, client, ino)
}

#[tokio::test(start_paused = true)]
async fn reopen_needs_no_request_during_the_metadata_lease() {
    let (net, client, ino) = was_read().await;
    for _ in 0..3 {
        assert_eq!(read(&net, &client, ino).await, []);
    }
    assert!(after(&net, 9_000).await.contains(&Op::Release));
    assert_eq!(read(&net, &client, ino).await, [Op::Open]);
}

#[tokio::test(start_paused = true)]
async fn reopen_after_a_callback_goes_to_the_master() {
    let (net, client, ino) = was_read().await;
    net.notify(&Callback { number: 1, inos: vec![ino], ..Callback::default() });
    assert_eq!(after(&net, 20).await, [Op::CalledBack]);
    assert!(read(&net, &client, ino).await.contains(&Op::Open));
}

#[tokio::test(start_paused = true)]
async fn deferred_close_is_released_before_the_grant_returns() {
    let (net, _client, ino) = was_read().await;
    let grant = net.world().master.files[&ino].grant.unwrap().1.id;
    net.notify(&Recall { ino, grant });
    let sent = after(&net, 50).await;
    assert_eq!((sent.first(), sent.last()), (Some(&Op::Release), Some(&Op::GrantBack)), "{sent:?}");
}
