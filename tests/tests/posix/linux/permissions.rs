//! Rights that come from capabilities, user namespaces and groups.

use std::fs;
use std::process::Command;
use std::time::Duration;

use dfs_tests::cluster::{Cluster, SecondMount, binaries, sh};
use dfs_tests::real::clock;

use super::{TOOLS, same_as_local};

/// `attempts PREFIX...` tries every kind of restricted call on files of user 4001.
const ATTEMPTS: &str = r#"
attempts() {
    rm -rf w; mkdir w; cd w
    mkdir -m 700 private; mkdir -m 1777 sticky sticky/dir; mkdir -m 2777 setgid
    echo data | tee private/f f g sticky/a sticky/b s1 s2 s3 >/dev/null
    chown -R 4001:4001 .; chmod 600 f; chmod 6777 s1 s2 s3; setfattr -n trusted.t -v 1 g
    for call in 'cat f' 'cat private/f' 'ls private' 'touch private/new' 'mkdir private/dir' 'ln -s x private/link' \
        'mv private/f private/moved' 'truncate -s 1 f' 'setfattr -n user.a -v 1 f' 'getfattr -m - g' \
        'setfattr -n trusted.a -v 1 g' 'touch -d @5 g' 'chmod 2640 g' 'setfacl -m u:4003:r setgid' 'chown 4003 f' \
        'rm -f sticky/a' 'mv sticky/b sticky/c' 'rmdir sticky/dir' 'mknod sticky/null c 1 3' 'mknod sticky/white c 0 0' \
        'truncate -s 1 s1' 'fallocate -l 9 s2' 'dd if=/dev/zero of=s3 count=1 conv=notrunc status=none'
    do try "$@" $call; done
    find . -printf "$*: %p %M %U:%G\n" | sort; cd ..
}
"#;

#[test]
fn each_capability_grants_what_it_grants_locally() {
    let script = "
        for caps in '' +dac_read_search +dac_override +fowner +fowner,+fsetid +chown +mknod +sys_admin; do
            attempts user 4002 \"$caps\"
        done
        attempts user 0 ''; attempts user 0 +fowner; attempts user 4001 +chown";
    let output = same_as_local(&Cluster::shared_production(), &format!("{ATTEMPTS}{script}"));
    assert!(output.contains("+dac_read_search cat f: ok data"), "{output}");
    assert!(output.contains("+chown cat f: failed: Permission denied"), "{output}");
}

#[test]
fn root_of_a_user_namespace_controls_only_mapped_ids() {
    let script = r#"
        for count in 1 10; do
            unshare -U sleep 300 >/dev/null 2>&1 & holder=$!; trap 'kill $(jobs -p)' EXIT
            while [ /proc/$holder/ns/user -ef /proc/self/ns/user ]; do sleep 0.05; done
            for map in uid_map gid_map; do echo "0 4000 $count" >/proc/$holder/$map; done
            inside() { nsenter -U -t $holder "${@:2}"; }
            attempts inside $count
            try inside $count chown 3:3 w/f
        done"#;
    let output = same_as_local(&Cluster::shared_production(), &format!("{ATTEMPTS}{script}"));
    assert!(
        output.contains("inside 10 chown 3:3 w/f: ok") && output.contains("inside 1 cat f: failed"),
        "{output}"
    );
}

/// Prints nothing if each change clears a file's capabilities.
pub(super) const CAPABILITIES_ARE_CLEARED: &str = r#"
    for owner in 0 4002; do
        for change in 'echo 1<>f' 'echo >>f' ': >f' 'truncate -s 2 f' 'fallocate -l 9000 f' 'fallocate -p -l 1 f'; do
            rm -f f; echo data >f; chown $owner f; chmod 666 f; setcap cap_kill+ep f
            user 4002 '' sh -c "$change"; other getcap f
        done
    done
"#;

/// Changes a file through a descriptor, after another mount has set its setuid and setgid bits or before it was opened.
/// Root without CAP_FSETID loses the bits, and a user with it keeps them.
pub(super) const LATE_BITS_ARE_CLEARED: &str = r#"
    for who in '4002' '4002 +fsetid' '0' '0 +fsetid'; do
        for change in 'syswrite(STDOUT, "x")' 'truncate(STDOUT, 2)'; do
            for early in 666 6777; do
                read -r uid caps <<<"$who"; rm -f f; echo data >f; chmod $early f
                exec 3<>f; other chmod 6777 f
                user $uid "$caps" perl -e "$change or die" >&3; exec 3>&-
                echo "$who $change $early: $(other stat -c %a f)"
            done
        done
    done
"#;

#[test]
fn any_writer_clears_file_capabilities() {
    assert_eq!(same_as_local(&Cluster::shared(), CAPABILITIES_ARE_CLEARED), "");
}

#[test]
fn any_writer_clears_setuid_bits_that_another_mount_has_set() {
    let output = same_as_local(&Cluster::shared(), LATE_BITS_ARE_CLEARED);
    assert_eq!([": 777", ": 6777"].map(|mode| output.matches(mode).count()), [8, 8], "{output}");
}

#[test]
fn former_owner_loses_its_rights_when_another_mount_changes_the_owner() {
    // Bare system calls: a stat would refresh the owner that the kernel has cached.
    let script = r#"
        mkdir -m 1777 sticky
        for call in 'chmod(f, 0o4777)' 'chown(f, -1, 4002)' 'utime(f, (1, 1))' 'unlink(f)' 'rename(f, f + "2")'; do
            rm -f sticky/f; user 4002 '' touch sticky/f; stat sticky/f >/dev/null; other chown 0:0 sticky/f
            try user 4002 '' python3 -Sc "import os; f = 'sticky/f'; os.$call"
        done"#;
    assert_eq!(same_as_local(&Cluster::shared(), script).matches(": failed").count(), 5);
}

#[test]
fn groups_and_capabilities_count_when_the_daemon_is_in_another_pid_namespace() {
    let cluster = Cluster::up(&[]);
    sh(
        &cluster.mount(),
        "mkdir -m 770 team; echo data >team/f; chmod 660 team/f; chgrp -R 5001 team; touch g",
    );
    let mount = SecondMount(cluster.local("namespaced"));
    fs::create_dir(&mount.0).unwrap();
    let mut daemon = Command::new("unshare")
        .args(["--pid", "--fork", "--kill-child"])
        .arg(binaries().join("dfs-fuse"))
        .args(["-f", "--master", cluster.dev("addr", &[]).trim()])
        .arg(&mount.0)
        .spawn()
        .unwrap();
    clock::poll(Duration::from_secs(60), || Ok(mount.0.join("team").exists().then_some(())))
        .unwrap()
        .unwrap();
    let script = "
        setpriv --reuid 4002 --regid 4002 --groups 5001 sh -ec 'cd team; cat f; touch new; chgrp 5001 new; chmod 2750 new'
        user 4002 +fowner chmod 600 g
        stat -c '%a %u:%g' team/new g; try user 4002 '' cat team/f";
    let output = sh(&mount.0, &format!("{TOOLS}{script}"));
    drop(mount);
    daemon.wait().unwrap();
    assert_eq!(output, "data\n2750 4002:5001\n600 0:0\nuser 4002  cat team/f: failed: Permission denied\n");
}
