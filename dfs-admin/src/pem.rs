//! The form in which HTTPS clients expect the CA's certificate.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;

/// The bytes that fill one line of 64 characters.
const LINE_BYTES: usize = 48;

/// Converts a certificate from DER to PEM (RFC 7468).
#[must_use]
pub fn certificate_pem(der: &[u8]) -> String {
    let lines: String = der.chunks(LINE_BYTES).map(|line| STANDARD.encode(line) + "\n").collect();
    format!("-----BEGIN CERTIFICATE-----\n{lines}-----END CERTIFICATE-----\n")
}
