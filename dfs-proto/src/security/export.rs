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
        let mapped = |id: u32| if id == 0 { NOBODY } else { id };
        match self {
            Squash::None => {}
            Squash::Root => {
                (creds.uid, creds.gid) = (mapped(creds.uid), mapped(creds.gid));
                if let Some(groups) = &mut creds.groups {
                    groups.retain(|group| ![0, Creds::KERNEL_CHECKED].contains(group));
                }
            }
            Squash::All { uid, gid } => *creds = Creds { uid, gid, groups: Some(Vec::new()) },
        }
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
