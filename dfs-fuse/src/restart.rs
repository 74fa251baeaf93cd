//! `dfs-fuse --restart` and `--restart-all`: ask running clients to switch to the installed binary, and wait for the result.

use std::collections::BTreeMap;
use std::io::{self, PipeReader, Read, Write};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitCode, Stdio};
use std::sync::mpsc;
use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use clap::Parser;
use dfs_daemon::mount_status::{RESTART_XATTR, STATUS_XATTR, Status, read};
use dfs_daemon::mountinfo::{self, Entry};
use dfs_proto::words::{in_words, printable};
use rustix::io::Errno;

use crate::mount::Device;
use crate::{clock, print_error};

/// Longer than the sum of the client's own limits.
const LIMIT: Duration = Duration::from_secs(60);
/// The extra time after which `--restart-all` leaves a command behind. A call that its mount never answers cannot be killed.
const GRACE: Duration = Duration::from_secs(5);
const POLL: Duration = Duration::from_millis(10);
const OUTPUT_MAX: usize = 16 << 10;

/// Switch mounts to the installed dfs-fuse without unmounting. Applications see only a pause.
#[derive(Debug, Parser)]
#[command(name = "dfs-fuse", max_term_width = 100)]
#[group(required = true, multiple = false)]
pub(crate) struct Restart {
    /// Restart the client of this mount
    #[arg(long, value_name = "MNT")]
    restart: Option<PathBuf>,
    /// Restart the clients of all mounts; for a user other than root, of that user's mounts
    #[arg(long)]
    restart_all: bool,
}

impl Restart {
    pub(crate) fn run(&self) -> ExitCode {
        let result = match &self.restart {
            Some(path) => restart_in_time(path).with_context(|| format!("cannot restart {}", path.display())),
            None => restart_all(),
        };
        result.map_or_else(|error| crate::fail(&in_words(error.as_ref())), |()| ExitCode::SUCCESS)
    }
}

fn restart_in_time(path: &Path) -> anyhow::Result<()> {
    let ((done, result), owned) = (mpsc::channel(), path.to_owned());
    std::thread::Builder::new().spawn(move || done.send(restart(&owned)))?;
    let late = |_| anyhow!("no result within {} s; see the client's log", LIMIT.as_secs());
    let Status { version, is_supervised, .. } = result.recv_timeout(LIMIT).map_err(late)??;
    let note = if is_supervised { "" } else { ", without a supervisor" };
    println!("{}", printable(&format!("{}: restarted with dfs-fuse {version}{note}", path.display())));
    Ok(())
}

/// Returns the status of the new client.
fn restart(path: &Path) -> anyhow::Result<Status> {
    let attempt = loop {
        match read(path, RESTART_XATTR) {
            // That restart may have checked an earlier binary.
            Err(Errno::BUSY) => std::thread::sleep(POLL),
            started => break started.map_err(explain)?.attempt,
        }
    };
    loop {
        std::thread::sleep(POLL);
        let explain = |error| match error {
            Errno::NODATA | Errno::OPNOTSUPP => anyhow!("it was unmounted during the restart"),
            error => explain(error),
        };
        match read(path, STATUS_XATTR).map_err(explain)? {
            status if status.attempt < attempt => {
                bail!("its client crashed, and the filesystem was mounted again")
            }
            Status { is_restarting: true, .. } => {}
            Status { error: Some(why), .. } => bail!("{why}"),
            status => return Ok(status),
        }
    }
}

fn explain(error: Errno) -> anyhow::Error {
    match error {
        Errno::NODATA | Errno::OPNOTSUPP => {
            anyhow!("not a dfs mount; `findmnt -t fuseblk.dfs,fuse.dfs` lists them")
        }
        Errno::PERM | Errno::ACCESS => {
            anyhow!("permission denied; run the command as root, or as the user who mounted it")
        }
        Errno::NOTCONN | Errno::CONNABORTED => anyhow!("its client has exited; unmount and mount again"),
        error => io::Error::from(error).into(),
    }
}

/// Keeps the descriptors that this process has inherited from its children. close_range could do that only since Linux 5.11.
fn close_inherited_on_exec() -> io::Result<()> {
    for entry in std::fs::read_dir("/proc/self/fd")? {
        let fd = entry?.file_name().to_str().and_then(|name| name.parse::<libc::c_int>().ok());
        if let Some(fd) = fd.filter(|fd| *fd > libc::STDERR_FILENO) {
            // SAFETY: the call only sets a flag. It fails only if the descriptor has been closed meanwhile.
            unsafe { libc::fcntl(fd, libc::F_SETFD, libc::FD_CLOEXEC) };
        }
    }
    Ok(())
}

/// The command that restarts one mount.
#[derive(Debug)]
struct Job {
    path: PathBuf,
    child: Child,
    output: PipeReader,
}

