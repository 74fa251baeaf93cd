//! The security settings that masters distribute, and the check of a peer against them.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{Authn, Fingerprint, PrincipalRole};
use crate::ids::PrincipalId;

/// Whether a cluster requires credentials. The log stores it, so variants are append-only.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Mode {
    /// There is no CA.
    #[default]
    Open,
    /// A conversion is in progress: both TLS and plaintext peers are served. This is not secure.
    Mixed,
    Secure,
}

/// The protection of connections to chunk servers. The log stores it, so variants are append-only.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum DataPath {
    #[default]
    Encrypt,
    /// Mutual TLS for the handshake, and plain frames afterwards.
    AuthenticateOnly,
}

/// The settings by which a process accepts or refuses a peer that has a valid certificate.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Trust {
    pub mode: Mode,
    pub data_path: DataPath,
    pub revoked: BTreeSet<PrincipalId>,
    /// The oldest valid key generation of each principal that has replaced its first key.
    pub generations: BTreeMap<PrincipalId, u32>,
    /// For chunk servers, which keep them through a restore of the metadata.
    #[serde(default, skip_serializing_if = "Revocations::is_empty")]
    pub revocations: Revocations,
}

/// The leaders' statements about invalid keys and tokens. Each has the oldest valid key generation of a principal or
/// token, and a MAC that only masters can compute.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Revocations(pub BTreeMap<PrincipalId, (u32, u64)>);

impl Revocations {
    /// The generation of a revoked principal, and of a token that is revoked or used up.
    pub const ALL_KEYS: u32 = u32::MAX;
    /// The most statements that are kept. They fill less than half a message.
    pub const MAX: usize = 1 << 17;

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Adds the statements of an earlier list that go further, because this one may come from a restored log.
    pub fn merge(&mut self, earlier: &Revocations) {
        for (id, statement) in &earlier.0 {
            if self.0.get(id).map_or(self.0.len() < Revocations::MAX, |known| known.0 < statement.0) {
                self.0.insert(*id, *statement);
            }
        }
    }
}

impl Trust {
    /// Returns whether either list revokes the principal. A restored log does not know the principals that joined after its backup.
    fn is_revoked(&self, principal: PrincipalId) -> bool {
        self.revoked.contains(&principal)
            || self.revocations.0.get(&principal).is_some_and(|(oldest, _)| *oldest == Revocations::ALL_KEYS)
    }

    /// Returns why an established connection of this peer must end, and what its operator should do.
    pub fn check_open(&self, peer: Authn) -> Result<(), String> {
        match peer {
            Authn::Plaintext if self.mode == Mode::Secure => Err(
                "this cluster requires a credential; get a token with `dfs token create` and run `dfs join` on this \
                 machine (dfs 0.3 or later), or name a readable credential file with --credential"
                    .to_owned(),
            ),
            Authn::Principal(identity) if self.is_revoked(identity.principal) => Err(format!(
                "credential {} was revoked; get a new token with `dfs token create` and run `dfs join --force`",
                identity.principal
            )),
            Authn::Plaintext | Authn::Joiner | Authn::LocalAdmin | Authn::Principal(_) => Ok(()),
        }
    }

    /// Like [`Trust::check_open`], for a new connection, which also needs a current key. Masters are exempt from that:
    /// they hold the CA's key, and one that was restored from a backup must be able to serve.
    pub fn check_new(&self, peer: Authn) -> Result<(), String> {
        self.check_open(peer)?;
        let Some(identity) = peer.identity().filter(|identity| identity.role != PrincipalRole::Master) else {
            return Ok(());
        };
        match self.generations.get(&identity.principal) {
            Some(oldest) if identity.generation < *oldest => Err(format!(
                "the key of credential {0} has expired, because another copy of the file has renewed it; use that \
                 copy, or run `dfs credential revoke {0}` and join again with a new token",
                identity.principal
            )),
            Some(_) | None => Ok(()),
        }
    }
}

/// Credentials that were issued in a master's directory, and that the master logs once it leads. Contains no secret.
/// The log stores it, so it cannot gain fields.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Bootstrap {
    pub authority: Fingerprint,
    /// The mode of a cluster that had no CA, or whose CA is replaced.
    pub mode: Mode,
    /// Whether it may replace another CA, which invalidates all credentials and tokens.
    pub replace: bool,
    pub master: PrincipalId,
    pub admin: PrincipalId,
    /// The name of both principals.
    pub host: String,
}
