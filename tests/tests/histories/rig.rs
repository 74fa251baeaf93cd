//! A production cluster with three mounts, and the faults that applications must not notice.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::sync::Arc;
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use dfs_proto::group::{GroupReport, MasterRole};
use dfs_tests::cluster::{Cluster, MountProcess, is_healthy, names, sh};
use dfs_tests::real::clock;
use dfs_tests::real::signals::{self, thread_states};
use dfs_tests::real::threads::{self, USER};
use rustix::net::{AddressFamily, Shutdown, SocketType, sockopt};
use rustix::process::{self, Pid, PidfdFlags, PidfdGetfdFlags, Signal};

use crate::process::{MOUNTS, Site};

/// How long a test starts new work on one cluster. A long run then continues on a new one.
pub(crate) const WORK_LIMIT: Duration = Duration::from_secs(100);
/// The age at which the clients are killed, so that calls that hang appear in their histories. [`Cluster`] allows 300 s.
const HANG_LIMIT: Duration = Duration::from_secs(280);
/// The longest wait for processes to become idle. Two of these are shorter than the election timeout.
const SETTLE_LIMIT: Duration = Duration::from_millis(250);
const MASTERS: [&str; 3] = ["master1", "master2", "master3"];
/// The only chunk server that fails. A write can take effect twice if every remaining member of its chunk restarts.
const SERVER: &str = "cs1";

#[derive(Clone, Copy, Debug)]
pub(crate) enum Fault {
    /// Breaks every TCP connection of the clients.
    BrokenConnections,
    KilledLeader,
    KilledServer,
    PausedLeader,
    PausedServer,
    PausedClient(usize),
}

#[derive(Debug)]
pub(crate) struct Rig {
    /// A directory of the workload's user, with a quota and a default ACL.
    pub(crate) site: Site,
    watchdog: Option<(Sender<()>, JoinHandle<()>)>,
    mounts: [MountProcess; 3],
    cluster: Arc<Cluster>,
    /// The leader at the start, or at the end of the last fault.
    leader: String,
}

/// Runs `work` on a thread with its own descriptor table. A program that starts there flushes no file of another thread.
pub(crate) fn apart<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    join(threads::spawn("apart".into(), work).expect("a thread"))
}

