//! Calls on a file that two mounts have open, for which the kernel's requests lack some fact: the changed bytes of a page, the flags and
//! length of a write, or the current size. An ordinary user makes them, under a quota and a default ACL.

#![allow(clippy::disallowed_methods, reason = "programs write to a mount as they like")]
#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

mod appends;
mod mappings;
mod permissions;
mod sizes;

use std::fs::{self, File, OpenOptions, Permissions};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::PathBuf;
use std::thread;

use dfs_tests::cluster::{Cluster, SecondMount, sh};
use dfs_tests::real::threads::{self, USER};

const PAGE: usize = 4096;
const MIB: usize = 1 << 20;

/// One directory on two mounts.
struct Team {
    second: SecondMount,
    cluster: Cluster,
}

impl Team {
    fn up() -> Team {
        let cluster = Cluster::shared_production();
        fs::set_permissions(cluster.local(""), Permissions::from_mode(0o755)).unwrap();
        sh(&cluster.mount(), &format!("install -d -o {USER} -g {USER} team; setfacl -m d:g:5000:rwx team"));
        _ = cluster.dfs(&["quota", "set", cluster.path("team").to_str().unwrap(), "--bytes", "200M"]);
        Team { second: cluster.mount_again(), cluster }
    }

    fn path(&self, mount: usize, name: &str) -> PathBuf {
        [self.cluster.mount(), self.second.0.clone()][mount].join("team").join(name)
    }

    /// Opens or creates a file, with these flags of open(2).
    fn open(&self, mount: usize, name: &str, flags: i32) -> File {
        let mut options = OpenOptions::new();
        options.read(flags & libc::O_WRONLY == 0).write(true).custom_flags(flags | libc::O_CREAT);
        options.open(self.path(mount, name)).unwrap()
    }
}

fn as_user<T: Send>(work: impl FnOnce() -> T + Send) -> T {
    let work = || (threads::become_user().unwrap(), work()).1;
    thread::scope(|scope| scope.spawn(work).join().unwrap())
}

/// Runs `work` twice at once, with 0 and with 1.
fn on_both(work: impl Fn(usize) + Sync) {
    thread::scope(|scope| {
        scope.spawn(|| work(0));
        work(1);
    });
}
