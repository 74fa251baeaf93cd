//! Chunk servers with several disks, which are added, filled, drained, replaced and slowed down. Server N has the disks `csN/1`,
//! `csN/2` and so on.

use std::collections::BTreeMap;
use std::fs;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use dfs_tests::real::clock;
use dfs_tests::real::daemon::Daemon;
use dfs_tests::stop::SetOnDrop;
use rustix::process::Signal;
use serde_json::Value;

use crate::devices::{Reads, Throttle, make_disk, space};
use crate::rig::User::{Nobody, Root};
use crate::rig::{Rig, TEAM, exceeds, find, list, replicas};

const DISK_READS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../scripts/disk-reads.py");

/// The chunk servers, which the test runs in place of those of `dfs dev`.
struct Servers<'a> {
    rig: &'a Rig,
    /// Comes first, because a throttled server is slow to exit.
    throttle: Throttle,
    daemons: BTreeMap<u16, Daemon>,
}

impl Servers<'_> {
    /// Moves each server's data to a disk of `mib` MiB.
    fn take_over(rig: &Rig, count: u16, mib: u32) -> Servers<'_> {
        let mut servers = Servers { rig, throttle: Throttle::new(rig), daemons: BTreeMap::new() };
        for n in 1..=count {
            rig.cluster.dev("stop", &[&format!("cs{n}")]);
            make_disk(rig, &format!("cs{n}/1"), mib);
            rig.sh(&format!("cp -a cluster/cs{n}/disk/. cs{n}/1"));
            servers.configure(n, &["1"]);
            servers.start(n);
        }
        rig.wait_until_servers_are_up();
        rig.sh("mkdir copy");
        servers
    }

    fn configure(&self, n: u16, disks: &[&str]) {
        let paths: Vec<String> =
            disks.iter().map(|disk| self.rig.absolute(&format!("cs{n}/{disk}"))).collect();
        self.rig.sh(&format!("echo 'disk = {paths:?}' >cs{n}/config.toml"));
    }

    fn start(&mut self, n: u16) {
        let dir = self.rig.absolute(&format!("cs{n}"));
        let command = format!(
            "DFS_STATE_DIR={dir} dfs-chunkserver --config {dir}/config.toml --master $DFS_MASTER --name cs{n} \
             --label host=cs{n} --listen 127.0.0.1:{} --admin off --credential {}",
            9720 + n,
            self.rig.cluster.credential_of(&format!("cs{n}")).display()
        );
        self.daemons.insert(n, self.rig.daemon(&format!("cs{n}"), &command));
    }

    fn kill(&mut self, n: u16) {
        self.daemons.remove(&n).unwrap().kill().unwrap();
    }

    /// Changes the list of disks of a running server.
    fn reload(&mut self, n: u16, disks: &[&str]) {
        self.configure(n, disks);
        self.daemons.get_mut(&n).unwrap().signal(Signal::HUP).unwrap();
    }

    /// Gives each server the last of these disks, which is new.
    fn add_disks(&mut self, disks: &[&str], mib: u32) {
        for n in 1..=3 {
            make_disk(self.rig, &format!("cs{n}/{}", disks.last().unwrap()), mib);
            self.reload(n, disks);
        }
    }

    fn throttle_first_disk(&mut self, n: u16, reads: Reads) {
        self.throttle.limit(self.rig, self.daemons[&n].pid().unwrap(), &format!("cs{n}/1"), reads);
    }
}

/// Writes the same random bytes to the user's file and to its local copy. `options` go to dd.
#[track_caller]
fn put(rig: &Rig, name: &str, mib: u32, options: &str) {
    rig.sh(&format!(
        "head -c {mib}M /dev/urandom >new; dd if=new of=copy/{name} bs=1M conv=notrunc {options}"
    ));
    rig.sh_as(Nobody, &format!("dd if=new of={TEAM}/{name} bs=1M conv=notrunc,fsync {options}"));
}

