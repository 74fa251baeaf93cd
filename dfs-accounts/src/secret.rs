//! Random tokens, and their comparison and hashing.

use ring::rand::{SecureRandom, SystemRandom};
use subtle::ConstantTimeEq;

pub fn random<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    SystemRandom::new().fill(&mut bytes).expect("getrandom(2) does not fail once the system has booted");
    bytes
}

/// Returns 128 random bits as 32 hexadecimal digits.
pub fn token() -> String {
    hex::encode(random::<16>())
}

/// Returns the SHA-256 digest in hexadecimal. Tokens are stored in this form.
pub fn digest(text: &str) -> String {
    hex::encode(ring::digest::digest(&ring::digest::SHA256, text.as_bytes()))
}

/// Compares in constant time.
pub fn equal(a: &[u8], b: &[u8]) -> bool {
    a.ct_eq(b).into()
}
