//! Clusters that concurrent tests share, also across processes. Each test gets its own directory and its own client.
//!
//! A test holds a shared lock on the cluster's directory. The first test starts the cluster, and the last one removes it.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::secure::PRODUCTION;
use super::{Cluster, LIMIT, MountProcess, binaries, down, open_options, scratch_dir, text};

/// One test's part of a shared cluster.
#[derive(Debug)]
pub(super) struct Share {
    dir: PathBuf,
    /// The open directory, which carries the shared lock.
    user: File,
    /// The test's directory in the cluster.
    pub(super) subdir: String,
    client: Option<MountProcess>,
}

impl Cluster {
    /// Mounts an empty directory of a cluster like `Cluster::up(&[])`. The test may neither inject faults, nor count anything
    /// that belongs to the whole cluster.
    #[must_use]
    pub fn shared() -> Cluster {
        Cluster::share("open", open_options())
    }

    /// Works like [`Cluster::shared`], in the production configuration.
    #[must_use]
    pub fn shared_production() -> Cluster {
        Cluster::share("production", PRODUCTION)
    }

    /// Returns the directory of the cluster that the mount shows.
    #[must_use]
    pub fn root(&self) -> &str {
        self.share.as_ref().map_or("/", |share| &share.subdir)
    }

    fn share(kind: &str, args: &[&str]) -> Cluster {
        let run = std::env::var("NEXTEST_RUN_ID").unwrap_or_else(|_| std::process::id().to_string());
        // Sockets lie below it, and their paths are limited to 107 bytes.
        let dir = scratch_dir().join(format!("dfs-test.{kind}.{run:.8}"));
        let mut cluster = Cluster::empty(LIMIT);
        let name = cluster.dir.path().file_name().expect("a name").display().to_string();
        let user = join(&dir, args);
        cluster.share = Some(Share { dir: dir.clone(), user, subdir: format!("/{name}"), client: None });
        symlink(dir.join("cluster"), cluster.local("cluster")).expect("a link to the cluster");
        fs::create_dir(dir.join("mnt").join(&name)).expect("a directory for the test");
        let client = cluster.mount_process("mnt", &cluster.master_addrs());
        // The watchdog kills this process, and so ends a test that hangs.
        let mut pid_file = File::create(cluster.local("mount.pid")).expect("a PID file");
        write!(pid_file, "{}", client.pid()).expect("room for a PID");
        cluster.share.as_mut().expect("a share").client = Some(client);
        cluster
    }
}

/// Serializes the starts and removals of all shared clusters.
fn take_turn() -> File {
    let turn = File::open(scratch_dir()).expect("the temporary directory");
    turn.lock().expect("a lock on the temporary directory");
    turn
}

/// Starts the cluster unless it runs, and returns its directory with a shared lock.
fn join(dir: &Path, args: &[&str]) -> File {
    let _turn = take_turn();
    if fs::create_dir(dir).is_ok() {
        let mut up = Command::new(binaries().join("dfs"));
        up.args(["dev", "up", "--dir"]).arg(dir.join("cluster")).arg("--mount").arg(dir.join("mnt"));
        let output = up.args(args).output().expect("dfs runs");
        if !output.status.success() {
            remove(dir);
        }
        text(output, "dev up");
    }
    let user = File::open(dir).expect("the cluster's directory");
    user.lock_shared().expect("a lock on the cluster's directory");
    user
}

fn remove(dir: &Path) {
    if down(&binaries(), dir)
        && let Err(error) = fs::remove_dir_all(dir)
    {
        eprintln!("left behind: {}: {error}", dir.display());
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        if let Some(client) = self.client.take() {
            client.unmount();
        }
        let _turn = take_turn();
        let is_last = self.user.try_lock().is_ok();
        // Not left to the close, which comes after this turn has ended.
        _ = self.user.unlock();
        if is_last {
            remove(&self.dir);
        }
    }
}
