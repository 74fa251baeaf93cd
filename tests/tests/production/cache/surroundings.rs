//! A cache whose disk comes and goes, data sets with symbolic links, and a change by another client.

use std::fs::File;
use std::io::Write;
use std::thread;
use std::time::Duration;

use dfs_tests::real::clock;
use serde_json::Value;

use super::{
    CLUSTER, Cached, DATA, DISK, compare, make_files, master_requests, report_of, start_client, warm,
};
use crate::rig::User::Nobody;
use crate::rig::{MASTERS, Rig, TEAM, assert_contains};

/// A directory beside the users', on both mounts.
const MODEL: &str = "mnt/model";
const CACHED: &str = "cached/model";

fn one_changed_file_costs_no_request_for_each_of_its_siblings(rig: &Rig, meanwhile: impl FnOnce()) {
    rig.sh(&format!("echo new | tee expected/small/0001 >{TEAM}/small/0001"));
    // A changed directory gets no lease for 10 s.
    let withheld = thread::spawn(|| thread::sleep(Duration::from_secs(11)));
    meanwhile();
    withheld.join().unwrap();
    // Any mount gets locations with its listings for 1 s after an open.
    thread::sleep(Duration::from_secs(1));
    let requests = master_requests(rig, || _ = rig.sh_as(Nobody, &format!("cat {DATA}/small/* >/dev/null")));
    assert!(requests <= 30.0, "the pass has sent {requests} requests");
    compare(rig);
}

#[track_caller]
fn warmed(rig: &Rig, args: &str) -> [u64; 3] {
    let report: Value = serde_json::from_str(&warm(rig, &format!("--json {args}"))).unwrap();
    ["files", "fetched_bytes", "skipped"].map(|key| report[key].as_u64().unwrap_or_default())
}

fn warm_follows_links_and_names_what_it_skips(rig: &Rig) {
    // There are 2^30 ways to the last level.
    rig.sh_as(
        Nobody,
        &format!(
            "cd {MODEL}; mkdir blobs main odd broken outside foreign closed level{{0..30}}
             for name in blobs/{{a,b,unused}} level30/c odd/d; do head -c 1000 /dev/urandom >$name; done
             ln -s ../blobs/a ../blobs/b ../level0 main; ln -s a main/again; ln -s . main/loop
             for n in {{1..30}}; do for name in x y; do ln -s ../level$n level$((n - 1))/$name; done; done
             ln -s gone broken/absent; ln -s self ../blobs/a broken; ln -s /etc/passwd /usr odd; mkfifo odd/fifo
             ln -s /etc/passwd outside; ln -s $PWD/blobs/a foreign; ln -s ../private/file closed"
        ),
    );
    rig.sh(&format!("install -D -m 644 /etc/passwd {MODEL}/private/file; chmod 700 {MODEL}/private"));
    assert_eq!(warmed(rig, &format!("--wait 1m {CACHED}/main")), [3, 3000, 0]);
    warm(rig, &format!("--check {CACHED}/blobs/a {CACHED}/blobs/b {CACHED}/level30"));
    assert_eq!(warmed(rig, &format!("--wait 1m {CACHED}/odd")), [1, 1000, 3]);
    let said = warm(rig, &format!("{CACHED}/odd 2>&1"));
    for name in ["passwd", "usr", "fifo"] {
        assert_contains(&said, &format!("odd/{name}: skipped"));
    }
    for (dir, message) in [
        ("outside", "no path leads to a file"),
        ("foreign", "on another dfs mount"),
        ("closed", "Permission denied"),
        ("broken", "broken/absent: cannot follow the link"),
        ("broken --check", "2 paths failed"),
    ] {
        rig.fails(Nobody, &format!("dfs warm {CACHED}/{dir}"), message);
    }
    let list = format!(r"printf '{CACHED}/main\n{CACHED}/main\r{CACHED}/odd\r' | dfs warm --from-list -");
    rig.fails(Nobody, &list, &format!(r"'{CACHED}/main\r{CACHED}/odd': No such file"));
}

