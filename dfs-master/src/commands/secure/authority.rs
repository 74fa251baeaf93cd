//! Checks a saved CA against a cluster's metadata, and installs it in a master's directory.

use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use dfs_auth::{Authority, MasterFiles, Provision, secret_file};
use dfs_daemon::notify::Startup;
use dfs_disk::Disk;
use dfs_master::core::offline;
use dfs_master::core::state::State;
use dfs_master::wal;
use dfs_proto::conn::{Keyring, host_name};
use dfs_proto::ids::{ClusterId, PrincipalId};
use dfs_proto::security::{Fingerprint, Identity, Mode, PrincipalRole};
use serde::Serialize;

use crate::commands::output::print_escaped;
use crate::driver::start;

/// The facts in a cluster's metadata that decide which CA it accepts.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Logged {
    pub(crate) cluster: ClusterId,
    /// `None` for an open cluster, and for a secure one whose master has never run.
    pub(crate) authority: Option<Fingerprint>,
    pub(crate) masters: usize,
    /// It has chunk servers, and no other machine can reach any of them.
    pub(crate) is_on_loopback: bool,
}

impl Logged {
    /// Returns what is assumed of a cluster whose log cannot be read.
    pub(crate) fn unknown(cluster: ClusterId) -> Logged {
        Logged { cluster, authority: None, masters: 1, is_on_loopback: false }
    }

    pub(crate) fn replay<D: Disk>(log: wal::Recovered<D>) -> anyhow::Result<Logged> {
        let cluster = log.identity().cluster;
        let state = offline::replay(start::read_from(log, &Startup::silent())?.state)?;
        Ok(Logged::of(cluster, &state))
    }

    pub(crate) fn of(cluster: ClusterId, state: &State) -> Logged {
        Logged {
            cluster,
            authority: state.security.settings.authority,
            masters: state.group.masters.len().max(1),
            is_on_loopback: state.servers.iter().next().is_some()
                && state.servers.iter().all(|server| dfs_master::core::is_loopback(&server.info.tcp)),
        }
    }

    /// Reads a CA's file, and checks that it is this cluster's current CA. Returns `None` if the file does not exist.
    pub(crate) fn load_authority(&self, path: &Path) -> anyhow::Result<Option<Authority>> {
        let at = || path.display().to_string();
        let authority = secret_file::read_json(path, "CA key").with_context(at)?.map(Authority);
        authority.iter().try_for_each(|authority| self.check(authority)).with_context(at)?;
        Ok(authority)
    }

    /// Like [`Logged::load_authority`], for a file that the operator has named.
    pub(crate) fn require_authority(&self, path: &Path) -> anyhow::Result<Authority> {
        let at = path.display();
        let missing =
            || format!("{at} does not exist; give the file security/ca.key of a backup or a master");
        self.load_authority(path)?.with_context(missing)
    }

    fn check(&self, authority: &Authority) -> anyhow::Result<()> {
        let (cluster, theirs) = (self.cluster, authority.0.cluster);
        ensure!(
            theirs == cluster,
            "this is the CA of cluster {theirs}, but the metadata is of cluster {cluster}"
        );
        // A certificate verifies only if the private key belongs to the CA's certificate.
        let probe =
            Identity { cluster, role: PrincipalRole::Monitor, principal: PrincipalId(0), generation: 1 };
        let is_intact = authority.issue(&probe, Vec::new()).and_then(Keyring::fixed).is_ok();
        ensure!(is_intact, "the CA is damaged: its key does not match its certificate");
        ensure!(
            self.authority.is_none_or(|logged| logged == authority.fingerprint()),
            "the metadata names another CA of this cluster, from before or after a `dfs secure reset`"
        );
        Ok(())
    }
}

/// The files of a directory that has received a CA. This is also the schema of `--json`.
#[derive(Debug, Serialize)]
pub(crate) struct Provisioned {
    pub(crate) cluster: ClusterId,
    /// The CA's fingerprint.
    authority: String,
    #[serde(serialize_with = "lossy")]
    ca_key: PathBuf,
    #[serde(serialize_with = "lossy")]
    admin_credential: PathBuf,
}

fn lossy<S: serde::Serializer>(path: &Path, to: S) -> Result<S::Ok, S::Error> {
    to.collect_str(&path.display())
}

impl Provisioned {
    pub(crate) fn show_admin(&self) {
        print_escaped!("admin credential: {}", self.admin_credential.display());
    }

    /// Names the files of a new CA.
    pub(crate) fn show_files(&self) {
        self.show_admin();
        print_escaped!("CA key: {}", self.ca_key.display());
        println!(
            "Back up the CA key and keep it secret (`dfs backup` includes it). Without it, all machines must join again."
        );
    }
}

/// Returns the options for a secure cluster whose master is this machine.
pub(crate) fn options() -> Provision {
    Provision { mode: Mode::Secure, replace: false, host: host_name(), masters: Vec::new() }
}

/// Stores the CA in `data`, with new credentials for the master and an admin.
pub(crate) fn provision(
    data: &Path,
    authority: &Authority,
    options: Provision,
) -> anyhow::Result<Provisioned> {
    let files = MasterFiles::new(data);
    files.provision(authority, options).context("cannot store the CA and its first credentials")?;
    Ok(Provisioned {
        cluster: authority.0.cluster,
        authority: authority.fingerprint().to_string(),
        ca_key: files.authority(),
        admin_credential: files.admin_credential(),
    })
}
