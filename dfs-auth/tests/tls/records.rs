//! Frames over TLS records: sizes, full sockets, key updates, and connections that drop TLS.
//!
//! Tests with a [`RawPeer`] block their own thread, while the runtime's workers serve the listener.

use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use dfs_proto::conn::{Conn, PeerAddr, Role, Target};
use dfs_proto::frame::Outgoing;
use dfs_proto::header::{HEADER_LEN, META_MAX, PAYLOAD_MAX};
use dfs_proto::request::Op;
use dfs_proto::security::{Authn, PrincipalRole};
use rustix::net::sockopt::set_socket_send_buffer_size;
use tokio::task::JoinSet;

use crate::raw::RawPeer;
use crate::support::{
    Ca, Echo, SOON, Served, Socket, authenticate_only, hello, identity, pattern, round_trip, secure, until,
    wait_closed,
};

/// The plaintext of a full TLS record.
const RECORD: usize = 16 << 10;
/// The plaintext that a connection encrypts at once.
const BATCH: usize = 256 << 10;

#[tokio::test(flavor = "multi_thread")]
async fn frames_of_all_sizes_cross_in_both_directions_at_once() {
    let ca = Ca::new();
    let served = Served::tcp(ca.keyring(PrincipalRole::Master)).await;
    let dialled = served.dial(&hello(Role::Master, &ca.keyring(PrincipalRole::Master))).await.unwrap();
    let limits = [4 << 10, RECORD, 2 * RECORD, 64 << 10, BATCH, 1 << 20];
    let edges = limits.into_iter().flat_map(|limit| [limit - HEADER_LEN, limit]);
    let mut sizes: Vec<_> =
        edges.flat_map(|edge| [(0, edge - 1), (0, edge), (0, edge + 1), (edge, 1)]).collect();
    sizes.extend([(0, 0), (1, 0), (0, 1), (META_MAX as usize, PAYLOAD_MAX as usize)]);
    let mut calls = JoinSet::new();
    for conn in [served.accepted(0).await, dialled] {
        assert!(conn.peer().encrypted);
        for (meta, payload) in sizes.clone() {
            let conn = conn.clone();
            calls.spawn(async move { round_trip(&conn, Op::Replicate, meta, payload).await });
        }
    }
    calls.join_all().await;
}

/// rustls accepts the whole reply, so the outbox is empty while ciphertext still waits for the socket.
#[tokio::test(flavor = "multi_thread")]
async fn last_ciphertext_of_a_reply_survives_a_full_socket() {
    let ca = Ca::new();
    let served = Served::start(Socket::Unix, ca.keyring(PrincipalRole::Master), Echo::default()).await;
    let PeerAddr::Unix(path) = &served.addr else { unreachable!() };
    let socket = UnixStream::connect(path).unwrap();
    socket.set_read_timeout(Some(SOON)).unwrap();
    let mut peer = RawPeer::connect(socket, &ca.issue(identity(PrincipalRole::Client)));
    let accepted = served.accepted(0).await;
    assert!(accepted.peer().encrypted);
    set_socket_send_buffer_size(accepted.socket(), 4096).unwrap();
    for len in [2 * RECORD, BATCH - HEADER_LEN, BATCH - HEADER_LEN + 1, 1 << 20] {
        peer.send_pattern(len);
        until("a full socket", || served.echo.blocked.load(Ordering::Relaxed) > 0).await;
        peer.expect_pattern(len);
    }
}

/// A socket that transfers a few bytes per call, so that calls end at every position of a record.
struct Trickle(TcpStream, usize);

impl Trickle {
    fn next_len(&mut self, wanted: usize) -> usize {
        self.1 += 1;
        [1, 2, 3, 5, 7, 509, 4099][self.1 % 7].min(wanted)
    }
}

impl Read for Trickle {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let len = self.next_len(buffer.len());
        self.0.read(&mut buffer[..len])
    }
}

