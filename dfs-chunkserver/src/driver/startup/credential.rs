//! Opens the server's credential, and recognizes the master's refusal of it.

use std::path::{Path, PathBuf};

use dfs_proto::conn::{ConnError, DialError, Keyring};
use dfs_proto::security::PrincipalRole;
use dfs_proto::status::Status;

use super::StartError;
use crate::config::Config;

/// Opens the configured or default credential. The default one may appear later, when a running cluster is converted.
pub(crate) fn open_keyring(config: &Config) -> Result<Keyring, StartError> {
    dfs_auth::keyring(config.credential.as_deref(), &default_path()).map_err(StartError::BadCredential)
}

/// Returns whether one side did not accept the other's credential.
pub(super) fn is_denial(error: &DialError) -> bool {
    matches!(
        error,
        DialError::Connect(ConnError::Untrusted { .. } | ConnError::Handshake { status: Status::Access, .. })
    )
}

/// Adds the credential's file to the reason of a denial.
pub(super) fn denied(config: &Config, keyring: &Keyring, reason: &dyn std::error::Error) -> StartError {
    let path = config.credential.clone().unwrap_or_else(default_path);
    let credential = match keyring.identity() {
        Some(_) => format!("with the credential in {}", path.display()),
        None if path == Path::new(dfs_auth::NONE) => "without a credential".to_owned(),
        None => format!("without a credential ({} is missing or not readable)", path.display()),
    };
    StartError::Denied { credential, reason: reason.to_string() }
}

fn default_path() -> PathBuf {
    dfs_auth::paths::default_credential(PrincipalRole::ChunkServer)
}
