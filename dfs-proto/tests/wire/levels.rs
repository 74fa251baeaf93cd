//! Tests which builds talk to each other, and what the previous release is sent.

use std::sync::Arc;

use bytes::BufMut;
use dfs_proto::conn::{CallError, CallsOnly, Conn, ConnError, Hello, LEVEL, OLDEST_LEVEL, PeerAddr, Welcome};
use dfs_proto::frame::wire::WireFrame;
use dfs_proto::frame::{Decoder, Frame, Outgoing};
use dfs_proto::header::{CallId, Limits};
use dfs_proto::request::Op;
use dfs_proto::status::Status;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use crate::support::{SOON, hello, serve, welcome};

async fn connect(addr: &PeerAddr, hello: Hello) -> Result<Conn, ConnError> {
    Conn::connect(addr, hello, Arc::new(CallsOnly), SOON).await.map(|(conn, _)| conn)
}

fn assert_explains(detail: &str, theirs: &str) {
    let expected =
        format!("runs dfs {theirs}, which is too old for dfs {}; upgrade", env!("CARGO_PKG_VERSION"));
    assert!(detail.contains(&expected), "{detail}");
}

fn assert_refused(connected: Result<Conn, ConnError>, theirs: &str) {
    match connected {
        Err(ConnError::Handshake { status: Status::WrongVersion, detail, .. }) => {
            assert_explains(&detail, theirs)
        }
        other => panic!("{other:?}"),
    }
}

fn encode(out: Outgoing, call: u64) -> Vec<u8> {
    WireFrame::new(out, CallId(call), 0).unwrap().to_vec()
}

async fn exchange(stream: &mut TcpStream, bytes: &[u8]) -> Frame {
    stream.write_all(bytes).await.unwrap();
    let mut decoder = Decoder::new(Limits::NORMAL);
    loop {
        if let Some(frame) = decoder.next_frame().unwrap() {
            return frame;
        }
        decoder.space().put_u8(stream.read_u8().await.unwrap());
    }
}

/// Starts a listener that replies to HELLO with `welcome`, and to any other first frame with `refusal`.
async fn listen(welcome: Welcome, refusal: Status) -> PeerAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = PeerAddr::Tcp(listener.local_addr().unwrap());
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let header = exchange(&mut stream, b"").await.header;
            let reply = match header.op {
                Op::Hello => Outgoing::reply(&header, &welcome),
                _ => Outgoing::error(&header, refusal, ""),
            };
            stream.write_all(&encode(reply, 0)).await.unwrap();
        }
    });
    addr
}

#[tokio::test]
async fn both_ends_refuse_only_a_level_below_the_oldest() {
    let (served, version) = (serve().await, Some("0.1.0".to_owned()));
    for level in OLDEST_LEVEL - 1..=LEVEL + 1 {
        let theirs = Welcome { level: Some(level), version: version.clone(), ..welcome() };
        for connected in [
            connect(&served.addr, Hello { level: Some(level), version: version.clone(), ..hello() }).await,
            connect(&listen(theirs, Status::NoHello).await, hello()).await,
        ] {
            if level < OLDEST_LEVEL { assert_refused(connected, "0.1.0") } else { drop(connected.unwrap()) }
        }
    }
}

#[tokio::test]
async fn listener_without_a_level_must_know_the_operations_of_0_5_0() {
    let theirs = Welcome { level: None, version: None, ..welcome() };
    connect(&listen(theirs.clone(), Status::NoHello).await, hello()).await.unwrap();
    assert_refused(connect(&listen(theirs, Status::UnknownOp).await, hello()).await, "0.4.0 or earlier");
}

#[tokio::test]
async fn listener_of_0_5_0_is_known_to_lack_hashes() {
    for level in [None, Some(LEVEL)] {
        let conn =
            connect(&listen(Welcome { level, ..welcome() }, Status::NoHello).await, hello()).await.unwrap();
        let lacks = [Op::Read, Op::ReadHashes, Op::CountSnapshots]
            .map(|op| dfs_proto::previous::lacks(conn.peer(), op));
        assert_eq!(lacks, [false, level.is_none(), level.is_none()]);
    }
}

#[tokio::test]
async fn caller_without_a_level_is_judged_by_its_first_request() {
    let served = serve().await;
    let status =
        |version, record_version| json!({"status": {"version": version, "record_version": record_version}});
    for (version, op, body, refused) in [
        (Some("0.5.0"), Op::OpenSession, json!({}), None),
        (Some("0.4.0"), Op::OpenSession, json!({}), Some("0.4.0")),
        (None, Op::ResumeSession, json!({}), Some("0.4.0 or earlier")),
        (None, Op::Register, json!({"version": "0.5.0"}), None),
        (None, Op::Register, json!({"version": "0.3.0"}), Some("0.3.0")),
        (None, Op::JoinMaster, json!({"record_version": 17}), None),
        (None, Op::JoinMaster, json!({"record_version": 13}), Some("0.4.0 or earlier")),
        (None, Op::Replicate, status("0.5.0", 17), None),
        (None, Op::Replicate, status("0.4.0", 13), Some("0.4.0")),
    ] {
        let theirs = Hello { level: None, version: version.map(str::to_owned), ..hello() };
        let conn = connect(&served.addr, theirs).await.unwrap();
        let out = Outgoing::new(op).with_meta(rmp_serde::to_vec_named(&body).unwrap().into());
        let detail = match conn.call_frame(out, SOON).await {
            Err(CallError::Status(Status::WrongVersion, detail)) => Some(detail),
            _ => None,
        };
        assert_eq!(detail.is_some(), refused.is_some(), "{op:?} {body}: {detail:?}");
        detail.iter().zip(refused).for_each(|(detail, theirs)| assert_explains(detail, theirs));
    }
}

#[test]
fn handshake_has_the_fields_that_0_5_0_requires() {
    for message in [serde_json::to_value(hello()).unwrap(), serde_json::to_value(welcome()).unwrap()] {
        assert_eq!([&message["protocol"], &message["features"]], [&Value::from(1), &Value::from(15)]);
    }
}

#[tokio::test]
async fn unknown_operation_gets_an_error_and_keeps_its_connection() {
    let served = serve().await;
    let PeerAddr::Tcp(addr) = served.addr else { panic!("not TCP") };
    let mut stream = TcpStream::connect(addr).await.unwrap();
    exchange(&mut stream, &encode(Outgoing::request(&hello()).unwrap(), 0)).await;
    for payload in [0, 100, 100_000] {
        let mut unknown = encode(
            Outgoing { payload: bytes::Bytes::from(vec![7; payload]).into(), ..Outgoing::new(Op::Read) },
            5,
        );
        unknown[6..8].fill(0xff);
        let crc = dfs_proto::checksum::crc32c(&unknown[..60]);
        unknown[60..64].copy_from_slice(&crc.0.to_le_bytes());
        for (request, call, status) in
            [(unknown, 5, Status::UnknownOp), (encode(Outgoing::new(Op::Ping), 6), 6, Status::Ok)]
        {
            let reply = exchange(&mut stream, &request).await.header;
            assert_eq!((reply.call, reply.status), (CallId(call), status));
        }
    }
}
