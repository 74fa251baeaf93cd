//! Large reads and writes: with many threads, over a long link and over a slow one.

use std::collections::BTreeMap;
use std::fs;
use std::io::{Read, Write};
use std::thread;
use std::time::Duration;

use dfs_tests::real::clock;
use rustix::process::Signal;

use crate::rig::User::Nobody;
use crate::rig::{MIB, Rig, TEAM, find, words};

const SERVERS: [&str; 3] = ["cs1", "cs2", "cs3"];
const WRITE: &str = "dd bs=1M iflag=fullblock status=none conv=fsync";
const OVERWRITE: &str = "dd bs=1M iflag=fullblock status=none conv=notrunc,fsync";

/// Returns random bytes, which are also in the local file `data`.
fn random(rig: &Rig, mib: usize) -> Vec<u8> {
    rig.sh(&format!("head -c {mib}M /dev/urandom >data"));
    rig.read("data")
}

/// Streams data into a file with the command `dd`, and calls `halfway` in the middle.
#[track_caller]
fn write(rig: &Rig, dd: &str, name: &str, data: &[u8], halfway: impl FnOnce()) {
    let mut writer = rig.start(Nobody, &format!("{dd} of={TEAM}/{name}"));
    let (first, second) = data.split_at(data.len() / 2);
    writer.input().write_all(first).unwrap();
    halfway();
    writer.input().write_all(second).unwrap();
    writer.finish();
}

fn drop_pages(rig: &Rig, name: &str) {
    rig.sh(&format!("dd if={TEAM}/{name} iflag=nocache count=0 status=none"));
}

/// Streams a file from the servers, calls `halfway` in the middle, and compares the bytes.
#[track_caller]
fn read(rig: &Rig, name: &str, expected: &[u8], halfway: impl FnOnce()) {
    drop_pages(rig, name);
    let mut reader = rig.start(Nobody, &format!("cat {TEAM}/{name}"));
    let mut found = vec![0; expected.len() / 2];
    reader.output().read_exact(&mut found).unwrap();
    halfway();
    found.extend(reader.finish());
    assert!(found == expected, "{name} differs");
}

fn pid_of(rig: &Rig, member: &str) -> u64 {
    find(&rig.json("dev status --dir cluster"), "name", member)["pid"].as_u64().unwrap()
}

fn thread_names(rig: &Rig, member: &str) -> Vec<String> {
    let tasks = fs::read_dir(format!("/proc/{}/task", pid_of(rig, member))).unwrap();
    // A thread may exit meanwhile.
    let names = tasks.filter_map(|task| fs::read_to_string(task.ok()?.path().join("comm")).ok());
    names.map(|name| name.trim_end().to_owned()).collect()
}

/// Returns the number of the client's connections to each port.
fn connections(rig: &Rig) -> BTreeMap<String, usize> {
    let owner = format!("pid={},", pid_of(rig, "mount"));
    let mut counts = BTreeMap::new();
    for socket in rig.sh("ss -Htnp state established").lines().filter(|line| line.contains(&owner)) {
        *counts.entry(words(socket)[3].rsplit_once(':').unwrap().1.to_owned()).or_default() += 1;
    }
    counts
}

fn most_connections(rig: &Rig) -> usize {
    connections(rig).into_values().max().unwrap_or(0)
}

/// Returns how many bytes the servers have read from their disks during `work`.
fn bytes_read(rig: &Rig, work: impl FnOnce()) -> f64 {
    let total = || rig.samples(&SERVERS, &["dfs_chunkserver_disk_read_bytes_total"]).iter().sum::<f64>();
    let before = total();
    work();
    total() - before
}

/// Returns the ID and the primary of the file's second chunk, which holds its middle.
fn middle_chunk(rig: &Rig, name: &str) -> (String, String) {
    let show = format!("file show {TEAM}/{name}");
    let file = rig.wait_for(30, &show, |file| file["chunks"][1]["members"][0]["name"].is_string());
    let chunk = &file["chunks"][1];
    [&chunk["chunk"], &chunk["members"][0]["name"]].map(|text| text.as_str().unwrap().to_owned()).into()
}

fn wait_for_replicas(rig: &Rig) {
    rig.wait_for(120, "status", |status| status["chunks_below_goal"] == 0);
}

