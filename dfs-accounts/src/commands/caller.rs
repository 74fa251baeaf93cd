//! Authorizes the caller of a command. The commands act as root in the cluster, and can create an account with uid 0.
//!
//! Like the master's checks of other commands, this relies on the local user ID. It prevents mistakes; only a secure
//! cluster's credentials prevent attacks.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use anyhow::ensure;
use dfs_daemon::sockets::listeners;
use dfs_proto::conn::{Endpoint, MasterList, PeerAddr};
use dfs_proto::security::PrincipalRole;

use crate::ClusterArgs;

/// Admits root, the holder of an admin credential, and the user who runs the cluster's masters on this machine.
pub(super) fn authorize(args: &ClusterArgs) -> anyhow::Result<()> {
    let uid = rustix::process::geteuid().as_raw();
    ensure!(
        uid == 0 || args.credential.as_deref().is_some_and(is_admin) || runs_masters(uid, &args.master),
        "permission denied: managing accounts, keys and share links requires root or an admin credential"
    );
    Ok(())
}

/// Returns whether the credential claims the admin role. The master verifies the certificate when the command connects.
fn is_admin(credential: &Path) -> bool {
    let identity =
        dfs_auth::keyring(Some(credential), credential).ok().and_then(|keyring| keyring.identity());
    identity.is_some_and(|identity| identity.role == PrincipalRole::Admin)
}

/// Returns whether all running masters are local and belong to `uid`, who can then read their data anyway.
fn runs_masters(uid: u32, masters: &str) -> bool {
    let Ok(masters) = MasterList::parse(masters) else { return false };
    let owners: Option<Vec<Vec<u32>>> = masters.endpoints().iter().map(local_owners).collect();
    let owners = owners.unwrap_or_default().concat();
    !owners.is_empty() && owners.iter().all(|owner| *owner == uid)
}

/// Returns the users who listen at an address, or `None` if it is not local.
fn local_owners(endpoint: &Endpoint) -> Option<Vec<u32>> {
    if let Endpoint::Literal(PeerAddr::Unix(path)) = endpoint {
        return Some(path.metadata().iter().map(MetadataExt::uid).collect());
    }
    let is_local = endpoint.socket_addrs().ok()?.iter().all(|addr| addr.ip().is_loopback());
    Some(listeners(endpoint.port().filter(|_| is_local)?).map(|socket| socket.uid).collect())
}
