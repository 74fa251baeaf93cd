//! Signals sent to callers that wait for the cluster or for a lock.

use std::fs;

use dfs_tests::cluster::{Cluster, sh};

use super::{python, same_as_local};

/// Runs a Python program in which `waiting(call)` forks a child with signal handlers and returns once it blocks in the
/// call. `outcome(pid)` is the signal that ended the call, 0 for success, or `None`.
fn with_children(cluster: &Cluster, program: &str) -> String {
    let prelude = "
import ctypes, os, sys, time
from signal import *
def member(name): return int(open(f'cluster/run/{name}.pid').read())
def waiting(call):
    ready, started = os.pipe()
    pid = os.fork()
    if pid == 0:
        for number in SIGINT, SIGTERM: signal(number, lambda number, _: os._exit(number))
        for number in SIGCHLD, SIGURG, SIGUSR1: signal(number, lambda *_: None)
        os.closerange(1, 3); os.write(started, b'.')
        os._exit(call() or 0)
    os.read(ready, 1)
    while open(f'/proc/{pid}/stat').read().split()[2] == 'R': time.sleep(0.01)
    return pid
def outcome(pid, seconds=20):
    for _ in range(seconds * 20):
        done, status = os.waitpid(pid, os.WNOHANG)
        if done: return abs(os.waitstatus_to_exitcode(status))
        time.sleep(0.05)";
    sh(&cluster.local(""), &python(&format!("{prelude}{program}")))
}

#[test]
fn stop_signals_interrupt_a_wait_for_the_master_and_routine_signals_do_not() {
    let program = "
os.kill(member('master'), SIGSTOP)
mkdir = ctypes.CDLL(None).mkdir
calls = [lambda: os.stat('mnt/a'), lambda: os.statvfs('mnt'), lambda: os.stat('mnt/b'), lambda: mkdir(b'mnt/c', 0o755)]
*stopped, patient = [waiting(call) for call in calls]
for number in SIGCHLD, SIGURG, SIGUSR1:
    for pid in stopped[2], patient: os.kill(pid, number)
time.sleep(2)
for pid, number in zip(stopped, (SIGINT, SIGTERM, SIGKILL)): os.kill(pid, number)
print([outcome(pid) for pid in stopped], outcome(patient, 1))
os.kill(member('master'), SIGCONT)
print(outcome(patient))";
    assert_eq!(with_children(&Cluster::up(&[]), program), "[2, 15, 9] None\n0\n");
}

#[test]
fn killed_readers_of_unreachable_data_do_not_block_other_reads() {
    let cluster = Cluster::up(&["--servers", "2", "--replicas", "1"]);
    let second = cluster.mount_again();
    sh(&second.0, "head -c 48M /dev/urandom >lost; sync lost");
    let holder = cluster.holders(&second.0.join("lost")).remove(0);
    let healthy = (0..100).find(|number| {
        let path = second.0.join(number.to_string());
        fs::write(&path, [7; 100_000]).unwrap();
        !cluster.holders(&path).contains(&holder)
    });
    drop(second);
    cluster.dev("kill", &[&holder]);
    // More readers than the default `max_background` of 64.
    let program = format!(
        "
def read(name, at): assert os.pread(os.open(f'mnt/{{name}}', os.O_RDONLY), 65536, at)
readers = [waiting(lambda: read('lost', number << 19)) for number in range(90)]
time.sleep(2)
for pid in readers[1:]: os.kill(pid, SIGKILL)
os.kill(readers[0], SIGINT)
print(outcome(waiting(lambda: read({}, 0))), outcome(readers[0]))",
        healthy.unwrap()
    );
    assert_eq!(with_children(&cluster, &program), "0 2\n");
}

#[test]
fn lock_waits_of_several_threads_restart_after_a_handler_with_sa_restart() {
    let program = "
import ctypes, fcntl, os, signal, threading, time
libc, results = ctypes.CDLL(None, use_errno=True), []
def lock():
    with open('f') as file: results.append(libc.flock(file.fileno(), fcntl.LOCK_EX) and ctypes.get_errno())
signal.signal(signal.SIGUSR1, lambda *_: None); signal.siginterrupt(signal.SIGUSR1, False)
threads = [threading.Thread(target=lock) for _ in range(3)]
with open('f', 'w') as holder:
    fcntl.flock(holder, fcntl.LOCK_EX)
    for thread in threads: thread.start()
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
    for _ in range(20): time.sleep(0.07); os.kill(os.getpid(), signal.SIGUSR1)
    print(results)
for thread in threads: thread.join()
print(results)";
    assert_eq!(same_as_local(&Cluster::shared(), &python(program)), "[]\n[0, 0, 0]\n");
}