fn streams_run_in_parallel(rig: &Rig, data: &[u8]) {
    let part = |n: usize| &data[n * 8 * MIB..][..12 * MIB];
    thread::scope(|scope| {
        for n in 1..=6 {
            scope.spawn(move || write(rig, WRITE, &format!("part{n}"), part(n), || {}));
        }
    });
    thread::scope(|scope| {
        for n in 1..=6 {
            scope.spawn(move || {
                read(rig, &format!("part{n}"), part(n), || {});
                let dd = format!("dd if={TEAM}/file bs=128k skip={} count=96 status=none", n * 64);
                assert!(rig.start(Nobody, &dd).finish() == part(n), "part {n} of the large file differs");
            });
        }
    });
}

fn samples_fetch_little_more_than_their_size(rig: &Rig, data: &[u8]) {
    const SAMPLE: usize = 128 << 10;
    drop_pages(rig, "file");
    let fetched = bytes_read(rig, || {
        for skip in (1..=20).map(|n| n * 900) {
            let dd = format!("dd if={TEAM}/file bs=8k skip={skip} count=16 status=none");
            assert!(rig.start(Nobody, &dd).finish() == data[skip << 13..][..SAMPLE], "{dd}");
        }
    });
    let factor = fetched / (20 * SAMPLE) as f64;
    assert!((1.0..4.0).contains(&factor), "samples of 128 KiB have fetched {factor} times their size");
}

/// VACUUM reads its journal and the database in order, and writes between the reads.
fn reads_between_writes_fetch_little(rig: &Rig) {
    let fill = "create table t(a); insert into t select randomblob(20000) from generate_series(1, 500)";
    rig.sh_as(Nobody, &format!("sqlite3 {TEAM}/db '{fill}'"));
    drop_pages(rig, "db");
    let vacuum = format!("timeout 200 sqlite3 {TEAM}/db vacuum 'pragma integrity_check'");
    let fetched = bytes_read(rig, || assert_eq!(rig.sh_as(Nobody, &vacuum), "ok\n"));
    assert!(fetched < (200 * MIB) as f64, "10 MB have taken {fetched} bytes of reads");
}

fn corrupt_replica_is_passed_over(rig: &Rig, name: &str, data: &[u8]) {
    let (chunk, server) = middle_chunk(rig, name);
    let replica = rig.sh(&format!("find cluster/{server}/disk/chunks -name '*{chunk}*'"));
    rig.sh(&format!("dd if=/dev/urandom of={} bs=1M seek=8 count=32 conv=notrunc,nocreat", replica.trim()));
    clock::eventually("a reader meets the corruption", || {
        read(rig, name, data, || {});
        rig.cluster.log_of("mount").contains("corrupt block; reading another replica")
    });
}

fn overwrites_survive_a_snapshot_and_a_failover(rig: &Rig, data: &[u8]) {
    let zeros = vec![0; data.len()];
    write(rig, OVERWRITE, "file", data, || _ = rig.sh(&format!("dfs snapshot create {TEAM} before")));
    write(rig, OVERWRITE, "file", &zeros, || _ = rig.kill_leader());
    read(rig, "file", &zeros, || {});
    read(rig, ".snapshots/before/file", data, || {});
}

fn stream_ends_at_its_quota(rig: &Rig, data: &[u8]) {
    rig.sh_as(Nobody, &format!("mkdir {TEAM}/small"));
    rig.sh(&format!("dfs quota set {TEAM}/small --bytes 100MiB"));
    rig.fails(Nobody, &format!("{WRITE} of={TEAM}/small/file <data"), "quota exceeded");
    let size = usize::try_from(fs::metadata(rig.cluster.path("team/small/file")).unwrap().len()).unwrap();
    assert!(size >= 90 * MIB, "the quota has refused the stream after {size} bytes");
    read(rig, "small/file", &data[..size], || {});
}

fn servers_die_during_a_write_and_a_read(rig: &Rig, data: &[u8]) {
    let kill_primary = || {
        let (_, server) = middle_chunk(rig, "written");
        rig.cluster.dev("kill", &[&server]);
        server
    };
    let mut killed = String::new();
    write(rig, WRITE, "written", data, || killed = kill_primary());
    rig.cluster.dev("start", &[&killed]);
    rig.wait_until_servers_are_up();
    wait_for_replicas(rig);
    read(rig, "written", data, || _ = kill_primary());
}

