//! The daemons' notifications to a service manager, and their configuration files.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]
#![allow(clippy::disallowed_methods, reason = "a file of a test need not survive")]

use std::fs;
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use dfs_tests::cluster::{binaries, refusal};
use dfs_tests::real::clock;
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

const TIMEOUT: Duration = Duration::from_secs(60);
/// The watchdog interval: long enough for a busy machine, and short enough to wait for a missed ping.
const WATCHDOG: Duration = Duration::from_secs(6);

/// A daemon whose service manager is the test.
struct Service {
    child: Child,
    manager: UnixDatagram,
    log: std::path::PathBuf,
}

impl Service {
    fn start(dir: &Path, name: &str, args: &[&str]) -> Service {
        let at = dir.join(format!("{name}.notify"));
        let manager = UnixDatagram::bind(&at).unwrap();
        let log = dir.join(format!("{name}.log"));
        let child = Command::new(binaries().join(name))
            .args(args)
            .env("NOTIFY_SOCKET", &at)
            .env("WATCHDOG_USEC", WATCHDOG.as_micros().to_string())
            .env_remove("RUST_LOG")
            .stderr(fs::File::create(&log).unwrap())
            .stdout(Stdio::null())
            .spawn()
            .unwrap();
        Service { child, manager, log }
    }

    /// Waits for a notification with a line that starts with `wanted`, and returns that line.
    fn wait_for(&self, wanted: &str) -> String {
        let line = |message: &str| message.lines().find(|line| line.starts_with(wanted)).map(str::to_owned);
        self.listen(wanted, line)
    }

    /// Waits for a line with each of these prefixes, in any order.
    fn wait_for_all(&self, wanted: &[&str]) {
        let mut left = wanted.to_vec();
        self.listen(&wanted.join(" and "), |message| {
            left.retain(|wanted| !message.lines().any(|line| line.starts_with(wanted)));
            left.is_empty().then_some(())
        });
    }

    fn listen<T>(&self, wanted: &str, mut found: impl FnMut(&str) -> Option<T>) -> T {
        let end = clock::now() + TIMEOUT;
        while let Some(left) = end.checked_sub(clock::now()).filter(|left| !left.is_zero()) {
            let Some(message) = self.message(left) else { break };
            if let Some(found) = found(&message) {
                return found;
            }
        }
        panic!("no {wanted} within {TIMEOUT:?}; it logged\n{}", self.logged());
    }

    fn message(&self, within: Duration) -> Option<String> {
        let mut text = [0; 4096];
        self.manager.set_read_timeout(Some(within)).unwrap();
        let len = self.manager.recv(&mut text).ok()?;
        Some(String::from_utf8_lossy(&text[..len]).into_owned())
    }

    fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.child), signal).unwrap();
    }

    fn logged(&self) -> String {
        fs::read_to_string(&self.log).unwrap()
    }

    fn wait_for_log(&self, what: &str) {
        let seen = clock::poll(TIMEOUT, || Ok(self.logged().contains(what).then_some(())));
        assert!(seen.unwrap().is_some(), "{what:?} is not in\n{}", self.logged());
    }

    /// Asserts that watchdog pings cease while the process is stopped, and then resume.
    fn assert_watchdog(&self) {
        self.wait_for("WATCHDOG=1");
        self.signal(Signal::STOP);
        while self.message(Duration::from_millis(100)).is_some() {}
        assert_eq!(self.message(WATCHDOG), None, "a process that does not run has pinged");
        self.signal(Signal::CONT);
        self.wait_for("WATCHDOG=1");
    }

    fn assert_clean_exit(mut self) {
        // Drain the socket: the kernel queues ten unread messages and drops later ones.
        while self.message(Duration::from_millis(1)).is_some() {}
        self.signal(Signal::TERM);
        self.wait_for("STOPPING=1");
        assert!(self.child.wait().unwrap().success(), "{}", self.logged());
    }
}

impl Drop for Service {
    fn drop(&mut self) {
        // The daemon may have exited already.
        drop(self.child.kill());
        drop(self.child.wait());
    }
}

fn directory() -> TempDir {
    let base = std::env::var_os("TMPDIR").unwrap_or_else(|| "/var/tmp".into());
    TempDir::with_prefix_in("dfs-test.", base).unwrap()
}

