//! Access keys in the form of Hadoop delegation tokens, and the token file that Hadoop reads them from.
//!
//! A token is four byte strings: identifier, password, kind and service. The identifier's owner is the access key ID,
//! and the password is the secret. Hadoop logs identifiers, but not passwords.

use std::collections::BTreeSet;
use std::net::{IpAddr, ToSocketAddrs};

use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;

/// For `webhdfs://` and `swebhdfs://`.
const KINDS: [&str; 2] = ["WEBHDFS delegation", "SWEBHDFS delegation"];
const DEFAULT_SERVICE: &str = "localhost:9870";
/// The magic number, and the format 0.
const FILE_HEADER: &[u8] = b"HDTS\0";
const IDENTIFIER_VERSION: u8 = 0;

/// Returns the contents of a file for `HADOOP_TOKEN_FILE_LOCATION`. It blocks while it resolves host names.
///
/// Hadoop uses a token only if its service equals the `IP:PORT` of the URL, or with some settings its `HOST:PORT`. The
/// file therefore has tokens for each of `services` and for all their addresses. The default is `localhost:9870`.
pub fn token_file(key_id: &str, secret: &str, services: &[String]) -> Vec<u8> {
    let default = services.is_empty().then_some(DEFAULT_SERVICE);
    let services: BTreeSet<_> =
        services.iter().map(String::as_str).chain(default).flat_map(spellings).collect();
    let identifier = identifier(key_id);
    let mut file = FILE_HEADER.to_vec();
    put_number(&mut file, (services.len() * KINDS.len()) as u64);
    for (service, kind) in services.iter().flat_map(|service| KINDS.map(|kind| (service, kind))) {
        let alias = format!("{kind} {service}");
        for field in [alias.as_bytes(), &identifier, secret.as_bytes(), kind.as_bytes(), service.as_bytes()] {
            put_bytes(&mut file, field);
        }
    }
    // The number of secret keys.
    put_number(&mut file, 0);
    file
}

/// Returns the names by which Hadoop may look for a service. One that does not resolve here may resolve on the client.
fn spellings(service: &str) -> Vec<String> {
    if service.starts_with("ha-webhdfs:") || service.starts_with("ha-swebhdfs:") {
        return vec![service.to_owned()];
    }
    let addresses = service.to_socket_addrs().into_iter().flatten().map(|addr| match addr.ip() {
        IpAddr::V4(ip) => format!("{ip}:{}", addr.port()),
        // Java neither shortens nor brackets it.
        IpAddr::V6(ip) => {
            format!("{}:{}", ip.segments().map(|part| format!("{part:x}")).join(":"), addr.port())
        }
    });
    addresses.chain([service.to_ascii_lowercase()]).collect()
}

fn identifier(key_id: &str) -> Vec<u8> {
    let mut identifier = vec![IDENTIFIER_VERSION];
    // The owner, the renewer and the real user.
    for field in [key_id, "", ""] {
        put_bytes(&mut identifier, field.as_bytes());
    }
    // The times of issue and expiry, the sequence number and the master key's number.
    for number in [0, i64::MAX.unsigned_abs(), 0, 0] {
        put_number(&mut identifier, number);
    }
    identifier
}

/// Returns the access key ID and the secret in a `delegation` parameter: `ID:SECRET`, or a token as Hadoop encodes it.
pub fn parse(text: &str) -> Option<(String, Vec<u8>)> {
    if let Some((id, secret)) = text.split_once(':') {
        return Some((id.to_owned(), secret.into()));
    }
    let token = BASE64_URL_SAFE_NO_PAD.decode(text).ok()?;
    let (identifier, rest) = take_bytes(&token)?;
    let (id, _) = take_bytes(identifier.strip_prefix(&[IDENTIFIER_VERSION])?)?;
    Some((String::from_utf8(id.to_vec()).ok()?, take_bytes(rest)?.0.to_vec()))
}

/// Appends Hadoop's variable-length integer: one byte up to 127, or else a marker of the length and big-endian bytes.
fn put_number(out: &mut Vec<u8>, number: u64) {
    let bytes = number.to_be_bytes();
    let zeros = (0..7).find(|at| bytes[usize::from(*at)] != 0).unwrap_or(7_u8);
    if number > 127 {
        out.push(0x88 + zeros);
    }
    out.extend(&bytes[usize::from(zeros)..]);
}

fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    put_number(out, bytes.len() as u64);
    out.extend(bytes);
}

/// Splits off a byte string of up to 255 bytes. No field that is read is longer.
fn take_bytes(input: &[u8]) -> Option<(&[u8], &[u8])> {
    match input {
        [len @ 0..=127, rest @ ..] | [0x8f, len, rest @ ..] => rest.split_at_checked(usize::from(*len)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_encoded_as_in_hadoop() {
        let cases: [(u64, &[u8]); 4] = [(0, &[0]), (127, &[127]), (128, &[0x8f, 128]), (256, &[0x8e, 1, 0])];
        for (number, expected) in cases {
            let mut out = Vec::new();
            put_number(&mut out, number);
            assert_eq!(out, expected);
        }
    }

    #[test]
    fn token_yields_its_key_unless_truncated() {
        let mut token = Vec::new();
        put_bytes(&mut token, &identifier("ID"));
        put_bytes(&mut token, &[b's'; 200]);
        let parsed = |len| parse(&BASE64_URL_SAFE_NO_PAD.encode(&token[..len]));
        assert_eq!(parsed(token.len()), Some(("ID".to_owned(), vec![b's'; 200])));
        assert!((0..token.len()).all(|len| parsed(len).is_none()));
    }

    #[test]
    fn services_are_spelled_as_in_java() {
        assert_eq!(spellings("[::1]:80")[0], "0:0:0:0:0:0:0:1:80");
        assert_eq!(spellings("ha-webhdfs:Files"), ["ha-webhdfs:Files"]);
    }
}
