//! Fallbacks and refusals on kernels that lack a feature. The running kernel's offer is reduced to that of an older one.
//! `scripts/test-kernel.sh` boots real ones.

use std::fs;
use std::process::{Command, Output};

use dfs_tests::cluster::{Cluster, SecondMount, binaries, sh};

use super::TOOLS;
use super::permissions::{CAPABILITIES_ARE_CLEARED, LATE_BITS_ARE_CLEARED};

/// The protocol version and the INIT flags of each kernel.
const LINUX_4_18: &str = "27:3fffff";
const LINUX_5_4: &str = "31:3ffffff";
const LINUX_5_10: &str = "32:3ffffff";

/// Returns the result of mounting the test's directory with this offer.
fn mount(cluster: &Cluster, name: &str, offer: &str, options: &str) -> (SecondMount, Output) {
    let at = cluster.local(name);
    fs::create_dir(&at).unwrap();
    let output = cluster.mount_command(&at, options).env("DFS_TEST_FUSE_OFFER", offer).output().unwrap();
    (SecondMount(at), output)
}

fn text(output: &Output) -> String {
    String::from_utf8_lossy(&[&output.stdout[..], &output.stderr].concat()).into_owned()
}

#[test]
fn reduced_offers_keep_the_guarantees() {
    let script = format!(
        r#"{TOOLS}{LATE_BITS_ARE_CLEARED}{CAPABILITIES_ARE_CLEARED}
        mkdir -m 2775 team; chgrp 4002 team; setfacl -m d:u:4003:rwx,u:4003:rwx team
        seq 400000 | user 4002 '' dd of=team/data bs=1M iflag=fullblock status=none; other md5sum team/data
        other user 4003 '' dd if=/dev/zero of=team/data bs=5000 seek=7 count=500 conv=notrunc status=none
        md5sum team/data; other truncate -s 5 team/data; stat -c %s team/data
        try user 4004 '' touch team/denied; other ln -s data team/link; ls team; readlink team/link
        flock team/data sh -c 'cd "$0"; flock -n team/data true || echo excluded' "$(other pwd)""#
    );
    let cluster = Cluster::shared_production();
    let run = |dir: &std::path::Path, other: &std::path::Path| {
        fs::create_dir(dir).unwrap();
        sh(dir, &format!("chmod 755 .; other() (cd {other:?} && \"$@\")\n{script}"))
    };
    let expected = run(&cluster.local("local"), &cluster.local("local"));
    assert!(expected.ends_with("excluded\n"), "{expected}");
    for (name, offer, reduced) in [
        ("4.18", LINUX_4_18, [true, true]),
        ("5.4", LINUX_5_4, [false, true]),
        ("5.10", LINUX_5_10, [false, false]),
    ] {
        let (old, output) = mount(&cluster, name, offer, "defaults");
        assert!(output.status.success(), "{output:?}");
        assert_eq!(run(&old.0.join(name), &cluster.path(name)), expected, "Linux {name}");
        let status = sh(&old.0, "getfattr --only-values -n security.dfs-client .");
        assert!(status.contains("FUSE_HANDLE_KILLPRIV_V2"), "{status}");
        assert_eq!(["FUSE_MAX_PAGES", "FUSE 7.32"].map(|it| status.contains(it)), reduced, "{status}");
    }
}

#[test]
fn mount_is_refused_without_a_feature_that_has_no_fallback() {
    let cluster = Cluster::shared_production();
    let offer = |bit: u32| format!("32:{:x}", 0x03ff_ffff & !(1 << bit));
    for (bit, flag) in [
        (1, "FUSE_POSIX_LOCKS"),
        (10, "FUSE_FLOCK_LOCKS"),
        (12, "FUSE_AUTO_INVAL_DATA"),
        (13, "FUSE_DO_READDIRPLUS"),
        (20, "FUSE_POSIX_ACL"),
    ] {
        let (refused, output) = mount(&cluster, flag, &offer(bit), "defaults");
        assert!(
            !output.status.success() && text(&output).contains(&format!("lacks {flag}, so")),
            "{output:?}"
        );
        assert_eq!(sh(&refused.0, "mountpoint -q . || echo unmounted"), "unmounted\n");
    }
    let (_mount, output) = mount(&cluster, "nolock", &offer(1), "nolock");
    assert!(output.status.success(), "{output:?}");
}

#[test]
fn servers_refuse_a_kernel_that_hides_write_errors_and_doctor_says_so() {
    let cluster = Cluster::shared_production();
    let absent = cluster.local("absent").display().to_string();
    let on_old_kernel = |program: &str, args: &str| {
        let mut command = Command::new("timeout");
        command.args(["60", "setarch", "--uname-2.6"]).arg(binaries().join(program)).args(args.split(' '));
        let output = command.env("DFS_STATE_DIR", &absent).output().unwrap();
        (output.status.code(), text(&output))
    };
    let masters = cluster.master_addrs();
    // An invalid credential ends a server that has accepted the kernel.
    let server = format!("--master {masters} --listen 127.0.0.1:0 --disk {absent} --credential /dev/null");
    for (program, args, call) in [
        ("dfs-master", &format!("run --listen 127.0.0.1:0 --data {absent}"), " fsync(2)"),
        ("dfs-chunkserver", &server, " syncfs(2)"),
    ] {
        let (code, said) = on_old_kernel(program, args);
        assert!(code == Some(2) && said.contains("Linux 2.6.") && said.contains(call), "{code:?} {said}");
    }
    let (_, said) = on_old_kernel("dfs-chunkserver", &format!("{server} --trust-syncfs"));
    assert!(said.contains("is older than 5.10") && !said.contains("syncfs(2)"), "{said}");

    let (_, report) = on_old_kernel("dfs", &format!("--master {masters} doctor --etc {absent}"));
    for end in ["is older than the tested kernels", "chunk servers refuse to start"] {
        let is_it = |line: &str| line.starts_with("warning  kernel: Linux 2.6.") && line.ends_with(end);
        assert!(report.lines().any(is_it), "{report}");
    }
}
