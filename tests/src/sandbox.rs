//! Daemons started with the manual's commands, in private network and mount namespaces.
//!
//! A test can use default ports, its own hosts file and small disks here. The namespaces belong to the calling thread
//! and its children, and have only a loopback interface. Every method panics on failure.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::{Command, Output};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use tempfile::TempDir;

use crate::cluster::binaries;
use crate::real::daemon::{Daemon, Host};
use crate::real::{clock, mounts};

/// Time limit of a script or a wait.
const LIMIT_S: u64 = 120;

/// A directory with daemons, removed on drop.
#[derive(Debug)]
pub struct Sandbox {
    daemons: BTreeMap<String, Daemon>,
    dir: TempDir,
    /// The variables that scripts and daemons do not inherit.
    unset: &'static str,
}

impl Sandbox {
    /// Moves the calling thread into new namespaces, in which `hosts` is the only name service.
    #[must_use]
    pub fn enter(hosts: &str) -> Sandbox {
        // SAFETY: this flag affects neither memory nor the descriptor table.
        let unshared = unsafe { libc::unshare(libc::CLONE_NEWNET) };
        assert_eq!(unshared, 0, "unshare needs root: {}", std::io::Error::last_os_error());
        let base = crate::cluster::scratch_dir();
        mounts::enter_private_namespace(&base).expect("private mounts");
        let dir = TempDir::with_prefix_in("dfs-test.", base).expect("temporary directory");
        let sandbox = Sandbox { daemons: BTreeMap::new(), dir, unset: "DFS_MASTER" };
        sandbox.set_hosts(hosts);
        sandbox.sh("ip link set lo up; echo 'hosts: files' > nsswitch.conf; echo 'multi on' > host.conf
            for file in hosts nsswitch.conf host.conf; do mount --bind $file /etc/$file; done");
        sandbox
    }

    /// Gives masters log segments of the production size, instead of the small ones of `scripts/test.sh`.
    pub fn use_default_log_segments(&mut self) {
        self.unset = "DFS_MASTER DFS_TEST_SMALL_SEGMENTS";
    }

    /// Replaces the contents of the hosts file.
    pub fn set_hosts(&self, hosts: &str) {
        self.sh(&format!("echo '{hosts}' > hosts"));
    }

    /// Starts the master, after creating an open cluster if there is none. It listens on all addresses by default, like the
    /// open clusters of earlier releases.
    pub fn master(&mut self, replicas: u8, options: &str) {
        let open = crate::cluster::open_options().concat();
        self.sh(&format!("[ -d master ] || {{ dfs-master init {open} --data master --replicas {replicas}; rm -f master/listen; }}"));
        let command = format!("exec dfs-master run --data master --port-file master.port {options}");
        self.start("master", &command, "test -s master.port");
    }

    /// Mounts an ext4 filesystem of `mib` MiB as the disk of chunk server `name`.
    pub fn disk(&self, name: &str, mib: u64) {
        self.sh(&format!(
            "truncate -s {mib}M {name}.img; mkfs.ext4 -q -m0 -b 4096 {name}.img; mkdir {name}; mount -o loop {name}.img {name}"
        ));
    }

    /// Like [`Sandbox::disk`], with a btrfs that compresses. Its metadata takes a further 80 MiB.
    pub fn btrfs_disk(&self, name: &str, mib: u64) {
        self.sh(&format!(
            "truncate -s {}M {name}.img; mkfs.btrfs -q {name}.img; mkdir {name}; mount -o loop,compress=zstd:1 {name}.img {name}",
            mib + 80
        ));
    }

    /// Starts a chunk server. It sees the file `NAME.hosts` as its hosts file, if that exists.
    pub fn server(&mut self, name: &str, options: &str) {
        let command = format!(
            "mkdir -p {name}/disk; exec unshare -m sh -ec '[ ! -e {name}.hosts ] || mount --bind {name}.hosts /etc/hosts
             exec dfs-chunkserver --name {name} --disk {name}/disk --port-file {name}.port {options}'"
        );
        self.start(name, &command, &format!("test -s {name}.port"));
    }

    /// Mounts the cluster on the directory `name`, without a supervisor, so that signals reach the client.
    pub fn mount(&mut self, name: &str, options: &str) {
        let command = format!("mkdir -p {name}; exec dfs-fuse -f -o nosupervise {options} {name}");
        self.start(name, &command, &format!("mountpoint -q {name}"));
    }

    /// Starts a daemon, and waits until the script `ready` succeeds.
    pub fn start(&mut self, name: &str, command: &str, ready: &str) {
        self.sh(&format!("rm -f {name}.port"));
        let mut daemon = Daemon::new(name, self.dir.path().join(format!("{name}.log")));
        daemon.spawn(&Host::default(), Path::new("bash"), &self.bash_args(command)).expect("bash runs");
        let is_ready = || {
            std::thread::sleep(Duration::from_millis(50));
            self.try_sh(ready).status.success().then_some(())
        };
        daemon.wait_ready(is_ready).expect("the daemon starts");
        self.daemons.insert(name.to_owned(), daemon);
    }

    /// Stops a daemon gracefully.
    pub fn stop(&mut self, name: &str) {
        self.end(name, rustix::process::Signal::TERM);
    }

    pub fn kill(&mut self, name: &str) {
        self.end(name, rustix::process::Signal::KILL);
    }

    fn end(&mut self, name: &str, signal: rustix::process::Signal) {
        let daemon = self.daemons.get_mut(name).expect("a daemon of that name");
        daemon.signal(signal).and_then(|()| daemon.wait_gone()).expect("it stops");
    }

    fn bash_args(&self, script: &str) -> [String; 3] {
        let bin = std::path::absolute(binaries()).expect("a working directory");
        let (dir, bin) = (self.dir.path().display(), bin.display());
        let setup = format!("cd '{dir}'; PATH='{bin}':$PATH; unset {}", self.unset);
        ["-ceuo".to_owned(), "pipefail".to_owned(), format!("{setup}; export LC_ALL=C\n{script}")]
    }

    /// Runs a script in the directory, with the dfs programs on `PATH`.
    #[must_use]
    pub fn try_sh(&self, script: &str) -> Output {
        // Files instead of pipes: a process that hangs on a mount would keep a pipe open past the time limit.
        let [out, err] = ["stdout", "stderr"].map(|name| self.dir.path().join(name));
        let create = |path| std::fs::File::create(path).expect("an output file");
        let mut command = Command::new("timeout");
        command.args(["-sKILL", &LIMIT_S.to_string(), "bash"]).args(self.bash_args(script));
        let mut child = command.stdout(create(&out)).stderr(create(&err)).spawn().expect("bash runs");
        let (group, (running, ended)) = (child.id().to_string(), mpsc::channel::<()>());
        // A script that is killed leaves no message, so list its processes just before.
        std::thread::spawn(move || {
            if ended.recv_timeout(Duration::from_secs(LIMIT_S - 2)) == Err(RecvTimeoutError::Timeout) {
                eprintln!("== still running near the time limit");
                _ = Command::new("pgrep").args(["--pgroup", &group, "--list-name"]).status();
            }
        });
        let status = child.wait().expect("bash ends");
        drop(running);
        let [stdout, stderr] = [&out, &err].map(|path| std::fs::read(path).expect("an output file"));
        Output { status, stdout, stderr }
    }

    /// Runs a script that must succeed, and returns its output.
    pub fn sh(&self, script: &str) -> String {
        let output = self.try_sh(script);
        assert!(output.status.success(), "{script}: {output:?}");
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    /// Repeats a script until it succeeds.
    pub fn wait_for(&self, script: &str) {
        clock::retry(Duration::from_secs(LIMIT_S), script, || {
            let output = self.try_sh(script);
            if output.status.success() { Ok(()) } else { Err(output) }
        });
    }
}

impl Drop for Sandbox {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.daemons.iter().for_each(|(name, daemon)| eprintln!("== {name}\n{}", daemon.log_tail(30)));
        }
        self.daemons.clear();
        mounts::detach(|at| at.starts_with(self.dir.path()));
    }
}
