//! Verified identities, and their form in a certificate.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::conn::Role;
use crate::ids::{ClusterId, PrincipalId};

/// The role of a credential. The log stores it, so variants are append-only.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PrincipalRole {
    Master,
    ChunkServer,
    Client,
    Admin,
    /// Reads reports, and changes nothing.
    Monitor,
}

/// Text that is not a [`PrincipalRole`].
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{0:?} is not a role: expected master, chunkserver, client, admin or monitor")]
pub struct BadRole(String);

impl PrincipalRole {
    pub const ALL: [PrincipalRole; 5] = [
        PrincipalRole::Master,
        PrincipalRole::ChunkServer,
        PrincipalRole::Client,
        PrincipalRole::Admin,
        PrincipalRole::Monitor,
    ];

    /// Returns the name used in certificates, JSON and on the command line.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            PrincipalRole::Master => "master",
            PrincipalRole::ChunkServer => "chunkserver",
            PrincipalRole::Client => "client",
            PrincipalRole::Admin => "admin",
            PrincipalRole::Monitor => "monitor",
        }
    }

    /// Returns whether a holder of this role may announce itself as `announced` in the handshake.
    #[must_use]
    pub fn may_announce(self, announced: Role) -> bool {
        match announced {
            Role::Master => self == PrincipalRole::Master,
            Role::ChunkServer => self == PrincipalRole::ChunkServer,
            Role::Client => matches!(self, PrincipalRole::Client | PrincipalRole::Admin),
            Role::Tool => self != PrincipalRole::ChunkServer,
        }
    }
}

impl fmt::Display for PrincipalRole {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

impl FromStr for PrincipalRole {
    type Err = BadRole;

    fn from_str(text: &str) -> Result<PrincipalRole, BadRole> {
        let name = if matches!(text, "server" | "chunk-server") { "chunkserver" } else { text };
        let role = PrincipalRole::ALL.into_iter().find(|role| role.name() == name);
        role.ok_or_else(|| BadRole(text.to_owned()))
    }
}

/// The identity in a certificate of the cluster's CA.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Identity {
    pub cluster: ClusterId,
    pub role: PrincipalRole,
    pub principal: PrincipalId,
    /// Counts the principal's keys, from 1.
    pub generation: u32,
}

impl Identity {
    /// Returns the certificate's URI: `dfs://CLUSTER/ROLE/PRINCIPAL/GENERATION`.
    #[must_use]
    pub fn to_uri(&self) -> String {
        format!("dfs://{}/{}/{}/{}", self.cluster, self.role, self.principal, self.generation)
    }

    /// Parses [`Identity::to_uri`], and no other spelling.
    #[must_use]
    pub fn from_uri(uri: &str) -> Option<Identity> {
        let mut parts = uri.strip_prefix("dfs://")?.split('/');
        let identity = Identity {
            cluster: ClusterId(u128::from_str_radix(parts.next()?, 16).ok()?),
            role: parts.next()?.parse().ok()?,
            principal: PrincipalId(u64::from_str_radix(parts.next()?, 16).ok()?),
            generation: parts.next()?.parse().ok()?,
        };
        (identity.to_uri() == uri).then_some(identity)
    }
}

/// How the peer of a connection was authenticated.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Authn {
    /// The peer was not authenticated. A secure cluster refuses such peers.
    #[default]
    Plaintext,
    /// By TLS without a certificate: a machine that is about to redeem a token.
    Joiner,
    /// Root or the master's own user, on the master's Unix socket.
    LocalAdmin,
    /// By a certificate of the cluster's CA.
    Principal(Identity),
}

impl Authn {
    #[must_use]
    pub fn identity(self) -> Option<Identity> {
        match self {
            Authn::Principal(identity) => Some(identity),
            Authn::Plaintext | Authn::Joiner | Authn::LocalAdmin => None,
        }
    }

    #[must_use]
    pub fn principal(self) -> Option<PrincipalId> {
        self.identity().map(|identity| identity.principal)
    }

    /// Returns the verified role, if there is one.
    #[must_use]
    pub fn role(self) -> Option<PrincipalRole> {
        match self {
            Authn::LocalAdmin => Some(PrincipalRole::Admin),
            other => other.identity().map(|identity| identity.role),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_canonical_uri_is_parsed() {
        let (cluster, principal) = (ClusterId(0xab), PrincipalId(0xcd));
        let identity = Identity { cluster, role: PrincipalRole::ChunkServer, principal, generation: 7 };
        let uri = "dfs://000000000000000000000000000000ab/chunkserver/00000000000000cd/7";
        assert_eq!(identity.to_uri(), uri);
        assert_eq!(Identity::from_uri(uri), Some(identity));
        for other in [format!("{uri}/"), uri.replace("chunkserver", "server"), uri.replace("/7", "/+7")] {
            assert_eq!(Identity::from_uri(&other), None, "{other}");
        }
    }
}