impl Write for Trickle {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let len = self.next_len(bytes.len());
        self.0.write(&bytes[..len])
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn handshake_uses_x25519_and_only_older_peers_retry() {
    let ca = Ca::new();
    let served = Served::tcp(ca.keyring(PrincipalRole::Master)).await;
    let credential = ca.issue(identity(PrincipalRole::Client));
    for is_older in [false, true] {
        let mut peer = RawPeer::with_groups(served.tcp_stream(), &credential, &credential, is_older);
        assert_eq!(peer.hello().unwrap().header.status, dfs_proto::status::Status::Ok);
        let group = peer.tls.conn.negotiated_key_exchange_group().map(|group| group.name());
        assert_eq!(group, Some(rustls::NamedGroup::X25519));
        assert_eq!(peer.tls.conn.handshake_kind() == Some(rustls::HandshakeKind::Full), !is_older);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn partial_writes_and_a_slow_reader_lose_nothing() {
    let ca = Ca::new();
    let served = Served::tcp(ca.keyring(PrincipalRole::Master)).await;
    let credential = ca.issue(identity(PrincipalRole::Client));
    let mut peer = RawPeer::connect(Trickle(served.tcp_stream(), 0), &credential);
    set_socket_send_buffer_size(served.accepted(0).await.socket(), 64 << 10).unwrap();
    let sizes = [0, 1, RECORD, 3, 1 << 20, RECORD + 1, 0];
    sizes.into_iter().for_each(|len| peer.send_pattern(len));
    until("a full socket", || served.echo.blocked.load(Ordering::Relaxed) > 0).await;
    sizes.into_iter().for_each(|len| peer.expect_pattern(len));
}

#[tokio::test(flavor = "multi_thread")]
async fn peer_can_update_its_keys_between_and_during_replies() {
    let ca = Ca::new();
    let served = Served::tcp(ca.keyring(PrincipalRole::Master)).await;
    let mut peer = RawPeer::connect(served.tcp_stream(), &ca.issue(identity(PrincipalRole::Client)));
    set_socket_send_buffer_size(served.accepted(0).await.socket(), 64 << 10).unwrap();
    for len in [0, 100, RECORD, 1 << 20, 1, 1 << 20] {
        peer.send_pattern(len);
        peer.tls.conn.refresh_traffic_keys().unwrap();
        peer.send_pattern(7);
        peer.expect_pattern(len);
        peer.expect_pattern(7);
    }
}

/// Both ends send as soon as they can, so plain frames directly follow the last TLS record.
#[tokio::test(flavor = "multi_thread")]
async fn frames_right_after_the_handshake_arrive_when_tls_is_dropped() {
    let ca = Ca::new();
    let client = ca.data_client();
    for (socket, trust) in [(Socket::Unix, secure()), (Socket::Tcp, authenticate_only())] {
        let greeting = || Echo {
            greeting: Some(Outgoing::new(Op::Read).with_payload(pattern(3 * RECORD))),
            ..Echo::default()
        };
        let served = Served::start(socket, ca.keyring(PrincipalRole::ChunkServer), greeting()).await;
        served.keyring.set_trust(trust.clone());
        client.keyring.set_trust(trust);
        for index in 0..10 {
            let echo = Arc::new(greeting());
            let (conn, _) = Conn::connect(&served.addr, client.clone(), echo.clone(), SOON).await.unwrap();
            round_trip(&conn, Op::Write, 10, 1 << 20).await;
            assert_eq!(*echo.requests.lock().unwrap(), [Op::Read]);
            let accepted = served.accepted(index).await;
            assert!(!conn.peer().encrypted && !accepted.peer().encrypted, "{socket:?}");
            assert_eq!(accepted.peer().authn, Authn::Principal(identity(PrincipalRole::Client)));
            assert_eq!(conn.peer().authn, Authn::Principal(identity(PrincipalRole::ChunkServer)));
        }
        until("all greetings", || served.echo.requests.lock().unwrap().len() == 20).await;
    }
}

#[tokio::test]
async fn authenticate_only_needs_both_ends_and_the_data_path() {
    let ca = Ca::new();
    let server = Served::tcp(ca.keyring(PrincipalRole::ChunkServer)).await;
    let master = Served::tcp(ca.keyring(PrincipalRole::Master)).await;
    let tool = hello(Role::Tool, &ca.keyring(PrincipalRole::Admin));
    for (case, served, hello, theirs, ours) in [
        ("only the client", &server, ca.data_client(), secure(), authenticate_only()),
        ("only the server", &server, ca.data_client(), authenticate_only(), secure()),
        ("a tool", &server, tool.with_target(Target::DataPath), authenticate_only(), authenticate_only()),
        ("a master", &master, ca.client(), authenticate_only(), authenticate_only()),
    ] {
        served.keyring.set_trust(theirs);
        hello.keyring.set_trust(ours);
        let conn = served.dial(&hello).await.unwrap();
        round_trip(&conn, Op::Read, 1, 1).await;
        assert!(conn.peer().encrypted, "{case}");
    }
}

#[tokio::test]
async fn data_path_change_closes_its_connections() {
    let ca = Ca::new();
    let (served, client) = (Served::tcp(ca.keyring(PrincipalRole::ChunkServer)).await, ca.data_client());
    let tool = hello(Role::Tool, &ca.keyring(PrincipalRole::Admin)).with_target(Target::ChunkServer);
    let (of_tool, encrypted) = (served.dial(&tool).await.unwrap(), served.dial(&client).await.unwrap());
    served.keyring.set_trust(authenticate_only());
    client.keyring.set_trust(authenticate_only());
    wait_closed(&encrypted).await;
    let plain = served.dial(&client).await.unwrap();
    served.keyring.set_trust(secure());
    wait_closed(&plain).await;
    round_trip(&of_tool, Op::Read, 1, 1).await;
}
