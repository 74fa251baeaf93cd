//! Mounts that survive a restart or a crash of their client, in the production configuration.
//!
//! `DFS_RESTARTS` sets the number of restarts and of crashes under load.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]
#![allow(clippy::disallowed_methods, reason = "a file of a test need not survive")]

mod crashes;
mod dead_writers;
mod limits;
mod load;
mod replicas;
mod store;
mod upgrades;

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use dfs_tests::cluster::{Cluster, binaries};
use dfs_tests::real::{clock, mapping::Mapping, mounts};
use rustix::fs::FlockOperation;
use rustix::process::{Pid, Signal};

/// The limit for any step, on a busy or emulated machine.
const TIMEOUT: Duration = Duration::from_secs(90);
const PAGE: usize = 4096;
const SERVERS: [&str; 3] = ["cs1", "cs2", "cs3"];
/// Detaches all dfs mounts from a new mount namespace. Those of other tests can end meanwhile.
const DETACH_MOUNTS: &str =
    "findmnt -rn -t fuseblk.dfs,fuse.dfs -o TARGET | xargs -r -n 1 umount -icl || true";

fn rounds(usual: u32) -> u32 {
    std::env::var("DFS_RESTARTS").map_or(usual, |text| text.parse().unwrap())
}

/// Returns whether the kernel can resend requests, which came with Linux 6.9.
fn can_resend() -> bool {
    mounts::is_kernel_at_least(6, 9)
}

#[track_caller]
fn until(what: &str, holds: impl FnMut() -> bool) {
    clock::within(TIMEOUT, what, holds);
}

fn open(path: &Path) -> File {
    File::options().read(true).write(true).create(true).truncate(false).open(path).unwrap()
}

fn content(file: &File) -> io::Result<Vec<u8>> {
    let mut data = vec![0; PAGE];
    let len = file.read_at(&mut data, 0)?;
    Ok(data[..len].to_vec())
}

fn lock(file: &File) {
    rustix::fs::flock(file, FlockOperation::LockExclusive).unwrap();
}

fn is_locked(path: &Path) -> bool {
    rustix::fs::flock(open(path), FlockOperation::NonBlockingLockExclusive).is_err()
}

fn signal(pid: u32, signal: Signal) {
    dfs_tests::real::signals::send(Pid::from_raw(pid.cast_signed()).unwrap(), signal).unwrap();
}

/// Returns whether a thread of this process is blocked in flock(2).
fn waits_for_a_lock() -> bool {
    let in_flock = |task: fs::DirEntry| {
        let call = fs::read_to_string(task.path().join("syscall")).unwrap_or_default();
        call.split(' ').next() == Some(&libc::SYS_flock.to_string())
    };
    fs::read_dir("/proc/self/task").unwrap().flatten().any(in_flock)
}

/// Gives the file one page, and maps that.
fn map(file: &File) -> Mapping {
    file.set_len(PAGE as u64).unwrap();
    Mapping::new(file, 0, PAGE).unwrap()
}

/// A shell that runs commands on request. A process that the test started later would flush its open files.
struct Shell(Child);

impl Shell {
    fn start(mut command: Command) -> Shell {
        Shell(command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap())
    }

    /// Returns the output of a command, as `Err` if it fails.
    fn run(&mut self, line: &str) -> Result<String, String> {
        writeln!(self.0.stdin.as_mut().unwrap(), "{{ {line}; }} 2>&1 </dev/null; echo \"exit $?\"").unwrap();
        let mut output = String::new();
        for line in BufReader::new(self.0.stdout.as_mut().unwrap()).lines().map(Result::unwrap) {
            match line.strip_prefix("exit ") {
                Some("0") => return Ok(output),
                Some(_) => return Err(output),
                None => output += &format!("{line}\n"),
            }
        }
        panic!("the shell has exited: {output}");
    }
}

impl Drop for Shell {
    fn drop(&mut self) {
        _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

/// A mount whose client runs from an installation of its own.
struct Installed {
    dir: PathBuf,
    at: PathBuf,
    shell: Shell,
}

impl Installed {
    /// Installs dfs-fuse in the local directory `name`, and returns the command that would mount.
    fn prepare(cluster: &Cluster, name: &str) -> (Installed, Command) {
        let dir = cluster.local(name);
        let at = dir.join("mnt");
        fs::create_dir_all(&at).unwrap();
        fs::set_permissions(dir.parent().unwrap(), fs::Permissions::from_mode(0o755)).unwrap();
        let installed = Installed { dir, at, shell: Shell::start(Command::new("bash")) };
        installed.install();
        let mut mount = Command::new(installed.program());
        mount.args(["--master", cluster.dev("addr", &[]).trim(), "-o", "tcp"]).arg(&installed.at);
        mount.arg("--credential").arg(cluster.credential_of("mount"));
        mount
            .arg("--pid-file")
            .arg(installed.dir.join("pid"))
            .arg("--log-file")
            .arg(installed.dir.join("log"));
        (installed, mount)
    }

    fn mount(cluster: &Cluster, name: &str, options: &str) -> Installed {
        let (installed, mut mount) = Installed::prepare(cluster, name);
        assert!(mount.args(["-o", options]).status().unwrap().success());
        installed
    }

    fn program(&self) -> PathBuf {
        self.dir.join("dfs-fuse")
    }

    /// Replaces the binary with a new file, as a package manager does.
    fn install(&self) {
        fs::copy(binaries().join("dfs-fuse"), self.dir.join("new")).unwrap();
        fs::rename(self.dir.join("new"), self.program()).unwrap();
    }

    fn path(&self, name: &str) -> PathBuf {
        self.at.join(name)
    }

    fn client(&self) -> u32 {
        let read =
            || Ok(fs::read_to_string(self.dir.join("pid")).ok().and_then(|text| text.trim().parse().ok()));
        clock::poll(TIMEOUT, read).unwrap().unwrap()
    }

    fn supervisor(&self) -> u32 {
        let status = fs::read_to_string(format!("/proc/{}/status", self.client())).unwrap();
        status.lines().find_map(|line| line.strip_prefix("PPid:")).unwrap().trim().parse().unwrap()
    }

    fn runs_installed(&self, pid: u32) -> bool {
        fs::metadata(format!("/proc/{pid}/exe"))
            .is_ok_and(|exe| exe.ino() == self.program().metadata().unwrap().ino())
    }

    fn restart(&mut self) -> Result<String, String> {
        self.shell.run(&format!("{} --restart {}", binaries().join("dfs-fuse").display(), self.at.display()))
    }

    /// Kills the client, and waits until another one has started.
    fn crash(&self) {
        let victim = self.client();
        signal(victim, Signal::KILL);
        until("other client", || self.client() != victim);
    }
}

impl Drop for Installed {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let log = fs::read_to_string(self.dir.join("log")).unwrap_or_default();
            let lines: Vec<&str> = log.lines().collect();
            eprintln!("== {}\n{}", self.dir.display(), lines[lines.len().saturating_sub(40)..].join("\n"));
        }
        // The abort ends any call that hangs.
        _ = self.shell.run(&format!("umount -cf {at} || umount -cl {at}", at = self.at.display()));
    }
}

/// Returns the path through which a descriptor's file can be opened or linked.
fn by_descriptor(file: &File) -> PathBuf {
    format!("/proc/self/fd/{}", file.as_raw_fd()).into()
}
