//! Methods of [`Cluster`] for secure clusters: tokens, credentials, and commands that use them.
//!
//! Every method without `try_` panics on failure.

use std::path::{Path, PathBuf};
use std::process::Output;
use std::time::Duration;

use super::{Cluster, LIMIT, text};

pub(super) const PRODUCTION: &[&str] = &["--secure", "--masters", "3", "--tcp"];

impl Cluster {
    /// Starts a secure cluster with a mount; `args` go to `dfs dev up`. [`Cluster::dfs`] acts as its admin.
    #[must_use]
    pub fn secure(args: &[&str]) -> Cluster {
        Cluster::up(&[&["--secure"], args].concat())
    }

    /// Starts a cluster in the production configuration: three masters, and TLS on every connection.
    #[must_use]
    pub fn production(args: &[&str]) -> Cluster {
        Cluster::production_for(LIMIT, args)
    }

    /// Starts such a cluster, with masters that are [threaded](Cluster::threaded).
    #[must_use]
    pub fn production_threaded() -> Cluster {
        Cluster::threaded(PRODUCTION)
    }

    /// Starts such a cluster for a test that may take as long as `limit`.
    #[must_use]
    pub fn production_for(limit: Duration, args: &[&str]) -> Cluster {
        Cluster::start(&[PRODUCTION, args].concat(), None, limit)
    }

    /// Starts such a cluster on an empty filesystem, for tests of features that depend on the share of free space.
    #[must_use]
    pub fn production_on_empty_disk(args: &[&str]) -> Cluster {
        Cluster::up_on_empty_disk(&[PRODUCTION, args].concat())
    }

    /// Returns the admin credential of a cluster that was created secure.
    #[must_use]
    pub fn admin_credential(&self) -> PathBuf {
        self.local("cluster/admin.credential")
    }

    /// Returns where a chunk server or the mount looks for its credential, also in an open cluster.
    #[must_use]
    pub fn credential_of(&self, member: &str) -> PathBuf {
        let role = if member == "mount" { "client" } else { "chunkserver" };
        self.local(&format!("cluster/credentials/{member}/{role}.credential"))
    }

    /// Runs `dfs token create ARGS`, and returns the token's file.
    #[must_use]
    pub fn token(&self, name: &str, args: &[&str]) -> PathBuf {
        let file = self.local(&format!("{name}.token"));
        _ = self.dfs(&[&["token", "create", "--output", &file.display().to_string()], args].concat());
        file
    }

    /// Runs `dfs token create ARGS`, joins as `name`, and returns the new credential's file.
    #[must_use]
    pub fn join(&self, name: &str, args: &[&str]) -> PathBuf {
        let credential = self.local(&format!("{name}.credential"));
        let mut join = self.command("dfs");
        join.args(["join", "--name", name, "--token-file"]).arg(self.token(name, args));
        text(join.arg("--credential").arg(&credential).output().expect("dfs runs"), "join");
        credential
    }

    /// Runs `dfs --credential CREDENTIAL ARGS`, which may fail. The credential `none` selects plaintext.
    #[must_use]
    pub fn try_dfs_as(&self, credential: impl AsRef<Path>, args: &[&str]) -> Output {
        self.try_dfs(&[&["--credential", &credential.as_ref().display().to_string()], args].concat())
    }

    /// Like [`Cluster::try_dfs_as`], for a command that must succeed. Returns its output.
    pub fn dfs_as(&self, credential: impl AsRef<Path>, args: &[&str]) -> String {
        text(self.try_dfs_as(credential, args), &args.join(" "))
    }
}