impl Job {
    /// Starts the command as `user`, who can then control it. It therefore gets no terminal and no descriptor of this process.
    fn start(path: PathBuf, user: Option<(u32, u32)>) -> io::Result<Job> {
        let (output, writer) = io::pipe()?;
        rustix::io::ioctl_fionbio(&output, true)?;
        let mut command = Command::new(std::env::current_exe()?);
        command.arg("--restart").arg(&path).current_dir("/");
        command.stdin(Stdio::null()).stdout(writer.try_clone()?).stderr(writer);
        if let Some((uid, gid)) = user {
            command.uid(uid).gid(gid).env_clear();
            close_inherited_on_exec()?;
            // SAFETY: the closure only makes a system call.
            unsafe { command.pre_exec(|| Ok(rustix::process::setsid().map(drop)?)) };
        }
        Ok(Job { path, child: command.spawn()?, output })
    }

    /// Prints the output of a command that has ended, and returns whether it succeeded.
    fn finish(&mut self) -> Option<bool> {
        let succeeded = self.child.try_wait().transpose()?.is_ok_and(|status| status.success());
        let mut text = vec![0; OUTPUT_MAX];
        let len = self.output.read(&mut text).unwrap_or(0);
        let line = printable(String::from_utf8_lossy(&text[..len]).trim_end()).into_owned();
        _ = if succeeded { writeln!(io::stdout(), "{line}") } else { writeln!(io::stderr(), "{line}") };
        Some(succeeded)
    }
}

/// Restarts the mounts in parallel, each by a command of the user who mounted it. The kernel keeps even root out otherwise.
fn restart_all() -> anyhow::Result<()> {
    let table = std::fs::read(mountinfo::PATH).with_context(|| format!("cannot read {}", mountinfo::PATH))?;
    let own = rustix::process::geteuid();
    let (mut running, mut failures) = (Vec::new(), 0);
    for entry in one_per_client(&table) {
        let Some((uid, gid)) = number(&entry, "user_id=").zip(number(&entry, "group_id=")) else { continue };
        let user = (uid != own.as_raw()).then_some((uid, gid));
        if user.is_some() && !own.is_root() {
            print_error(&format!("skipping {}, which belongs to user {uid}", entry.at.display()));
            continue;
        }
        match Job::start(entry.at.clone().into(), user) {
            Ok(job) => running.push(job),
            Err(error) => {
                failures += 1;
                print_error(&format!("cannot restart {} as user {uid}: {error}", entry.at.display()));
            }
        }
    }
    if running.is_empty() && failures == 0 {
        println!("no dfs mount to restart");
    }
    let deadline = clock::now() + LIMIT + GRACE;
    while !running.is_empty() && clock::now() < deadline {
        std::thread::sleep(POLL);
        running.retain_mut(|job| {
            job.finish().inspect(|succeeded| failures += usize::from(!succeeded)).is_none()
        });
    }
    for job in &mut running {
        print_error(&format!("{} does not respond", job.path.display()));
        _ = job.child.kill();
    }
    match failures + running.len() {
        0 => Ok(()),
        1 => bail!("1 mount was not restarted"),
        count => bail!("{count} mounts were not restarted"),
    }
}

/// Returns one visible mount of each dfs client, if possible not a bind mount of a subdirectory.
fn one_per_client(table: &[u8]) -> impl Iterator<Item = Entry> {
    let mut mounts: Vec<Entry> = mountinfo::parse(table).filter(Entry::is_dfs).collect();
    mounts.retain(|entry| Device::is_visible(table, entry));
    // The last entry of each device wins.
    mounts.sort_by_key(|entry| (entry.root == "/", std::cmp::Reverse(entry.id)));
    mounts.into_iter().map(|entry| (entry.device, entry)).collect::<BTreeMap<_, _>>().into_values()
}

fn number(entry: &Entry, name: &str) -> Option<u32> {
    entry.options.split(',').find_map(|option| option.strip_prefix(name))?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_client_is_reached_through_one_visible_mount() {
        let table = b"30 1 0:51 /volume /bind rw - fuse.dfs m rw,user_id=7,group_id=8\n\
            31 1 0:51 / /whole rw - fuse.dfs m rw,user_id=7,group_id=8\n\
            32 1 0:52 / /covered rw - fuse.dfs m rw,user_id=0,group_id=0\n\
            33 32 0:53 / /covered rw - tmpfs none rw\n\
            34 1 0:52 /volume /left rw - fuse.dfs m rw,user_id=0,group_id=0\n\
            35 1 0:54 / /other rw - fuse.sshfs m rw,user_id=0,group_id=0\n";
        let found: Vec<_> =
            one_per_client(table).map(|entry| (number(&entry, "user_id="), entry.at)).collect();
        assert_eq!(found, [(Some(7), "/whole".into()), (Some(0), "/left".into())]);
    }
}
