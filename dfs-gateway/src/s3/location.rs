//! Maps a bucket and a key to a path below the account's root.

use std::path::Path;

use dfs_proto::units::NAME_MAX;

use super::error::{Result, bail, ensure};

/// The longest key, in bytes.
pub(super) const KEY_MAX: usize = 1024;
pub(super) const MARKER_WITH_DATA: &str = "a key that ends with a slash is a directory, and cannot have data";

#[derive(Debug)]
pub(super) struct Location<'a> {
    pub(super) bucket: &'a str,
    pub(super) key: &'a str,
    /// Absolute, and without the trailing slash of a marker.
    path: String,
}

impl<'a> Location<'a> {
    /// Refuses a key that is not a path in its only spelling. `s3s` has validated the bucket's name.
    pub(super) fn new(bucket: &'a str, key: &'a str) -> Result<Location<'a>> {
        ensure!(key.len() <= KEY_MAX, KeyTooLongError, "the key exceeds {KEY_MAX} bytes");
        let relative = key.strip_suffix('/').unwrap_or(key);
        for name in relative.split('/') {
            ensure!(
                !matches!(name, "" | "." | "..") && !name.contains('\0'),
                InvalidArgument,
                "the key {key:?} is not a valid path: it has NUL, or a component that is empty, \".\" or \"..\""
            );
            if name.len() > NAME_MAX {
                bail!(KeyTooLongError, "a component of the key exceeds {NAME_MAX} bytes");
            }
        }
        Ok(Location { bucket, key, path: format!("/{bucket}/{relative}") })
    }

    pub(super) fn path(&self) -> &Path {
        Path::new(&self.path)
    }

    /// Returns whether the key names a directory.
    pub(super) fn is_marker(&self) -> bool {
        self.key.ends_with('/')
    }

    /// Returns the directories between the bucket and the key, outermost first.
    pub(super) fn parents(&self) -> Vec<&Path> {
        self.path.match_indices('/').skip(2).map(|(end, _)| Path::new(&self.path[..end])).collect()
    }
}
