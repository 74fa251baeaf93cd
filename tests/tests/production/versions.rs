//! The versions that snapshots keep of a chunk share their blocks on XFS and btrfs, wherever the cluster copies them. Each server
//! has the disks `cluster/csN/disk` and `cluster/csN/disk2`.

use std::time::Duration;

use dfs_tests::real::clock;
use serde_json::Value;

use crate::devices::space;
use crate::rig::User::{Nobody, Root};
use crate::rig::{Rig, TEAM, find, list};

const MIB: u64 = 1 << 20;
const IMAGE_MIB: u64 = 24;
const SNAPSHOTS: u64 = 8;
/// The writes of 4 KiB after each snapshot.
const WRITES: u64 = 32;
const DISKS: [&str; 2] = ["disk", "disk2"];

struct Site {
    rig: Rig,
    /// The filesystem of each server.
    filesystems: [&'static str; 4],
}

impl Site {
    fn up(filesystems: [&'static str; 4]) -> Site {
        let rig = Rig::up("--servers 4 --disks 2 --replicas 2 -- master --close-after 1s --repair-delay 3s");
        for (n, filesystem) in (1..).zip(filesystems) {
            rig.cluster.dev("stop", &[&format!("cs{n}")]);
            for disk in DISKS {
                let (at, image) = (format!("cluster/cs{n}/{disk}"), format!("cs{n}-{disk}.image"));
                rig.sh(&format!(
                    "mv {at} old; mkdir {at}; truncate -s 2G {image}; mkfs.{filesystem} -q {image}; mount -o loop {image} {at}
                     cp -a old/. {at}; rm -r old"
                ));
            }
            rig.cluster.dev("start", &[&format!("cs{n}")]);
        }
        rig.wait_until_servers_are_up();
        Site { rig, filesystems }
    }

    /// Returns the bytes that the chunk files on a server's disks occupy together, once their deletions have ended.
    fn stored(&self, server: &str) -> u64 {
        DISKS.iter().map(|disk| self.stored_on(&format!("{server}/{disk}"))).sum()
    }

    /// Returns the data bytes of a disk, without the filesystem's own and without the server's other files.
    fn stored_on(&self, disk: &str) -> u64 {
        let at = format!("cluster/{disk}");
        let number = |script: String| self.rig.sh(&script).trim().parse::<u64>().unwrap();
        let others = number(format!("sync -f {at}; du -sB1 --exclude=*.chunk {at} | cut -f1"));
        let used = match self.filesystems[usize::from(disk.as_bytes()[2] - b'1')] {
            "btrfs" => number(format!("btrfs filesystem df -b {at} | sed -n 's/^Data.*used=//p'")),
            _ => space(&self.rig, &at)[1] - self.empty_bytes(disk),
        };
        // On btrfs, the server also keeps an unnamed file.
        let unnamed = number(format!(
            "(find /proc/[0-9]*/fd -lname \"$PWD/{at}/#*\" -exec stat -Lc %s {{}} + 2>/dev/null || true) | awk '{{ n += $1 }} END {{ print n + 0 }}'"
        ));
        used.saturating_sub(others + unnamed)
    }

    /// Returns the space that an empty filesystem like the disk's uses.
    fn empty_bytes(&self, disk: &str) -> u64 {
        let filesystem = self.filesystems[usize::from(disk.as_bytes()[2] - b'1')];
        let at = format!("empty-{filesystem}");
        self.rig.sh(&format!(
            "[ -d {at} ] || {{ mkdir {at}; truncate -s 2G {at}.image; mkfs.{filesystem} -q {at}.image; mount -o loop {at}.image {at}; }}"
        ));
        space(&self.rig, &at)[1]
    }

    /// Returns the servers of the image's live chunk, the primary first.
    fn holders(&self) -> Vec<String> {
        let file = self.rig.json(&format!("file show {TEAM}/vm/image"));
        let name = |member: &Value| member["name"].as_str().unwrap().to_owned();
        list(&file["chunks"][0]["members"]).iter().map(name).collect()
    }

    /// Writes the image and its snapshots, and keeps a local copy of each.
    fn write_versions(&self) {
        let rig = &self.rig;
        rig.sh(&format!("head -c {IMAGE_MIB}M /dev/urandom >live; head -c 4K /dev/urandom >block"));
        rig.sh_as(Nobody, &format!("dd if=live of={TEAM}/vm/image bs=1M conv=fsync"));
        for snapshot in 0..SNAPSHOTS {
            rig.sh(&format!("dfs snapshot create {TEAM}/vm s{snapshot}; cp live s{snapshot}"));
            let writes = |file: &str| {
                format!(
                    "for i in $(seq {WRITES}); do
                       dd if=block of={file} bs=4k seek=$((i * 181 + {snapshot} * 17)) conv=notrunc status=none
                     done; sync {file}"
                )
            };
            rig.sh(&writes("live"));
            rig.sh_as(Nobody, &writes(&format!("{TEAM}/vm/image")));
        }
        rig.wait_until_finalized(60);
    }

    /// Compares all versions with their local copies, past the client's cache.
    fn compare(&self) {
        let same = |path: &str, copy: &str| {
            self.rig.sh(&format!("dd if={TEAM}/vm/{path} iflag=direct bs=1M status=none | cmp - {copy}"))
        };
        same("image", "live");
        (0..SNAPSHOTS).for_each(|n| _ = same(&format!(".snapshots/s{n}/image"), &format!("s{n}")));
    }

    /// Waits until a server other than `known` has every version, and returns it.
    #[track_caller]
    fn wait_for_new_holder(&self, known: &[&str]) -> String {
        let is_new = |server: &&Value| {
            let replicas: u64 =
                list(&server["disks"]).iter().map(|disk| disk["replicas"].as_u64().unwrap()).sum();
            replicas == SNAPSHOTS + 1 && !known.iter().any(|name| server["name"] == *name)
        };
        let report = self
            .rig
            .wait_for(180, "server list", |report| list(&report["servers"]).iter().any(|it| is_new(&it)));
        let name = list(&report["servers"]).iter().find(is_new).unwrap()["name"].as_str().unwrap().to_owned();
        clock::retry(Duration::from_secs(60), "the live chunk follows", || {
            let holders = self.holders();
            if holders.len() == 2 && holders.contains(&name) { Ok(()) } else { Err(format!("{holders:?}")) }
        });
        self.rig.wait_until_finalized(60);
        name
    }

    /// Waits until the server's chunk files take at most 1.2 times `before`.
    #[track_caller]
    fn assert_still_shared(&self, server: &str, before: u64) {
        clock::retry(Duration::from_secs(30), "the versions share their blocks", || {
            let stored = self.stored(server);
            let is_right = (IMAGE_MIB * MIB * 9 / 10..=before * 12 / 10).contains(&stored);
            if is_right { Ok(()) } else { Err(format!("{server} stores {stored} bytes, after {before}")) }
        });
    }

    fn disk_with_replicas(&self, server: &str) -> String {
        let report = self.rig.json("server list");
        let disks = list(&find(&report["servers"], "name", server)["disks"]);
        disks.iter().find(|disk| disk["replicas"] != 0).unwrap()["path"].as_str().unwrap().to_owned()
    }

    /// Overwrites the start of the data in each of the server's chunk files, on the device.
    fn corrupt(&self, server: &str) {
        self.rig.sh(&format!(
            "find cluster/{server}/disk*/chunks -name '*.chunk' | sort | head -n 1 |
             xargs -I % dd if=block of=% bs=4k seek=33 conv=notrunc,fsync status=none"
        ));
    }

    /// Returns the bytes that the servers have sent, whatever for.
    #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "a small count")]
    fn sent(&self, servers: &[&str]) -> u64 {
        self.rig.samples(servers, &["dfs_chunkserver_sent_bytes_total"]).iter().sum::<f64>() as u64
    }
}

/// Follows the versions through a repair, a disk's drain, a rebalancing and a server's drain. The fourth server has ext4.
fn versions_stay_shared_on(filesystem: &'static str) {
    let site = Site::up([filesystem, filesystem, filesystem, "ext4"]);
    let rig = &site.rig;
    rig.sh_as(Nobody, &format!("mkdir {TEAM}/vm"));
    rig.sh(&format!("dfs snapshot schedule {TEAM}/vm --weekly 1"));
    rig.retry(60, Root, &format!("ls {TEAM}/vm/.snapshots | grep weekly"));
    site.write_versions();
    let [first, second] = site.holders().try_into().unwrap();
    assert!(first != "cs4" && second != "cs4", "a scheduled directory prefers reflinks");
    let before = site.stored(&first);
    assert!(before <= IMAGE_MIB * MIB + 4 * SNAPSHOTS * WRITES * 4096, "{before} bytes");

    // A stripe would take more than the blocks that it frees.
    rig.sh(&format!("dfs goal set {TEAM}/vm/image 2 --cold 2+1 --cold-after 0"));
    rig.retry(
        60,
        Root,
        &format!("dfs chunk explain {TEAM}/vm/image | grep 'shares blocks with its versions'"),
    );

    // Every version has one replica left, so none waits for another.
    rig.cluster.dev("kill", &[&first]);
    let third = site.wait_for_new_holder(&[&first, &second]);
    assert_ne!(third, "cs4", "versions prefer reflinks");
    site.assert_still_shared(&third, before);
    // A stale replica would serve in place of a seed.
    rig.sh(&format!("find cluster/{first} -name '*.chunk' -delete"));
    rig.cluster.dev("start", &[&first]);

    let disk = site.disk_with_replicas(&third);
    rig.sh(&format!("timeout 120 dfs server drain {third} --disk {disk} --wait"));
    site.assert_still_shared(&third, before);

    // Another program fills a server, whose versions then move together.
    rig.sh(&format!("for disk in cluster/{second}/disk*; do fallocate -l 700M $disk/filler; done"));
    assert_eq!(site.wait_for_new_holder(&[&second, &third]), first);
    site.assert_still_shared(&first, before);
    rig.sh("rm cluster/cs?/disk*/filler");

    // Without reflinks, each version is stored in full, but only its differences are sent. A corrupt source and a failover
    // change nothing about that.
    rig.sh(&format!("timeout 120 dfs server drain {second} --wait"));
    site.corrupt(&third);
    let sent = site.sent(&[&first, &third]);
    rig.sh(&format!("dfs server drain {first}"));
    rig.kill_leader();
    assert_eq!(site.wait_for_new_holder(&[&first, &second, &third]), "cs4");
    let sent = site.sent(&[&first, &third]) - sent;
    assert!((IMAGE_MIB * MIB..=before * 3 / 2).contains(&sent), "{sent} bytes were sent for {before}");
    rig.cluster.dev("kill", &[&third]);
    site.compare();
}

#[test]
fn versions_stay_shared_on_xfs() {
    versions_stay_shared_on("xfs");
}

#[test]
fn versions_stay_shared_on_btrfs() {
    versions_stay_shared_on("btrfs");
}

#[test]
fn repair_into_little_space_copies_versions_in_turn() {
    let site = Site::up(["xfs"; 4]);
    let rig = &site.rig;
    rig.sh("dfs server drain cs3 --wait; dfs server drain cs4 --wait");
    rig.sh_as(Nobody, &format!("mkdir {TEAM}/vm"));
    site.write_versions();
    let before = site.stored("cs1");
    // Beyond its reserve, one disk keeps the space for three full versions, and the other none.
    for (disk, spare) in DISKS.into_iter().zip([3 * IMAGE_MIB * MIB, 0]) {
        let [total, _, available] = space(rig, &format!("cluster/cs3/{disk}"));
        let kept = if spare > 0 { total * 7 / 100 + spare } else { total / 25 };
        rig.sh(&format!("fallocate -l {} cluster/cs3/{disk}/filler", available - kept));
    }
    rig.wait_for(30, "server list", |report| {
        find(&report["servers"], "name", "cs3")["disks"][1]["free_bytes"] == 0
    });
    rig.sh("dfs server undrain cs3");
    rig.cluster.dev("kill", &["cs1"]);
    assert_eq!(site.wait_for_new_holder(&["cs1", "cs2"]), "cs3");
    site.assert_still_shared("cs3", before);

    // A drain into as little space is accepted too.
    rig.sh("for disk in cluster/cs4/disk*; do fallocate -l $(( $(stat -f -c '%a * %S - %b * %S * 7 / 100' $disk) - (60 << 20) )) $disk/filler; done");
    rig.wait_for(30, "server list", |report| {
        list(&find(&report["servers"], "name", "cs4")["disks"])
            .iter()
            .all(|disk| disk["free_bytes"].as_u64().unwrap() < 110 * MIB)
    });
    rig.sh("dfs server undrain cs4");
    rig.retry(30, Root, "dfs server drain cs2");
    assert_eq!(site.wait_for_new_holder(&["cs1", "cs2", "cs3"]), "cs4");
    site.assert_still_shared("cs4", before);
    rig.cluster.dev("kill", &["cs2"]);
    site.compare();
}
