//! The cluster's CA, which certifies the keys of all principals.

use std::io;

use dfs_proto::ids::ClusterId;
use dfs_proto::security::{AuthorityKey, Blob, Credential, Fingerprint, Identity, KeyProof, PrivateKey};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    PKCS_ECDSA_P256_SHA256, PublicKeyData, SanType, SignatureAlgorithm, date_time_ymd,
};

/// A CA with its private key.
#[derive(Clone, Debug)]
pub struct Authority(pub AuthorityKey);

impl Authority {
    /// Creates a CA with a new key.
    pub fn create(cluster: ClusterId) -> io::Result<Authority> {
        let key = PrivateKey::generate().map_err(io::Error::other)?;
        let root = root_params(cluster).self_signed(&signer(&key)?).map_err(io::Error::other)?;
        let root = Blob(root.der().to_vec());
        Ok(Authority(AuthorityKey { cluster, root, key, former_seeds: Vec::new() }))
    }

    #[must_use]
    pub fn fingerprint(&self) -> Fingerprint {
        Fingerprint::of(&self.0.root.0)
    }

    /// Issues a certificate for a key whose proof the caller has verified. Besides the identity, it has the host name
    /// `ROLE.dfs.internal`, which HTTPS clients of the admin ports can check.
    pub fn certify(&self, identity: &Identity, key: &KeyProof) -> io::Result<Blob> {
        let signer = signer(&self.0.key)?;
        let issue = || {
            let mut params = params(format!("dfs {} {}", identity.role, identity.principal));
            params.subject_alt_names = vec![
                SanType::URI(identity.to_uri().try_into()?),
                SanType::DnsName(format!("{}.dfs.internal", identity.role).try_into()?),
            ];
            params.use_authority_key_identifier_extension = true;
            params.signed_by(&PublicKey(&key.public.0), &Issuer::new(root_params(self.0.cluster), signer))
        };
        Ok(Blob(issue().map_err(io::Error::other)?.der().to_vec()))
    }

    /// Creates a key and certifies it.
    pub fn issue(&self, identity: &Identity, masters: Vec<String>) -> io::Result<Credential> {
        let key = PrivateKey::generate().map_err(io::Error::other)?;
        let certificate = self.certify(identity, &key.prove(&[]).map_err(io::Error::other)?)?;
        Ok(Credential { masters, root: self.0.root.clone(), certificate, key })
    }

    /// Signs a message for [`Keyring::is_signed_by_authority`](dfs_proto::conn::Keyring::is_signed_by_authority).
    /// It must start with a constant text, so that it cannot be a certificate.
    pub fn sign(&self, message: &[u8]) -> io::Result<Vec<u8>> {
        self.0.key.sign(message).map_err(io::Error::other)
    }
}

fn signer(key: &PrivateKey) -> io::Result<KeyPair> {
    KeyPair::from_pkcs8_der_and_sign_algo(&key.pkcs8().into(), &PKCS_ECDSA_P256_SHA256)
        .map_err(io::Error::other)
}

/// Certificates never expire. The master's log decides which are valid.
fn params(name: String) -> CertificateParams {
    let mut params = CertificateParams::default();
    (params.not_before, params.not_after) = (date_time_ymd(1970, 1, 2), date_time_ymd(9999, 12, 31));
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    params
}

fn root_params(cluster: ClusterId) -> CertificateParams {
    let mut params = params(format!("dfs cluster {cluster}"));
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::DigitalSignature];
    params
}

struct PublicKey<'a>(&'a [u8]);

impl PublicKeyData for PublicKey<'_> {
    fn der_bytes(&self) -> &[u8] {
        self.0
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        &PKCS_ECDSA_P256_SHA256
    }
}
