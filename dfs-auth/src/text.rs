//! Reads text that a person has saved: passwords, tokens, credentials, settings and lists.

use std::io::Read;

use encoding_rs_io::DecodeReaderBytesBuilder;

/// Drops a byte order mark, and converts the UTF-16 that one announces to UTF-8. All other bytes pass unchanged, so a list can
/// hold any file name.
pub fn decoded(source: impl Read) -> impl Read {
    DecodeReaderBytesBuilder::new().utf8_passthru(true).strip_bom(true).build(source)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_byte_order_mark_changes_the_bytes() {
        for (saved, expected) in [
            (&b""[..], &b""[..]),
            (b"a", b"a"),
            (b"a\xff\0b", b"a\xff\0b"),
            (b"\xef\xbb\xbfa\xff", b"a\xff"),
            (b"\xff\xfea\0\x0a\x4e", "a上".as_bytes()),
            (b"\xfe\xff\0a\x4e\x0a", "a上".as_bytes()),
        ] {
            let mut text = Vec::new();
            decoded(saved).read_to_end(&mut text).unwrap();
            assert_eq!(text, expected);
        }
    }
}
