//! Clusters with default settings on small ext4 disks: ENOSPC, reuse of freed space, and writes close to the limit.
//! `DFS_TEST_BTRFS=1` gives them disks with btrfs and compression, so the data that fills a disk is random.

use std::time::Duration;

use dfs_tests::real::clock;
use dfs_tests::sandbox::Sandbox;

/// Starts a cluster with one replica on each of these disks, whose sizes are in MiB.
fn cluster(disks: &[u64]) -> Sandbox {
    cluster_on(
        if std::env::var_os("DFS_TEST_BTRFS").is_some() { Sandbox::btrfs_disk } else { Sandbox::disk },
        disks,
    )
}

fn cluster_on(make_disk: fn(&Sandbox, &str, u64), disks: &[u64]) -> Sandbox {
    let mut sandbox = Sandbox::enter("127.0.0.1 localhost");
    sandbox.master(disks.len().try_into().expect("few disks"), "");
    for (n, mib) in (1..).zip(disks) {
        make_disk(&sandbox, &format!("cs{n}"), *mib);
        sandbox.server(&format!("cs{n}"), "--master localhost:9400 --listen 127.0.0.1:0 --admin off");
    }
    sandbox.mount("mnt", "--master localhost:9400");
    sandbox
}

fn available_mib(sandbox: &Sandbox) -> u64 {
    sandbox.sh("df -m --output=avail mnt | tail -1").trim().parse().expect("a number")
}

fn write(name: &str, mib: u64) -> String {
    format!("dd if=/dev/urandom of=mnt/{name} bs=1M count={mib} conv=fsync status=none")
}

fn assert_enospc(sandbox: &Sandbox, script: &str) {
    let output = sandbox.try_sh(script);
    assert!(String::from_utf8_lossy(&output.stderr).contains("No space left"), "{output:?}");
}

fn assert_within<T>(seconds: u64, work: impl FnOnce() -> T) {
    let began = clock::now();
    work();
    let took = clock::now() - began;
    assert!(took < Duration::from_secs(seconds), "took {took:?}");
}

