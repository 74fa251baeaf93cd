//! A daemon: a child process that logs to a file, optionally on a simulated host. Only children of this process are
//! signalled, so a signal cannot reach an unrelated process.
//!
//! Daemons tell hosts apart by network namespace and kernel boot ID. The boot ID is a file that is mounted over
//! `/proc/sys/kernel/random/boot_id` for that process alone, so a daemon sees a test's power cut as a reboot.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use rustix::process::{Pid, Signal};

use super::clock;

/// The time limit for a process to become ready, or to exit after it is killed.
const READY: Duration = Duration::from_secs(60);

/// The host on which a daemon runs.
#[derive(Clone, Debug, Default)]
pub struct Host {
    /// The name of a network namespace created by `ip netns`; `None` keeps the test's.
    pub netns: Option<String>,
    /// The file that holds the kernel's boot ID; `None` keeps the real one.
    pub boot_id: Option<PathBuf>,
}

/// A child process, which may or may not be running.
#[derive(Debug)]
pub struct Daemon {
    name: String,
    log: PathBuf,
    child: Option<Child>,
}

impl Daemon {
    /// Creates a daemon without starting it.
    #[must_use]
    pub fn new(name: &str, log: PathBuf) -> Daemon {
        Daemon { name: name.to_owned(), log, child: None }
    }

    /// Starts the process. It is killed when the calling thread exits.
    ///
    /// # Errors
    /// When it is already running, or cannot be started.
    pub fn spawn(&mut self, host: &Host, binary: &Path, args: &[String]) -> anyhow::Result<()> {
        if self.is_running() {
            bail!("{} runs already", self.name);
        }
        let log = File::options().create(true).append(true).open(&self.log);
        let log = log.with_context(|| self.log.display().to_string())?;
        let mut words: Vec<String> = ["setpriv", "--pdeathsig", "KILL"].map(str::to_owned).to_vec();
        if let Some(name) = &host.netns {
            words.extend(["nsenter".to_owned(), format!("--net=/run/netns/{name}")]);
        }
        if let Some(file) = &host.boot_id {
            let mount = "mount --bind \"$0\" /proc/sys/kernel/random/boot_id && exec \"$@\"";
            words.extend(
                ["unshare", "--mount", "--propagation", "slave", "sh", "-c", mount].map(str::to_owned),
            );
            words.push(file.display().to_string());
        }
        words.push(binary.display().to_string());
        // Each wrapper execs the next program, so the child becomes the daemon itself.
        let child = Command::new(&words[0])
            .args(&words[1..])
            .args(args)
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .spawn()
            .with_context(|| format!("cannot start {}", binary.display()))?;
        self.child = Some(child);
        Ok(())
    }

    /// Waits until `ready` returns a value.
    ///
    /// # Errors
    /// When the process exits first, or after a minute. The error includes the last lines of the log.
    pub fn wait_ready<T>(&mut self, mut ready: impl FnMut() -> Option<T>) -> anyhow::Result<T> {
        let found = clock::poll(READY, || match ready() {
            Some(found) => Ok(Some(found)),
            None if self.is_running() => Ok(None),
            None => bail!("{} ended at its start:\n{}", self.name, self.log_tail(8)),
        })?;
        found.ok_or_else(|| anyhow!("{} is not ready after {READY:?}:\n{}", self.name, self.log_tail(8)))
    }

    /// Returns whether the process was started and has not exited.
    pub fn is_running(&mut self) -> bool {
        match self.child.as_mut().map(Child::try_wait) {
            Some(Ok(None)) => true,
            Some(Ok(Some(_)) | Err(_)) | None => {
                self.child = None;
                false
            }
        }
    }

    /// Returns the ID of the process that was started last.
    #[must_use]
    pub fn pid(&self) -> Option<u32> {
        self.child.as_ref().map(Child::id)
    }

    /// Sends a signal if the process is running.
    ///
    /// # Errors
    /// When kill(2) fails.
    pub fn signal(&mut self, signal: Signal) -> anyhow::Result<()> {
        if !self.is_running() {
            return Ok(());
        }
        let pid = self.pid().and_then(|pid| Pid::from_raw(i32::try_from(pid).ok()?));
        let pid = pid.ok_or_else(|| anyhow!("{} has no pid", self.name))?;
        super::signals::send(pid, signal).with_context(|| format!("cannot signal {}", self.name))
    }

    /// Sends SIGKILL and waits for the process to exit.
    ///
    /// # Errors
    /// When it does not exit, because it hangs in the kernel.
    pub fn kill(&mut self) -> anyhow::Result<()> {
        self.signal(Signal::KILL)?;
        self.wait_gone()
    }

    /// Waits for the process to exit.
    ///
    /// # Errors
    /// When that takes over a minute.
    pub fn wait_gone(&mut self) -> anyhow::Result<()> {
        let gone = clock::poll(READY, || Ok((!self.is_running()).then_some(())))?;
        gone.ok_or_else(|| anyhow!("{} does not end:\n{}", self.name, self.log_tail(8)))
    }

    /// Works like [`Daemon::wait_gone`], and returns how the process ended.
    ///
    /// # Errors
    /// Also when its end was noticed earlier.
    pub fn wait_status(&mut self) -> anyhow::Result<ExitStatus> {
        let child = self.child.as_mut().with_context(|| format!("{} does not run", self.name))?;
        let status = clock::poll(READY, || Ok(child.try_wait()?))?;
        status.ok_or_else(|| anyhow!("{} does not end:\n{}", self.name, self.log_tail(8)))
    }

    /// Returns the last `count` lines of the log.
    #[must_use]
    pub fn log_tail(&self, count: usize) -> String {
        let text = std::fs::read(&self.log).unwrap_or_default();
        let text = String::from_utf8_lossy(&text);
        let lines: Vec<&str> = text.lines().rev().take(count).collect();
        lines.into_iter().rev().map(|line| format!("  {line}")).collect::<Vec<_>>().join("\n")
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        if let Some(child) = &mut self.child {
            // It may have exited already.
            drop(child.kill());
            drop(child.wait());
        }
    }
}