/// Compares every local copy with the servers' data.
#[track_caller]
fn compare(rig: &Rig) {
    for entry in fs::read_dir(rig.cluster.local("copy")).unwrap() {
        let name = entry.unwrap().file_name().into_string().unwrap();
        rig.sh(&format!("dd if={TEAM}/{name} iflag=direct bs=1M status=none | cmp - copy/{name}"));
    }
}

#[track_caller]
fn compare_snapshot(rig: &Rig) {
    rig.sh(&format!("cmp {TEAM}/.snapshots/before/image image.before"));
}

/// Drops the servers' chunk files from the page cache.
fn drop_chunk_pages(rig: &Rig) {
    rig.sh(&format!("find cs?/?/chunks -ignore_readdir_race -type f -exec {DISK_READS} --forget {{}} +"));
}

/// Compares `count` random blocks of a file with its local copy, past the client's cache.
#[track_caller]
fn read_blocks(rig: &Rig, name: &str, count: u32) {
    rig.sh(&format!("{DISK_READS} {TEAM}/{name} copy/{name} {count}"));
}

#[track_caller]
fn wait_for_disk(rig: &Rig, seconds: u64, disk: &str, holds: impl Fn(&Value) -> bool) {
    let (server, path) = (disk.split_once('/').unwrap().0, rig.absolute(disk));
    rig.wait_for(seconds, "server list", |report| {
        let disks = find(&report["servers"], "name", server)["disks"].as_array();
        disks.into_iter().flatten().any(|disk| disk["path"] == path && holds(disk))
    });
}

fn set_replicas(rig: &Rig, name: &str, goal: usize) {
    rig.sh(&format!("dfs goal set {TEAM}/{name} {goal}"));
    rig.wait_for_chunks(120, &format!("{TEAM}/{name}"), |chunk| replicas(chunk) == goal);
}

/// Lets another program take all that the servers' first disks have beyond their reserves. It repeats that, because a deletion
/// may free more.
fn fill_first_disks(rig: &Rig) {
    clock::retry(Duration::from_secs(60), "the disks are full", || {
        for disk in ["cs1/1", "cs2/1", "cs3/1"] {
            let [total, _, available] = space(rig, disk);
            let more = available.saturating_sub(total * 4 / 100);
            if more > 0 {
                let filler = format!("{disk}/filler");
                rig.attempt(
                    Root,
                    &format!("touch {filler}; fallocate -o $(stat -c %s {filler}) -l {more} {filler}"),
                )?;
            }
        }
        let report = rig.json("server list");
        let is_full = |server: &Value| server["disks"][0]["free_bytes"] == 0;
        if list(&report["servers"]).iter().all(is_full) { Ok(()) } else { Err(report.to_string()) }
    });
}

fn disks_are_added_beside_full_ones(servers: &mut Servers) {
    let rig = servers.rig;
    for (name, mib) in [("log", 1), ("image", 8), ("only", 8), ("coded", 8)] {
        put(rig, name, mib, "");
    }
    rig.sh("echo small >copy/notes");
    rig.sh_as(Nobody, &format!("echo small >{TEAM}/notes"));
    (1..=10).for_each(|n| put(rig, &format!("file{n}"), 6, ""));
    set_replicas(rig, "only", 1);
    rig.encode(&format!("{TEAM}/coded"), "2+1");
    rig.sh(&format!("dfs snapshot create {TEAM} before; cp copy/image image.before"));
    fill_first_disks(rig);
    servers.add_disks(&["1", "2"], 400);
    rig.wait_for_servers(30, |server| exceeds(&server["disks"][1]["free_bytes"], 0));
    put(rig, "log", 6, "oflag=append");
    put(rig, "notes", 6, "oflag=append");
    put(rig, "image", 1, "");
    put(rig, "new", 20, "");
    compare(rig);
    compare_snapshot(rig);
}

