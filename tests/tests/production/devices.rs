//! Small disks on loop devices, and control groups that slow them down.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use dfs_tests::real::clock;
use rustix::process::{Pid, Signal, kill_process};

use crate::rig::Rig;

/// The hierarchy of cgroup v1 that limits I/O.
const BLKIO: &str = "/sys/fs/cgroup/blkio";

/// Mounts a new ext4 filesystem on `at`. The rig unmounts it.
pub(crate) fn make_disk(rig: &Rig, at: &str, mib: u32) {
    rig.sh(&format!(
        "mkdir -p {at}; rm -f {at}.image; truncate -s {mib}M {at}.image
         mkfs.ext4 -q -m 0 -O ^has_journal -E lazy_itable_init=0 {at}.image; mount -o loop {at}.image {at}"
    ));
}

/// Returns the bytes of a filesystem: in all, used, and available.
pub(crate) fn space(rig: &Rig, at: &str) -> [u64; 3] {
    let stat = rustix::fs::statvfs(rig.cluster.local(at)).unwrap();
    [stat.f_blocks, stat.f_blocks - stat.f_bfree, stat.f_bavail].map(|blocks| blocks * stat.f_frsize)
}

fn set(file: &Path, value: &str) -> io::Result<()> {
    File::options().write(true).open(file)?.write_all(value.as_bytes())
}

/// A new control group. Dropping it kills the processes that the test has put there.
pub(crate) struct Cgroup(PathBuf);

impl Cgroup {
    pub(crate) fn create(path: PathBuf) -> Cgroup {
        fs::create_dir(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
        Cgroup(path)
    }

    fn members(&self) -> PathBuf {
        self.0.join("cgroup.procs")
    }

    /// Returns a script for root that runs `command` in this group.
    pub(crate) fn script(&self, command: &str) -> String {
        format!("echo $$ >{}; exec {command}", self.members().display())
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        let removed = clock::poll(Duration::from_secs(20), || {
            for pid in fs::read_to_string(self.members())?.lines() {
                // It may have exited meanwhile.
                _ = Pid::from_raw(pid.parse()?).map(|pid| kill_process(pid, Signal::KILL));
            }
            Ok(fs::remove_dir(&self.0).ok())
        });
        if !matches!(removed, Ok(Some(()))) {
            eprintln!("left behind: {}", self.0.display());
        }
    }
}

/// A limit on reads per second.
#[derive(Clone, Copy)]
pub(crate) enum Reads {
    Bytes(u32),
    Requests(u32),
}

/// Limits how fast its processes read from some disks.
pub(crate) struct Throttle {
    pub(crate) group: Cgroup,
    /// For each limit, its file and the text that lifts it.
    limits: Vec<(PathBuf, String)>,
}

impl Throttle {
    pub(crate) fn new(rig: &Rig) -> Throttle {
        let parent = if Path::new(BLKIO).is_dir() {
            BLKIO
        } else {
            set(Path::new("/sys/fs/cgroup/cgroup.subtree_control"), "+io").unwrap();
            "/sys/fs/cgroup"
        };
        let group = Cgroup::create(Path::new(parent).join(rig.cluster.local("").file_name().unwrap()));
        Throttle { group, limits: Vec::new() }
    }

    /// Adds the process to the group, and limits the group's reads from the disk that is mounted on `at`.
    pub(crate) fn limit(&mut self, rig: &Rig, pid: u32, at: &str, reads: Reads) {
        let device = rig.sh(&format!("mountpoint -d {at}")).trim().to_owned();
        let (unit, rate) = match reads {
            Reads::Bytes(rate) => ("bps", rate),
            Reads::Requests(rate) => ("iops", rate),
        };
        let (file, key, unlimited) = if self.group.0.starts_with(BLKIO) {
            (format!("blkio.throttle.read_{unit}_device"), format!("{device} "), "0")
        } else {
            ("io.max".to_owned(), format!("{device} r{unit}="), "max")
        };
        let file = self.group.0.join(file);
        set(&file, &format!("{key}{rate}")).unwrap();
        self.limits.push((file, format!("{key}{unlimited}")));
        set(&self.group.members(), &pid.to_string()).unwrap();
    }

    /// Lifts all limits.
    pub(crate) fn lift(&mut self) {
        self.limits.drain(..).for_each(|(file, text)| set(&file, &text).unwrap());
    }
}

impl Drop for Throttle {
    fn drop(&mut self) {
        // A process cannot exit while its read is held back. The device may be gone already.
        self.limits.iter().for_each(|(file, text)| drop(set(file, text)));
    }
}
