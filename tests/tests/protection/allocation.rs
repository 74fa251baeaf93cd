//! fallocate(2) holds its space against quotas.

use dfs_tests::sandbox::Sandbox;

const SCRIPT: &str = r#"
trap 'echo "line $LINENO failed: $BASH_COMMAND" >&2' ERR
trap 'set +e; umount -icfl a b; dfs dev down --dir c >/dev/null' EXIT
chmod 755 .; mkdir a b; dfs dev up --dir c --masters 3 --secure >/dev/null
export DFS_MASTER=$(dfs dev addr --dir c) DFS_CREDENTIAL=$PWD/c/admin.credential
for at in a b; do dfs-fuse --credential $DFS_CREDENTIAL $at; done
user() { setpriv --reuid 1 --regid 1 --clear-groups "$@"; }
refused() { ! user "$@" 2> err && grep -q 'quota exceeded' err; }
write() { user dd if=/dev/urandom of=$1 bs=1M count=$2 seek=${3:-0} conv=notrunc,fsync status=none; }
fill() { refused dd if=/dev/urandom of=$1 bs=1M count=200 conv=fsync status=none; }
mib() { echo $(($(stat -c %b $1) / 2048)); }
mkdir -m 777 a/q; setfacl -m d:u:2:rwx a/q; dfs trash set a/q --keep off >/dev/null; dfs quota set a/q --bytes 100M >/dev/null

user fallocate -l 70M a/q/log; user touch a/q/tail; for at in 0 4M; do user fallocate -n -o $at -l 4M a/q/tail; done
[ "$(mib b/q/log) $(mib b/q/tail) $(stat -c %s b/q/tail)" = "70 8 0" ]; [ -z "$(getfattr -m '^dfs' a/q/log)" ]
refused fallocate -l 30M b/q/other; fill b/q/other; [ $(mib b/q/other) -le 22 ]
dfs snapshot create a/q before >/dev/null; dfs master hand-over >/dev/null

# The quota is full, and either mount can still write what was allocated, but no more.
write a/q/log 10 60; write b/q/log 60; write b/q/tail 8
refused dd if=/dev/urandom of=a/q/log bs=1M count=8 seek=70 conv=notrunc,fsync status=none

user rm a/q/log a/q/tail a/q/other
user fallocate -l 90M a/q/cut; user truncate -s 10M a/q/cut; [ $(mib b/q/cut) = 10 ]
user fallocate -l 80M a/q/punched; user fallocate -p -o 1M -l 79M a/q/punched
write b/q/other 80
# A range behind a hole does not charge the hole.
user truncate -s 1T a/q/sparse; user fallocate -o 1G -l 1M a/q/sparse
# Neither a file without a name nor one without a quota gets more than there is.
refused bash -ec 'exec 3> a/q/gone; rm a/q/gone; for mib in $(seq 5 5 200); do fallocate -l ${mib}M /dev/fd/3; done'
truncate -s 1P a/huge; ! fallocate -l 1P a/huge 2> err && grep -q 'No space' err || false
dfs fsck >/dev/null
"#;

#[test]
fn allocated_space_counts_at_once_and_can_be_written_at_a_full_quota() {
    Sandbox::enter("127.0.0.1 localhost").sh(SCRIPT);
}