fn disks_are_balanced(servers: &mut Servers) {
    let rig = servers.rig;
    rig.sh("rm cs?/1/filler");
    (11..=20).for_each(|n| put(rig, &format!("file{n}"), 6, ""));
    servers.add_disks(&["1", "2", "3"], 300);
    let percent_used = |n: u16, disk: u16| {
        let [_, used, available] = space(rig, &format!("cs{n}/{disk}"));
        (100 * used).div_ceil(used + available)
    };
    clock::retry(Duration::from_secs(240), "each server's disks are within 10 points", || {
        let shares = [1, 2, 3].map(|n| [1, 2, 3].map(|disk| percent_used(n, disk)));
        let is_even = |disks: &[u64; 3]| disks.iter().max().unwrap() - disks.iter().min().unwrap() <= 10;
        if shares.iter().all(is_even) { Ok(()) } else { Err(shares) }
    });
    compare(rig);
}

fn drain_survives_corruption_a_crash_and_a_failover(servers: &mut Servers) {
    let rig = servers.rig;
    let disk = rig.absolute("cs1/1");
    // Balancing may move the chosen replica meanwhile.
    let corrupt = r#"replica=$(find cs1/1/chunks -type f -size +6M -size -8M | sed -n 1p)
        dd if=/dev/urandom of="$replica" bs=4k seek=100 count=1 conv=notrunc,nocreat"#;
    rig.retry(30, Root, corrupt);
    let stop = &AtomicBool::new(false);
    thread::scope(|scope| {
        let _stop = SetOnDrop(stop);
        scope.spawn(move || {
            for at in (0..7).cycle().step_by(3).take_while(|_| !stop.load(Ordering::SeqCst)) {
                put(rig, "log", 1, &format!("seek={at}"));
                thread::sleep(Duration::from_millis(100));
            }
        });
        servers.throttle_first_disk(1, Reads::Bytes(4_000_000));
        drop_chunk_pages(rig);
        rig.sh(&format!("dfs server drain cs1 --disk {disk}"));
        rig.retry(30, Root, "test -e cs1/1/draining");
        servers.kill(1);
        servers.start(1);
        rig.kill_leader();
        // The drain ends without another order.
        wait_for_disk(rig, 240, "cs1/1", |disk| disk["state"] == "drained");
        rig.prints(&format!("dfs server drain cs1 --disk {disk} --wait"), "safe to unmount");
    });
    rig.prints("dfs events", &format!("server drain cs1 (s1) --disk {disk}"));
}

fn disk_inside_another_is_refused(servers: &mut Servers) {
    let rig = servers.rig;
    rig.sh("mkdir cs1/2/inner");
    servers.reload(1, &["1", "2", "3", "2/inner"]);
    let refusal =
        format!("is inside disk {}", fs::canonicalize(rig.cluster.local("cs1/2")).unwrap().display());
    clock::within(Duration::from_secs(30), &refusal, || rig.cluster.log_of("cs1").contains(&refusal));
}

fn drained_disks_are_replaced_or_return(servers: &mut Servers) {
    let rig = servers.rig;
    rig.sh("umount cs1/1");
    make_disk(rig, "cs1/1", 300);
    servers.reload(1, &["1", "2", "3"]);
    wait_for_disk(rig, 120, "cs1/1", |disk| disk["state"] == "in-service" && exceeds(&disk["replicas"], 0));
    let disk = rig.absolute("cs2/3");
    rig.sh(&format!(
        "timeout 240 dfs server drain cs2 --disk {disk} --wait; dfs server undrain cs2 --disk {disk}"
    ));
    wait_for_disk(rig, 120, "cs2/3", |disk| exceeds(&disk["replicas"], 0));
    rig.retry(120, Root, "dfs fsck");
    compare(rig);
}

fn changed_server_has_all_data_by_itself(servers: &mut Servers) {
    let rig = servers.rig;
    set_replicas(rig, "only", 3);
    rig.wait_for(120, "status", |status| status["chunks_open"] == 0 && status["chunks_below_goal"] == 0);
    servers.kill(1);
    servers.start(1);
    rig.retry(120, Root, "dfs fsck");
    // The coded file now needs the fragment that has moved.
    servers.kill(2);
    compare(rig);
    rig.sh("rm copy/coded");
    servers.kill(3);
    compare(rig);
    compare_snapshot(rig);
}

