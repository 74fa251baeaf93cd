//! The names of volumes, and their directories in the export.

use std::collections::HashMap;
use std::fmt;
use std::path::{Component, Path, PathBuf};

use tonic::{Result, Status};

use crate::proto::require;

/// Holds the complete volumes.
pub(crate) const VOLUMES: &str = "volumes";
/// Holds the volumes that are being built.
pub(crate) const STAGING: &str = "staging";
/// Holds the volumes that are being removed, or that still have snapshots.
pub(crate) const DELETED: &str = "deleted";
/// Holds the records of the nodes that write volumes with a single-writer access mode.
pub(crate) const WRITERS: &str = "writers";
/// The subdirectory of a volume that pods see. The quota and the snapshots belong to its parent, beyond their reach.
pub(crate) const DATA: &str = "data";

/// The longest name or ID that CSI allows, in bytes.
pub(crate) const ID_MAX: usize = 128;
/// The volume attribute that names a static volume's directory.
const PATH_ATTRIBUTE: &str = "path";

/// The ID of a dynamic volume: one path component.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct VolumeId(String);

impl VolumeId {
    pub(crate) fn parse(text: &str) -> Result<VolumeId> {
        require("volume ID", text)?;
        if text.len() > ID_MAX
            || matches!(text, "." | "..")
            || text.contains(|c: char| c == '/' || c.is_control())
        {
            let why = format!("invalid volume ID: it must be a file name of at most {ID_MAX} bytes");
            return Err(Status::invalid_argument(why));
        }
        Ok(VolumeId(text.to_owned()))
    }

    pub(crate) fn for_name(name: &str) -> Result<VolumeId> {
        file_name(name).map(VolumeId)
    }

    pub(crate) fn as_str(&self) -> &str {
        &self.0
    }

    pub(crate) fn dir(&self) -> PathBuf {
        Path::new(VOLUMES).join(&self.0)
    }

    pub(crate) fn data(&self) -> PathBuf {
        self.dir().join(DATA)
    }
}

impl fmt::Display for VolumeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "volume {}", self.0)
    }
}

/// Returns whether a character may appear unchanged in a file name or an ID.
pub(crate) fn is_plain(c: char) -> bool {
    c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.')
}

/// Maps the name of a volume or snapshot to a file name. CSI allows almost any text, so an unusual name is hashed.
pub(crate) fn file_name(name: &str) -> Result<String> {
    require("name", name)?;
    if name.len() > ID_MAX || name.contains(|c: char| c.is_control() && !matches!(c, '\t' | '\n' | '\r')) {
        let why = format!("invalid name: it must have at most {ID_MAX} bytes and no control characters");
        return Err(Status::invalid_argument(why));
    }
    if name.chars().all(is_plain) && !name.starts_with('.') {
        return Ok(name.to_owned());
    }
    Ok(hashed(name))
}

/// Maps any text to a file name. No plain name contains `+`.
pub(crate) fn hashed(text: &str) -> String {
    format!("sha256+{}", hex::encode(ring::digest::digest(&ring::digest::SHA256, text.as_bytes())))
}

/// Returns the directory that pods see, as names below the export's root. The root itself has none.
pub(crate) fn published_dir(volume_id: &str, attributes: &HashMap<String, String>) -> Result<PathBuf> {
    let Some(path) = attributes.get(PATH_ATTRIBUTE) else { return Ok(VolumeId::parse(volume_id)?.data()) };
    require("volume ID", volume_id)?;
    let parts = Path::new(path).components();
    if path.is_empty() || path.contains('\0') || parts.clone().any(|part| part == Component::ParentDir) {
        let why =
            format!("invalid volume attribute path={path:?}: name a directory of the export, without `..`");
        return Err(Status::invalid_argument(why));
    }
    Ok(parts.filter(|part| matches!(part, Component::Normal(_))).collect())
}

/// Returns the name in [`DELETED`] of a directory. The inode number makes it unique, and proves that the driver chose it.
pub(crate) fn deleted_name(name: &str, ino: u64) -> String {
    format!("{name}.{ino}")
}

/// Reverses [`deleted_name`]. Returns `None` for an entry that the driver did not put there.
pub(crate) fn name_before_deletion(name: &str, ino: u64) -> Option<&str> {
    name.strip_suffix(&format!(".{ino}"))
}
