//! Tracks the credential under which the master link was opened.
//!
//! The master binds capabilities to the link's principal, so connections to chunk servers must use the same one. The
//! credential file can change at any time, through `dfs join`.

use dfs_proto::conn::{Conn, Keyring};
use dfs_proto::ids::PrincipalId;
use dfs_proto::security::{Authn, Export};
use parking_lot::Mutex;

/// The principal and export of the last authenticated master link.
#[derive(Debug, Default)]
pub(super) struct Holder(Mutex<Option<(PrincipalId, Export)>>);

/// The credential was replaced by one with other limits. The mount's root, flags and permission checks depend on them.
#[derive(Debug, thiserror::Error)]
#[error(
    "the new credential has another export (path, read-only or squash) than the previous one; unmount and mount again, or \
     restart the program"
)]
pub(super) struct ExportChanged;

impl Holder {
    /// Records the credential of a new master link. Returns whether its principal differs from the previous link's.
    pub(super) fn adopt(&self, link: &Conn, keyring: &Keyring) -> Result<bool, ExportChanged> {
        let Some(own) = keyring.identity().filter(|_| link.peer().authn != Authn::Plaintext) else {
            return Ok(false);
        };
        let (new, mut current) = ((own.principal, keyring.export()), self.0.lock());
        if current.is_some_and(|(_, export)| export != new.1) {
            return Err(ExportChanged);
        }
        Ok(current.replace(new) != Some(new))
    }

    /// Returns whether the keyring has read another principal's credential since the link was opened.
    pub(super) fn is_replaced(&self, keyring: &Keyring) -> bool {
        let held = *self.0.lock();
        held.zip(keyring.identity()).is_some_and(|((principal, _), own)| principal != own.principal)
    }

    pub(super) fn get(&self) -> Option<(PrincipalId, Export)> {
        *self.0.lock()
    }

    pub(super) fn set(&self, held: Option<(PrincipalId, Export)>) {
        *self.0.lock() = held;
    }

    pub(super) fn export(&self) -> Export {
        self.0.lock().map(|(_, export)| export).unwrap_or_default()
    }
}
