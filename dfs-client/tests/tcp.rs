//! The real network: address selection, proofs of death, and unsolicited messages from the master.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::future::{Future, poll_fn};
use std::path::Path;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use dfs_client::net::tcp::{TcpConfig, TcpNet};
use dfs_client::net::{Net, NetError, Notice, Notices, Peer};
use dfs_proto::conn::Step;
use dfs_proto::conn::{Acceptor, Conn, Handler, Listener, PeerAddr, Responder, RoleSet, Welcome};
use dfs_proto::frame::{Frame, Outgoing};
use dfs_proto::group::GroupView;
use dfs_proto::ids::{BootId, ClusterId, GrantId, Ino, NodeId, OsBootId, ServerId, ServerNum, Term};
use dfs_proto::meta::{KeepAlive, Recall, ServerAddr};
use dfs_proto::request::Op;
use dfs_proto::status::Status;
use tokio::sync::mpsc;

const WAIT: Duration = Duration::from_secs(5);

/// Is the leader, and replies to every other request after sending a recall.
struct Echo;

impl Handler for Echo {
    fn handle(&self, conn: &Conn, frame: Frame, reply: Responder) {
        if frame.header.op == Op::FindLeader {
            let view = GroupView {
                me: NodeId(1),
                term: Term(1),
                leader: Some(NodeId(1)),
                serving: true,
                masters: Vec::new(),
            };
            return reply.send(Outgoing::reply(&frame.header, &view));
        }
        let recall = Recall { ino: Ino(7), grant: GrantId(8) };
        conn.notify(Outgoing::request(&recall).unwrap()).unwrap();
        reply.send(Outgoing::reply_to(&frame.header));
    }
}

async fn listen(addr: &PeerAddr) -> PeerAddr {
    listen_as(addr, ClusterId(1)).await
}

async fn listen_as(addr: &PeerAddr, cluster: ClusterId) -> PeerAddr {
    let listener = Listener::bind(addr).await.unwrap();
    let bound = listener.local_addr().clone();
    let welcome = Welcome::new("peer", cluster, BootId(1));
    tokio::spawn(listener.serve(Acceptor { welcome, roles: RoleSet::ALL, handler: Arc::new(Echo) }));
    bound
}

fn net(masters: Vec<String>) -> TcpNet {
    TcpNet::new(TcpConfig {
        masters,
        name: "test".into(),
        os_boot: OsBootId(1),
        cluster: None,
        unix: true,
        dial_timeout: WAIT,
    })
}

fn server(tcp: &PeerAddr, unix: &Path) -> Peer {
    let unix = Some(unix.to_str().unwrap().to_owned());
    let (num, id) = (ServerNum(1), ServerId(1));
    Peer::Server(Arc::new(ServerAddr { num, id, tcp: tcp.to_string(), unix, os_boot: OsBootId(1) }))
}

fn notices() -> (Notices, mpsc::UnboundedReceiver<Notice>) {
    let (sender, incoming) = mpsc::unbounded_channel();
    (Arc::new(move |notice| drop(sender.send(notice))), incoming)
}

fn request() -> Outgoing {
    Outgoing::request(&KeepAlive { servers_epoch: 0 }).unwrap()
}

#[tokio::test]
async fn master_link_delivers_notices_and_its_closure() {
    let bound = listen(&"127.0.0.1:0".parse().unwrap()).await;
    let net = net(vec![bound.to_string()]);
    let (notices, mut incoming) = notices();
    let link = net.dial_master(notices).await.unwrap();
    net.call(&Peer::Master(link), request(), WAIT).await.unwrap();
    let Some(Notice::Frame(from, frame)) = incoming.recv().await else { panic!("no recall") };
    assert_eq!((from, frame.header.op), (link, Op::Recall));
    net.hang_up(link);
    assert!(matches!(incoming.recv().await, Some(Notice::Closed(over)) if over == link));
    assert_eq!(net.call(&Peer::Master(link), request(), WAIT).await.unwrap_err(), NetError::Closed);
}