#[test]
fn streams_with_many_threads_survive_faults() {
    let rig = &Rig::up("--replicas 2 -o threads=16 -- cs --threads 16");
    let data = &random(rig, 150);
    let is_reader = |name: &&String| name.strip_prefix("fuser-").is_some_and(|n| n.parse::<u32>().is_ok());
    assert_eq!(thread_names(rig, "mount").iter().filter(is_reader).count(), 8);
    assert!(thread_names(rig, "cs1").iter().filter(|name| *name == "network").count() >= 16);

    write(rig, WRITE, "file", data, || {});
    assert!(most_connections(rig) >= 2, "the stream has used the main connection");
    streams_run_in_parallel(rig, data);
    samples_fetch_little_more_than_their_size(rig, data);
    reads_between_writes_fetch_little(rig);

    let restart_client = || _ = rig.sh(&format!("dfs-fuse --restart {}", rig.absolute("mnt")));
    write(rig, WRITE, "restarted", data, restart_client);
    read(rig, "restarted", data, restart_client);

    corrupt_replica_is_passed_over(rig, "restarted", data);
    overwrites_survive_a_snapshot_and_a_failover(rig, data);
    stream_ends_at_its_quota(rig, data);
    servers_die_during_a_write_and_a_read(rig, data);
}

#[test]
fn long_link_gets_many_connections_and_loses_no_data_with_them() {
    let rig = &Rig::up_far(20, "--replicas 2");
    let data = &random(rig, 150);
    let break_connections = || {
        clock::within(Duration::from_secs(30), "eight bulk connections", || most_connections(rig) >= 9);
        let (_, server) = middle_chunk(rig, "file");
        // Stopped processes keep their sockets, so the connections break with data in flight.
        rig.cluster.send_signal(&server, Signal::STOP);
        thread::sleep(Duration::from_millis(500));
        rig.cluster.dev("kill", &[&server]);
        rig.cluster.dev("start", &[&server]);
    };
    write(rig, WRITE, "file", data, break_connections);
    wait_for_replicas(rig);
    clock::eventually("the bulk connections are closed", || most_connections(rig) == 1);
    read(rig, "file", data, break_connections);

    read(rig, "file", data, || {});
    assert!(most_connections(rig) >= 2, "the read has used no bulk connection");
    let ports = SERVERS.map(|server| rig.port_of(server));
    rig.revoke_client();
    clock::within(Duration::from_secs(8), "the servers close a revoked client's connections", || {
        connections(rig).keys().all(|port| !ports.contains(port))
    });
}

#[track_caller]
fn assert_link_has_carried(rig: &Rig, mib: usize) {
    /// For headers and retransmissions.
    const ALLOWANCE: usize = 600 << 10;
    // A repeated request would still be on its way.
    thread::sleep(Duration::from_secs(4));
    let class = rig.sh("tc -s class show dev lo");
    let bytes: usize = words(class.split_once("Sent").unwrap().1)[0].parse().unwrap();
    assert!(bytes > mib * MIB && bytes < mib * MIB + ALLOWANCE, "{bytes} bytes for {mib} MiB");
}

#[test]
fn request_that_outlasts_its_timeout_on_a_slow_link_is_sent_once() {
    let rig = &Rig::up("--servers 2 --replicas 2");
    let data = random(rig, 1);
    // A MiB takes 9 s, which also outlasts the server's lease. The leases and the masters' traffic are not limited.
    rig.sh("ip link set lo mtu 1500 gso_max_size 1500
        tc qdisc add dev lo root handle 1: htb
        tc class add dev lo parent 1: classid 1:1 htb rate 1mbit quantum 1514
        tc qdisc add dev lo parent 1:1 pfifo limit 30");
    for port in ["cs1", "cs2"].map(|server| rig.port_of(server)) {
        for end in ["sport", "dport"] {
            rig.sh(&format!(
                "tc filter add dev lo parent 1: protocol ip u32 match ip {end} {port} 0xffff flowid 1:1"
            ));
        }
    }
    write(rig, WRITE, "file", &data, || {});
    assert_link_has_carried(rig, 2);

    // The read would also be sent to a second replica.
    rig.cluster.dev("stop", &["cs2"]);
    drop_pages(rig, "file");
    // A small file that is open only for reading would be read again, because it relies on its directory's lease for 2 s only.
    let reader = rig.start(Nobody, &format!("timeout 120 dd bs=1M status=none 0<>{TEAM}/file"));
    assert!(reader.finish() == data, "the file differs");
    assert_link_has_carried(rig, 3);
}
