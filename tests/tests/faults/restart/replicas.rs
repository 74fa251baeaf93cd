//! Restarts and crashes of a client beside rebooted, full and corrupt replicas. The applications are not root.

use dfs_tests::cluster::sh;
use dfs_tests::real::volume::{FsKind, Volume};
use dfs_tests::rot::{flip, packs::packed_on};

use super::*;

/// Starts an ordinary user's shell in a new directory `home`.
fn user(mount: &Installed) -> Shell {
    sh(&mount.at, "mkdir home; chown 1000:1000 home");
    let mut command = Command::new("setpriv");
    command.args(["--reuid=1000", "--regid=1000", "--clear-groups", "bash"]);
    command.current_dir(mount.path("home")).env("LC_ALL", "C");
    Shell::start(command)
}

/// Starts the chunk servers with a new boot id, so that their unsynced writes count as lost.
fn boot_servers(cluster: &Cluster) {
    let script = format!(
        "cat /proc/sys/kernel/random/uuid > boot_id
        unshare --mount --propagation slave bash -ec '
            {DETACH_MOUNTS}
            mount --bind boot_id /proc/sys/kernel/random/boot_id
            for server in {}; do {} dev start --dir cluster $server; done'",
        SERVERS.join(" "),
        binaries().join("dfs").display(),
    );
    sh(&cluster.local(""), &script);
}

#[track_caller]
fn assert_sync_fails_once(user: &mut Shell, name: &str) {
    let sync = format!("sync {name}");
    assert_eq!(user.run(&sync), Err(format!("sync: error syncing '{name}': Input/output error\n")));
    user.run(&sync).unwrap();
}

#[test]
fn fsync_reports_what_the_servers_lost_of_a_crashed_clients_writes() {
    let cluster = Cluster::production(&["--", "master", "--close-after", "1h"]);
    let mut mount = Installed::mount(&cluster, "a", "supervise,allow_other");
    let mut user = user(&mount);
    user.run("all='closed open interrupted synced intact'; echo old | tee $all; sync $all").unwrap();
    user.run("echo new | tee -a closed interrupted synced intact; sync synced").unwrap();
    mount.restart().unwrap();
    mount.crash();
    user.run("sync intact").expect("a crash alone loses nothing of a closed file");

    // With running servers, the reopen after the crash would finalize this chunk, which syncs it.
    user.run("exec 7>>open; echo new >&7").unwrap();
    SERVERS.iter().for_each(|server| _ = cluster.dev("kill", &[server]));
    mount.crash();
    user.run("ls").unwrap();
    user.run("timeout --foreground -s KILL 2 sync interrupted").unwrap_err();
    boot_servers(&cluster);
    user.run("exec 7>&-").unwrap();
    ["closed", "open"].iter().for_each(|name| assert_sync_fails_once(&mut user, name));
    user.run("sync synced intact").unwrap();
    // A restart waits for the call whose caller was killed.
    until("restart", || mount.restart().is_ok());
    mount.crash();
    assert_sync_fails_once(&mut user, "interrupted");
    user.run("sync $all").expect("each loss is reported once");
}

#[test]
fn refused_write_is_reported_after_a_restart_and_a_crash() {
    let cluster = Cluster::production(&["--servers", "1", "--replicas", "1"]);
    let at = cluster.local("small");
    let _volume = Volume::create(FsKind::Ext4, &at.with_extension("img"), 320 << 20, &at).unwrap();
    cluster.dev("stop", &["cs1"]);
    sh(&cluster.dir_of("cs1"), &format!("mv disk {0}; ln -s {0}/disk disk", at.display()));
    cluster.dev("start", &["cs1"]);
    let mut mount = Installed::mount(&cluster, "a", "supervise,allow_other");
    let mut user = user(&mount);
    user.run("echo kept > old; touch new; sync old new").unwrap();
    sh(&at, "fallocate -l 1G ballast || true");
    // The shell keeps the file open, so the error of this close is not the final report.
    let refused = user.run("exec 7>>new; head -c 100K /dev/urandom >&7").unwrap_err();
    assert!(refused.contains("No space left"), "{refused}");
    mount.restart().unwrap();
    mount.crash();
    fs::remove_file(at.join("ballast")).unwrap();
    assert_sync_fails_once(&mut user, "new");
    until("free space", || user.run("cp old copy && sync copy").is_ok());
    assert_eq!(fs::read(cluster.path("home/copy")).unwrap(), b"kept\n");
    cluster.dev("kill", &["cs1"]);
}

#[test]
fn inherited_descriptors_read_around_dead_and_corrupt_replicas() {
    let cluster = Cluster::production(&["--replicas", "3", "--", "master", "--close-after", "1"]);
    let mut mount = Installed::mount(&cluster, "a", "supervise,allow_other");
    let mut user = user(&mount);
    user.run("seq 1000 | tee a b >/dev/null; sync a b; exec 7<a 8<b").unwrap();
    cluster.wait_until_idle();
    let replicas = packed_on(&cluster, "cs1");
    assert_eq!(replicas.len(), 2);
    replicas.values().for_each(|replica| flip(&replica.data_file, replica.data_at + 7, 0).unwrap());
    cluster.dev("kill", &["cs2"]);
    mount.restart().unwrap();
    user.run("cmp - <(seq 1000) <&7").unwrap();
    mount.crash();
    user.run("cmp - <(seq 1000) <&8").unwrap();
}
