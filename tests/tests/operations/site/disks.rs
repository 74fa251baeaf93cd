//! Full disks of masters, and missing disks of chunk servers.

use super::{MASTERS, Site};

/// Defines `grow_log COUNT`, which writes that many log records of 60 kB or until one is refused, and prints the error.
/// `full_masters` prints the masters that report a full disk.
const GROW_LOG: &str = r#"grow_log() { python3 -c '
import os, sys
for count in range(int(sys.argv[1])):
    os.setxattr("mnt/file", "user.filler", os.urandom(60_000))' "$1" 2>&1; }
full_masters() { { admin doctor 2>&1 || true; } | sed -n 's/.*resources of master \(m.\): its disk is full.*/\1/p'; }
"#;

#[test]
fn full_master_disks_refuse_changes_and_end_no_process() {
    let mut site = Site::empty();
    site.0.use_default_log_segments();
    MASTERS.iter().for_each(|name| site.0.disk(name, 400));
    site.create("");
    site.grow("");
    site.start_server("");
    site.mount();
    site.sh(&format!(
        r#"{GROW_LOG}echo kept > mnt/file; says 'm3: disk ' admin status; says 'low on free space' bash -c "$(declare -f admin); admin doctor || true"
        for master in m1 m2 m3; do
          fallocate -l $(($(df --output=avail -B1 $master | tail -n 1) - 2 ** 22)) $master/junk
          head -c 1G /dev/zero >> $master/junk 2>/dev/null || true
        done
        mkdir mnt/granted; touch mnt/granted/{{1..50}}; exec 3>> mnt/open
        exits 1 'No space left on device' grow_log 2000
        # The leader can fill up first, and hand over to a master with space for a few more records. That one never fills up
        # if both others are full, because it then refuses changes too.
        are_full() {{ grow_log 20 || true; [ "$(full_masters | wc -l)" -ge 2 ]; }}; eventually are_full
        is_refused() {{ exits 1 'No space left on device' mktemp -p mnt/granted; }}; eventually is_refused
        exits 1 'No space left on device' rm mnt/granted/1
        head -c 1M /dev/urandom | tee written >&3; sync mnt/open; cmp written mnt/open; test -e mnt/granted/50
        exits 1 'No space left on device' mkdir mnt/new; says kept cat mnt/file
        full=$(full_masters | tail -n 1); exits 1 "resources of master $full: its disk is full" admin doctor
        says 'dfs_master_disk_full_state 1' curl -sk -H "Authorization: Bearer $(admin page --bearer)" https://$full:9401/metrics"#
    ));
    // A restart needs no space, and the full member must not lead or hold up the others.
    site.0.stop("m3");
    site.start_master("m3", "");
    site.sh(&format!(
        r#"{GROW_LOG}eventually says '3 of 3 voters up' admin master list
        are_full() {{ [ "$(full_masters | wc -l)" -ge 2 ]; }}; eventually are_full
        full=$(full_masters | grep -x "$(leader)" || full_masters | tail -n 1)
        for master in m1 m2 m3; do [ $master = $full ] || rm $master/junk; done
        eventually mkdir mnt/new; [ "$(leader)" != $full ]; exits 1 'has a full disk' admin master hand-over $full
        grow_log 700; kill -0 $(cat m?.pid); rm $full/junk; mkdir mnt/last
        eventually says '1 failure is tolerated' admin master list; eventually admin master hand-over $full; test -d mnt/last"#
    ));
}

#[test]
fn bare_mount_point_is_never_taken_for_a_new_disk() {
    let mut site = Site::empty();
    site.create("");
    site.grow("");
    site.0.disk("cs", 300);
    site.start_server("");
    site.0.stop("cs");
    site.sh(
        r#"server() { DFS_STATE_DIR=$PWD/cs-state timeout 20 dfs-chunkserver --master m1 --admin off "$@"; }
        umount cs; exits 1 'cs/disk is not mounted' server --disk cs/disk
        mkdir cs/disk; exits 1 "mount its filesystem at $PWD/cs." server --disk cs/disk; rmdir cs/disk
        mkdir listed; echo "LABEL=a $PWD/listed ext4 nofail 0 0" > fstab; mount --bind fstab /etc/fstab
        exits 1 'its line in /etc/fstab' server --disk listed; [ -z "$(ls -A listed)" ]
        mkfs.ext4 -qF cs.img; mount -o loop cs.img cs"#,
    );
    // A replacement disk at the same place is accepted.
    site.start_server("");
}
