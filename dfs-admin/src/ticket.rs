//! Tickets: login links, cookies and bearer tokens. The CA signs them, so every daemon can check one without a master.
//!
//! A ticket is `dfst1-`, followed by unpadded base64url of these fields. Numbers are little-endian.
//!
//! ```text
//! 0 purpose u8 | 1 principal u64 | 9 issued u64 | 17 expires u64 | 25 process u64 | 33 serial u64 | 41 signature
//! ```
//! ECDSA signatures are malleable, so a ticket is identified by its serial number and never by its text.

use std::io;
use std::sync::LazyLock;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use dfs_auth::Authority;
use dfs_proto::conn::Keyring;
use dfs_proto::ids::PrincipalId;
use dfs_proto::security::{KeyError, Trust, random_bytes};

use crate::denied::Denied;

const PREFIX: &str = "dfst1-";
/// Separates tickets from everything else that the CA signs.
const CONTEXT: &[u8] = b"dfs admin ticket\0";
/// The longest ticket, in bytes.
pub const TICKET_MAX: usize = 256;

/// The use for which a ticket is accepted. The numbers are part of the format.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Purpose {
    /// The query of a login link, which is exchanged for a cookie.
    Link = 0,
    Cookie = 1,
    Bearer = 2,
    /// A bearer token for `/metrics` only.
    Metrics = 3,
}

/// The fields that the CA has signed. They are not secret without the signature.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Claims {
    pub purpose: Purpose,
    /// The credential that requested the ticket. Its revocation ends the ticket.
    pub principal: PrincipalId,
    pub issued_unix_s: u64,
    /// For a link, the end of the login that it grants.
    pub expires_unix_s: u64,
    /// The process that accepts a link; see [`this_process`].
    pub process: u64,
    pub serial: u64,
}

impl Claims {
    /// Returns the claims of a new ticket.
    pub fn new(purpose: Purpose, principal: PrincipalId, now_s: u64, lifetime_s: u64) -> io::Result<Claims> {
        Ok(Claims {
            purpose,
            principal,
            issued_unix_s: now_s,
            expires_unix_s: now_s.saturating_add(lifetime_s),
            process: this_process().map_err(io::Error::other)?,
            serial: random_bytes().map(u64::from_le_bytes).map_err(io::Error::other)?,
        })
    }

    /// Returns the ticket's text, which is a secret.
    pub fn sign(&self, authority: &Authority) -> io::Result<String> {
        Ok(self.encode(&authority.sign(&self.message())?))
    }

    /// Returns the claims of a ticket that the keyring's CA has signed. It may have expired or been revoked.
    pub fn verify(text: &str, keyring: &Keyring) -> Result<Claims, Denied> {
        let (claims, signature) = Claims::decode(text).ok_or(Denied::Invalid)?;
        keyring.is_signed_by_authority(&claims.message(), &signature).then_some(claims).ok_or(Denied::Invalid)
    }

    /// Checks that the ticket has neither expired nor been revoked.
    pub fn check(&self, trust: &Trust, now_s: u64) -> Result<(), Denied> {
        if trust.revoked.contains(&self.principal) {
            return Err(Denied::Revoked);
        }
        if now_s >= self.expires_unix_s { Err(Denied::Expired) } else { Ok(()) }
    }

    #[must_use]
    pub fn is_for_this_process(&self) -> bool {
        this_process() == Ok(self.process)
    }

    /// Returns the text of these claims with a signature.
    #[must_use]
    pub fn encode(&self, signature: &[u8]) -> String {
        format!("{PREFIX}{}", URL_SAFE_NO_PAD.encode([&self.to_bytes(), signature].concat()))
    }

    /// Parses [`Claims::encode`], without verifying the signature.
    #[must_use]
    pub fn decode(text: &str) -> Option<(Claims, Vec<u8>)> {
        let encoded = text.strip_prefix(PREFIX).filter(|_| text.len() <= TICKET_MAX)?;
        let bytes = URL_SAFE_NO_PAD.decode(encoded).ok()?;
        let (purpose, mut rest) = bytes.split_first()?;
        let mut number = || {
            let (number, after) = rest.split_first_chunk()?;
            rest = after;
            Some(u64::from_le_bytes(*number))
        };
        let purposes = [Purpose::Link, Purpose::Cookie, Purpose::Bearer, Purpose::Metrics];
        let claims = Claims {
            purpose: purposes.into_iter().find(|known| *known as u8 == *purpose)?,
            principal: PrincipalId(number()?),
            issued_unix_s: number()?,
            expires_unix_s: number()?,
            process: number()?,
            serial: number()?,
        };
        Some((claims, rest.to_vec()))
    }