/// Starts a master from a configuration file, and returns it with its address.
fn master(dir: &Path) -> (Service, String) {
    let data = dir.join("master");
    let mut init = Command::new(binaries().join("dfs-master"));
    init.args(["init", "--open", "--replicas", "1", "--data"]).arg(&data);
    assert!(init.output().unwrap().status.success());
    let file = dir.join("master.toml");
    let port = dir.join("port");
    let text = format!("data = {data:?}\nlisten = '127.0.0.1:0'\nport-file = {port:?}\n");
    fs::write(&file, text).unwrap();
    let master = Service::start(dir, "dfs-master", &["run", "--config", &file.display().to_string()]);
    // The master extends the start timeout for as long as it reads the log.
    master.wait_for_all(&["STATUS=reading the log", "EXTEND_TIMEOUT_USEC="]);
    master.wait_for("READY=1");
    let at = fs::read_to_string(port).unwrap().trim().to_owned();
    (master, at)
}

#[test]
fn all_three_daemons_notify_the_service_manager() {
    let dir = directory();
    let dir = dir.path();
    let (master, at) = master(dir);
    master.assert_watchdog();

    let disk = dir.join("disk");
    fs::create_dir(&disk).unwrap();
    let file = dir.join("chunkserver.toml");
    fs::write(&file, format!("master = {at:?}\nlisten = '127.0.0.1:0'\ndisk = [{disk:?}]\n")).unwrap();
    let server = Service::start(dir, "dfs-chunkserver", &["--config", &file.display().to_string()]);
    // Different threads send these two.
    server.wait_for_all(&["EXTEND_TIMEOUT_USEC=", &format!("STATUS=opening disk {}", disk.display())]);
    server.wait_for("READY=1");
    server.assert_watchdog();

    let point = dir.join("mnt");
    fs::create_dir(&point).unwrap();
    let file = dir.join("fuse.toml");
    fs::write(&file, format!("master = {at:?}\nmount-point = {point:?}\nforeground = true\n")).unwrap();
    let mount = Service::start(dir, "dfs-fuse", &["--config", &file.display().to_string()]);
    mount.wait_for("READY=1");
    fs::write(point.join("file"), b"bytes").unwrap();
    mount.assert_watchdog();
    // A client that waits for an unresponsive master keeps pinging the watchdog.
    master.signal(Signal::STOP);
    for _ in 0..3 {
        mount.wait_for("WATCHDOG=1");
    }
    master.signal(Signal::CONT);
    assert_eq!(fs::read(point.join("file")).unwrap(), b"bytes");
    mount.assert_clean_exit();
    server.assert_clean_exit();
    master.assert_clean_exit();
}

#[test]
fn server_extends_its_start_timeout_while_waiting_for_the_master() {
    let dir = directory();
    let dir = dir.path();
    let disk = dir.join("disk");
    fs::create_dir(&disk).unwrap();
    let disk = disk.display().to_string();
    // Nothing listens on port 1.
    let args = ["--master", "127.0.0.1:1", "--listen", "127.0.0.1:0", "--disk", &disk];
    let server = Service::start(dir, "dfs-chunkserver", &args);
    assert!(server.wait_for("STATUS=waiting for the master").contains("127.0.0.1:1"));
    server.wait_for("EXTEND_TIMEOUT_USEC=");
    server.wait_for("EXTEND_TIMEOUT_USEC=");
}

#[test]
fn sighup_applies_reloadable_options_and_logs_the_others() {
    let dir = directory();
    let (master, _) = master(dir.path());
    let file = dir.path().join("master.toml");
    let text = fs::read_to_string(&file).unwrap();
    fs::write(&file, format!("{text}log-level = 'debug'\ngc-delay = 7\n")).unwrap();
    master.signal(Signal::HUP);
    master.wait_for_log("log-level = \"debug\" applied; it was \"info\"");
    master.wait_for_log("gc-delay = 7 needs a restart; the current value is 3600");
    fs::write(&file, format!("{text}gc_delay = 7\n")).unwrap();
    master.signal(Signal::HUP);
    master.wait_for_log("unknown key \"gc_delay\"");
    master.wait_for("RELOADING=1");
    master.wait_for("READY=1");
    master.assert_clean_exit();
}

#[test]
fn invalid_configuration_exits_with_code_2() {
    let dir = directory();
    let file = dir.path().join("x.toml");
    for (program, before) in [("dfs-master", Some("run")), ("dfs-chunkserver", None), ("dfs-fuse", None)] {
        for (text, word) in
            [("daat = 1\n", "valid keys"), ("log-level = 'loud'\n", "log-level"), ("x\n", "TOML")]
        {
            fs::write(&file, text).unwrap();
            let mut run = Command::new(binaries().join(program));
            let output = run.args(before).arg("--config").arg(&file).output().unwrap();
            assert_eq!(output.status.code(), Some(2), "{program}: {output:?}");
            let error = refusal(&output);
            assert!(error.contains(word) && error.contains("x.toml"), "{error}");
        }
    }
}
