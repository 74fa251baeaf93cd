//! The few facts that commands read from a master's data directory on this machine.

use std::path::{Path, PathBuf};

use anyhow::Context;
use dfs_auth::{MasterFiles, secret_file};
use dfs_proto::ids::{ClusterId, NodeId};
use dfs_proto::security::{Blob, Credential};
use serde::de::DeserializeOwned;

use crate::output::shown;

/// A master's data directory, which need not exist.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct MasterDir(pub(crate) PathBuf);

impl MasterDir {
    pub(crate) fn files(&self) -> MasterFiles {
        MasterFiles::new(&self.0)
    }

    /// Returns its cluster, or `None` if it is not initialised.
    pub(crate) fn cluster(&self) -> anyhow::Result<Option<ClusterId>> {
        self.field("cluster.json", "cluster_id")
    }

    /// Returns its ID in the group. The master that created the cluster may lack the file.
    pub(crate) fn member(&self) -> anyhow::Result<NodeId> {
        Ok(self.field("member.json", "id")?.unwrap_or(NodeId(1)))
    }

    /// Returns whether it visibly has metadata and no credential. An unreadable directory is not open.
    pub(crate) fn is_open(&self) -> bool {
        matches!((self.cluster(), self.files().credential().try_exists()), (Ok(Some(_)), Ok(false)))
    }

    /// Returns the certificate of its CA, if it has one and the caller can read it.
    pub(crate) fn authority(&self) -> Option<Blob> {
        authority_of(&self.files().credential())
    }

    fn field<T: DeserializeOwned>(&self, name: &str, key: &str) -> anyhow::Result<Option<T>> {
        let path = self.0.join(name);
        let failed = || format!("cannot read {}", shown(&path));
        let file: Option<serde_json::Value> = secret_file::read_json(&path, name).with_context(failed)?;
        file.map(|file| T::deserialize(&file[key])).transpose().with_context(failed)
    }
}

/// Returns the CA certificate in a credential file, if the caller can read it.
pub(crate) fn authority_of(credential: &Path) -> Option<Blob> {
    Some(secret_file::read_json::<Credential>(credential, "credential").ok()??.root)
}
