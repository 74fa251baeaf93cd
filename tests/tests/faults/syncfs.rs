//! sync(2), syncfs(2) and unmounts wait for the cluster: with SYNCFS, with the tripwire of earlier kernels, and without a block device.

use dfs_tests::sandbox::Sandbox;

/// A production cluster on an ext4 image, and a user under a quota and a default ACL.
const SETUP: &str = r#"
trap 'echo "line $LINENO failed: $BASH_COMMAND" >&2; tail -n 20 $top/log >&2' ERR
trap 'set +e; cd $top; kill -CONT $(servers); umount -icfl m bind 2>/dev/null; dfs dev down --dir disk/c >/dev/null; umount -l disk' EXIT
top=$PWD; chmod 755 .; mkdir disk data m bind
truncate -s 3G image; mkfs.ext4 -q -m0 image; : > boot_id; mount --bind boot_id /proc/sys/kernel/random/boot_id
attach() { dfs-fuse --credential $DFS_CREDENTIAL --pid-file $top/pid --log-file $top/log "$@" m; }
boot() {
    cat /proc/sys/kernel/random/uuid > boot_id; mount -o loop image disk
    # Only the client's sync may finalize a chunk.
    dfs dev up --dir disk/c --masters 3 --secure -- master --close-after 1h >/dev/null; sync -f disk
    export DFS_MASTER=$(dfs dev addr --dir disk/c) DFS_CREDENTIAL=$PWD/disk/c/admin.credential
    attach
}
cut_power() {
    python3 -c 'import fcntl, os, struct; fcntl.ioctl(os.open("disk", os.O_RDONLY), 0x8004587D, struct.pack("I", 2))'
    pkill -9 -f "$PWD/disk/c/"; umount -icfl m
    for _ in $(seq 100); do umount disk 2>/dev/null && break; sleep 0.1; done
    boot
}
not() { ! "$@"; }
user() { setpriv --reuid 1 --regid 1 --clear-groups "$@"; }
servers() { dfs dev status --json --dir disk/c | jq '.[] | select(.name | startswith("cs")).pid'; }
crash() { local old=$(cat pid); kill -9 $old; while [ "$(cat pid)" = $old ] || [ ! -s pid ]; do sleep 0.02; done; }
# Runs a command while the chunk servers are stopped for 2 s, and checks that it waits for them.
waits() {
    local stopped=$(servers); rm -f resumed; kill -STOP $stopped; (sleep 2; : > resumed; kill -CONT $stopped) &
    "$@"; [ -e resumed ]; wait
}
for n in $(seq 8); do head -c $((n * n * n * 3000)) /dev/urandom > data/f$n; done
boot
mkdir -m 777 m/d; setfacl -m d:u:2:rwx m/d; dfs quota set m/d --bytes 1G >/dev/null
"#;

const SYNCS: &str = r#"
[ "$(findmnt -no SOURCE,FSTYPE m)" = "$DFS_MASTER fuseblk.dfs" ]
user cp -r data m/d/first; waits user sync -f m
dfs-fuse --restart m; user cp -r data m/d/restarted; waits sync -f m
crash; user cp -r data m/d/crashed; mount --bind m/d bind; waits sync -f bind; umount -i bind
# The client crashes while two syncs wait. They end, and the next one works.
user cp -r data m/d/interrupted; stopped=$(servers); kill -STOP $stopped
sync -f m 2>/dev/null & sleep 0.3; sync -f m 2>/dev/null & sleep 0.3; crash; kill -CONT $stopped; wait
sync -f m 2>/dev/null || sync -f m; user cp -r data m/d/after; waits sync -f m
python3 -c 'import mmap, os
file = os.open("m/d/mapped", os.O_RDWR | os.O_CREAT); os.ftruncate(file, 4096); os.fsync(file)
stored = mmap.mmap(file, 4096); stored[:4] = b"kept"; assert os.system("sync -f m") == 0
import fcntl, struct; fcntl.ioctl(os.open("disk", os.O_RDONLY), 0x8004587D, struct.pack("I", 2)); os.system("pkill -9 -f $PWD/dis[k]/c/; umount -icfl m")'
for _ in $(seq 100); do umount disk 2>/dev/null && break; sleep 0.1; done; boot
for dir in first restarted crashed interrupted after; do diff -r data m/d/$dir; done; [ $(head -c 4 m/d/mapped) = kept ]; dfs damaged >/dev/null

# A crash loses a buffered write. The next syncfs reports that, once.
coproc python3 -uc 'import os, sys; file = os.open("m/d/lost", os.O_WRONLY | os.O_CREAT); os.fsync(file); os.write(file, b"buffered"); os.kill(int(sys.argv[1]), 9); print(); input()' $(cat pid)
read -r <&${COPROC[0]}; ls m/d >/dev/null 2>&1 || ls m/d >/dev/null
not sync -f m; sync -f m; echo >&${COPROC[1]}; wait
"#;

const UNMOUNTS: &str = r#"
round=0
for command in 'umount -i' 'umount -il' 'fusermount3 -u'; do
    user cp -r data m/d/$((++round)); waits $command m; [ ! -e pid ]; attach
done
mount --bind m bind; umount -i m; user cp -r data bind/d/4; waits umount -i bind; [ ! -e pid ]

# The client is the last process of a container that is killed, and of one that ends after its unmount.
container() { timeout 30 unshare -mpf --mount-proc --propagation private bash -ec "dfs-fuse --credential $DFS_CREDENTIAL m; $1"; }
container 'cp -r data m/d/5; sync -f m'
container 'cp -r data m/d/6; umount -i m'

# An unmount outlasts an outage of all masters.
attach; user cp -r data m/d/7; rm -f resumed
for n in 1 2 3; do dfs dev kill --dir disk/c master$n >/dev/null; done
(sleep 5; : > resumed; for n in 1 2 3; do dfs dev start --dir disk/c master$n >/dev/null & done; wait) &
umount -icl m; [ -e resumed ]; wait
attach; cut_power
for round in 1 2 3 4 5 6 7; do diff -r data m/d/$round; done; dfs damaged >/dev/null
"#;

fn run(environment: &str, script: &str) {
    Sandbox::enter("127.0.0.1 localhost").sh(&format!("{environment}{SETUP}{script}"));
}

const EARLIER_KERNEL: &str = "export DFS_TEST_NO_SYNCFS=1";

#[test]
fn syncfs_makes_data_durable_and_reports_a_loss() {
    run("", SYNCS);
}

#[test]
fn syncfs_makes_data_durable_and_reports_a_loss_on_an_earlier_kernel() {
    run(EARLIER_KERNEL, SYNCS);
}

#[test]
fn every_unmount_makes_data_durable() {
    run("", UNMOUNTS);
}

#[test]
fn every_unmount_makes_data_durable_on_an_earlier_kernel() {
    run(EARLIER_KERNEL, UNMOUNTS);
}

#[test]
fn mount_without_a_block_device_syncs_soon_after_the_last_write() {
    let script = r#"
        umount m; mount --bind /dev/null /dev/loop-control; attach; umount /dev/loop-control
        [ $(findmnt -no FSTYPE m) = fuse.dfs ]; grep -q 'cannot mount on a loop device' log
        user cp -r data m/d/copy; sleep 4; cut_power
        diff -r data m/d/copy; dfs damaged >/dev/null"#;
    run("", script);
}
