//! Behaviour of running daemons: address detection, option values, log escaping, and connection and descriptor limits.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use dfs_proto::conn::{Conn, Endpoint, Hello, Role};
use dfs_tests::admin;
use dfs_tests::cluster::refusal;
use dfs_tests::real::clock;
use dfs_tests::sandbox::Sandbox;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

const HOSTS: &str = "127.0.0.1 boss";
const IDLE_CONNECTIONS: usize = 2000;

/// Starts a master, a chunk server and a client, each with a descriptor limit of 256 (soft) and 1024 (hard).
fn limited_cluster() -> Sandbox {
    let mut sandbox = Sandbox::enter(HOSTS);
    // The wrappers replace the programs in this mount namespace only.
    sandbox.sh(r#"for name in dfs-master dfs-chunkserver dfs-fuse; do
        touch $name; mount --bind "$(command -v $name)" $name
        printf '#!/bin/sh\necho $$ > %s.pid; exec prlimit --nofile=256:1024 %s "$@"\n' $name $PWD/$name > $name.sh
        chmod +x $name.sh; mount --bind $name.sh "$(command -v $name)"
    done"#);
    sandbox.master(1, "--listen boss");
    sandbox.server("cs1", "--master boss");
    sandbox.mount("mnt", "--master boss --admin boss");
    sandbox.sh("head -c 100000 /dev/urandom > data");
    sandbox
}

fn write_files(sandbox: &Sandbox, prefix: &str, count: u32) {
    sandbox.sh(&format!(
        "for n in $(seq {count}); do dd if=data of=mnt/{prefix}$n bs=1M conv=fsync; cmp data mnt/{prefix}$n; done"
    ));
}

fn assert_no_disk_errors() {
    let metrics = admin::get("127.0.0.1:9721", "/metrics").expect("metrics").body;
    for name in ["errors_total", "failed_replicas_total", "failed_state"] {
        let line = metrics
            .lines()
            .find(|line| line.starts_with(&format!("dfs_chunkserver_disk_{name}")))
            .expect(name);
        assert_eq!(line.rsplit(' ').next().expect("a value").parse(), Ok(0.0), "{line}");
    }
}

fn connect(addr: &str, sent: &str) -> TcpStream {
    let mut stream = TcpStream::connect(addr).expect("a listener");
    // The daemon may already have evicted it.
    _ = stream.write_all(sent.as_bytes());
    stream
}

fn assert_healthy(addr: &str) {
    let began = clock::now();
    assert_eq!(admin::get(addr, "/healthz").expect("a reply").status, 200, "{addr}");
    assert!(clock::now() - began < Duration::from_secs(10), "{addr} waited for connections to expire");
}

#[test]
fn timed_daemons_serve_under_idle_connections() {
    let Rlimit { maximum, .. } = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).unwrap();
    let sandbox = limited_cluster();
    sandbox.sh("for file in dfs-*.pid; do grep -E 'open files +1024 +1024' /proc/$(cat $file)/limits; done");
    for addr in ["127.0.0.1:9401", "127.0.0.1:9721", "127.0.0.1:9731"] {
        for sent in ["", "GET /heal", "GET /healthz HTTP/1.1\r\nHost: localhost\r\n\r\n"] {
            let _idle: Vec<_> = (0..IDLE_CONNECTIONS).map(|_| connect(addr, sent)).collect();
            assert_healthy(addr);
        }
    }
    for (rpc, admin) in [("127.0.0.1:9400", "127.0.0.1:9401"), ("127.0.0.1:9720", "127.0.0.1:9721")] {
        let idle_connections: Vec<_> = (0..IDLE_CONNECTIONS).map(|_| connect(rpc, "")).collect();
        assert_healthy(admin);
        write_files(&sandbox, "a", 3);
        drop(idle_connections);

        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let (endpoint, hello) = (Endpoint::parse(rpc, 0).unwrap(), Hello::new(Role::Tool, "idle", None));
        let dial = |_| runtime.block_on(Conn::dial(&endpoint, &hello, Duration::from_secs(10))).unwrap();
        let _greeted: Vec<_> = (0..IDLE_CONNECTIONS).map(dial).collect();
        assert_healthy(admin);
        write_files(&sandbox, "b", 3);
        sandbox.sh("dfs --master boss status");
    }
    assert_no_disk_errors();
    let logs = sandbox.sh("cat master.log cs1.log");
    assert!(
        !logs.contains("Too many open files") && !logs.contains("disconnected from the master"),
        "{logs}"
    );
}

