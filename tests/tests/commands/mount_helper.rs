//! Mounting through the real mount(8): generic options, remount, namespaces, exit codes and unusual names.

use dfs_tests::sandbox::Sandbox;

const FUNCTIONS: &str = r#"
trap 'echo "line $LINENO failed: $BASH_COMMAND" >&2; grep -a "fuse[blk]*.dfs" /proc/mounts >&2' ERR
has() { findmnt -no OPTIONS -M "$PWD/m" | tr , '\n' > flags; for flag; do grep -qx $flag flags || return; done; }
lacks() { for flag; do ! has $flag || return; done; }
# fails CODE TEXT COMMAND...
fails() {
    local code=0
    "${@:3}" 2> err || code=$?
    [ $code = $1 ] && grep -qF -- "$2" err && [ $(wc -l < err) = 1 ] || { echo "$*: $code: $(cat err)" >&2; false; }
}
"#;

/// Runs a script against a cluster on the host `node`, with the mount helpers installed.
fn run(script: &str) {
    let mut sandbox = Sandbox::enter("127.0.0.1 localhost node");
    sandbox.master(1, "--admin 127.0.0.1:8001");
    sandbox.server("cs1", "--master node --listen 127.0.0.1:9720 --admin 127.0.0.1:8002");
    sandbox.sh("mkdir m sbin; chmod 755 .; for type in dfs fuse.dfs fuseblk.dfs; do ln -s $(which dfs-fuse) sbin/mount.$type; done
        mount -t tmpfs none /run; mount -t overlay none -o lowerdir=$PWD/sbin:/sbin /sbin");
    sandbox.sh(&format!("{FUNCTIONS}{script}"));
}

#[test]
fn suid_and_dev_apply_only_when_requested() {
    run(r#"euid() { setpriv --reuid 1 m/id -u; }
        mount -t dfs node m; has nosuid nodev noatime
        install -m 4755 /usr/bin/id m; mknod m/null c 1 3
        [ $(euid) = 1 ]; fails 1 denied cat m/null; umount m
        mount -t dfs -o suid,dev node m; [ $(euid) = 0 ]; cat m/null; umount m
        mount -t fuse.dfs node/ m/ -nosuid,dev --options=nosuid; has nosuid; lacks nodev; umount m
        echo "node:/ $PWD/m/ dfs suid,atime 0 0" > fstab
        mount -T fstab -a; mount -T fstab -a; has nodev relatime; lacks nosuid; umount m
        mount -T fstab m -o dev; lacks nosuid nodev; umount m
        mount -T fstab -t dfs node:/ m; has nosuid"#);
}

#[test]
fn remount_changes_flags_and_refuses_other_options() {
    run(r#"mount -t dfs node m -o dev,cache=64M,fsname=my/name; echo data > m/f
        fails 32 'open for writing' mount -o remount,ro m 3>> m/f
        mount -o remount,ro m; has ro nosuid noatime; lacks nodev; fails 1 Read-only touch m/f
        dfs-fuse --master node -o remount,sync m; has ro sync; dfs-fuse --master node -o remount,async m
        mount -o remount,rw,suid,noexec,cache=64MiB m; has rw noexec; lacks nosuid; touch m/f
        for option in soft cache=1G dirsync nolock; do fails 32 "$option cannot" mount -o remount,ro,$option m; done
        has rw
        touch -a -d @1 m/f; cat m/f; [ $(stat -c %X m/f) = 1 ]
        mount -o remount,relatime m; cat m/f; [ $(stat -c %X m/f) != 1 ]; umount m
        mount -t dfs node m -o ro,recover; fails 32 read-only mount -o remount,rw m; umount m
        echo "node $PWD/m dfs suid,soft,timeo=90s,_netdev 0 0" > fstab
        mount -T fstab m; mount -T fstab -o remount,ro m; has ro nodev; lacks nosuid
        # Without the helper.
        mount -i -o remount,rw,strictatime m; touch -a -d @1 m/f
        while cat m/f; [ $(stat -c %X m/f) = 1 ]; do sleep 0.1; done
        umount m; fails 32 'not mounted' mount -t dfs -o remount node m"#);
}

#[test]
fn remounted_flags_survive_a_client_crash() {
    run(r#"dfs-fuse --master node m -o supervise --pid-file pid; mount -o remount,ro m
        crashed=$(cat pid); kill -9 $crashed
        while [ "$(cat pid)" = $crashed ]; do sleep 0.1; done
        has ro nosuid nodev noatime; ls m"#);
}

#[test]
fn sync_and_dirsync_reach_the_disk_with_each_call() {
    run(r#"cat > syncs.py <<'PY'
import http.client, os, sys
def syncs(port, metric):
    admin = http.client.HTTPConnection("127.0.0.1", port)
    admin.request("GET", "/metrics")
    lines = admin.getresponse().read().decode().splitlines()
    return sum(float(line.split()[-1]) for line in lines if line.startswith(metric))
def check(call, counter=(8001, "dfs_master_log_sync_seconds_count")):
    before = syncs(*counter)
    for i in range(20):
        eval(call, vars(os) | globals() | {"i": i})
    after = syncs(*counter)
    assert after - before >= 19, (call, before, after)
os.mkdir("m/" + sys.argv[1])
os.chdir("m/" + sys.argv[1])
for call in ["mkdir(f'd{i}')", "rmdir(f'd{i}')", "open(f'f{i}', O_CREAT)", "link('f0', f'l{i}')",
             "rename(f'l{i}', f'r{i}')", "unlink(f'r{i}')", "symlink('x', f's{i}')", "mkfifo(f'p{i}')"]:
    check(call)
if sys.argv[1] == "sync":
    cached, direct = os.open("a", os.O_CREAT | os.O_RDWR), os.open("b", os.O_CREAT | os.O_WRONLY)
    for call in ["utime(direct, (i, i))", "setxattr('f0', f'user.{i}', b'x')", "removexattr('f0', f'user.{i}')",
                 "ftruncate(cached, i + 1)", "posix_fallocate(cached, 100, i + 1)"]:
        check(call)
    for call in ["write(cached, b'x')", "write(direct, b'x')", "copy_file_range(cached, direct, 5, 0)"]:
        check(call, (8002, "dfs_chunkserver_disk_sync_seconds_count"))
PY
        mount -t dfs node m -o dirsync; has dirsync; python3 syncs.py dirsync; umount m
        mount -t dfs node m; mount -o remount,sync m; has sync; python3 syncs.py sync"#);
}

#[test]
fn generic_options_take_effect() {
    run(r#"mount -t dfs node m -o lazytime,strictatime,acl,user_xattr,nosymfollow; has lazytime nosymfollow
        mkdir m/d; echo data > m/f; ln -s f m/link; fails 1 'symbolic links' cat m/link
        for i in 1 2 3; do
            dd bs=1 count=1 status=none > /dev/null; ls m/d; stat -c '%n %x' m/f m/d; sleep 0.02
        done < m/f > times
        [ $(sort -u times | wc -l) = 6 ]"#);
}

#[test]
fn mounts_in_another_namespace() {
    run(r#"unshare -m sh -c 'touch ready; exec sleep 100' & other=$!
        trap 'kill $other' EXIT; until [ -e ready ]; do sleep 0.1; done
        mount -N $other -t dfs -o suid node $PWD/m; touch /proc/$other/root/$PWD/m/f; [ ! -e m/f ]
        mount -N $other -o remount,ro $PWD/m; grep "$PWD/m ro,nodev" /proc/$other/mountinfo
        umount -N $other $PWD/m
        fails 32 namespace /sbin/mount.dfs node m -N /dev/null"#);
}

#[test]
fn failures_exit_with_32_only_through_the_helper() {
    run(r#"both() { fails 32 "$1" mount -t dfs "${@:2}"; fails 1 "$1" dfs-fuse --master "${@:2}"; }
        both 'does not exist' node:/none m
        both 'no such directory' node none
        both 'unknown mount option' node m -o bogus
        both 'not supported' node m -o noacl
        both 'such as 64MiB' node m -o cache=64Mb
        fails 32 'cannot reach the master' mount -t dfs node:1 m
        fails 32 'cannot resolve unknown' mount -t dfs unknown m
        fails 32 SELinux /sbin/mount.dfs node m -o 'context="no:such:label:s0:c1,c2"'
        echo 'options = ["soft", "timeo=5M"]' > fuse.toml
        fails 1 'such as 90s' dfs-fuse --master node m --config fuse.toml --print-config
        dfs-fuse --master node:9400/ m/ -o soft,timeo=1h30m,cache=1.5G,max_background=AUTO"#);
}

#[test]
fn any_path_mounts_and_is_escaped_in_messages() {
    run(r#"name=$'a:\xff\e[2J\nforged'
        fails 1 '\u{1b}[2J\nforged' dfs-fuse --master node "$name"
        mount -t dfs node m; mkdir "$name" "m/$name"; touch "m/$name/f"
        dfs-fuse --master "node:/$name" "$name" --log-file log; ls "$name/f"; umount "./$name"
        [ $(grep -ac -e $'\e' -e ^forged log) = 0 ]
        mount -t dfs node "$name" -o "subdir=$name"; mount -o remount,ro "./$name"; ls "$name/f"; umount "./$name""#);
}

#[test]
fn mount_all_can_be_repeated_and_mounts_once() {
    run(r#"once() { [ $(grep -c " $PWD/m " /proc/mounts) = 1 ]; }
        mount -t dfs node m; mkdir m/home; umount m; touch m/stray
        many=$(printf 'node:9400,%.0s' {1..30})node
        for line in 'node _netdev,nofail' 'node:/ bg' 'node,node:/home soft,timeo=30s' 'node: rw' 'node:/./home rw' \
                    'node subdir=home' 'node fsname=mine,subtype=other' "$many rw"; do
            echo "${line% *} $PWD/m dfs ${line#* } 0 0" > fstab
            mount -aT fstab; mount -aT fstab; once; umount m
        done
        # mount(8) takes a source for a path if it can.
        mkdir node; echo "node $PWD/m dfs fsname=mine 0 0" > fstab
        for i in 1 2 3 4; do mount -aT fstab & racers+=($!); done
        for racer in ${racers[@]}; do wait $racer; done
        once; fails 32 'already mounted' mount -T fstab m
        echo "node:/home $PWD/m dfs rw 0 0" > fstab; fails 32 'already mounted' mount -aT fstab"#);
}

#[test]
fn sighup_reopens_the_log_file_and_ends_nothing() {
    run(r#"touch fuse.toml
        for way in '' '--config fuse.toml' '-o nosupervise' -f; do
            rm -f log pid; dfs-fuse --master node $way --log-file log --pid-file pid m &
            until [ -s pid ] && grep -q mounted log; do sleep 0.05; done
            # The supervisor gets the signal too, and in the foreground passes it on.
            processes=$(cat pid)
            [ "$way" = '-o nosupervise' ] || processes+=" $(ps -o ppid= -p $processes)"
            [ "$way" = -f ] || wait $!
            mv log log.1; kill -HUP $([ "$way" = -f ] && echo $! || echo $processes)
            timeout 20 sh -c 'until grep -qs reopened log; do sleep 0.05; done'
            touch m/f; for process in $processes; do grep -q '^State:.[RSD]' /proc/$process/status; done
            umount m; while [ -e pid ]; do sleep 0.05; done; grep -q unmounted log
        done"#);
}

/// The setting is the machine's, so a file covers it.
#[test]
fn mount_lifts_the_kernels_default_request_timeout_and_doctor_reports_the_maximum() {
    run(r#"mount -t tmpfs none /proc/sys/fs; mkdir /proc/sys/fs/fuse
        for seconds in 0 60; do
            echo $seconds | tee /proc/sys/fs/fuse/{default,max}_request_timeout
            dfs-fuse --master node m --log-file log$seconds; umount m
            dfs --master node doctor > doctor$seconds || true
        done
        [ $(cat log0 doctor0 | grep -c request_timeout) = 0 ]; grep -q 'max_request_timeout: is 60 s' doctor60
        grep -q 'default_request_timeout with 65535 s' log60 || printf '%s\n' $(uname -r) 6.14 | sort -CV"#);
}
