//! Secure clusters: identities, keys, join tokens, the check of roles, and the messages that manage them.
//!
//! TLS itself is in [`crate::conn`]. Credential files and the certificate authority (CA) are in `dfs-auth`.

mod access;
mod export;
mod identity;
mod keys;
mod messages;
mod token;
mod trust;

pub use access::allows;
pub use export::{CROSS_EXPORT, Export, NOBODY, SQUASH_GROUPS_MAX, Squash, SquashGroups};
pub use identity::{Authn, BadRole, Identity, PrincipalRole};
pub use keys::{AuthorityKey, Blob, Credential, Fingerprint, KeyError, KeyProof, PrivateKey, random_bytes};
pub use messages::*;
pub use token::{BadToken, TOKEN_MAX, Token, TokenSecret};
pub use trust::{Bootstrap, DataPath, Mode, Revocations, Trust};
