//! Requests that obtain, renew, list and revoke credentials. The reports are also the schema of `--json`.

use serde::{Deserialize, Serialize};

use super::{
    AuthorityKey, Blob, DataPath, Export, Fingerprint, KeyProof, Mode, PrincipalRole, Squash, SquashGroups,
    TokenSecret, Trust,
};
use crate::admin::OrderReport;
use crate::ids::{ClusterId, PrincipalId};
use crate::meta::{Done, Name, request};

/// The longest name of a credential or token, in bytes.
pub const CREDENTIAL_NAME_MAX: usize = 128;
/// The longest lifetime of a token: a year.
pub const TOKEN_LIFETIME_MAX_S: u64 = 366 * 86_400;
/// The most credentials that are not revoked, and so the most uses of a token.
pub const CREDENTIALS_MAX: u32 = 65_536;

/// Redeems a token. A retry with the same key succeeds, and uses the token only once.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Join {
    pub secret: TokenSecret,
    /// The key to certify, with its signature over the hash of the secret.
    pub key: KeyProof,
    /// The credential's name in reports, unless the token has one.
    pub name: String,
}
request!(Join => Issued);

/// Asks for a certificate of the caller's next key. The previous key stays valid until the new one is used.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Renew {
    /// The next key, with its signature over the URI of the caller's identity.
    pub key: KeyProof,
}
request!(Renew => Issued);

/// A new certificate.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Issued {
    pub certificate: Blob,
    pub root: Blob,
    /// For masters only.
    pub authority: Option<AuthorityKey>,
}

/// Subscribes the connection to [`TrustChanged`]. The first notification precedes the reply.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct WatchTrust {}
request!(WatchTrust => Entitlement);

/// The caller's export and renewal time, from the leader's log.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Entitlement {
    pub export: Export,
    /// The time until its key is due for renewal.
    pub renew_in_ms: u64,
    #[serde(default, skip_serializing_if = "SquashGroups::is_empty")]
    pub squash_groups: SquashGroups,
}

/// A one-way message from the leader. It precedes every reply that follows the change, such as a renewed lease.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TrustChanged {
    pub trust: Trust,
}
request!(TrustChanged => Done);

/// Logs a token, whose secret only the caller knows. A retry has the same result.
///
/// The first token for a subtree marks all inodes in it, which takes time. Repeat the request while `marking` is set.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CreateToken {
    pub hash: Fingerprint,
    pub role: PrincipalRole,
    /// The name of its credentials. By default, each joiner gives its own.
    pub name: Option<String>,
    pub uses: u32,
    pub lifetime_s: u64,
    /// The export's directory, from the root of the filesystem. This field and the next three are for clients only.
    pub path: Option<Name>,
    pub read_only: bool,
    pub squash: Squash,
    #[serde(default, skip_serializing_if = "SquashGroups::is_empty")]
    pub squash_groups: SquashGroups,
}
request!(CreateToken => TokenCreated);

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct TokenCreated {
    /// Why no token was created, and how to proceed.
    pub refused: Option<String>,
    /// The number of inodes that were marked so far, if the token is not created yet.
    pub marking: Option<u64>,
    pub cluster: ClusterId,
    pub authority: Fingerprint,
    /// The members' addresses. A single master lists its own only if it knows it.
    pub masters: Vec<String>,
    /// The TCP port of a single master that does not know its address.
    pub port: Option<u16>,
    /// By the master's clock, in seconds since 1970.
    pub expires_unix_s: i64,
    /// The request's groups.
    #[serde(default, skip_serializing_if = "SquashGroups::is_empty")]
    pub squash_groups: SquashGroups,
}

/// Lists tokens, and credentials in order of their ids.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ListCredentials {
    /// `None` for the first part, and then the previous part's `next`.
    pub from: Option<PrincipalId>,
}
request!(ListCredentials => CredentialList);

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct CredentialList {
    pub credentials: Vec<CredentialReport>,
    /// The tokens that can still be used. Only the first part has them.
    pub tokens: Vec<TokenReport>,
    pub next: Option<PrincipalId>,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CredentialReport {
    pub id: PrincipalId,
    pub role: PrincipalRole,
    pub name: String,
    /// For clients only.
    pub export: Option<ExportReport>,
    pub created_unix_s: i64,
    /// When its current key was first used.
    pub renewed_unix_s: i64,
    pub generation: u32,
    pub revoked: bool,
    /// Its connections to the leader.
    pub connections: u32,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TokenReport {
    /// [`Fingerprint::short`] of its hash.
    pub id: PrincipalId,
    pub role: PrincipalRole,
    pub name: Option<String>,
    pub export: Option<ExportReport>,
    pub uses_left: u32,
    pub expires_unix_s: i64,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ExportReport {
    /// The directory's current path, or `None` if it was removed.
    pub path: Option<String>,
    pub read_only: bool,
    pub squash: Squash,
    #[serde(default, skip_serializing_if = "SquashGroups::is_empty")]
    pub squash_groups: SquashGroups,
}

/// Revokes a credential or a token. The reply follows the sync of the log.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Revoke {
    Credential(PrincipalId),
    Token(PrincipalId),
}
request!(Revoke => OrderReport);

/// Changes the settings of a cluster that has a CA.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum SetSecurity {
    /// Ends the mixed mode. Without `force`, it is refused while [`SecurityReport::plaintext_peers`] lists any.
    Finish {
        force: bool,
    },
    DataPath(DataPath),
}
request!(SetSecurity => OrderReport);

/// The security part of the cluster's status.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct SecurityReport {
    pub mode: Mode,
    pub data_path: DataPath,
    /// Whether the leader or a chunk server listens beyond loopback.
    pub beyond_loopback: bool,
    /// The CA's fingerprint in hexadecimal.
    pub authority: Option<String>,
    /// Credentials that are not revoked.
    pub credentials: u32,
    /// In the mixed mode: descriptions of the masters, chunk servers and clients that have yet to join.
    pub plaintext_peers: Vec<String>,
}

/// Asks any master for the CA with its private key, for a backup. `None` if the cluster is open.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ExportAuthority {}
request!(ExportAuthority => Option<AuthorityKey>);

/// Asks for the keys that seal the secrets of the gateways' state directories in `dir`. The caller's credential must have
/// root's full rights there.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct GetSealingKeys {
    pub dir: crate::ids::Ino,
}
request!(GetSealingKeys => SealingKeys);

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct SealingKeys {
    /// The current CA's key, and then those of the CAs that it replaced. Each has 32 bytes.
    pub keys: Vec<Blob>,
    /// Every running gateway can read sealed records.
    pub may_seal: bool,
}

/// The purpose of a ticket for the admin ports.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum TicketKind {
    /// One browser login to the status page.
    Login,
    /// The `Authorization` header of requests for metrics and JSON.
    Bearer,
    /// Like `Bearer`, for `/metrics` only.
    Metrics,
}

/// Asks any master for a ticket. It is valid while the caller's credential is.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct IssueTicket {
    pub kind: TicketKind,
    /// `None` for the default of its kind.
    pub lifetime_s: Option<u64>,
}
request!(IssueTicket => Ticket);

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ticket {
    pub secret: String,
    pub lifetime_s: u64,
    /// The address of this master's admin port, if it has one.
    pub admin: Option<String>,
    /// The CA's certificate, for HTTPS clients. `None` if the caller is not authenticated.
    pub ca_pem: Option<String>,
}

impl std::fmt::Debug for Ticket {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Ticket").field("admin", &self.admin).finish_non_exhaustive()
    }
}
