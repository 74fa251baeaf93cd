//! Detects encryption at rest, which dfs gets from dm-crypt or fscrypt, and enforces `require-encryption`.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, CWD, StatxAttributes, StatxFlags};

use crate::devices;

/// How the UUID of a dm-crypt mapping begins. cryptsetup also makes `CRYPT-VERITY` and `CRYPT-INTEGRITY`, which encrypt nothing.
const DM_CRYPT: [&str; 3] = ["CRYPT-LUKS1-", "CRYPT-LUKS2-", "CRYPT-PLAIN-"];

/// The option of every program that stores file data or metadata.
#[derive(clap::Args, Clone, Copy, PartialEq, Eq, Debug, Default)]
#[command(about = None, long_about = None)]
pub struct Requirement {
    /// Refuse to store data in a directory that is not encrypted with LUKS, plain dm-crypt or fscrypt
    #[arg(long)]
    pub require_encryption: bool,
}

/// A directory that `require-encryption` refuses.
#[derive(Debug, thiserror::Error)]
pub enum NotEncrypted {
    #[error(
        "require-encryption is set, but {0} is not encrypted: unlock and mount its LUKS volume, or choose another directory"
    )]
    Plain(PathBuf),
    #[error(
        "require-encryption is set, but it is unknown whether {0} is encrypted, because no block device was found under it: \
         choose a directory on a LUKS volume"
    )]
    Unknown(PathBuf),
}

impl Requirement {
    /// Checks a directory, which need not exist yet, before anything is written there.
    ///
    /// # Errors
    /// If encryption is required, and the directory is not known to be encrypted.
    pub fn check(self, dir: &Path) -> Result<(), NotEncrypted> {
        match self.require_encryption.then(|| is_encrypted(dir)) {
            None | Some(Some(true)) => Ok(()),
            Some(Some(false)) => Err(NotEncrypted::Plain(dir.to_owned())),
            Some(None) => Err(NotEncrypted::Unknown(dir.to_owned())),
        }
    }
}

/// Returns whether data at `path` reaches every disk encrypted, or `None` if that is unknown. A path that does not exist is judged by
/// the directory in which it would be created. The call can block on a hung disk.
#[must_use]
pub fn is_encrypted(path: &Path) -> Option<bool> {
    let path = std::path::absolute(path).ok()?;
    let is_missing =
        |at: &Path| at.symlink_metadata().is_err_and(|error| error.kind() == ErrorKind::NotFound);
    // `..` after a missing directory could lead to any other filesystem.
    let path = path.ancestors().find(|at| at.ends_with("..") || !is_missing(at))?;
    let stat = rustix::fs::statx(CWD, path, AtFlags::empty(), StatxFlags::empty());
    if stat.is_ok_and(|stat| stat.stx_attributes.contains(StatxAttributes::ENCRYPTED)) {
        return Some(true);
    }
    let devices = devices::of(path);
    if devices.is_empty() { None } else { all(devices.iter().map(|device| encrypts(device))) }
}

/// Combines the results for several places: one plain place decides, and otherwise one unknown place.
pub fn all(results: impl IntoIterator<Item = Option<bool>>) -> Option<bool> {
    results.into_iter().min_by_key(|result| (*result != Some(false), result.is_some())).flatten()
}

fn encrypts(device: &Path) -> Option<bool> {
    let uuid = std::fs::read_to_string(device.join("dm/uuid")).unwrap_or_default();
    if DM_CRYPT.iter().any(|prefix| uuid.starts_with(prefix)) {
        return Some(true);
    }
    let below = devices::below(device)?;
    if below.is_empty() { Some(false) } else { all(below.iter().map(|device| encrypts(device))) }
}
