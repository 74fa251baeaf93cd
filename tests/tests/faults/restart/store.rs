//! A supervisor in the foreground: its signals, its watchdog, and its replacement through a descriptor store.

use std::os::unix::net::UnixDatagram;

use super::*;

/// A process that is killed when this is dropped.
pub(super) struct Running(pub(super) Child);

impl Running {
    /// Waits for the process's only child, and returns its pid.
    fn child(&self) -> u32 {
        let children = format!("/proc/{0}/task/{0}/children", self.0.id());
        clock::poll(TIMEOUT, || Ok(fs::read_to_string(&children)?.trim().parse().ok())).unwrap().unwrap()
    }

    pub(super) fn stop(&mut self, with: Signal) -> std::process::ExitStatus {
        signal(self.0.id(), with);
        self.0.wait().unwrap()
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

fn is_mounted(mount: &Installed) -> bool {
    fs::read_to_string("/proc/self/mountinfo").unwrap().contains(&format!(" {} ", mount.at.display()))
}

/// Prepares a mount, and returns it with the commands for its supervisor and its descriptor store.
pub(super) fn with_store(cluster: &Cluster) -> (Installed, Command, Command) {
    let (mount, mut mounter) = Installed::prepare(cluster, "a");
    let socket = mount.dir.join("store");
    mounter.args(["--foreground", "--supervise", "--replace-dead", "--fd-store"]).arg(&socket);
    // As in a pod, the store cannot see the mounter's pid.
    let mut plugin = Command::new("unshare");
    plugin.args(["--pid", "--fork", "--kill-child"]).arg(binaries().join("dfs-csi"));
    plugin.args(["node", "--node-id", "n", "--endpoint", &format!("unix://{}/csi", mount.dir.display())]);
    plugin.arg("--mount").arg(&mount.at).arg("--fd-store").arg(&socket);
    (mount, mounter, plugin)
}

pub(super) fn holds_the_mount(plugin: &Running) -> bool {
    let mut fds = fs::read_dir(format!("/proc/{}/fd", plugin.child())).unwrap().flatten();
    fds.any(|fd| fs::read_link(fd.path()).is_ok_and(|target| target == Path::new("/dev/fuse")))
}

#[test]
fn mount_outlives_its_supervisor_and_its_store_in_turn() {
    let cluster = Cluster::production(&[]);
    let (mount, mut mounter, mut plugin) = with_store(&cluster);

    // The mounter waits for the store, and makes its mount point.
    fs::remove_dir(&mount.at).unwrap();
    let mut supervisor = Running(mounter.spawn().unwrap());
    let mut store = Running(plugin.spawn().unwrap());
    until("deposit", || holds_the_mount(&store));
    // A descriptor of this process would block the start of the next mounter.
    let mut pod = Shell::start(Command::new("bash"));
    pod.run(&format!("cd {}; exec 7>>log 8>held; flock 8; echo 1 >&7", mount.at.display())).unwrap();

    signal(store.child(), Signal::KILL);
    store.0.wait().unwrap();
    store = Running(plugin.spawn().unwrap());
    until("second deposit", || holds_the_mount(&store));
    pod.run("flock held true 8>&- 2>/dev/null & waiter=$!").unwrap();
    until("lock wait", || pod.run(&format!("grep -q '^{} ' /proc/$waiter/syscall", libc::SYS_flock)).is_ok());
    assert!(supervisor.stop(Signal::TERM).success() && is_mounted(&mount));
    supervisor = Running(mounter.spawn().unwrap());
    pod.run("echo 2 >&7").unwrap();
    assert!(is_locked(&cluster.path("held")));
    assert_eq!(pod.run("flock -u 8; wait $waiter").is_ok(), can_resend());
    pod.run("flock 8").unwrap();

    let client = mount.client();
    supervisor.stop(Signal::KILL);
    supervisor = Running(mounter.spawn().unwrap());
    until("other client", || mount.client() != client);
    assert_eq!(pod.run("echo 3 >&7; cat log"), Ok("1\n2\n3\n".to_owned()));
    assert!(!is_locked(&cluster.path("held")));

    drop(pod);
    assert!(supervisor.stop(Signal::INT).success() && !is_mounted(&mount));
    until("empty store", || !holds_the_mount(&store));
}

#[test]
fn watchdog_replaces_a_hung_client_and_keeps_the_mount() {
    let cluster = Cluster::production(&[]);
    let (mut mount, mut unit) = Installed::prepare(&cluster, "a");
    let manager = UnixDatagram::bind(mount.dir.join("notify")).unwrap();
    manager.set_read_timeout(Some(TIMEOUT)).unwrap();
    // The client and the supervisor send independently, so the order is open.
    let [client_ready, supervisor_ready] = ["READY=1\nSTATUS", "READY=1\n$"];
    let await_messages = |wanted: &[&str]| {
        let (mut missing, mut message) = (wanted.to_vec(), [0; 512]);
        while !missing.is_empty() {
            let len = manager.recv(&mut message).unwrap();
            missing
                .retain(|text| !format!("{}$", String::from_utf8_lossy(&message[..len])).starts_with(text));
        }
    };
    unit.arg("--foreground").env("NOTIFY_SOCKET", mount.dir.join("notify"));

    // A restart replaces the supervisor too, which must not wait a whole interval for its next ping.
    let mut supervisor = Running(unit.env("WATCHDOG_USEC", "3600000000").spawn().unwrap());
    await_messages(&[client_ready, supervisor_ready, "WATCHDOG=1"]);
    mount.restart().unwrap();
    await_messages(&[client_ready, "WATCHDOG=1"]);
    assert!(supervisor.stop(Signal::TERM).success());

    supervisor = Running(unit.env("WATCHDOG_USEC", "3000000").spawn().unwrap());
    await_messages(&[client_ready, "WATCHDOG=1"]);

    let file = open(&mount.path("f"));
    file.write_all_at(b"kept", 0).and_then(|()| file.sync_all()).unwrap();
    let hung = mount.client();
    signal(hung, Signal::STOP);
    await_messages(&[client_ready]);
    assert_ne!(mount.client(), hung);
    assert_eq!(content(&file).unwrap(), b"kept");
    drop((file, manager));
    assert!(supervisor.stop(Signal::TERM).success() && !is_mounted(&mount));
}

/// Mounts in the foreground with default options.
fn in_foreground(cluster: &Cluster) -> (Installed, Running) {
    let (mount, mut command) = Installed::prepare(cluster, "a");
    let process = Running(command.arg("--foreground").spawn().unwrap());
    mount.client();
    (mount, process)
}

#[test]
fn foreground_mount_keeps_queued_changes_through_a_crash() {
    let cluster = Cluster::production(&[]);
    let (mount, mut process) = in_foreground(&cluster);
    let names = |attempt: u32| [mount.path(&attempt.to_string())];
    let [dir] = (0..8)
        .map(names)
        .find(|dirs| super::crashes::crash_with_queued_changes(&cluster, &mount, dirs, true))
        .unwrap();
    let other = cluster.mount().join(dir.file_name().unwrap());
    assert!(!other.join("0").exists() && other.join("new").exists() && dir.join("new").exists());
    process.stop(Signal::INT);
    assert!(!is_mounted(&mount));
}

/// pkill signals both processes. The forwarded signal is no second one, which would end the final sync.
#[test]
fn signal_to_client_and_supervisor_counts_once() {
    let cluster = Cluster::production(&[]);
    let (mount, mut process) = in_foreground(&cluster);
    fs::write(mount.path("f"), b"unsynced").unwrap();
    let (client, servers) = (mount.client(), ["cs1", "cs2", "cs3"]);
    servers.iter().for_each(|server| cluster.send_signal(server, Signal::STOP));
    for pid in [client, process.0.id()] {
        signal(pid, Signal::TERM);
        std::thread::sleep(Duration::from_millis(10));
    }
    servers.iter().for_each(|server| cluster.resume(server));
    assert!(process.0.wait().unwrap().success() && !is_mounted(&mount));
}

#[test]
fn killed_foreground_process_ends_its_mount_after_a_flush() {
    let cluster = Cluster::production(&[]);
    let (mount, mut process) = in_foreground(&cluster);
    // Another process writes, because the children of this one would flush the file by closing it.
    let script = format!(
        "import os; os.write(os.open('f', os.O_CREAT | os.O_WRONLY), b'buffered'); os.kill({}, 9); os.read(0, 1)",
        process.0.id()
    );
    let mut python = Command::new("python3");
    let _writer =
        Running(python.args(["-c", &script]).current_dir(&mount.at).stdin(Stdio::piped()).spawn().unwrap());
    process.0.wait().unwrap();
    until("dead mount", || rustix::fs::statfs(&mount.at).is_err());
    assert_eq!(fs::read(cluster.path("f")).unwrap(), b"buffered");
}
