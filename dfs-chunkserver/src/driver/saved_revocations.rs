//! `revocations-v1.json`: the leaders' revocations, saved on every disk so that a restored master can learn them.
//!
//! The file needs no checksum, because the master verifies each entry's MAC. It does not exist before the first revocation.

use std::io;
use std::path::{Path, PathBuf};

use dfs_disk::real::RealDisk;
use dfs_disk::{read_file, replace_file};
use dfs_proto::conn::Keyring;
use dfs_proto::security::{Revocations, Trust};

const PATH: &str = "revocations-v1.json";
/// An entry has at most 53 bytes.
const LEN_MAX: usize = Revocations::MAX * 64;

fn read(root: &Path) -> io::Result<Revocations> {
    Ok(serde_json::from_slice(&read_file(&RealDisk::new(root)?, PATH, LEN_MAX)?)?)
}

/// Adds one disk's revocations to those of the keyring.
pub(crate) fn load(root: &Path, keyring: &Keyring) {
    match read(root) {
        Ok(revocations) => keyring.set_trust(Trust { revocations, ..Trust::clone(&keyring.trust()) }),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => log::warn!(disk:% = root.display(); "ignoring {PATH}: {error}"),
    }
}

/// Updates the file, unless it is current.
fn store(root: &Path, revocations: &Revocations) -> io::Result<()> {
    if revocations.is_empty() || read(root).is_ok_and(|saved| saved == *revocations) {
        return Ok(());
    }
    replace_file(&RealDisk::new(root)?, PATH, &serde_json::to_vec(revocations)?)
}

/// Saves every change on one disk.
pub(crate) async fn keep_current(path: PathBuf, keyring: Keyring) {
    let Some(changes) = keyring.watch() else { return };
    let what = format!("the revocations in {PATH}");
    crate::saved_value::keep_current(path, changes, &what, |root, trust| store(root, &trust.revocations))
        .await;
}

#[cfg(test)]
mod tests {
    use dfs_proto::ids::PrincipalId;

    use super::*;

    #[test]
    fn format_is_stable() {
        let revocations = Revocations([(PrincipalId(7), (Revocations::ALL_KEYS, 99))].into());
        let golden = r#"{"0000000000000007":[4294967295,99]}"#;
        assert_eq!(serde_json::to_string(&revocations).unwrap(), golden);
        assert_eq!(serde_json::from_str::<Revocations>(golden).unwrap(), revocations);
    }
}
