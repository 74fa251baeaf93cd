//! A test cluster of real processes with a mount: `dfs dev` in a temporary directory, shut down on drop. Each cluster
//! has its own ports and directory, so several can run in parallel.

mod group;
mod secure;
mod shared;
mod watch;

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::sync::LazyLock;
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::thread;
use std::time::Duration;

use dfs_proto::admin::{ClusterStatus, ServerList};
use dfs_proto::request::Request;
use rustix::process::{Pid, Signal};
use tempfile::TempDir;

use self::shared::Share;
use self::watch::Watch;
use crate::real::volume::{FsKind, Volume};

pub use self::group::{MountProcess, is_healthy, names};

/// The usual maximum lifetime of a test's cluster. A client waits for its servers indefinitely, so a server bug shows as a
/// system call that never returns.
const LIMIT: Duration = Duration::from_secs(300);

/// A running cluster.
#[derive(Debug)]
pub struct Cluster {
    /// These two come first, so that they are unmounted before the directory is removed.
    volume: Option<Volume>,
    share: Option<Share>,
    dir: TempDir,
    bin: PathBuf,
    /// The masters use several threads, whatever the number of cores.
    is_threaded: bool,
    /// Dropping this ends the thread that enforces the maximum lifetime.
    _alive: Sender<()>,
}

/// Returns the directory of the programs under test: `DFS_BIN`, or else that of a build of the current sources.
#[must_use]
pub fn binaries() -> PathBuf {
    static BUILT: LazyLock<PathBuf> = LazyLock::new(build_programs);
    std::env::var_os("DFS_BIN").map_or_else(|| BUILT.clone(), PathBuf::from)
}

/// Returns the options that create an open cluster. Releases up to 0.5.0 have no `--open`, and need none.
#[must_use]
pub fn open_options() -> &'static [&'static str] {
    static HAS_OPTION: LazyLock<bool> = LazyLock::new(|| {
        let help = Command::new(binaries().join("dfs")).args(["dev", "up", "--help"]).output();
        text(help.expect("dfs runs"), "dev up --help").contains("--open")
    });
    if *HAS_OPTION { &["--open"] } else { &[] }
}