    fn message(&self) -> Vec<u8> {
        [CONTEXT, &self.to_bytes()].concat()
    }

    fn to_bytes(self) -> Vec<u8> {
        let numbers = [self.principal.0, self.issued_unix_s, self.expires_unix_s, self.process, self.serial];
        std::iter::once(self.purpose as u8).chain(numbers.into_iter().flat_map(u64::to_le_bytes)).collect()
    }
}

/// Returns the random number that identifies this process in tickets.
pub fn this_process() -> Result<u64, KeyError> {
    static PROCESS: LazyLock<Result<u64, KeyError>> =
        LazyLock::new(|| random_bytes().map(u64::from_le_bytes));
    *PROCESS
}

#[cfg(test)]
pub(crate) mod tests {
    use dfs_proto::ids::ClusterId;
    use dfs_proto::security::{Identity, PrincipalRole};

    use super::*;

    /// Returns a new CA, and the keyring of a chunk server in its secure cluster.
    pub(crate) fn cluster() -> (Authority, Keyring) {
        let (cluster, principal) = (ClusterId(1), PrincipalId(2));
        let authority = Authority::create(cluster).unwrap();
        let identity = Identity { cluster, role: PrincipalRole::ChunkServer, principal, generation: 1 };
        let keyring = Keyring::fixed(authority.issue(&identity, Vec::new()).unwrap()).unwrap();
        (authority, keyring)
    }

    #[test]
    fn only_unaltered_tickets_of_the_own_ca_verify() {
        let ((authority, keyring), (foreign, _)) = (cluster(), cluster());
        let claims = Claims::new(Purpose::Metrics, PrincipalId(7), 100, 50).unwrap();
        let text = claims.sign(&authority).unwrap();
        assert_eq!(Claims::verify(&text, &keyring), Ok(claims));
        assert_eq!(Claims::verify(&text, &Keyring::default()), Err(Denied::Invalid));
        assert_eq!(Claims::verify(&claims.sign(&foreign).unwrap(), &keyring), Err(Denied::Invalid));
        for at in 0..text.len() {
            let other = if &text[at..=at] == "A" { "B" } else { "A" };
            for wrong in [&text[..at], &[&text[..at], other, &text[at + 1..]].concat()] {
                assert_eq!(Claims::verify(wrong, &keyring), Err(Denied::Invalid), "at {at}");
            }
        }
    }

    #[test]
    fn ticket_ends_with_its_lifetime_or_its_credential() {
        let claims = Claims::new(Purpose::Bearer, PrincipalId(7), 100, 50).unwrap();
        assert_eq!(claims.check(&Trust::default(), 149), Ok(()));
        assert_eq!(claims.check(&Trust::default(), 150), Err(Denied::Expired));
        let revoked = Trust { revoked: [PrincipalId(7)].into(), ..Trust::default() };
        assert_eq!(claims.check(&revoked, 100), Err(Denied::Revoked));
    }

    /// Bearer tokens outlive upgrades.
    #[test]
    fn ticket_format_and_size_limit_are_pinned() {
        let claims = Claims {
            purpose: Purpose::Bearer,
            principal: PrincipalId(1),
            issued_unix_s: 2,
            expires_unix_s: 3,
            process: 4,
            serial: 5,
        };
        let text = "dfst1-AgEAAAAAAAAAAgAAAAAAAAADAAAAAAAAAAQAAAAAAAAABQAAAAAAAAAG";
        assert_eq!(claims.encode(&[6]), text);
        assert_eq!(Claims::decode(text), Some((claims, vec![6])));
        assert!(claims.message().starts_with(b"dfs admin ticket\0\x02\x01"));
        assert_eq!(claims.encode(&[0; 146]).len(), TICKET_MAX);
        assert!(Claims::decode(&claims.encode(&[0; 146])).is_some());
        assert!(Claims::decode(&claims.encode(&[0; 147])).is_none());
    }
}
