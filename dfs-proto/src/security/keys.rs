//! Key material: P-256 keys, certificates and fingerprints. Secrets never appear in `Debug` output.

use std::fmt;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use ring::digest::{SHA256, digest};
use ring::hmac;
use ring::rand::{SecureRandom, SystemRandom};
use ring::signature::{
    ECDSA_P256_SHA256_ASN1, ECDSA_P256_SHA256_ASN1_SIGNING, EcdsaKeyPair, KeyPair, UnparsedPublicKey,
};
use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// Separates proofs of possession from the key's TLS signatures.
const PROOF_CONTEXT: &[u8] = b"dfs key proof\0";

/// A failure of key generation or signing.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum KeyError {
    #[error("cannot get random bytes from the kernel")]
    Random,
    #[error("the private key is not a valid P-256 key")]
    Invalid,
}

/// Returns bytes from the kernel's random number generator.
pub fn random_bytes<const N: usize>() -> Result<[u8; N], KeyError> {
    let mut bytes = [0; N];
    SystemRandom::new().fill(&mut bytes).map_err(|_| KeyError::Random)?;
    Ok(bytes)
}

/// Bytes that are base64 in JSON.
#[derive(Clone, PartialEq, Eq, Default)]
pub struct Blob(pub Vec<u8>);

impl fmt::Debug for Blob {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Blob({} bytes)", self.0.len())
    }
}

impl Serialize for Blob {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if serializer.is_human_readable() {
            serializer.serialize_str(&STANDARD.encode(&self.0))
        } else {
            serializer.serialize_bytes(&self.0)
        }
    }
}

impl<'de> Deserialize<'de> for Blob {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Blob, D::Error> {
        if deserializer.is_human_readable() {
            let text = String::deserialize(deserializer)?;
            STANDARD.decode(text).map(Blob).map_err(|_| D::Error::custom("invalid base64"))
        } else {
            serde_bytes::ByteBuf::deserialize(deserializer).map(|bytes| Blob(bytes.into_vec()))
        }
    }
}

/// A SHA-256 hash of a certificate, a public key or a token's secret.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
pub struct Fingerprint(#[serde(with = "serde_bytes")] pub [u8; 32]);

impl Fingerprint {
    #[must_use]
    pub fn of(bytes: &[u8]) -> Fingerprint {
        let mut hash = [0; 32];
        hash.copy_from_slice(digest(&SHA256, bytes).as_ref());
        Fingerprint(hash)
    }

    /// Returns the first 64 bits, which identify a token or a principal in reports.
    #[must_use]
    pub fn short(&self) -> u64 {
        self.0.iter().take(8).fold(0, |short, byte| short << 8 | u64::from(*byte))
    }
}

impl fmt::Display for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

/// A P-256 private key in PKCS #8.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(transparent)]
pub struct PrivateKey(Blob);

impl PrivateKey {
    pub fn generate() -> Result<PrivateKey, KeyError> {
        let pkcs8 = EcdsaKeyPair::generate_pkcs8(&ECDSA_P256_SHA256_ASN1_SIGNING, &SystemRandom::new());
        Ok(PrivateKey(Blob(pkcs8.map_err(|_| KeyError::Random)?.as_ref().to_vec())))
    }

    #[must_use]
    pub fn pkcs8(&self) -> &[u8] {
        &self.0.0
    }

    /// Returns an ASN.1 signature of the message's SHA-256 hash.
    pub fn sign(&self, message: &[u8]) -> Result<Vec<u8>, KeyError> {
        let signature = self.pair()?.sign(&SystemRandom::new(), message).map_err(|_| KeyError::Random)?;
        Ok(signature.as_ref().to_vec())
    }

    /// Returns the public key with a proof of its possession, valid for `purpose` only.
    pub fn prove(&self, purpose: &[u8]) -> Result<KeyProof, KeyError> {
        let public = Blob(self.pair()?.public_key().as_ref().to_vec());
        Ok(KeyProof { public, signature: Blob(self.sign(&[PROOF_CONTEXT, purpose].concat())?) })
    }

    fn pair(&self) -> Result<EcdsaKeyPair, KeyError> {
        EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_ASN1_SIGNING, self.pkcs8(), &SystemRandom::new())
            .map_err(|_| KeyError::Invalid)
    }
}

/// A public key that is to be certified.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct KeyProof {
    /// An uncompressed P-256 point.
    pub public: Blob,
    pub signature: Blob,
}

impl KeyProof {
    /// Returns whether the sender holds the private key.
    #[must_use]
    pub fn verifies(&self, purpose: &[u8]) -> bool {
        let key = UnparsedPublicKey::new(&ECDSA_P256_SHA256_ASN1, &self.public.0);
        key.verify(&[PROOF_CONTEXT, purpose].concat(), &self.signature.0).is_ok()
    }
}

/// A principal's key and certificate. This is also the schema of a credential file.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Credential {
    /// The masters' addresses: the members as last seen, and then other addresses that have led to them.
    #[serde(default)]
    pub masters: Vec<String>,
    /// The CA's certificate, in DER.
    pub root: Blob,
    pub certificate: Blob,
    pub key: PrivateKey,
}

/// The cluster's CA with its private key. This is also the schema of `security/ca.key`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct AuthorityKey {
    pub cluster: crate::ids::ClusterId,
    /// The CA's certificate, in DER.
    pub root: Blob,
    pub key: PrivateKey,
    /// The [`AuthorityKey::sealing_seeds`] of the CA that this one replaced.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub former_seeds: Vec<Blob>,
}

impl AuthorityKey {
    /// Returns the secrets behind the gateways' sealing keys, newest first. They do not reveal a CA's key.
    pub fn sealing_seeds(&self) -> impl Iterator<Item = Blob> {
        std::iter::once(derive(self.key.pkcs8(), b"dfs sealing seed")).chain(self.former_seeds.clone())
    }

    /// Returns the sealing keys of a directory, newest first.
    #[must_use]
    pub fn sealing_keys(&self, dir: crate::ids::Ino) -> Vec<Blob> {
        self.sealing_seeds().map(|seed| derive(&seed.0, &dir.0.to_le_bytes())).collect()
    }
}

fn derive(secret: &[u8], purpose: &[u8]) -> Blob {
    Blob(hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, secret), purpose).as_ref().to_vec())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proof_is_bound_to_its_key_and_purpose() {
        let (key, other) = (PrivateKey::generate().unwrap(), PrivateKey::generate().unwrap());
        let proof = key.prove(b"a").unwrap();
        assert!(proof.verifies(b"a") && !proof.verifies(b"b"));
        assert!(!KeyProof { public: other.prove(b"a").unwrap().public, ..proof }.verifies(b"a"));
        assert_eq!(format!("{key:?}"), format!("PrivateKey(Blob({} bytes))", key.pkcs8().len()));
    }
}