fn waiting_includes_what_the_writer_adds(rig: &Rig) {
    rig.sh_as(Nobody, &format!("mkdir {MODEL}/growing; ln -s second {MODEL}/growing/link"));
    let mut file = File::create(rig.cluster.local(MODEL).join("growing/first")).unwrap();
    file.write_all(&[1; 1000]).unwrap();
    let opens =
        || rig.samples(&MASTERS, &["dfs_master_request_seconds_count{op=\"open\""]).iter().sum::<f64>();
    let before = opens();
    let job = rig.start(Nobody, &format!("dfs warm --json --wait 1m {CACHED}/growing"));
    clock::eventually("the directory is listed, and its file opened", || opens() > before);
    rig.sh(&format!("head -c 500 /dev/urandom >{MODEL}/growing/second"));
    file.write_all(&[2; 2000]).unwrap();
    drop(file);
    let report: Value = serde_json::from_slice(&job.finish()).unwrap();
    assert!(report["files"] == 2 && report["fetched_bytes"] == 3500, "{report}");
}

#[track_caller]
fn wait_until_disk_is_missed(rig: &Rig) {
    let text = "its disk is not mounted";
    clock::retry(Duration::from_secs(20), text, || {
        let problem = report_of(rig, "cached")["problem"].to_string();
        if problem.contains(text) { Ok(()) } else { Err(problem) }
    });
}

fn cache_stays_on_the_disk_that_was_meant(cached: &mut Cached) {
    let rig = cached.rig;
    let files = |dir: &str| rig.sh(&format!("find {dir} -name '*.data' -size +0"));
    assert_ne!(files("root"), "");
    rig.sh(&format!("mount --bind scratch {DISK}"));
    clock::within(Duration::from_secs(20), "the hidden files are deleted", || files("root").is_empty());
    rig.retry(20, Nobody, &format!("dfs warm {DATA}"));
    let on_disk = files("scratch");
    assert_ne!(on_disk, "");

    rig.sh(&format!("umount --lazy {DISK}"));
    wait_until_disk_is_missed(rig);
    compare(rig);
    assert_eq!([files("root"), files("scratch")], [String::new(), on_disk]);
    rig.sh(&format!("mount --bind scratch {DISK}"));
    rig.retry(20, Nobody, &format!("dfs warm --check {DATA}"));

    // A new client knows of the disk only from fstab.
    cached.unmount();
    let disk = rig.absolute(DISK);
    rig.sh(&format!(
        "umount {DISK}; echo 'LABEL=scratch {disk} ext4 nofail' >fstab; mount --bind fstab /etc/fstab"
    ));
    cached.mount("");
    wait_until_disk_is_missed(rig);
    compare(rig);
    assert_eq!(files("root"), "");
    rig.sh(&format!("mount --bind scratch {DISK}"));
    rig.retry(20, Nobody, &format!("dfs warm --check {DATA}"));
}

#[test]
fn disk_cache_follows_links_changes_and_its_disk() {
    let rig = &Rig::up(CLUSTER);
    make_files(rig, 1, 150);
    // `client` stands for the root disk, which `root` shows without the mounts on it.
    rig.sh(&format!(
        "mkdir cached client root scratch; mount -t tmpfs none client; mount -t tmpfs none scratch; mkdir {DISK}
         mount --bind client root; install -d -o nobody {MODEL}"
    ));
    let cached = &mut Cached { rig, client: start_client(rig, "") };
    warm(rig, &format!("--wait 1m {DATA}"));
    one_changed_file_costs_no_request_for_each_of_its_siblings(rig, || {
        warm_follows_links_and_names_what_it_skips(rig);
        waiting_includes_what_the_writer_adds(rig);
    });
    cache_stays_on_the_disk_that_was_meant(cached);
}
