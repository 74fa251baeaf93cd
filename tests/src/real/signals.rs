//! Signals processes.

use std::fs;

use rustix::process::{Pid, Signal, kill_process};

use super::clock;

/// Returns the states of a process's threads, as letters of `ps`.
pub fn thread_states(pid: u32) -> impl Iterator<Item = char> {
    fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten().filter_map(|task| {
        fs::read_to_string(task.path().join("stat")).ok()?.rsplit_once(") ")?.1.chars().next()
    })
}

/// Sends a signal. For SIGSTOP, it also waits for the effect: the kernel wakes one thread, and the others keep serving requests until
/// that one gets a processor. Once any thread has stopped, no other can continue.
///
/// # Errors
/// When the process does not exist.
pub fn send(pid: Pid, signal: Signal) -> rustix::io::Result<()> {
    kill_process(pid, signal)?;
    let states = || thread_states(pid.as_raw_pid().cast_unsigned());
    if signal == Signal::STOP {
        let has_ended = || states().all(|state| state == 'Z');
        clock::eventually("a stopped process", || states().any(|state| state == 'T') || has_ended());
    }
    Ok(())
}
