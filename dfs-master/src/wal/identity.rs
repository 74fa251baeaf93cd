//! `cluster.json`: identifies the cluster that a master's directory belongs to. It is written once, as the last file of
//! initialization, so its presence proves that the directory is complete.
//!
//! This module does not read the log. Every segment and checkpoint is checked against the cluster id.

use std::io;

use dfs_disk::{Disk, read_file, replace_file};
use dfs_proto::ids::{ClusterId, Generation};
use dfs_proto::units::ChunkSize;
use serde::{Deserialize, Serialize};

/// The file's path.
pub const PATH: &str = "cluster.json";
const FORMAT: u32 = 1;
/// An identity takes about 200 bytes, so a file longer than this cannot be one.
const LEN_MAX: usize = 4096;

/// A cluster's identity and the settings that are fixed at its creation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Identity {
    pub cluster: ClusterId,
    pub generation: Generation,
    pub chunk_size: ChunkSize,
    /// The number of replicas for new files.
    pub goal: u8,
    /// The creation time in Unix seconds. It is only informational.
    pub created: i64,
}

/// Why the identity cannot be loaded or created.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    #[error("{PATH}: {0}")]
    Io(#[from] io::Error),
    #[error(
        "{PATH} is missing. Create a new cluster with `dfs-master init`, add a master with `dfs-master join`, \
         or recover a cluster with `dfs restore` or `dfs recover --from-servers`"
    )]
    Missing,
    #[error("{PATH} exists: the directory is already initialised")]
    Exists,
    #[error("{PATH} is invalid: {0}")]
    Invalid(serde_json::Error),
    #[error("{PATH} has unsupported format {found}; this version reads format {FORMAT}")]
    Newer { found: u32 },
}

/// The file's contents. The id is hex text, because JSON readers round large numbers.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct File {
    format: u32,
    #[serde(with = "hex")]
    cluster_id: u128,
    generation: u16,
    chunk_size: ChunkSize,
    goal: u8,
    created: i64,
}

impl Identity {
    /// Reads the identity from the disk's root directory.
    ///
    /// # Errors
    /// If the file is missing, invalid or in an unsupported format.
    pub fn load<D: Disk>(disk: &D) -> Result<Identity, IdentityError> {
        if !disk.exists(PATH)? {
            return Err(IdentityError::Missing);
        }
        let bytes = read_file(disk, PATH, LEN_MAX)?;
        #[derive(Deserialize)]
        struct Format {
            format: u32,
        }
        let Format { format } = serde_json::from_slice(&bytes).map_err(IdentityError::Invalid)?;
        if format != FORMAT {
            return Err(IdentityError::Newer { found: format });
        }
        let file: File = serde_json::from_slice(&bytes).map_err(IdentityError::Invalid)?;
        Ok(Identity {
            cluster: ClusterId(file.cluster_id),
            generation: Generation(file.generation),
            chunk_size: file.chunk_size,
            goal: file.goal,
            created: file.created,
        })
    }

    /// Writes the identity durably. Only a new generation of the same cluster may replace an existing identity.
    ///
    /// # Errors
    /// If a disk operation fails.
    pub fn store<D: Disk>(&self, disk: &D) -> Result<(), IdentityError> {
        let file = File {
            format: FORMAT,
            cluster_id: self.cluster.0,
            generation: self.generation.0,
            chunk_size: self.chunk_size,
            goal: self.goal,
            created: self.created,
        };
        let mut bytes = serde_json::to_vec_pretty(&file).map_err(IdentityError::Invalid)?;
        bytes.push(b'\n');
        Ok(replace_file(disk, PATH, &bytes)?)
    }
}

mod hex {
    use serde::{Deserialize, Deserializer, Serializer, de::Error};

    pub(super) fn serialize<S: Serializer>(id: &u128, to: S) -> Result<S::Ok, S::Error> {
        to.collect_str(&format_args!("{id:032x}"))
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<u128, D::Error> {
        let text = String::deserialize(from)?;
        if text.len() != 32 {
            return Err(D::Error::custom("the cluster ID must have 32 hex digits"));
        }
        u128::from_str_radix(&text, 16).map_err(D::Error::custom)
    }
}
