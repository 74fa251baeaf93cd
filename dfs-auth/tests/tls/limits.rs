//! Limits on peers that have shown no credential.

use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use dfs_proto::conn::HANDSHAKE_MAX;
use dfs_proto::frame::Outgoing;
use dfs_proto::header::HANDSHAKE_META_MAX;
use dfs_proto::request::Op;
use dfs_proto::security::PrincipalRole;
use dfs_proto::status::Status;

use crate::raw::RawPeer;
use crate::support::{Ca, SOON, Served, identity, pattern, round_trip, until, wait_closed};

/// Checks that the listener hangs up by itself, and not because the handshake timed out, which it would explain.
#[track_caller]
fn assert_hung_up(mut socket: &TcpStream, case: &str) {
    let mut received = Vec::new();
    if let Err(error) = socket.read_to_end(&mut received) {
        assert_eq!(error.kind(), ErrorKind::ConnectionReset, "{case}");
    }
    assert!(
        !received.windows(8).any(|text| text == b"no HELLO"),
        "{case}: refused only after {HANDSHAKE_MAX:?}"
    );
}

fn record(body: &[u8]) -> Vec<u8> {
    [&[0x16, 3, 1], &u16::try_from(body.len()).unwrap().to_be_bytes()[..], body].concat()
}

#[tokio::test(flavor = "multi_thread")]
async fn oversized_handshake_input_is_refused_without_waiting_for_its_end() {
    let ca = Ca::new();
    let served = Served::tcp(ca.keyring(PrincipalRole::Master)).await;
    // A ClientHello that claims 65,535 bytes, and arrives a byte at a time.
    let fragments = [record(&[1, 0, 0xff, 0xff]), record(&[0]).repeat(11_000)].concat();
    for (case, input) in [
        ("a long record", vec![0x16, 3, 1, 0xff, 0xff]),
        ("a long message", record(&[1, 0xff, 0xff, 0xff, 0])),
        ("many records", fragments),
    ] {
        let mut socket = served.tcp_stream();
        // The listener may hang up before all is written.
        drop(socket.write_all(&input));
        assert_hung_up(&socket, case);
    }
    assert_eq!(served.admitted(), 0);
    served.dial(&ca.client()).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn oversized_hello_is_refused_inside_tls() {
    let ca = Ca::new();
    let served = Served::tcp(ca.keyring(PrincipalRole::Master)).await;
    let credential = ca.issue(identity(PrincipalRole::Client));
    let mut peer = RawPeer::new(served.tcp_stream(), &credential, &credential);
    peer.send(Outgoing::new(Op::Hello).with_meta(pattern(HANDSHAKE_META_MAX as usize + 1))).unwrap();
    assert_eq!(peer.receive().unwrap().header.status, Status::TooLarge);
}

#[tokio::test]
async fn joiner_may_send_only_small_frames() {
    let ca = Ca::new();
    let served = Served::tcp(ca.keyring(PrincipalRole::Master)).await;
    let limit = HANDSHAKE_META_MAX as usize;
    for (meta, payload) in [(limit + 1, 0), (0, 1)] {
        let conn = served.dial(&ca.joiner()).await.unwrap();
        round_trip(&conn, Op::Join, limit, 0).await;
        let oversized = Outgoing::new(Op::Join).with_meta(pattern(meta)).with_payload(pattern(payload));
        assert_eq!(conn.call_frame(oversized, SOON).await.unwrap_err().status(), Status::Disconnected);
    }
    assert_eq!(served.echo.requests.lock().unwrap().len(), 2);
}

#[tokio::test]
async fn joiner_may_send_only_a_few_requests() {
    let ca = Ca::new();
    let served = Served::tcp(ca.keyring(PrincipalRole::Master)).await;
    let conn = served.dial(&ca.joiner()).await.unwrap();
    let mut replies = 0;
    while conn.call_frame(Outgoing::new(Op::Ping), SOON).await.is_ok() {
        replies += 1;
        assert!(replies < 1_000, "the connection is still open");
    }
    assert!(replies > 0);
    wait_closed(&conn).await;
}

#[tokio::test]
async fn joiner_connection_lasts_half_a_minute() {
    let ca = Ca::new();
    let served = Served::tcp(ca.keyring(PrincipalRole::Master)).await;
    let (joiner, client) =
        (served.dial(&ca.joiner()).await.unwrap(), served.dial(&ca.client()).await.unwrap());
    until("both connections", || served.admitted() == 2).await;
    let skip = async |seconds| {
        tokio::time::pause();
        tokio::time::advance(Duration::from_secs(seconds)).await;
        tokio::time::resume();
    };
    skip(15).await;
    round_trip(&joiner, Op::Join, 1, 0).await;
    skip(15).await;
    wait_closed(&joiner).await;
    round_trip(&client, Op::Lookup, 1, 0).await;
}
