//! What `fsync` reports about the files of a client that has crashed.

use std::sync::Arc;
use std::time::Duration;

use dfs_client::{
    AtRisk, Client, Config, CrashedFile, Error, Handover, NoUpcalls, QueueAtRisk, SavedQueue, Successor,
    SyncRisk,
};
use dfs_proto::ids::{Ino, OsBootId};
use dfs_proto::meta::{Change, QueuedChange};
use dfs_proto::request::Op;

use crate::fake::{CALLER, FakeNet, pattern};
use crate::{RW, make, put};

/// Writes and closes a file, whose log records stay off the master's disk.
async fn closed_file(net: &FakeNet, client: &Client<FakeNet>, name: &str) -> Ino {
    net.world().master.not_durable = 100;
    let file = make(client, name).await;
    put(client, &file, 0, &pattern(10, 1)).await;
    client.flush(&file).await.unwrap();
    let ino = file.ino();
    client.release(file);
    ino
}

fn risks(client: &Client<FakeNet>, ino: Ino) -> Vec<(Ino, SyncRisk)> {
    client.sync_risks(ino).into_iter().map(|risk| (ino, risk)).collect()
}

async fn fail_over(net: &FakeNet, loses_tail: bool) {
    net.world().master.term += 1;
    net.world().master.tail_lost = loses_tail;
    net.cut_links();
    tokio::time::sleep(Duration::from_millis(100)).await;
}

/// Returns a successor that has not connected yet.
fn successor(net: &FakeNet, crashed: &Client<FakeNet>, risks: &[(Ino, SyncRisk)]) -> Client<FakeNet> {
    net.world().master.end_sessions();
    net.world().master.not_durable = 0;
    let handover = Handover::after_crash(crashed.session(), &[], risks, QueueAtRisk::default());
    inherit(net, handover).client
}

fn inherit(net: &FakeNet, handover: Handover) -> Successor<FakeNet> {
    Client::inherit(Config::new("test", OsBootId(1), 7), net.clone(), Arc::new(NoUpcalls), handover)
}

async fn first_fsync(client: &Client<FakeNet>, ino: Ino) -> Result<(), Error> {
    client.reconnect();
    let file = client.open(ino, RW, false, CALLER).await.unwrap();
    let first = client.fsync(&file, false).await;
    assert_eq!(client.fsync(&file, false).await, Ok(()));
    assert_eq!(client.sync_risks(ino), []);
    first
}

#[tokio::test(start_paused = true)]
async fn lost_log_tail_is_reported_whether_it_precedes_or_follows_two_crashes() {
    for (before, after) in [(false, false), (true, false), (false, true)] {
        let net = FakeNet::new();
        let first = net.client().await;
        let ino = closed_file(&net, &first, "a").await;
        fail_over(&net, before).await;
        first.hand_over(&[]).unwrap();
        let second = successor(&net, &first, &risks(&first, ino));
        assert_eq!(second.sync_risks(ino), first.sync_risks(ino));
        let third = successor(&net, &first, &risks(&second, ino));
        fail_over(&net, after).await;
        assert_eq!(first_fsync(&third, ino).await, if before || after { Err(Error::Io) } else { Ok(()) });
    }
}

#[tokio::test(start_paused = true)]
async fn successor_sends_no_queued_change_after_a_lost_log_tail() {
    #[derive(serde::Serialize)]
    struct SavedEntry {
        change: QueuedChange,
        inos: Vec<Ino>,
        is_visible: bool,
    }
    for is_lost in [false, true] {
        let net = FakeNet::new();
        let crashed = net.client().await;
        let change = Change::Return { dir: Ino::ROOT };
        let change = QueuedChange { change, at: Default::default(), creds: Default::default() };
        let entry = dfs_proto::relay::encode(&SavedEntry { change, inos: Vec::new(), is_visible: true });
        let queue = SavedQueue { last: 1, changes: vec![(1, entry)], ..SavedQueue::default() };
        let handover = Handover::after_crash(crashed.session(), &[], &[], QueueAtRisk::default());
        net.world().master.tail_lost = is_lost;
        let client = inherit(&net, handover.with_queue(queue)).client;
        client.reconnect();
        tokio::time::sleep(Duration::from_secs(1)).await;
        let log = net.take_log();
        assert!(log.contains(&Op::CloseSession), "{log:?}");
        assert_eq!(log.contains(&Op::ApplyChanges), !is_lost, "{log:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn change_of_an_earlier_term_counts_as_lost() {
    let net = FakeNet::new();
    let client = net.client().await;
    let old = closed_file(&net, &client, "old").await;
    let mut recorded = risks(&client, old);
    fail_over(&net, true).await;
    let new = closed_file(&net, &client, "new").await;
    recorded.extend(risks(&client, new));
    client.hand_over(&[]).unwrap();
    let next = successor(&net, &client, &recorded);
    assert_eq!((first_fsync(&next, old).await, first_fsync(&next, new).await), (Err(Error::Io), Ok(())));
}

#[tokio::test(start_paused = true)]
async fn only_the_final_close_of_a_failed_handle_consumes_the_loss() {
    for (closes, releases, later) in
        [(true, false, Err(Error::Io)), (false, true, Err(Error::Io)), (true, true, Ok(()))]
    {
        let net = FakeNet::new();
        let crashed = net.client().await;
        let ino = make(&crashed, "a").await.ino();
        let (btime, at_risk) =
            (net.world().master.files[&ino].attr.btime, AtRisk { writes: true, locks: false });
        crashed.hand_over(&[]).unwrap();
        net.world().master.end_sessions();
        let open =
            CrashedFile { ino, btime, access: RW, executes: false, appends: false, cached: true, at_risk };
        let Successor { client, files } =
            inherit(&net, Handover::after_crash(crashed.session(), &[open], &[], QueueAtRisk::default()));
        if closes {
            assert_eq!(client.flush(&files[0]).await, Err(Error::Io));
        }
        if releases {
            client.release(files[0].clone());
        }
        assert_eq!(first_fsync(&client, ino).await, later, "{closes} {releases}");
    }
}
