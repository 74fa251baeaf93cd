//! Join tokens: `dfs1-`, followed by unpadded base64url of these fields.
//!
//! ```text
//! 0 role u8 | 1 cluster u128 | 17 CA fingerprint [32] | 49 secret [32] | 81 master addresses, UTF-8 with commas | CRC32C u32
//! ```
//! Numbers are little-endian. The checksum covers everything before it, and detects a truncated paste.

use std::fmt;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde::{Deserialize, Serialize};

use super::{Fingerprint, KeyError, PrincipalRole, random_bytes};
use crate::checksum::crc32c;
use crate::ids::ClusterId;

const PREFIX: &str = "dfs1-";
/// The longest token, in bytes. Seven masters with the longest names fit.
pub const TOKEN_MAX: usize = 4096;

/// The 256 random bits of a token. The log stores only their hash.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenSecret(#[serde(with = "serde_bytes")] pub [u8; 32]);

impl TokenSecret {
    pub fn generate() -> Result<TokenSecret, KeyError> {
        random_bytes().map(TokenSecret)
    }

    #[must_use]
    pub fn hash(&self) -> Fingerprint {
        Fingerprint::of(&self.0)
    }
}

impl fmt::Debug for TokenSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TokenSecret(..)")
    }
}

/// Everything that a machine needs to join.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Token {
    /// Tells the joiner where to store its credential. The master uses the logged role.
    pub role: PrincipalRole,
    pub cluster: ClusterId,
    /// The fingerprint of the CA's certificate.
    pub authority: Fingerprint,
    pub secret: TokenSecret,
    pub masters: Vec<String>,
}

/// Text that is not a [`Token`]. The messages never quote it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum BadToken {
    #[error(
        "this is not a join token, which is one line that starts with `dfs1-`; create one with `dfs token create`"
    )]
    NotAToken,
    #[error("the token is incomplete or was altered; copy the whole line again")]
    Damaged,
}

impl Token {
    /// Returns the token's text, which is a secret.
    #[must_use]
    pub fn encode(&self) -> String {
        let mut bytes = vec![self.role as u8];
        bytes.extend(self.cluster.0.to_le_bytes());
        bytes.extend(self.authority.0);
        bytes.extend(self.secret.0);
        bytes.extend(self.masters.join(",").as_bytes());
        bytes.extend(crc32c(&bytes).0.to_le_bytes());
        format!("{PREFIX}{}", URL_SAFE_NO_PAD.encode(bytes))
    }

    /// Parses [`Token::encode`]. Ignores a byte order mark and white space, which editors and mail programs add.
    pub fn decode(text: &str) -> Result<Token, BadToken> {
        if text.len() > 2 * TOKEN_MAX {
            return Err(BadToken::NotAToken);
        }
        let text: String = text.trim_start_matches('\u{feff}').split_whitespace().collect();
        let encoded =
            text.strip_prefix(PREFIX).filter(|_| text.len() <= TOKEN_MAX).ok_or(BadToken::NotAToken)?;
        let bytes = URL_SAFE_NO_PAD.decode(encoded).map_err(|_| BadToken::Damaged)?;
        Token::from_bytes(&bytes).ok_or(BadToken::Damaged)
    }

    fn from_bytes(bytes: &[u8]) -> Option<Token> {
        let (body, crc) = bytes.split_last_chunk()?;
        if crc32c(body).0 != u32::from_le_bytes(*crc) {
            return None;
        }
        let (role, rest) = body.split_first()?;
        let (cluster, rest) = rest.split_first_chunk()?;
        let (authority, rest) = rest.split_first_chunk()?;
        let (secret, rest) = rest.split_first_chunk()?;
        let masters = std::str::from_utf8(rest).ok()?.split(',').filter(|address| !address.is_empty());
        Some(Token {
            role: *PrincipalRole::ALL.get(usize::from(*role))?,
            cluster: ClusterId(u128::from_le_bytes(*cluster)),
            authority: Fingerprint(*authority),
            secret: TokenSecret(*secret),
            masters: masters.map(str::to_owned).collect(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn token(role: PrincipalRole) -> Token {
        let (authority, secret) = (Fingerprint([2; 32]), TokenSecret([3; 32]));
        Token {
            role,
            cluster: ClusterId(1),
            authority,
            secret,
            masters: vec!["a:1".into(), "[::1]:2".into()],
        }
    }

    #[test]
    fn tokens_survive_editors() {
        for role in PrincipalRole::ALL {
            let text = token(role).encode();
            for saved in
                [text.clone(), format!("\u{feff}{text}\r\n"), format!(" {}\n{}", &text[..70], &text[70..])]
            {
                assert_eq!(Token::decode(&saved), Ok(token(role)));
            }
        }
    }

    #[test]
    fn truncated_and_altered_tokens_are_refused() {
        let text = token(PrincipalRole::Client).encode();
        for at in PREFIX.len()..text.len() {
            assert_eq!(Token::decode(&text[..at]), Err(BadToken::Damaged), "cut at {at}");
            let other = if &text[at..=at] == "A" { "B" } else { "A" };
            assert_eq!(
                Token::decode(&[&text[..at], other, &text[at + 1..]].concat()),
                Err(BadToken::Damaged)
            );
        }
        assert_eq!(Token::decode(&format!("{text}{}", "A".repeat(TOKEN_MAX))), Err(BadToken::NotAToken));
        assert_eq!(Token::decode(""), Err(BadToken::NotAToken));
    }
}