pub(crate) fn join<T>(thread: JoinHandle<T>) -> T {
    thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

impl Rig {
    pub(crate) fn up() -> Rig {
        Rig::on(clock::now(), Cluster::production_threaded())
    }

    /// Starts a cluster with these arguments of `dfs dev up`.
    pub(crate) fn up_with(args: &[&str]) -> Rig {
        Rig::on(clock::now(), Cluster::production(args))
    }

    fn on(began: Duration, cluster: Cluster) -> Rig {
        fs::set_permissions(cluster.local(""), Permissions::from_mode(0o755)).expect("access for the user");
        sh(&cluster.mount(), &format!("install -d -o {USER} -g {USER} team; setfacl -m d:g:5000:rwx team"));
        let team = cluster.path("team").display().to_string();
        _ = cluster.dfs(&["quota", "set", &team, "--bytes", "10T", "--inodes", "5M"]);
        let cached = format!("tcp,cachedir={},cachesize=64MiB", cluster.local("cache").display());
        let options = ["tcp", &cached, "tcp,writebehind"];
        let masters = cluster.master_addrs();
        let mounts = [0, 1, 2].map(|nth| cluster.mount_process_with(MOUNTS[nth], &masters, options[nth]));
        let site = Site { dirs: mounts.each_ref().map(|mount| mount.root().join("team")), planted: None };
        let (alive, watched) = channel();
        let clients = mounts.each_ref().map(pid_of);
        let watchdog = thread::spawn(move || {
            if watched.recv_timeout((began + HANG_LIMIT).saturating_sub(clock::now()))
                == Err(RecvTimeoutError::Timeout)
            {
                eprintln!("calls still wait after {HANG_LIMIT:?}; killing the clients, which fails them");
                clients.into_iter().for_each(|client| signal(client, Signal::KILL));
            }
        });
        let leader = wait_for_masters(&cluster);
        Rig { site, watchdog: Some((alive, watchdog)), mounts, cluster: Arc::new(cluster), leader }
    }

    pub(crate) fn signal_masters(&self, with: Signal) {
        MASTERS.iter().for_each(|master| self.cluster.send_signal(master, with));
    }

    pub(crate) fn kill_client(&self, mount: usize) {
        signal(pid_of(&self.mounts[mount]), Signal::KILL);
    }

    pub(crate) fn signal_clients(&self, with: Signal) {
        self.mounts.iter().for_each(|mount| signal(pid_of(mount), with));
    }

    /// Gives the clients and masters time to handle what they have received. On a busy machine that may not suffice, which
    /// only makes a race less likely.
    pub(crate) fn settle(&self) {
        let masters = MASTERS.map(|master| self.pid(master));
        let pids: Vec<u32> = self.mounts.iter().map(MountProcess::pid).chain(masters).collect();
        let (until, mut idle_polls) = (clock::now() + SETTLE_LIMIT, 0);
        // Several polls outlast the timers that gather queued changes and log records.
        while idle_polls < 3 && clock::now() < until {
            thread::sleep(Duration::from_millis(15));
            idle_polls = if pids.iter().any(|pid| is_busy(*pid)) { 0 } else { idle_polls + 1 };
        }
    }

    /// Begins a fault. It starts no process, which would first flush this thread's files on clients that may be paused.
    pub(crate) fn begin(&self, fault: Fault) {
        println!("{:.3?} of uptime: {fault:?}", clock::now());
        match fault {
            Fault::BrokenConnections => self.mounts.iter().map(pid_of).for_each(break_connections),
            Fault::KilledLeader => self.cluster.send_signal(&self.leader, Signal::KILL),
            Fault::KilledServer => self.cluster.send_signal(SERVER, Signal::KILL),
            Fault::PausedLeader => self.cluster.send_signal(&self.leader, Signal::STOP),
            Fault::PausedServer => self.cluster.send_signal(SERVER, Signal::STOP),
            Fault::PausedClient(mount) => signal(pid_of(&self.mounts[mount]), Signal::STOP),
        }
    }

    pub(crate) fn end(&mut self, fault: Fault) {
        match fault {
            Fault::BrokenConnections => {}
            Fault::KilledLeader => self.restart(&self.leader),
            Fault::KilledServer => self.restart(SERVER),
            Fault::PausedLeader => self.cluster.resume(&self.leader),
            Fault::PausedServer => self.cluster.resume(SERVER),
            Fault::PausedClient(mount) => signal(pid_of(&self.mounts[mount]), Signal::CONT),
        }
        let cluster = Arc::clone(&self.cluster);
        self.leader = apart(move || wait_for_masters(&cluster));
    }

    fn pid(&self, member: &str) -> u32 {
        let text = fs::read_to_string(self.cluster.local(&format!("cluster/run/{member}.pid")));
        text.expect("a PID file").trim().parse().expect("a process ID")
    }

    fn restart(&self, member: &str) {
        let pid = self.pid(member);
        clock::eventually("the end of the killed process", || thread_states(pid).all(|state| state == 'Z'));
        let (cluster, member) = (Arc::clone(&self.cluster), member.to_owned());
        apart(move || cluster.dev("start", &[&member]));
    }
}

impl Drop for Rig {
    fn drop(&mut self) {
        if let Some((alive, watchdog)) = self.watchdog.take() {
            drop(alive);
            drop(watchdog.join());
        }
        self.signal_clients(Signal::KILL);
        self.signal_masters(Signal::CONT);
    }
}

/// Waits until every master is up, and returns the leader. [`Cluster::wait_for_masters`] uses tokio, whose global descriptors
/// exist in only one thread's table.
fn wait_for_masters(cluster: &Cluster) -> String {
    clock::retry(WORK_LIMIT, "all masters are up", || {
        let output = cluster.try_dfs(&["--json", "master", "list"]);
        let group = serde_json::from_slice::<GroupReport>(&output.stdout).ok().filter(is_healthy);
        group.and_then(|group| names(&group, MasterRole::Leader).pop()).ok_or(output)
    })
}

fn pid_of(mount: &MountProcess) -> Pid {
    Pid::from_raw(mount.pid().cast_signed()).expect("a process ID")
}

/// Signals a client. Its ID stays valid until its [`MountProcess`] is dropped.
fn signal(client: Pid, with: Signal) {
    signals::send(client, with).expect("the client is a child of this process");
}

/// Returns whether a thread of the process is runnable, or waits for a disk.
fn is_busy(pid: u32) -> bool {
    thread_states(pid).any(|state| ['R', 'D'].contains(&state))
}

/// Shuts down a client's established TCP sockets, through copies of its descriptors.
fn break_connections(client: Pid) {
    let handle = process::pidfd_open(client, PidfdFlags::empty()).expect("the client runs");
    for entry in fs::read_dir(format!("/proc/{client}/fd")).expect("the client's descriptors").flatten() {
        let number = entry.file_name().to_string_lossy().parse().expect("a descriptor");
        match process::pidfd_getfd(&handle, number, PidfdGetfdFlags::empty()) {
            Ok(socket) => {
                if sockopt::socket_domain(&socket) == Ok(AddressFamily::INET)
                    && sockopt::socket_type(&socket) == Ok(SocketType::STREAM)
                    && rustix::net::getpeername(&socket).is_ok()
                {
                    // The peer may have closed it meanwhile.
                    _ = rustix::net::shutdown(&socket, Shutdown::Both);
                }
            }
            Err(error) => {
                assert_eq!(error, rustix::io::Errno::BADF, "cannot copy a descriptor of the client")
            }
        }
    }
}
