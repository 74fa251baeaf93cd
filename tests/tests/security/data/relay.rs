//! Checks the requests that a mount would silently replace with others if a chunk server refused them.

use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use dfs_client::fs::common::client_setup;
use dfs_client::net::tcp::{TcpNet, open_keyring};
use dfs_client::net::{LinkId, Net, NetError, Notices, Peer};
use dfs_client::{Caller, Client, NoUpcalls, Seek};
use dfs_proto::conn::Step;
use dfs_proto::frame::{Frame, Outgoing};
use dfs_proto::ids::Ino;
use dfs_proto::meta::Access;
use dfs_proto::request::Op;
use dfs_proto::units::Micros;
use dfs_tests::cluster::Cluster;

use super::master_of;

/// The real network, with a record of each operation that succeeded.
#[derive(Clone)]
struct Recorded(TcpNet, Arc<Mutex<Vec<Op>>>);

impl Net for Recorded {
    fn now(&self) -> Micros {
        self.0.now()
    }

    async fn dial_master(&self, notices: Notices) -> Result<LinkId, NetError> {
        self.0.dial_master(notices).await
    }

    fn hang_up(&self, link: LinkId) {
        self.0.hang_up(link);
    }

    async fn exchange(
        &self,
        link: LinkId,
        out: Outgoing,
        deadline: Duration,
        step: Step,
    ) -> Result<(), NetError> {
        self.0.exchange(link, out, deadline, step).await
    }

    async fn call(&self, to: &Peer, out: Outgoing, deadline: Duration) -> Result<Frame, NetError> {
        self.0.call(to, out, deadline).await.inspect(|reply| self.1.lock().unwrap().push(reply.header.op))
    }
}

/// Copies `file`, without its first byte, to `relayed`. The offset rules out shared chunks.
pub(super) async fn copy_between_servers(cluster: &Cluster, credential: &Path, unix: bool) {
    let keyring = open_keyring(Some(credential)).unwrap();
    let (config, net) = client_setup(vec![master_of(cluster)], "relay", unix, keyring).unwrap();
    let net = Recorded(net, Arc::default());
    let client = Client::connect(config, net.clone(), Arc::new(NoUpcalls)).await.unwrap();
    let (root, read, write) =
        (Caller::default(), Access { read: true, write: false }, Access { read: false, write: true });
    let source = client.lookup(Ino::ROOT, b"file", root).await.unwrap();
    let from = client.open(source.ino, read, false, root).await.unwrap();
    let (_, to) = client.create(Ino::ROOT, b"relayed", 0o644, write, true, false, root).await.unwrap();
    let mut done = 0;
    while done + 1 < source.size {
        let mut never = std::future::pending::<()>();
        done += client.copy((&from, done + 1), (&to, done), source.size, &mut never).await.unwrap();
    }
    client.fsync(&to, false).await.unwrap();
    assert_eq!(client.seek(&from, 0, Seek::Hole).await, Ok(Some(source.size)));
    client.release(from);
    client.release(to);
    client.shutdown(Duration::from_secs(10)).await.unwrap();
    let served = net.1.lock().unwrap();
    for op in [Op::CopyRange, Op::DataMap, Op::Sync] {
        assert!(served.contains(&op), "no {op:?} succeeded: {served:?}");
    }
}