#[test]
fn disks_are_added_balanced_drained_and_replaced() {
    let rig = &Rig::up("--servers 3 --replicas 3 --chunk-size 8M -- master --close-after 2s --gc-delay 2s");
    let servers = &mut Servers::take_over(rig, 3, 300);
    rig.fails(
        Root,
        &format!("dfs server drain cs1 --disk {}", rig.absolute("cs1/1")),
        "no other usable disk",
    );
    disks_are_added_beside_full_ones(servers);
    disks_are_balanced(servers);
    drain_survives_corruption_a_crash_and_a_failover(servers);
    disk_inside_another_is_refused(servers);
    drained_disks_are_replaced_or_return(servers);
    changed_server_has_all_data_by_itself(servers);
}

fn slow_disk_is_reported_and_avoided(servers: &mut Servers) {
    let rig = servers.rig;
    drop_chunk_pages(rig);
    // A reader keeps the throttled queue busy, so that each of the server's reads takes 300 ms or more.
    servers.throttle_first_disk(1, Reads::Requests(3));
    let dd = "dd if=$(findmnt -no SOURCE cs1/1) of=/dev/null bs=4k iflag=direct status=none";
    let reader = rig.start(Root, &servers.throttle.group.script(dd));
    rig.wait_for(120, "status", |status| status["disks_slow"] == 1);
    rig.prints("dfs status", "slow disks");
    rig.sh("dfs server list | grep -E '^cs1 .* slow: [0-9]+ ms'");

    read_blocks(rig, "coded", 300);
    read_blocks(rig, "plain", 300);
    for name in (1..=12).map(|n| format!("new{n}")) {
        put(rig, &name, 1, "");
        let holders = rig.cluster.holders(&rig.cluster.path("team").join(name));
        assert!(!holders.contains(&"cs1".to_owned()), "a new chunk is on the slow disk: {holders:?}");
    }
    drop(reader);
    servers.throttle.lift();
    rig.wait_for(120, "status", |status| status["disks_slow"] == 0);
}

fn scrub_ends_on_a_disk_that_readers_saturate(servers: &mut Servers) {
    let rig = servers.rig;
    servers.throttle_first_disk(2, Reads::Requests(60));
    let stop = AtomicBool::new(false);
    thread::scope(|scope| {
        let _stop = SetOnDrop(&stop);
        scope.spawn(|| {
            while !stop.load(Ordering::SeqCst) {
                drop_chunk_pages(rig);
                thread::sleep(Duration::from_millis(500));
            }
        });
        scope.spawn(|| {
            while !stop.load(Ordering::SeqCst) {
                read_blocks(rig, "coded", 1000);
            }
        });
        rig.sh("timeout 180 dfs scrub start cs2 --wait");
    });
    servers.throttle.lift();
}

fn repair_of_a_lost_server_shows_its_progress(servers: &mut Servers) {
    let rig = servers.rig;
    put(rig, "more", 128, "");
    (1..=3).for_each(|n| servers.throttle_first_disk(n, Reads::Bytes(2_000_000)));
    rig.wait_until_finalized(60);
    drop_chunk_pages(rig);
    servers.kill(4);
    rig.wait_for(120, "status", |status| exceeds(&status["repair"]["left_ms"], 0));
    rig.sh("dfs status | grep -E '^repair +[0-9]+ replicas left'");
    servers.throttle.lift();
}

#[test]
fn slow_disks_are_avoided_scrubbed_and_repaired_from() {
    let rig =
        &Rig::up("--servers 4 --replicas 2 --chunk-size 8M -- master --close-after 2s --repair-delay 15s");
    let servers = &mut Servers::take_over(rig, 4, 400);
    put(rig, "plain", 32, "");
    put(rig, "coded", 32, "");
    rig.encode(&format!("{TEAM}/coded"), "2+2");
    slow_disk_is_reported_and_avoided(servers);
    scrub_ends_on_a_disk_that_readers_saturate(servers);
    repair_of_a_lost_server_shows_its_progress(servers);
    compare(rig);
}
