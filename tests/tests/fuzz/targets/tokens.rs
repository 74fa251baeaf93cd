//! Join tokens, identity URIs and tickets. An input is text, or, after the byte [`BODY`], the fields of a token, to
//! which the target adds the checksum and the encoding.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use dfs_admin::{Claims, Purpose};
use dfs_proto::checksum::crc32c;
use dfs_proto::ids::{ClusterId, PrincipalId};
use dfs_proto::security::{Fingerprint, Identity, PrincipalRole, Token, TokenSecret};

use super::memory::{KIB, bounded};
use super::prefixed;
use super::sample::samples;

const BODY: u8 = 0;

pub(super) fn run(input: &[u8]) -> bool {
    let text = match input {
        [BODY, body @ ..] => {
            format!("dfs1-{}", URL_SAFE_NO_PAD.encode([body, &crc32c(body).0.to_le_bytes()].concat()))
        }
        _ => String::from_utf8_lossy(input).into_owned(),
    };
    // The limit does not grow with the input, because long text is refused unread.
    let token = bounded(256 * KIB, || Token::decode(&text)).ok();
    let ticket = bounded(KIB, || Claims::decode(&text));
    let identity = bounded(KIB + text.len(), || Identity::from_uri(&text));
    if let Some(token) = &token {
        assert_eq!(Token::decode(&token.encode()).as_ref(), Ok(token));
    }
    // These two have one spelling only.
    if let Some((claims, signature)) = &ticket {
        assert_eq!(claims.encode(signature), text);
    }
    if let Some(identity) = identity {
        assert_eq!(identity.to_uri(), text);
    }
    token.is_some() || ticket.is_some() || identity.is_some()
}

pub(super) fn seeds() -> Vec<Vec<u8>> {
    let token = Token {
        role: PrincipalRole::Client,
        cluster: ClusterId(1),
        authority: Fingerprint([2; 32]),
        secret: TokenSecret([3; 32]),
        masters: vec!["master1:9400".to_owned(), "[::1]:9400".to_owned()],
    };
    let text = token.encode();
    let bytes = URL_SAFE_NO_PAD.decode(text.strip_prefix("dfs1-").unwrap()).unwrap();
    let claims = Claims {
        purpose: Purpose::Bearer,
        principal: PrincipalId(1),
        issued_unix_s: 2,
        expires_unix_s: 3,
        process: 4,
        serial: 5,
    };
    let texts = [format!("\u{feff}{text}\r\n"), claims.encode(&[6; 71]), samples::<Identity>(1)[0].to_uri()];
    texts.into_iter().map(String::into_bytes).chain([prefixed(&[BODY], &bytes[..bytes.len() - 4])]).collect()
}