#[test]
fn idle_connections_expire() {
    let mut sandbox = Sandbox::enter(HOSTS);
    sandbox.master(1, "--listen boss");
    for mut stream in
        [connect("127.0.0.1:9400", ""), connect("127.0.0.1:9401", ""), connect("127.0.0.1:9401", "GET /")]
    {
        stream.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
        stream.read_to_end(&mut Vec::new()).unwrap();
    }
}

#[test]
fn descriptor_exhaustion_is_not_a_disk_error() {
    let sandbox = limited_cluster();
    // With no descriptor at all, the write waits until the limit is raised.
    write_files(&sandbox, "a", 1);
    sandbox.sh("pid=$(cat dfs-chunkserver.pid); prlimit --pid $pid --nofile=3:
        dd if=data of=mnt/waits bs=1M conv=fsync &
        until grep -q 'out of file descriptors' cs1.log; do sleep 0.1; done
        prlimit --pid $pid --nofile=48:; wait $!");
    // With a few, the server closes cached files.
    write_files(&sandbox, "b", 60);
    sandbox.wait_for("dfs --master boss fsck");
    assert_no_disk_errors();
}

#[test]
fn chunk_server_detects_its_address() {
    let mut sandbox = Sandbox::enter(HOSTS);
    sandbox.master(1, "--listen 0.0.0.0");
    let interfaces = "ip link add eth0 type veth peer name eth1; ip link set eth0 up; ip link set eth1 up
        ip addr add 192.0.2.1/24 dev eth0; until ip link show eth0 | grep 'state UP'; do sleep 0.1; done";
    let default_route = "ip addr add 198.51.100.1/24 dev eth1; ip route add default dev eth1";
    for (setup, options, expected) in [
        ("", "--master boss", "127.0.0.1"),
        (interfaces, "--master boss", "192.0.2.1"),
        (default_route, "--master boss/ --advertise AUTO", "198.51.100.1"),
        ("", "--master 192.0.2.1", "192.0.2.1"),
    ] {
        sandbox.sh(setup);
        sandbox.server("cs1", options);
        let servers = sandbox.sh("dfs --master boss --json server list");
        assert!(servers.contains(&format!("{expected}:9720")), "{options}: {servers}");
        sandbox.stop("cs1");
    }
}

#[test]
fn print_config_validates_values() {
    let sandbox = Sandbox::enter(HOSTS);
    let print = |line: &str| {
        format!(
            "echo '{line}' > cs.toml; dfs-chunkserver --master boss --disk d --config cs.toml --print-config"
        )
    };
    for line in [r#"capacity = "10Gbit""#, "capacity = 12.5", r#"scrub-period = "2w""#, r#"admin = "OFF""#] {
        sandbox
            .sh(&format!("{} > again.toml; dfs-chunkserver --config again.toml --print-config", print(line)));
    }
    for (line, example) in [
        (r#"capacity = "10G""#, "10Gbit"),
        ("capacity = 10Gbit", "line 1, column 12: string values must be quoted"),
        ("scrub-days = 0", "14d"),
        (r#"label = "rack""#, "rack=r1"),
        ("admin = 9721", "localhost"),
    ] {
        let message = refusal(&sandbox.try_sh(&print(line)));
        assert!(message.contains(example), "{line}: {message}");
    }
}

#[test]
fn names_cannot_add_lines_or_escape_sequences_to_a_log() {
    let sandbox = Sandbox::enter(HOSTS);
    let log = sandbox.sh(r"name=$'a\e[2J\nforged'; touch log; mkdir disk; IFS=; set -f
        dfs-chunkserver --master unix:$name --disk disk 2> log &
        until grep -q forged log; do sleep 0.1; done; kill $!; cat log");
    assert!(log.contains(r"a\u{1b}[2J\nforged") && !log.contains('\x1b'), "{log}");
}
