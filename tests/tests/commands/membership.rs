//! Joining and removing masters with the manual's commands and default ports, and finding a group by name or locally.

use std::collections::BTreeMap;
use std::net::UdpSocket;
use std::path::PathBuf;

use dfs_tests::cluster::{binaries, refusal};
use dfs_tests::real::daemon::{Daemon, Host};
use dfs_tests::sandbox::Sandbox;
use rustix::process::Signal;

/// Master N listens on the host `mN`. The name `masters` has the addresses of the first three.
const HOSTS: &str = "127.0.0.1 localhost\n127.0.0.11 m1\n127.0.0.12 m2\n127.0.0.13 m3\n127.0.0.14 m4\n127.0.0.15 m5\n\
    127.0.0.11 masters\n127.0.0.12 masters\n127.0.0.13 masters";

/// A cluster that starts with the master `m1`, a chunk server and a mount. The last two are given only `m1`.
struct Site {
    masters: BTreeMap<String, Daemon>,
    dir: PathBuf,
    sandbox: Sandbox,
}

impl Site {
    fn new() -> Site {
        let sandbox = Sandbox::enter(HOSTS);
        sandbox.sh("umount --all --lazy --no-canonicalize --types fuseblk.dfs,fuse.dfs || true; dfs-master init --open --data m1 --replicas 1");
        let mut site = Site { masters: BTreeMap::new(), dir: sandbox.sh("pwd").trim().into(), sandbox };
        site.run("m1");
        site.sandbox.server("cs1", "--master m1 --listen localhost");
        site.sandbox.mount("mnt", "--master m1");
        site
    }

    fn run(&mut self, name: &str) {
        self.spawn(name);
        self.sandbox.wait_for(&format!("dfs --master {name} master list"));
    }

    fn spawn(&mut self, name: &str) {
        let data = self.dir.join(name).display().to_string();
        let args =
            ["run", "--data", &data, "--listen", name, "--name", name, "--admin", name].map(str::to_owned);
        let mut daemon = Daemon::new(name, self.dir.join(format!("{name}.log")));
        daemon.spawn(&Host::default(), &binaries().join("dfs-master"), &args).expect("dfs-master runs");
        self.masters.insert(name.to_owned(), daemon);
    }

    fn join(&mut self, name: &str, through: &str) {
        self.sandbox.sh(&format!(
            "dfs-master join --data {name} --master {through} --advertise {name} --name {name}"
        ));
        self.run(name);
    }

    /// Removes a running master, which must then exit.
    fn remove(&mut self, name: &str) -> String {
        let printed = self.sandbox.sh(&format!("dfs --master {name} master remove {name}"));
        self.daemon(name).wait_gone().expect("a removed master exits");
        printed
    }

    fn daemon(&mut self, name: &str) -> &mut Daemon {
        self.masters.get_mut(name).expect("a master that was started")
    }

    fn wait_for_list(&self, through: &str, pattern: &str) {
        self.sandbox
            .wait_for(&format!("dfs --master {through} master list | tee /dev/stderr | grep -E '{pattern}'"));
    }

    fn assert_fails(&self, command: &str, reason: &str) {
        let output = self.sandbox.try_sh(command);
        let message = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && message.contains(reason), "{command}: {output:?}");
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.masters.iter().for_each(|(name, daemon)| eprintln!("== {name}\n{}", daemon.log_tail(30)));
        }
    }
}

#[test]
fn cluster_in_use_grows_to_five_masters_and_shrinks_to_one() {
    let mut site = Site::new();
    // The writer keeps one descriptor and its lock through all changes.
    site.sandbox.sh("(exec 3>> mnt/count; flock 3; n=0
         while [ ! -e stop ]; do n=$((n + 1)); echo $n >&3; echo $n > mnt/new; mv mnt/new mnt/last; sleep 0.05; done
         sync mnt/count; echo $n > done) > writer.log 2>&1 &");
    site.wait_for_list("m1", "1 of 1 voters up");
    site.assert_fails("dfs --master m1 master remove 1", "it is the only voter");
    site.assert_fails("dfs --master m1 master hand-over", "cannot hand over");

    site.join("m2", "m1");
    site.wait_for_list("m2", "m2 .* learner +up");
    site.assert_fails("dfs --master m1 master hand-over m2", "cannot hand over");
    site.assert_fails("dfs-master join --data other --master m1 --advertise m2", "remove it first");
    site.join("m3", "m2");
    site.wait_for_list("m3", "3 of 3 voters up; 1 failure");
    site.join("m4", "masters");
    site.join("m5", "unknown,m4");
    site.wait_for_list("m5", "5 of 5 voters up; 2 failures");

    site.sandbox.sh("dfs --master m1 master hand-over m1");
    let printed = site.remove("m1");
    assert!(printed.contains("is now the leader") && printed.contains("4 of 4 voters up"), "{printed}");
    assert!(site.remove("m2").contains("3 of 3 voters up"));
    assert!(site.remove("m3").contains("2 of 2 voters up"));
    assert!(site.remove("m4").contains("1 of 1 voters up"));

    site.sandbox.sh("touch stop");
    site.sandbox.wait_for("cat writer.log; test -s done");
    site.sandbox.sh("test ! -s writer.log; seq $(cat done) | cmp - mnt/count; cmp done mnt/last");
    site.sandbox.wait_for("dfs --master m5 fsck");
}