#[test]
fn timed_space_freed_by_rm_or_truncation_is_usable_at_once() {
    let sandbox = cluster(&[320, 320]);
    let empty = available_mib(&sandbox);
    sandbox.sh("echo keep > mnt/keep");
    assert_enospc(&sandbox, &write("big", 400));
    let stored: u64 = sandbox.sh("cat mnt/big | wc -c").trim().parse().unwrap();
    assert!(stored >> 20 >= empty * 7 / 10, "{stored} bytes of {empty} MiB");
    assert_within(20, || assert_enospc(&sandbox, &write("more", 40)));

    // The purge can begin at once, because the disks are still short of space.
    sandbox.sh("rm mnt/big mnt/more
        dfs trash list mnt | grep big || dfs --master localhost events --kind trash-purged | grep early");
    let freed = available_mib(&sandbox);
    assert!(freed.abs_diff(empty) < empty / 5, "{freed} MiB of {empty}");
    // Without a writer's demand, the deletion would start after 60 s.
    assert_within(45, || sandbox.sh(&format!("fallocate -l 150M mnt/next; {}", write("next", 20))));
    sandbox.sh("head -c 150M /dev/urandom > source");
    for _ in 0..4 {
        sandbox.sh("dd if=source of=mnt/next bs=1M conv=fsync status=none");
    }
    sandbox.sh("cmp mnt/next source; grep keep mnt/keep");
    sandbox.sh("export DFS_MASTER=localhost
        dfs status | grep 'purged early'; dfs events --kind trash-purged | grep .");
    sandbox.wait_for("dfs --master localhost fsck");
}

#[test]
fn space_freed_before_a_master_restart_is_counted_and_usable() {
    let mut sandbox = cluster(&[320]);
    let empty = available_mib(&sandbox);
    sandbox.sh("mkdir mnt/scratch; dfs trash set mnt/scratch --keep off");
    // The new file needs the space of both: one is in the trash, and the other awaits deletion.
    sandbox.sh(&format!("{}; {}", write("old", 100), write("scratch/old", 100)));
    sandbox.sh("rm mnt/old mnt/scratch/old; sleep 4");
    sandbox.stop("master");
    sandbox.master(1, "");
    sandbox.wait_for(&format!("[ $(df -m --output=avail mnt | tail -1) -ge {} ]", empty * 9 / 10));
    sandbox.sh("[ $(du -sm cs1 | cut -f1) -ge 200 ]");
    sandbox.sh(&write("new", 200));
}

/// Writes into preallocated blocks use no free space, so they must not be throttled as if they filled the disk.
#[test]
fn timed_close_does_not_stall_just_above_the_space_limit() {
    // Nothing is preallocated on btrfs.
    let sandbox = cluster_on(Sandbox::disk, &[400]);
    // After ten sequential 1 MiB writes, the server has preallocated the next 8 MiB of a chunk.
    // The filler then leaves 512 KiB above the 6 % at which a primary refuses writes.
    sandbox.sh("for chunk in 0 1 2 3; do
            dd if=/dev/zero of=mnt/f bs=1M seek=$((chunk * 64)) count=10 oflag=dsync conv=notrunc status=none
        done
        fallocate -l $(( $(stat -f -c '(%a - %b * 6 / 100) * %S' cs1) - 512 * 1024 )) cs1/filler
        sleep 3");
    assert_within(20, || {
        sandbox.sh("for chunk in 0 1 2 3; do
                dd if=/dev/zero of=mnt/f bs=1M seek=$((chunk * 64 + 10)) count=6 conv=notrunc status=none
            done")
    });
}

#[test]
fn first_chunk_of_a_new_file_waits_for_space_freed_on_another_mount() {
    let mut sandbox = cluster(&[320]);
    sandbox.mount("other", "--master localhost:9400");
    sandbox.sh("fallocate -l $(( $(stat -f -c '%a * %S' cs1) - (70 << 20) )) cs1/filler; sleep 3");
    for _ in 0..3 {
        sandbox.sh(&write("old", 33));
        assert_enospc(&sandbox, &write("rest", 60));
        sandbox.sh(&format!("rm other/old; {}; rm mnt/*", write("new", 18)));
    }
}

/// The space of a packed replica returns only with compaction, for which a writer must wait.
#[test]
fn space_of_deleted_small_files_is_usable_at_once() {
    let sandbox = cluster(&[320]);
    let split =
        |source: &str, dir: &str| format!("mkdir mnt/{dir}; split -b 60000 -a 4 -d {source} mnt/{dir}/");
    sandbox.sh("head -c 320M /dev/urandom > source; head -c 40M source > part");
    assert_enospc(&sandbox, &split("source", "old"));
    sandbox.sh("rm mnt/old/*[13579]");
    sandbox.sh(&split("part", "new"));
    sandbox.sh("cat mnt/new/* | cmp - part");

    // Another program takes the rest of the disk.
    sandbox.sh("cat /dev/urandom > cs1/ballast || true; dd if=/dev/urandom of=cs1/rest bs=1k || true");
    sandbox.sh("truncate -s 100 mnt/new/0001; sync mnt/new/0001; rm mnt/new/0002; rm cs1/ballast cs1/rest");
    sandbox.sh("head -c 60100 part | cmp - <(cat mnt/new/000[01])");
    sandbox.sh("cmp -n 60000 -i 0:120000000 mnt/old/2000 source");
    sandbox.wait_for("dfs --master localhost fsck");
}

#[test]
fn truncation_does_not_wait_for_space() {
    let sandbox = cluster(&[320]);
    sandbox.sh("head -c 60000 /dev/urandom > source; cp source mnt/a; cp source mnt/b; sync mnt/a mnt/b");
    // Another program takes all free space, and that of the reserve and of the unnamed file that the server keeps on btrfs.
    sandbox.sh("rm cs1/disk/packs/reserve
        find /proc/[0-9]*/fd -lname \"$PWD/cs1/disk/#*\" -exec truncate -s 0 {} + 2> /dev/null || true; sync -f cs1
        fallocate -l $(( $(stat -f -c '%a * %S' cs1) - (1 << 20) )) cs1/filler
        cat /dev/urandom > cs1/ballast || true; dd if=/dev/urandom of=cs1/rest bs=1k || true");
    sandbox.sh("timeout 30 truncate -s 59000 mnt/a mnt/b; head -c 59000 source | cmp - mnt/a");
    assert_enospc(&sandbox, "timeout 30 truncate -s 60000 mnt/a");
    assert_enospc(&sandbox, "timeout 30 dd if=source of=mnt/a oflag=append conv=notrunc,fsync");
    sandbox.sh("rm mnt/b cs1/filler");
    sandbox.wait_for("truncate -s 60000 mnt/a");
    sandbox.sh("truncate -s 59000 source; truncate -s 60000 source; cmp source mnt/a");
    sandbox.wait_for("dfs --master localhost fsck");
}

#[test]
fn copy_that_runs_out_of_space_is_a_prefix_of_its_source() {
    let sandbox = cluster(&[320, 320]);
    sandbox.sh("dfs trash set mnt --keep off; head -c 130M /dev/urandom > source; echo tail >> source");
    sandbox.sh(&write("filler", available_mib(&sandbox) - 70));
    for _ in 0..3 {
        assert_enospc(&sandbox, "cp source mnt/copy");
        sandbox.sh(
            "size=$(stat -c %s mnt/copy); [ $size -lt $(stat -c %s source) ]; cmp -n $size source mnt/copy",
        );
        sandbox.sh("size=$(stat -c %s mnt/copy); truncate -s +20M mnt/copy; cmp -n 20M -i $size:0 mnt/copy /dev/zero; rm mnt/copy");
    }
}

#[test]
fn allocated_space_is_kept_from_other_files() {
    let sandbox = cluster(&[640, 640]);
    sandbox.sh("dfs trash set mnt --keep off");
    let before = available_mib(&sandbox);
    sandbox.sh("fallocate -l 200M mnt/held");
    sandbox.wait_for(&format!("[ $(df -m --output=avail mnt | tail -1) -le {} ]", before - 195));
    assert_enospc(&sandbox, &format!("fallocate -l {}M mnt/other", before - 150));
    assert_enospc(&sandbox, &write("other", before - 100));
    assert_enospc(&sandbox, &format!("for n in $(seq 20); do {}; done", write("small$n", 20)));
    sandbox.sh("dd if=/dev/urandom of=mnt/held bs=1M count=200 conv=notrunc,fsync status=none");
}

/// On btrfs, an overwrite and a header's update need space too.
#[test]
fn replicas_survive_when_another_program_fills_btrfs() {
    let sandbox = cluster_on(Sandbox::btrfs_disk, &[200]);
    sandbox.sh("head -c 3M /dev/urandom > source; for f in a b c; do cp source mnt/$f; done; sync mnt/?
        cat /dev/urandom > cs1/ballast || true; sync -f cs1; dd if=/dev/urandom of=cs1/rest bs=4k oflag=dsync || true");
    assert_enospc(&sandbox, "timeout 60 dd if=/dev/urandom of=mnt/a bs=1M count=2 conv=notrunc,fsync");
    sandbox.sh("truncate -s 1000001 source mnt/b mnt/c; sync mnt/b mnt/c; cmp source mnt/b; cmp -n 1000001 source mnt/a; rm cs1/ballast; sync -f cs1");
    sandbox.wait_for("dd if=source of=mnt/a conv=notrunc,fsync");
    sandbox.sh("export DFS_MASTER=localhost; dfs --json status | jq -e '.replicas_failed_total == 0'; dfs server list | grep ' good '");
    sandbox.wait_for("dfs --master localhost fsck");
}

/// Fills the two of four servers that lack a chunk. The first leaves no space in `place`, and the second none at all.
fn assert_repair_shortfall(labels: [&str; 4], class: &str, place: &str) {
    let mut sandbox = Sandbox::enter("127.0.0.1 localhost");
    sandbox.master(2, "--close-after 1");
    sandbox.mount("mnt", "--master localhost:9400");
    let start = |sandbox: &mut Sandbox, n: usize| {
        let options = format!(
            "--master localhost --listen 127.0.0.1:0 --admin off --label host=h{n} --label {}",
            labels[n - 1]
        );
        sandbox.disk(&format!("cs{n}"), 320);
        sandbox.server(&format!("cs{n}"), &options);
    };
    (1..=2).for_each(|n| start(&mut sandbox, n));
    sandbox.wait_for(&format!("dfs goal set mnt 2 {class}"));
    sandbox.sh(&write("file", 40));
    (3..=4).for_each(|n| start(&mut sandbox, n));
    let expect = |place: &str| {
        sandbox.wait_for(&format!(
            "[ \"$(dfs --master localhost --json status | jq -r .disks.shortfall.place)\" = '{place}' ]"
        ))
    };
    // The free space of cs1 and cs2 is of no use for the chunk that they hold.
    for (full, place) in [("cs3", place), ("cs4", "on the other servers")] {
        sandbox.sh(&format!(
            "fallocate -l $(( $(stat -f -c '(%a - %b * 6 / 100) * %S' {full}) - (10 << 20) )) {full}/filler"
        ));
        expect(place);
    }
    // A single replica has no source for a repair.
    sandbox.sh("dfs goal set mnt/file 1");
    expect("null");
}

#[test]
fn repair_space_is_counted_by_rack() {
    assert_repair_shortfall(["rack=a", "rack=b", "rack=a", "rack=b"], "", "without two copies in one rack");
}

#[test]
fn repair_space_is_counted_by_class() {
    assert_repair_shortfall(["class=x", "class=x", "class=x", "class=y"], "--class x", "in class x");
}