#[tokio::test(flavor = "multi_thread")]
async fn steps_and_notices_run_in_the_order_of_arrival_even_for_dropped_calls() {
    let bound = listen(&"127.0.0.1:0".parse().unwrap()).await;
    let net = net(vec![bound.to_string()]);
    let (sender, mut applied) = mpsc::unbounded_channel();
    let of_notices = sender.clone();
    let link = net.dial_master(Arc::new(move |_| _ = of_notices.send(None))).await.unwrap();
    for nth in 0..200 {
        let sender = sender.clone();
        let mut call = Box::pin(net.exchange(
            link,
            request(),
            WAIT,
            Step(Box::new(move |_| _ = sender.send(Some(nth)))),
        ));
        _ = poll_fn(|context| Poll::Ready(call.as_mut().poll(context))).await;
    }
    for nth in 0..200 {
        let pair = async { [applied.recv().await, applied.recv().await] };
        assert_eq!(tokio::time::timeout(WAIT, pair).await, Ok([Some(None), Some(Some(nth))]));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn batched_messages_are_sent_when_the_batch_ends() {
    let bound = listen(&"127.0.0.1:0".parse().unwrap()).await;
    let net = net(vec![bound.to_string()]);
    let (notices, mut incoming) = notices();
    let mut peers = Vec::new();
    for _ in 0..2 {
        let peer = Peer::Master(net.dial_master(notices.clone()).await.unwrap());
        net.call(&peer, request(), WAIT).await.unwrap();
        incoming.recv().await.unwrap();
        peers.push(peer);
    }
    // The connection's reader also flushes queued messages before it goes idle.
    tokio::time::sleep(Duration::from_millis(50)).await;
    let mut calls = [0, 1, 0].map(|peer| Box::pin(net.call(&peers[peer], request(), WAIT)));
    poll_fn(|context| {
        net.together(|| {
            for call in &mut calls {
                assert!(call.as_mut().poll(context).is_pending());
            }
            std::thread::sleep(Duration::from_millis(50));
            assert!(incoming.try_recv().is_err(), "a message was sent before the batch ended");
        });
        Poll::Ready(())
    })
    .await;
    for call in calls {
        call.await.unwrap();
    }
}

#[tokio::test]
async fn dead_master_address_is_skipped() {
    let bound = listen(&"127.0.0.1:0".parse().unwrap()).await;
    let net = net(vec!["127.0.0.1:1".into(), bound.to_string()]);
    let (notices, _incoming) = notices();
    assert!(net.dial_master(notices).await.is_ok());
}

#[tokio::test]
async fn master_of_another_cluster_is_refused_after_the_first_dial() {
    let any = "127.0.0.1:0".parse().unwrap();
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("master");
    let ours = listen_as(&PeerAddr::Unix(path.clone()), ClusterId(1)).await;
    let theirs = listen_as(&any, ClusterId(2)).await;
    let net = net(vec![ours.to_string(), theirs.to_string()]);
    let (notices, _incoming) = notices();
    assert!(net.dial_master(notices.clone()).await.is_ok());
    let hidden = dir.path().join("hidden");
    std::fs::rename(&path, &hidden).unwrap();
    let refused = net.dial_master(notices.clone()).await.unwrap_err();
    assert!(matches!(&refused, NetError::Status(Status::WrongCluster, _)), "{refused}");
    std::fs::rename(&hidden, &path).unwrap();
    assert!(net.dial_master(notices).await.is_ok());
}

#[tokio::test]
async fn missing_unix_socket_falls_back_to_tcp() {
    let dir = tempfile::tempdir().unwrap();
    let bound = listen(&"127.0.0.1:0".parse().unwrap()).await;
    let net = net(Vec::new());
    let peer = server(&bound, &dir.path().join("none"));
    assert!(net.call(&peer, request(), WAIT).await.is_ok());
}

#[tokio::test]
async fn refused_unix_socket_proves_death_only_for_that_dial() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("socket");
    // A socket file without a listener, as a killed process leaves it.
    drop(std::os::unix::net::UnixListener::bind(&path).unwrap());
    let bound = listen(&"127.0.0.1:0".parse().unwrap()).await;
    let net = net(Vec::new());
    let peer = server(&bound, &path);
    assert_eq!(net.call(&peer, request(), WAIT).await.unwrap_err(), NetError::Unreachable { dead: true });
    // During the backoff after a failed dial, there is no new proof of death.
    assert!(net.call(&peer, request(), WAIT).await.is_ok());
}
