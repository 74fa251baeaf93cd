//! The limits of a client credential.

use serde::{Deserialize, Serialize};

use crate::ids::Ino;
use crate::meta::Creds;
use crate::status::Status;

/// The uid and gid to which root is mapped.
pub const NOBODY: u32 = 65_534;

/// The result of a rename or link across the boundary of an export, which applications see as EXDEV. [`Status`] is a
/// released type and cannot grow. This status has no other use in replies from the master.
pub const CROSS_EXPORT: Status = Status::NoSource;

/// How the master maps a client's users. The log stores it, so variants are append-only.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Squash {
    #[default]
    None,
    /// Maps uid 0 and gid 0 to [`NOBODY`].
    Root,
    /// Maps every user to one.
    All { uid: u32, gid: u32 },
}

impl Squash {
    /// Maps a caller. Any mapping also drops [`Creds::KERNEL_CHECKED`], which would waive the master's checks.
    pub fn apply(self, creds: &mut Creds) {
        self.apply_with(&SquashGroups::default(), creds);
    }

    /// Works like [`Squash::apply`], for a credential that keeps these supplementary groups.
    pub fn apply_with(self, kept: &SquashGroups, creds: &mut Creds) {
        let mapped = |id: u32| if id == 0 { NOBODY } else { id };
        match self {
            Squash::None => {}
            Squash::Root => {
                (creds.uid, creds.gid) = (mapped(creds.uid), mapped(creds.gid));
                if let Some(groups) = &mut creds.groups {
                    groups.retain(|group| ![0, Creds::KERNEL_CHECKED].contains(group));
                }
            }
            Squash::All { uid, gid } => *creds = Creds { uid, gid, groups: Some(kept.as_slice().to_vec()) },
        }
    }
}

/// The most groups in a [`SquashGroups`].
pub const SQUASH_GROUPS_MAX: usize = 32;

/// The supplementary groups of the user to which [`Squash::All`] maps. That type is released and cannot grow.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(try_from = "Vec<u32>", into = "Vec<u32>")]
pub struct SquashGroups {
    len: usize,
    gids: [u32; SQUASH_GROUPS_MAX],
}

impl SquashGroups {
    #[must_use]
    pub fn as_slice(&self) -> &[u32] {
        &self.gids[..self.len]
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }
}

impl TryFrom<Vec<u32>> for SquashGroups {
    type Error = String;

    fn try_from(list: Vec<u32>) -> Result<SquashGroups, String> {
        let mut groups = SquashGroups { len: list.len(), ..SquashGroups::default() };
        let too_many = || format!("at most {SQUASH_GROUPS_MAX} supplementary groups can be kept");
        groups.gids.get_mut(..list.len()).ok_or_else(too_many)?.copy_from_slice(&list);
        Ok(groups)
    }
}

impl From<SquashGroups> for Vec<u32> {
    fn from(groups: SquashGroups) -> Vec<u32> {
        groups.as_slice().to_vec()
    }
}

/// The part of the namespace that a client may use, and how. The default is unlimited.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Export {
    /// The directory that the client sees as `/`.
    pub root: Ino,
    pub read_only: bool,
    pub squash: Squash,
}

impl Default for Export {
    fn default() -> Export {
        Export { root: Ino::ROOT, read_only: false, squash: Squash::None }
    }
}

impl Export {
    #[must_use]
    pub fn is_limited(&self) -> bool {
        *self != Export::default()
    }
}
