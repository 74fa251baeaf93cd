//! What a cluster's traffic reveals, and the master's limits on peers without a credential.

mod capture;

use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};

use bytes::Bytes;
use dfs_proto::conn::{Hello, Keyring, Role};
use dfs_proto::frame::Outgoing;
use dfs_proto::header::META_MAX;
use dfs_proto::request::Op;
use dfs_proto::security::Fingerprint;
use dfs_proto::status::Status;
use dfs_tests::cluster::{Cluster, sh};
use dfs_tests::sandbox::Sandbox;
use rustix::net::{AddressFamily, SocketFlags, SocketType};

use self::capture::{Capture, Traffic};
use crate::protocol::{LIMIT, Peer, load, wait_for};

const HOSTS: &str = "127.0.0.1 localhost";
const GROUP: [&str; 5] = ["--tcp", "--masters", "3", "--servers", "2"];
const NAME: &str = "confidential-name";
const CONTENT: &str = "confidential-content";
const FILE_BYTES: usize = 300_000;

const DATA_LINKS: [&str; 2] = ["chunkserver-chunkserver", "chunkserver-fuse"];
/// The log mirror, the clients' requests, and replication among masters.
const METADATA_LINKS: [&str; 3] = ["chunkserver-master", "fuse-master", "master-master"];

/// Writes a file and reads it from the servers, and waits until its name is in every copy of the log.
fn work(cluster: &Cluster, capture: &Capture<'_>, phase: &str) -> Traffic {
    let name = format!("{NAME}-{phase}");
    let script = format!(
        "head -c {FILE_BYTES} <(yes {CONTENT}) > {name}; sync {name}
         dd if={name} iflag=direct bs=1M status=none | grep -c {CONTENT}; ls"
    );
    sh(&cluster.mount(), &script);
    _ = cluster.dfs(&["file", "info", &cluster.path(&name).display().to_string()]);
    for log in ["master1", "master2", "master3", "cs1/disk/master-copy", "cs2/disk/master-copy"] {
        let script = format!("grep -rlsa {name} {log} || true");
        wait_for(log, || (!sh(&cluster.local("cluster"), &script).is_empty()).then_some(()));
    }
    let traffic = capture.take();
    assert!(DATA_LINKS.iter().all(|link| traffic.bytes(link) >= FILE_BYTES));
    assert!(METADATA_LINKS.iter().all(|link| traffic.bytes(link) > 0));
    traffic
}

/// The control for the next test: the capture sees every link.
#[test]
fn open_cluster_shows_names_and_contents_on_the_network() {
    let sandbox = Sandbox::enter(HOSTS);
    let capture = Capture::start(&sandbox);
    let traffic = work(&Cluster::up(&GROUP), &capture, "open");
    assert_eq!(traffic.showing(CONTENT), DATA_LINKS);
    let with_name = traffic.showing(NAME);
    assert!(METADATA_LINKS.iter().all(|link| with_name.contains(link)), "{with_name:?}");
}

#[test]
fn secure_cluster_shows_no_name_or_content_unless_its_data_path_is_plain() {
    let sandbox = Sandbox::enter(HOSTS);
    let capture = Capture::start(&sandbox);
    let cluster = Cluster::secure(&GROUP);
    let traffic = work(&cluster, &capture, "encrypted");
    assert_eq!([traffic.showing(NAME), traffic.showing(CONTENT)], [[""; 0]; 2]);

    _ = cluster.dfs(&["secure", "data-path", "authenticate-only"]);
    let traffic = work(&cluster, &capture, "plain");
    assert_eq!(traffic.showing(CONTENT), DATA_LINKS);
    // The first write to a chunk carries the file's path, as a back-reference.
    assert_eq!(traffic.showing(NAME), DATA_LINKS);
}

/// Returns the master's peak resident memory in KiB.
fn peak_kib(cluster: &Cluster) -> u64 {
    let script = "awk '/^VmHWM/ { print $2 }' /proc/$(cat master.pid)/status";
    sh(&cluster.local("cluster/run"), script).trim().parse().unwrap()
}

/// Connects from the loopback address `127.0.0.host`, and sends as much of `input` as the master takes.
fn send_from(host: u8, master: SocketAddr, input: &[u8]) -> TcpStream {
    let socket =
        rustix::net::socket_with(AddressFamily::INET, SocketType::STREAM, SocketFlags::CLOEXEC, None)
            .unwrap();
    rustix::net::bind(&socket, &SocketAddr::from((Ipv4Addr::new(127, 0, 0, host), 0))).unwrap();
    rustix::net::connect(&socket, &master).unwrap();
    let mut stream = TcpStream::from(socket);
    stream.set_read_timeout(Some(LIMIT)).unwrap();
    stream.set_write_timeout(Some(LIMIT)).unwrap();
    drop(stream.write_all(input));
    stream
}

/// Returns what the master sent before it hung up.
fn reply(mut stream: TcpStream) -> Vec<u8> {
    let mut reply = Vec::new();
    if let Err(error) = stream.read_to_end(&mut reply) {
        assert_eq!(error.kind(), std::io::ErrorKind::ConnectionReset);
    }
    reply
}

#[test]
fn input_beyond_the_limits_is_refused_in_bounded_memory() {
    let cluster = Cluster::secure(&["--servers", "1", "--replicas", "1"]);
    let (addr, before_kib) = (cluster.addr_of("master"), peak_kib(&cluster));
    let master = addr.parse().unwrap();

    // Each is a ClientHello that claims 16 MiB, with its first 1 MiB.
    let oversized =
        [&[0x16, 3, 1, 0x40, 0, 1, 0xff, 0xff, 0xff][..], &[0; (16 << 10) - 4]].concat().repeat(64);
    let streams: Vec<_> = (0..64).map(|_| send_from(2, master, &oversized)).collect();
    assert!(streams.into_iter().all(|stream| reply(stream).len() < 16), "only an alert, and no timeout");

    let joiner = Keyring::joiner(Fingerprint::of(&load(&cluster.admin_credential()).root.0)).unwrap();
    let joiner = Hello::new(Role::Tool, "joiner", None).with_keyring(&joiner);
    let largest = Outgoing::new(Op::Join).with_meta(Bytes::from(vec![0; META_MAX as usize]));
    for _ in 0..4 {
        let refused = Peer::dial(&addr, &joiner).unwrap().send(largest.clone());
        assert_eq!(refused.unwrap_err().status(), Status::Disconnected);
    }

    // An empty ClientHello gets an alert within the rate limit, and nothing beyond it.
    let empty = [0x16, 3, 1, 0, 4, 1, 0, 0, 0];
    let mut answered = 0;
    wait_for("the rate limit", || {
        let streams: Vec<_> = (0..100).map(|_| send_from(3, master, &empty)).collect();
        let alerts = streams.into_iter().map(reply).filter(|reply| !reply.is_empty()).count();
        answered += alerts;
        (alerts < 100).then_some(())
    });
    assert!(answered >= 1_000, "only {answered} handshakes of a burst were answered");
    assert!(!reply(send_from(4, master, &empty)).is_empty(), "another source is limited too");

    let grown_kib = peak_kib(&cluster) - before_kib;
    assert!(grown_kib < 8 << 10, "the master grew by {grown_kib} KiB");
    assert_eq!(sh(&cluster.mount(), "echo intact > file; sync file; cat file"), "intact\n");
}