#[test]
fn removed_master_rejoins_under_a_new_id() {
    let mut site = Site::new();
    site.join("m2", "m1");
    site.join("m3", "m1");
    site.wait_for_list("m1", "3 of 3 voters up");
    // A spare learner replaces the next voter that is removed.
    site.join("m4", "m1");
    site.wait_for_list("m1", "m4 .* learner +up");
    site.remove("m3");
    site.wait_for_list("m1", "m4 .* follower +up");

    site.assert_fails("dfs-master run --data m3 --listen m3 --admin off", "removed");
    site.assert_fails("dfs-master join --data m3 --master m1 --advertise m3", "m3");
    site.assert_fails("dfs --master m1 master remove m3", "no master \"m3\"");
    site.sandbox.sh("rm -r m3");
    site.join("m3", "m1");
    site.wait_for_list("m1", "^5 +m3 .* learner +up");
    assert!(site.remove("m3").contains("3 of 3 voters up"));
}

#[test]
fn group_is_found_by_name_by_mount_and_by_local_masters() {
    let mut site = Site::new();
    site.join("m2", "m1");
    site.join("m3", "m1");
    site.wait_for_list("masters", "3 of 3 voters up; 1 failure");
    site.sandbox.sh("echo data > mnt/file; sync mnt/file");
    site.daemon("m1").kill().expect("it dies");
    site.sandbox.wait_for("dfs --master masters status");

    // The mount's source names only the dead master.
    site.sandbox.sh("cat mnt/file; dfs status; dfs file info mnt/file");
    site.sandbox.mount("second", "--master masters");
    site.sandbox.sh("grep data second/file; dfs status");
    site.sandbox.stop("mnt");
    site.sandbox.stop("second");
    site.sandbox.sh("dfs status; dfs master list | grep leader");

    site.daemon("m2").kill().expect("it dies");
    site.wait_for_list("masters", "1 of 3 voters up; no quorum");
    site.sandbox.sh("dfs master list | grep 'no quorum'");
    for command in ["dfs status", "dfs-fuse --master masters mnt"] {
        let message = refusal(&site.sandbox.try_sh(command));
        assert!(message.contains("knows no leader"), "{command}: {message}");
    }
    site.daemon("m3").kill().expect("it dies");
    site.assert_fails("dfs --master m1,m2 status", "tried m1:9400,m2:9400");
    site.assert_fails("dfs --master masters master list", "127.0.0.13:9400: connection refused");
}

#[test]
fn first_address_that_responds_decides_the_cluster() {
    let mut site = Site::new();
    site.sandbox.sh("dfs-master init --open --data m2");
    site.run("m2");
    for (list, first) in [("m1,m2", "m1"), ("m2,m1", "m2"), ("m3,m2,m1", "m2")] {
        let cluster =
            |master| site.sandbox.sh(&format!("dfs --master {master} status --json | jq -e .cluster"));
        for _ in 0..5 {
            assert_eq!(cluster(list), cluster(first));
        }
    }
    site.assert_fails(
        "dfs-master join --data m3 --master localhost:9720",
        "is not a master, but a chunk server",
    );
}

#[test]
fn cluster_outlasts_an_outage_of_dns_with_a_failover_and_restarts_of_all_masters() {
    let sandbox = Sandbox::enter(HOSTS);
    sandbox.sh("echo 'hosts: files dns' > nsswitch.conf; printf 'nameserver 127.0.0.1\noptions timeout:30\n' > resolv.conf
        mount --bind resolv.conf /etc/resolv.conf; dfs-master init --open --data m1 --replicas 2");
    let mut site = Site { masters: BTreeMap::new(), dir: sandbox.sh("pwd").trim().into(), sandbox };
    site.run("m1");
    site.join("m2", "m1");
    site.join("m3", "m1");
    site.sandbox.server("cs1", "--master m1 --listen m4 --admin off");
    site.sandbox.server("cs2", "--master m1 --listen m5 --admin off");
    site.wait_for_list("m1", "3 of 3 voters up");
    let mount = "mkdir mnt; exec dfs-fuse -f --master m1 -o tcp --pid-file client.pid mnt";
    site.sandbox.start("mnt", mount, "mountpoint -q mnt");
    // So far, no follower has called the other, and no process has called a chunk server.
    site.sandbox.sh("for try in {1..50}; do [ \"$(jq length m?/names.json | xargs)\" != '3 3 3' ] || break; sleep 0.2; done");
    site.sandbox.set_hosts("");
    let write = |site: &Site, name| {
        site.sandbox.sh(&format!("timeout -sKILL 25 dd if=/dev/zero of=mnt/{name} bs=1M count=1 conv=fsync"));
    };

    let silent_name_server = UdpSocket::bind("127.0.0.1:53").unwrap();
    site.daemon("m1").signal(Signal::KILL).unwrap();
    write(&site, "after-failover");
    drop(silent_name_server);

    for name in ["m2", "m3"] {
        site.daemon(name).signal(Signal::TERM).unwrap();
        site.daemon(name).wait_gone().unwrap();
    }
    site.spawn("m1");
    site.spawn("m2");
    write(&site, "after-restarts");

    site.sandbox.sh("dfs-fuse --restart mnt");
    write(&site, "after-client-restart");
    site.sandbox.sh("kill -9 $(cat client.pid)");
    write(&site, "after-client-crash");
    site.sandbox.stop("mnt");
}
