//! A power cut of the whole cluster after an unmount, after `dfs sync`, half a minute after a write, and at once after one.

use dfs_tests::sandbox::Sandbox;

/// A production cluster on an ext4 image, and a user under a quota and a default ACL.
const SETUP: &str = r#"
trap 'echo "line $LINENO failed: $BASH_COMMAND" >&2' ERR
trap 'set +e; cd $top; exec 7>&-; umount -icfl main helper plain synced 2>/dev/null; dfs dev down --dir disk/c >/dev/null; umount -l disk' EXIT
top=$PWD; chmod 755 .; mkdir disk data sbin main helper plain synced
ln -s $(which dfs-fuse) sbin/umount.fuseblk.dfs
mount -t tmpfs none /run; mount -t overlay none -o lowerdir=$PWD/sbin:/sbin /sbin
truncate -s 3G image; mkfs.ext4 -q -m0 image; : > boot_id; mount --bind boot_id /proc/sys/kernel/random/boot_id
boot() {
    cat /proc/sys/kernel/random/uuid > boot_id; mount -o loop image disk
    # Only the client's sync may finalize a chunk.
    dfs dev up --dir disk/c --masters 3 --secure -- master --close-after 1h >/dev/null; sync -f disk
    export DFS_MASTER=$(dfs dev addr --dir disk/c) DFS_CREDENTIAL=$PWD/disk/c/admin.credential
    dfs-fuse --credential $DFS_CREDENTIAL main
}
not() { ! "$@"; }
user() { setpriv --reuid 1 --regid 1 --clear-groups "$@"; }
sessions() { dfs --json session list | grep -c '"session"'; }
for n in $(seq 8); do head -c $((n * n * n * 3000)) /dev/urandom > data/f$n; done; head -c 65M /dev/urandom > big
boot
mkdir -m 777 main/d; setfacl -m d:u:2:rwx main/d; dfs quota set main/d --bytes 1G >/dev/null
"#;

const SCRIPT: &str = r#"
user cp -r data main/d/aged
exec 7> main/d/open; cat data/f5 >&7; written=$SECONDS
dfs snapshot create main/d/aged early >/dev/null; user cp -r data main/d/after-snapshot
for at in helper plain synced; do dfs-fuse --credential $DFS_CREDENTIAL -o writebehind --pid-file $PWD/$at.pid $at; done
sleep $((written + 31 - SECONDS))

before=$(sessions); user cp -r data helper/d/helper; umount $PWD/helper; [ $(sessions) = $((before - 1)) ]
user cp -r data plain/d/plain; umount -i plain
for _ in $(seq 200); do [ -e plain.pid ] || break; sleep 0.05; done; [ ! -e plain.pid ]
user cp -r data synced/d/synced; user dfs sync synced
user cp data/f2 main/d/log; sync main/d/log; cat data/f1 >> main/d/log; cat data/f2 data/f1 > log
for at in sparse main/d/sparse; do dd if=data/f2 of=$at bs=1M seek=70 conv=fsync status=none; done
user cp big main/d/big; user cp -r data main/d/unsynced; sync main/d

# A process that exits closes its copy of the open file, which must not happen between the loss of the disk and that of the client.
python3 -c 'import fcntl, os, struct; fcntl.ioctl(os.open("disk", os.O_RDONLY), 0x8004587D, struct.pack("I", 2))' 7>&-
pkill -9 -f "$PWD/disk/c/"
exec 7>&- || true; umount -icfl main synced
for _ in $(seq 100); do umount disk 2>/dev/null && break; sleep 0.1; done
boot

for dir in aged after-snapshot helper plain synced; do diff -r data main/d/$dir; done; cmp data/f5 main/d/open
cmp sparse main/d/sparse
# A disk may have begun to store a large file.
cmp big main/d/big 2> err || grep -q 'Input/output error' err
for file in sparse big; do dfs damaged --acknowledge main/d/$file >/dev/null; done
for file in main/d/log main/d/unsynced/*; do
    not cat $file > /dev/null 2> err; grep -q 'Input/output error' err; not cp --reflink=never $file copy 2> /dev/null
done
not dfs damaged > report
diff <(grep '^/' report | sort) <({ echo /d/log; ls data | sed 's,^,/d/unsynced/,'; } | sort)
grep -A1 '^/d/log' report | grep -q 'bytes 24000-26999'; cmp -n 24000 log main/d/log
for _ in $(seq 50); do dfs events > events; grep -q crash-loss events && break; sleep 0.1; done; grep -q crash-loss events
dfs damaged --acknowledge main/d/log >/dev/null; dfs damaged main/d/log >/dev/null; not dfs damaged >/dev/null
# A program that recovers its own file can read all of it.
cat <> main/d/unsynced/f1 > /dev/null
dfs damaged --acknowledge >/dev/null; dfs damaged >/dev/null; cat main/d/log main/d/unsynced/* > /dev/null

# An unmount reports a loss once, and leaves the mount in place.
dfs-fuse --credential $DFS_CREDENTIAL -o supervise helper
pid=$(getfattr --only-values -n security.dfs-client helper | grep -o '"pid":[0-9]*' | cut -d: -f2)
coproc python3 -uc 'import os, sys; file = os.open("helper/d/lost", os.O_WRONLY | os.O_CREAT); os.fsync(file); os.write(file, b"buffered"); os.kill(int(sys.argv[1]), 9); print(); input()' $pid
read -r <&${COPROC[0]}
ls helper/d >/dev/null 2>&1 || ls helper/d >/dev/null
code=0; umount $PWD/helper 2> err || code=$?; [ $code = 32 ]; grep -q 'are lost' err
echo >&${COPROC[1]}; wait; umount $PWD/helper; not mountpoint -q helper
"#;

#[test]
fn synced_and_aged_files_survive_a_power_cut_and_the_others_are_named() {
    Sandbox::enter("127.0.0.1 localhost").sh(&format!("{SETUP}{SCRIPT}"));
}
