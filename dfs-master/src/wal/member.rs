//! `member.json`: identifies a directory's owner within a group of masters. Backups and log mirrors do not contain it,
//! so a copy of a member's log cannot start as that member.

use std::io;

use dfs_disk::{Disk, read_file, replace_file};
use dfs_proto::group::MasterAddr;
use dfs_proto::ids::NodeId;
use serde::{Deserialize, Serialize};

/// The file's path.
pub const PATH: &str = "member.json";
const FORMAT: u32 = 1;
const LEN_MAX: usize = 64 << 10;

/// The file's contents.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Member {
    format: u32,
    pub id: NodeId,
    /// The id of the group that it joined, or 0 for the master that created the cluster.
    pub group: u64,
    /// The name and the address that it joined with.
    pub name: Option<String>,
    pub address: Option<String>,
    /// The members at the time of the join.
    pub peers: Vec<MasterAddr>,
    /// Why it must never start again.
    pub retired: Option<String>,
}

/// Why `member.json` cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum MemberError {
    #[error("{PATH}: {0}")]
    Io(#[from] io::Error),
    #[error("{PATH} is invalid: {0}")]
    Invalid(#[from] serde_json::Error),
    #[error("{PATH} has unsupported format {0}; this version reads format {FORMAT}")]
    Newer(u32),
}

impl Member {
    /// Returns the master that created the cluster.
    #[must_use]
    pub fn first() -> Member {
        Member { format: FORMAT, id: NodeId(1), ..Member::default() }
    }

    /// Returns a master that has joined.
    #[must_use]
    pub fn joined(id: NodeId, group: u64, name: String, address: String, peers: Vec<MasterAddr>) -> Member {
        Member { id, group, name: Some(name), address: Some(address), peers, ..Member::first() }
    }

    /// Reads the file, if there is one.
    ///
    /// # Errors
    /// If it is unreadable or of a newer format.
    pub fn load<D: Disk>(disk: &D) -> Result<Option<Member>, MemberError> {
        #[derive(Deserialize)]
        struct Format {
            format: u32,
        }
        if !disk.exists(PATH)? {
            return Ok(None);
        }
        let bytes = read_file(disk, PATH, LEN_MAX)?;
        match serde_json::from_slice(&bytes)? {
            Format { format: FORMAT } => Ok(Some(serde_json::from_slice(&bytes)?)),
            Format { format } => Err(MemberError::Newer(format)),
        }
    }

    /// Replaces the file durably.
    ///
    /// # Errors
    /// If a disk operation fails.
    pub fn store<D: Disk>(&self, disk: &D) -> Result<(), MemberError> {
        let mut bytes = serde_json::to_vec_pretty(self)?;
        bytes.push(b'\n');
        Ok(replace_file(disk, PATH, &bytes)?)
    }
}

#[cfg(test)]
mod tests {
    use dfs_sim_disk::SimDisk;

    use super::*;

    #[test]
    fn format_1_is_read_and_a_newer_one_is_refused() {
        const STORED: &str = r#"{"format":1,"id":2,"group":7,"name":"b","address":"b:9400",
            "peers":[{"id":1,"address":"a:9400"}],"retired":null}"#;
        let disk = SimDisk::new(1, 1 << 20);
        assert_eq!(Member::load(&disk).unwrap(), None);
        replace_file(&disk, PATH, STORED.as_bytes()).unwrap();
        let peers = vec![MasterAddr { id: NodeId(1), address: "a:9400".into() }];
        let member = Member::joined(NodeId(2), 7, "b".into(), "b:9400".into(), peers);
        assert_eq!(Member::load(&disk).unwrap().as_ref(), Some(&member));
        member.store(&disk).unwrap();
        assert_eq!(Member::load(&disk).unwrap(), Some(member));
        replace_file(&disk, PATH, br#"{"format":2}"#).unwrap();
        assert!(matches!(Member::load(&disk), Err(MemberError::Newer(2))));
    }
}
