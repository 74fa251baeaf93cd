//! One daemon of a dev cluster. It runs in the background with a log file and a pid file. A pid is trusted only while
//! its process runs the expected binary.

use std::ffi::OsString;
use std::fs::File;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, anyhow};
use dfs_manage::progress::Progress;
use rustix::process::{Pid, Signal, kill_process};

use crate::clock::Deadline;
use crate::output::{shown, warn};
use crate::programs::find;

/// A daemon, which need not be running.
#[derive(Debug)]
pub(crate) struct Daemon {
    pub(crate) name: String,
    /// The binary's file name.
    pub(crate) binary: &'static str,
    pub(crate) pid_file: PathBuf,
    /// Set if the process that is started supervises another one, which writes `pid_file` itself.
    pub(crate) supervisor_file: Option<PathBuf>,
    pub(crate) log_file: PathBuf,
    /// The directory of its default credential.
    pub(crate) state_dir: PathBuf,
}

impl Daemon {
    /// Returns the daemon's pid if it is running, or that of a supervisor that is replacing it.
    pub(crate) fn pid(&self) -> anyhow::Result<Option<Pid>> {
        Ok(self.pids()?.pop())
    }

    /// Returns the running processes, the supervisor first.
    fn pids(&self) -> anyhow::Result<Vec<Pid>> {
        let files = self.supervisor_file.iter().chain([&self.pid_file]);
        files.filter_map(|file| self.pid_in(file).transpose()).collect()
    }

    /// Returns the pid in a file, if that process is running.
    pub(crate) fn pid_in(&self, file: &Path) -> anyhow::Result<Option<Pid>> {
        let text = match std::fs::read_to_string(file) {
            Ok(text) => text,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(error).context(file.display().to_string()),
        };
        let Some(pid) = text.trim().parse().ok().and_then(Pid::from_raw) else { return Ok(None) };
        Ok(runs(pid, self.binary).then_some(pid))
    }

    /// Starts the binary with its output in the log. It gets its own process group, so that Ctrl-C at the terminal does
    /// not reach it.
    pub(crate) fn spawn(&self, args: &[OsString]) -> anyhow::Result<Child> {
        let binary = find(self.binary)?;
        let log = File::options().create(true).append(true).open(&self.log_file);
        let log = log.with_context(|| self.log_file.display().to_string())?;
        let child = Command::new(&binary)
            .args(args)
            .env("DFS_STATE_DIR", &self.state_dir)
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .process_group(0)
            .spawn()
            .with_context(|| format!("cannot start {}", binary.display()))?;
        let pid_file = self.supervisor_file.as_ref().unwrap_or(&self.pid_file);
        write_atomically(pid_file, child.id().to_string().as_bytes())?;
        Ok(child)
    }

    /// Waits until `ready` returns a value. If the process exits first, prints the end of its log and fails.
    pub(crate) fn wait_ready<T>(
        &self,
        mut child: Child,
        timeout: Duration,
        mut ready: impl FnMut() -> anyhow::Result<Option<T>>,
    ) -> anyhow::Result<T> {
        let _waiting = Progress::show(format!("starting {}", self.name));
        let found = Deadline::after(timeout).poll(|| {
            let found = ready()?;
            if found.is_none()
                && let Some(status) = child.try_wait()?
            {
                return Err(self.failure(&format!("exited during startup ({status})")));
            }
            Ok(found)
        })?;
        found.ok_or_else(|| self.failure(&format!("is not ready after {timeout:?}")))
    }

    /// Sends a signal to the process and its supervisor. Fails if neither is running.
    pub(crate) fn signal(&self, signal: Signal) -> anyhow::Result<()> {
        let mut pids = self.pids()?.into_iter();
        let first = pids.next().ok_or_else(|| anyhow!("{} is not running", self.name))?;
        kill_process(first, signal).with_context(|| format!("cannot signal {}", self.name))?;
        // A supervisor forwards SIGTERM. Its client may have ended with it already.
        pids.filter(|_| signal != Signal::TERM).for_each(|client| _ = kill_process(client, signal));
        Ok(())
    }

    /// Waits for the process to exit, and returns whether it did.
    pub(crate) fn wait_gone(&self, timeout: Duration) -> anyhow::Result<bool> {
        let _waiting = Progress::show(format!("stopping {}", self.name));
        Deadline::after(timeout).wait_for(|| Ok(self.pid()?.is_none()))
    }

    /// Prints the last lines of the daemon's log, and returns an error that names the log file.
    pub(crate) fn failure(&self, problem: &str) -> anyhow::Error {
        let text = std::fs::read(&self.log_file).unwrap_or_default();
        let text = String::from_utf8_lossy(&text);
        let lines: Vec<&str> = text.lines().rev().take(10).collect();
        lines.into_iter().rev().for_each(|line| warn(&format!("  {line}")));
        anyhow!("{} {problem}; see {}", self.name, shown(&self.log_file))
    }
}

/// Returns whether `pid` runs `binary` and has a live thread. The main thread is not enough: it becomes a zombie at
/// once, while a thread that is blocked on a disk still holds the process's files and ports.
fn runs(pid: Pid, binary: &str) -> bool {
    let Ok(threads) = std::fs::read_dir(format!("/proc/{}/task", pid.as_raw_nonzero())) else { return false };
    let stats = threads.flatten().filter_map(|task| std::fs::read_to_string(task.path().join("stat")).ok());
    let (expected, mut ours, mut alive) = (&binary[..binary.len().min(15)], false, false);
    for stat in stats {
        // "PID (comm) STATE ...": comm is truncated to 15 bytes and may contain any character, so split at the last ')'.
        if let Some((head, tail)) = stat.rsplit_once(')')
            && let Some(((_, comm), state)) = head.split_once('(').zip(tail.trim_start().chars().next())
        {
            ours |= comm == expected;
            alive |= !matches!(state, 'Z' | 'X');
        }
    }
    ours && alive
}

/// Replaces a small run-time file atomically, because other processes read pid and address files concurrently.
pub(crate) fn write_atomically(path: &Path, bytes: &[u8]) -> anyhow::Result<()> {
    use std::io::Write;
    let temp = path.with_extension("tmp");
    let mut file = File::create(&temp).with_context(|| temp.display().to_string())?;
    file.write_all(bytes)?;
    std::fs::rename(&temp, path).with_context(|| path.display().to_string())
}
