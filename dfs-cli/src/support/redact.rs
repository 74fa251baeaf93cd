//! Removes secrets from the text of a support bundle.
//!
//! The bundle collects no credential file. A secret can still appear where it was pasted into a configuration file or a
//! unit, or where a collected path is a link to a credential.

/// The beginnings of join tokens, of tickets, and of the base64 of any P-256 key in PKCS #8.
const PREFIXES: [&[u8]; 3] = [b"dfs1-", b"dfst1-", b"MIGHAgEAMBMGByqGSM49"];
/// Anything shorter is a name, such as the host `dfs1-rack2`. Every secret is much longer.
const SECRET_MIN: usize = 64;
const REDACTED: &[u8] = b"[redacted]";

/// Returns `text` with every key, token and ticket replaced.
pub(super) fn redact(mut text: &[u8]) -> Vec<u8> {
    let is_base64 = |byte: &&u8| byte.is_ascii_alphanumeric() || b"+/=-_".contains(byte);
    let mut clean = Vec::with_capacity(text.len());
    while let Some((first, rest)) = text.split_first() {
        let may_be_secret = PREFIXES.iter().any(|prefix| text.starts_with(prefix));
        let len = if may_be_secret { text.iter().take_while(is_base64).count() } else { 0 };
        if len >= SECRET_MIN {
            clean.extend(REDACTED);
            text = &text[len..];
        } else {
            clean.push(*first);
            text = rest;
        }
    }
    clean
}

#[cfg(test)]
mod tests {
    use dfs_proto::ids::ClusterId;
    use dfs_proto::security::{Fingerprint, PrincipalRole, PrivateKey, Token, TokenSecret};

    use super::*;

    #[test]
    fn keys_and_tokens_are_replaced_and_names_are_kept() {
        let key = serde_json::to_string(&PrivateKey::generate().unwrap()).unwrap();
        let token = Token {
            role: PrincipalRole::Client,
            cluster: ClusterId(1),
            authority: Fingerprint::default(),
            secret: TokenSecret::generate().unwrap(),
            masters: Vec::new(),
        };
        let text = format!("dfs1-rack2: {key}, /{0}: é {0}", token.encode());
        assert_eq!(
            redact(text.as_bytes()),
            "dfs1-rack2: \"[redacted]\", /[redacted]: é [redacted]".as_bytes()
        );
    }
}
