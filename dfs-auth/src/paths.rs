//! The default locations of credentials. They are in state directories, because renewals rewrite them.

use std::path::{Path, PathBuf};

use dfs_proto::security::PrincipalRole;

use crate::MasterFiles;

/// The data directory of the packaged master.
pub const MASTER_DATA: &str = "/var/lib/dfs-master";
/// Shared by all chunk servers of a machine.
const CHUNK_SERVER: &str = "/var/lib/dfs-chunkserver/security/chunkserver.credential";
const SYSTEM: &str = "/var/lib/dfs";

/// Returns where `dfs join` stores a credential of this role, and where this user's programs look for it.
///
/// The environment variable `DFS_STATE_DIR` replaces the directory for all roles but masters.
#[must_use]
pub fn default_credential(role: PrincipalRole) -> PathBuf {
    let name = format!("{role}.credential");
    match (role, std::env::var_os("DFS_STATE_DIR").and_then(|dir| std::path::absolute(dir).ok())) {
        (PrincipalRole::Master, _) => MasterFiles::new(Path::new(MASTER_DATA)).credential(),
        (_, Some(dir)) => dir.join(name),
        (PrincipalRole::ChunkServer, None) => CHUNK_SERVER.into(),
        (PrincipalRole::Client | PrincipalRole::Admin | PrincipalRole::Monitor, None) => {
            user_dir().join(name)
        }
    }
}

/// Returns the directory for what a chunk server must know when its disks are missing.
#[must_use]
pub fn chunk_server_state() -> PathBuf {
    // systemd lists the instance's own directory first.
    let of_unit = std::env::var_os("STATE_DIRECTORY").and_then(|list| std::env::split_paths(&list).next());
    let is_root = rustix::process::geteuid().is_root();
    let default = || if is_root { "/var/lib/dfs-chunkserver".into() } else { user_dir() };
    absolute_var("DFS_STATE_DIR").or(of_unit).unwrap_or_else(default)
}

fn user_dir() -> PathBuf {
    let state = absolute_var("XDG_STATE_HOME").or_else(|| Some(absolute_var("HOME")?.join(".local/state")));
    let is_root = rustix::process::geteuid().is_root();
    state.filter(|_| !is_root).map_or_else(|| SYSTEM.into(), |dir| dir.join("dfs"))
}

fn absolute_var(name: &str) -> Option<PathBuf> {
    std::env::var_os(name).map(PathBuf::from).filter(|path| path.is_absolute())
}