/// Builds the programs as `scripts/test.sh` does, because `cargo test` does not rebuild those of other packages.
fn build_programs() -> PathBuf {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let mut build = Command::new("bash");
    build.args(["-c", r#". scripts/lib.sh && build_for_tests >&2 && printf %s "$bin""#, "scripts/test.sh"]);
    // Build scripts watch the variables that cargo sets for a test, so inheriting them would rebuild most dependencies.
    let is_per_package = |name: &str| {
        name == "OUT_DIR" || name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_")
    };
    for (name, _) in std::env::vars_os().filter(|(name, _)| name.to_str().is_some_and(is_per_package)) {
        build.env_remove(name);
    }
    let output = build.current_dir(root).stderr(Stdio::inherit()).output().expect("bash runs");
    assert!(output.status.success(), "cannot build the programs; set DFS_BIN to use an existing build");
    PathBuf::from(String::from_utf8(output.stdout).expect("a UTF-8 path"))
}

impl Cluster {
    /// Starts a cluster with a mount; `args` go to `dfs dev up`. It is open unless they include `--secure`.
    #[must_use]
    pub fn up(args: &[&str]) -> Cluster {
        Cluster::start(args, None, LIMIT)
    }

    /// Like [`Cluster::up`], for tests that depend on the share of free space.
    #[must_use]
    pub fn up_on_empty_disk(args: &[&str]) -> Cluster {
        Cluster::start(args, Some(16 << 30), LIMIT)
    }

    /// Like [`Cluster::up`]. The masters use four threads for their connections, as on a machine with that many cores.
    #[must_use]
    pub fn threaded(args: &[&str]) -> Cluster {
        let mut cluster = Cluster::empty(LIMIT);
        cluster.is_threaded = true;
        cluster.launch(args)
    }

    /// Starts a cluster. With `volume_bytes`, its servers share a new filesystem of that size.
    fn start(args: &[&str], volume_bytes: Option<u64>, limit: Duration) -> Cluster {
        let mut cluster = Cluster::empty(limit);
        cluster.volume = volume_bytes.map(|bytes| {
            let (image, at) = (cluster.local("cluster.img"), cluster.local("cluster"));
            let volume =
                Volume::create(FsKind::Ext4, &image, bytes, &at).expect("a filesystem for the cluster");
            std::fs::remove_dir(at.join("lost+found")).expect("an empty filesystem");
            volume
        });
        cluster.launch(args)
    }

    fn launch(self, args: &[&str]) -> Cluster {
        let mount = self.mount().display().to_string();
        let mode = if args.contains(&"--secure") { &[] } else { open_options() };
        self.dev("up", &[&["--mount", &mount], mode, args].concat());
        self
    }

    /// Creates the directory, and the thread that enforces the maximum lifetime `limit`.
    fn empty(limit: Duration) -> Cluster {
        let dir = TempDir::with_prefix_in("dfs-test.", scratch_dir()).expect("temporary directory");
        let (alive, watched) = channel();
        let cluster =
            Cluster { volume: None, share: None, dir, bin: binaries(), is_threaded: false, _alive: alive };
        let (dir, bin) = (cluster.dir.path().to_path_buf(), cluster.bin.clone());
        thread::spawn(move || {
            if watched.recv_timeout(limit) == Err(RecvTimeoutError::Timeout) {
                // Bypass the test harness's output capture, which prints only when a test ends. This one may never end.
                let message =
                    format!("a test has not ended within {limit:?}; its cluster goes down\n{}", logs(&dir));
                drop(std::io::stderr().write_all(message.as_bytes()));
                // Kill the client first: a new process closes its copies of this one's descriptors on the mount, and
                // could block there too.
                if dir.join("cluster").is_symlink() {
                    signal(&dir.join("mount.pid"), Signal::KILL);
                } else {
                    signal(&dir.join("cluster/run/mount-supervisor.pid"), Signal::KILL);
                    signal(&dir.join("cluster/run/mount.pid"), Signal::KILL);
                    down(&bin, &dir);
                }
            }
        });
        cluster
    }

    /// Waits until the counts of chunks in `dfs status` come from a scan that started after this call.
    pub fn wait_for_scan(&self) {
        let scans = |list: &serde_json::Value| list["passes"].as_u64().expect("a count of scans");
        let earlier = scans(&self.json(&["server", "list"]));
        self.poll("a new scan", &ServerList {}, &["server", "list"], |list| scans(list) > earlier + 1);
    }

    /// Waits until a scan that started after this call has found no open chunk, and the log is durable.
    pub fn wait_until_idle(&self) {
        self.wait_for_scan();
        self.wait_for("an idle master", |status| {
            status["chunks_open"] == 0 && status["durable_index"] == status["last_index"]
        });
    }

    /// Waits until `dfs fsck` finds nothing. Chunks that were created while servers were registering with a new leader are below their
    /// goal for a while.
    ///
    /// # Panics
    /// At once, when it finds anything else.
    pub fn assert_consistent(&self) {
        self.wait_for("no chunk is below its goal", |_| {
            let output = self.try_dfs(&["--json", "fsck"]);
            let report: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
            let found = report["found"].as_array().filter(|found| !found.is_empty());
            let is_repairing = found.is_some_and(|found| found.iter().all(|it| it["kind"] == "below-goal"));
            assert!(output.status.success() || is_repairing, "{output:?}");
            output.status.success()
        });
    }

    /// Returns the mount point.
    #[must_use]
    pub fn mount(&self) -> PathBuf {
        self.dir.path().join("mnt")
    }

    /// Returns a path on the mount.
    #[must_use]
    pub fn path(&self, name: &str) -> PathBuf {
        self.mount().join(name)
    }

    /// Returns a path beside the mount, on a local disk.
    #[must_use]
    pub fn local(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Prepares one of the dfs programs. Its default credentials are in the local directory `state`.
    #[must_use]
    pub fn command(&self, program: &str) -> Command {
        let mut command = Command::new(self.bin.join(program));
        command
            .env("DFS_STATE_DIR", self.local("state"))
            .env_remove("DFS_CREDENTIAL")
            .env_remove("DFS_MASTER");
        command
    }

    /// Runs `dfs dev COMMAND --dir ... ARGS`, and returns its output.
    ///
    /// # Panics
    /// When it fails.
    pub fn dev(&self, command: &str, args: &[&str]) -> String {
        assert!(self.share.is_none() || ["addr", "admin"].contains(&command), "the cluster is shared");
        let state = self.dir.path().join("cluster");
        let mut run = self.command("dfs");
        run.envs(self.is_threaded.then_some(("TOKIO_WORKER_THREADS", "4")));
        run.arg("dev").arg(command).arg("--dir").arg(state).args(args);
        text(run.output().expect("dfs runs"), command)
    }

    /// Resumes a paused member without starting a process. A new process would first close its copies of this one's
    /// descriptors on the mount, and could wait for the paused member.
    pub fn resume(&self, member: &str) {
        self.send_signal(member, Signal::CONT);
    }

    /// Sends a signal to a member within microseconds. It starts no process, and waits only for the effect of SIGSTOP.
    pub fn send_signal(&self, member: &str, with: Signal) {
        assert!(self.share.is_none(), "the cluster is shared");
        signal(&self.local(&format!("cluster/run/{member}.pid")), with);
    }

    /// Returns what `dfs dev addr` prints, without starting a process.
    #[must_use]
    pub fn master_addrs(&self) -> String {
        let names = std::iter::once("master".to_owned()).chain((1..=9).map(|n| format!("master{n}")));
        let read = |name| std::fs::read_to_string(self.local(&format!("cluster/run/{name}.addr"))).ok();
        names.filter_map(read).map(|addr| addr.trim().to_owned()).collect::<Vec<_>>().join(",")
    }

    /// Runs `dfs ARGS` against the cluster's master, and returns its output.
    ///
    /// # Panics
    /// When it fails.
    #[must_use]
    pub fn dfs(&self, args: &[&str]) -> String {
        text(self.try_dfs(args), &args.join(" "))
    }

    /// Runs `dfs ARGS`, which may fail.
    ///
    /// # Panics
    /// When `dfs` cannot be run.
    #[must_use]
    pub fn try_dfs(&self, args: &[&str]) -> Output {
        self.command("dfs").args(args).env("DFS_MASTER", self.master_addrs()).output().expect("dfs runs")
    }

    /// Runs `dfs --json ARGS`, and parses its output.
    ///
    /// # Panics
    /// When it fails or prints no JSON.
    #[must_use]
    pub fn json(&self, args: &[&str]) -> serde_json::Value {
        let mut all = vec!["--json"];
        all.extend_from_slice(args);
        serde_json::from_str(&self.dfs(&all)).expect("JSON")
    }

    /// Turns the trash off, so that a deletion frees space.
    pub fn turn_trash_off(&self) {
        _ = self.dfs(&["trash", "set", &self.mount().display().to_string(), "--keep", "off"]);
    }

    /// Runs `dfs COMMAND --disk ... ARGS` on these servers' disks.
    ///
    /// # Panics
    /// When `dfs` cannot be run.
    #[must_use]
    pub fn offline(&self, command: &[&str], servers: &[&str], args: &[&str]) -> Output {
        let mut run = self.command("dfs");
        run.args(command);
        for server in servers {
            run.arg("--disk").arg(self.local("cluster").join(server).join("disk"));
        }
        run.args(args).output().expect("dfs runs")
    }

    /// Returns each chunk server's address, as the master knows it.
    ///
    /// # Panics
    /// When the master does not report one.
    #[must_use]
    pub fn server_addrs(&self) -> Vec<String> {
        let list = self.json(&["server", "list"]);
        let servers = list["servers"].as_array().expect("a list of servers");
        let addr = |server: &serde_json::Value| server["addr"]["tcp"].as_str().map(str::to_owned);
        servers.iter().map(|server| addr(server).unwrap_or_else(|| panic!("{server}"))).collect()
    }

    /// Runs `dfs COMMAND --server ... ARGS` against these servers, which need not all respond.
    ///
    /// # Panics
    /// When `dfs` cannot be run.
    #[must_use]
    pub fn query_servers(&self, command: &[&str], addrs: &[String], args: &[&str]) -> Output {
        let mut run = self.command("dfs");
        run.args(command);
        for addr in addrs {
            run.args(["--server", addr]);
        }
        run.args(args).output().expect("dfs runs")
    }

    /// Returns the master's data directory.
    #[must_use]
    pub fn master_dir(&self) -> PathBuf {
        self.local("cluster/master")
    }

    /// Mounts the cluster again, with another client.
    ///
    /// # Panics
    /// When that fails.
    #[must_use]
    pub fn mount_again(&self) -> SecondMount {
        self.mount_again_with("defaults")
    }

    /// Mounts the cluster again with these options. Without `credential=FILE`, it shares the first mount's credential.
    ///
    /// # Panics
    /// When that fails.
    #[must_use]
    pub fn mount_again_with(&self, options: &str) -> SecondMount {
        let second =
            (2..100).map(|n| self.local(&format!("mount{n}"))).find(|path| std::fs::create_dir(path).is_ok());
        let second = second.expect("a directory to mount at");
        assert!(self.mount_command(&second, options).status().expect("dfs-fuse runs").success());
        SecondMount(second)
    }

    /// Returns the command with which [`Cluster::mount_again_with`] mounts.
    #[must_use]
    pub fn mount_command(&self, at: &Path, options: &str) -> Command {
        let mut command = self.command("dfs-fuse");
        command.env("DFS_STATE_DIR", self.local("cluster/credentials/mount"));
        command.args(["--master", &self.master_addrs(), "-o", &self.mount_options(options)]).arg(at);
        command
    }

    /// Confines a mount of a shared cluster to the test's directory.
    fn mount_options(&self, options: &str) -> String {
        self.share.as_ref().map_or_else(|| options.to_owned(), |it| format!("subdir={},{options}", it.subdir))
    }

    /// Returns the names of the servers that hold the file's first chunk, the primary first.
    ///
    /// # Panics
    /// When the file has no chunk.
    #[must_use]
    pub fn holders(&self, path: &Path) -> Vec<String> {
        let info = self.json(&["file", "info", &path.display().to_string()]);
        let members = info["chunks"][0]["members"].as_array().expect("a chunk with members");
        members.iter().map(|m| m["name"].as_str().unwrap_or("?").to_owned()).collect()
    }

    /// Polls `dfs status` until `ready` holds. Any automatic repair must finish within the limit of a minute.
    ///
    /// # Panics
    /// When it does not hold in time.
    pub fn wait_for(&self, what: &str, ready: impl Fn(&serde_json::Value) -> bool) {
        self.poll(what, &ClusterStatus {}, &["status"], ready);
    }

    /// Polls the JSON of `command`, which is the reply to `request`.
    fn poll<R: Request>(
        &self,
        what: &str,
        request: &R,
        command: &[&str],
        ready: impl Fn(&serde_json::Value) -> bool,
    ) {
        let mut watch = Watch::new(self);
        for _ in 0..600 {
            let reply = watch.call(request).map(|reply| serde_json::to_value(reply).expect("JSON"));
            if ready(&reply.unwrap_or_else(|| self.json(command))) {
                return;
            }
            thread::sleep(Duration::from_millis(100));
        }
        panic!("not within a minute: {what}; {}", self.json(command));
    }

    /// Returns the last lines of every process's log, for a failing test's message.
    #[must_use]
    pub fn logs(&self) -> String {
        logs(self.dir.path())
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if thread::panicking() {
            eprintln!("{}", self.logs());
        }
        if self.share.is_none() {
            down(&self.bin, self.dir.path());
        }
    }
}

/// Returns the parent of the tests' directories. It is on a real disk: tmpfs lacks features that the chunk store needs.
#[must_use]
pub fn scratch_dir() -> PathBuf {
    std::env::var_os("TMPDIR").map_or_else(|| PathBuf::from("/var/tmp"), PathBuf::from)
}

fn logs(dir: &Path) -> String {
    let mut all = String::new();
    for entry in std::fs::read_dir(dir.join("cluster/log")).into_iter().flatten().flatten() {
        let text = std::fs::read_to_string(entry.path()).unwrap_or_default();
        let tail: Vec<&str> = text.lines().rev().take(20).collect();
        all.push_str(&format!("== {}\n", entry.path().display()));
        all.extend(tail.iter().rev().map(|line| format!("{line}\n")));
    }
    all
}

fn signal(pid_file: &Path, signal: Signal) {
    let pid = std::fs::read_to_string(pid_file).unwrap_or_default();
    if let Some(pid) = pid.trim().parse().ok().and_then(Pid::from_raw) {
        _ = crate::real::signals::send(pid, signal);
    }
}

/// Stops the cluster below `dir`, and returns whether that succeeded.
fn down(bin: &Path, dir: &Path) -> bool {
    let state = dir.join("cluster");
    let down = Command::new(bin.join("dfs")).args(["dev", "down", "--dir"]).arg(state).output();
    let is_down = down.as_ref().is_ok_and(|o| o.status.success());
    if !is_down {
        eprintln!("dfs dev down: {down:?}");
    }
    is_down
}

/// An additional mount, which is unmounted on drop.
#[derive(Debug)]
pub struct SecondMount(pub PathBuf);

impl Drop for SecondMount {
    fn drop(&mut self) {
        let status = Command::new("fusermount3").arg("-u").arg(&self.0).status();
        if !status.is_ok_and(|s| s.success()) {
            drop(Command::new("umount").arg("-l").arg(&self.0).status());
        }
    }
}

/// Returns the one-line error message of a failed command.
///
/// # Panics
/// When the command succeeded, or did not print exactly one line.
#[must_use]
pub fn refusal(output: &Output) -> String {
    let message = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(!output.status.success(), "{output:?}");
    assert_eq!(message.lines().count(), 1, "{message}");
    message
}

fn text(output: Output, what: &str) -> String {
    assert!(
        output.status.success(),
        "{what}: {}\n{}{}",
        output.status,
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr)
    );
    String::from_utf8(output.stdout).expect("text")
}

/// Runs a shell script in a directory, and returns its output.
///
/// # Panics
/// When the command fails.
pub fn sh(dir: &Path, script: &str) -> String {
    let output = Command::new("bash")
        .args(["-euo", "pipefail", "-c", script])
        .current_dir(dir)
        .output()
        .expect("bash");
    text(output, script)
}
