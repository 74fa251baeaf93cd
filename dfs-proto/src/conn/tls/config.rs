//! The rustls configurations, and the verification of certificates.
//!
//! A peer sends its certificate and the CA's. It is accepted if the CA has the expected fingerprint. Host names are
//! ignored, so addresses may change. Dates are ignored, so a wrong clock cannot stop the cluster.

use std::io;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use rustls::client::Resumption;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, ring, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer, ServerName, UnixTime};
use rustls::server::NoServerSessionStorage;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::version::TLS13;
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, DistinguishedName, Error, PeerIncompatible,
    ServerConfig, SignatureScheme,
};
use webpki::{EndEntityCert, KeyUsage};

use crate::planted;
use crate::security::{Credential, Fingerprint, Identity};

/// The time at which all certificates are verified: 2030-01-01, which lies within their validity.
const VERIFY_AT: UnixTime = UnixTime::since_unix_epoch(Duration::from_secs(1_893_456_000));

/// The only choice of a cryptography provider. AES-128-GCM comes first because it is the fastest.
#[expect(deprecated, reason = "ring has no post-quantum key exchange, but builds much faster than aws-lc")]
static PROVIDER: LazyLock<Arc<CryptoProvider>> = LazyLock::new(|| {
    let cipher_suites = vec![
        ring::cipher_suite::TLS13_AES_128_GCM_SHA256,
        ring::cipher_suite::TLS13_CHACHA20_POLY1305_SHA256,
    ];
    Arc::new(CryptoProvider { cipher_suites, ..ring::default_provider() })
});

/// The provider for dfs's own protocol. It lacks P-384, which makes a handshake several times as expensive, and which a rustls server
/// selects wherever it is listed.
static RPC_PROVIDER: LazyLock<Arc<CryptoProvider>> = LazyLock::new(|| {
    let mut provider = CryptoProvider::clone(&PROVIDER);
    provider.kx_groups.retain(|group| group.name() != rustls::NamedGroup::secp384r1);
    Arc::new(provider)
});

/// The configurations for one key.
pub(crate) struct Configs {
    pub(crate) client: Arc<ClientConfig>,
    /// `None` for a joiner.
    pub(crate) own: Option<Own>,
}

pub(crate) struct Own {
    pub(crate) credential: Credential,
    pub(crate) identity: Identity,
    pub(crate) server: Arc<ServerConfig>,
    pub(crate) https: Arc<ServerConfig>,
}

impl Configs {
    pub(crate) fn new(credential: Credential) -> io::Result<Configs> {
        Configs::with_key(credential).map_err(|error| {
            let why =
                format!("the credential is damaged ({error}); get a new token and run `dfs join --force`");
            io::Error::new(io::ErrorKind::InvalidData, why)
        })
    }

    pub(crate) fn joiner(authority: Fingerprint) -> io::Result<Configs> {
        Ok(Configs { client: client_config(authority, None).map_err(io::Error::other)?, own: None })
    }

    fn with_key(credential: Credential) -> Result<Configs, Error> {
        let verifier = Verifier(Fingerprint::of(&credential.root.0));
        let chain =
            [&credential.certificate, &credential.root].map(|der| CertificateDer::from(der.0.clone()));
        let identity = verifier.verify(&chain[0], &chain[1..])?;
        let key = PrivatePkcs8KeyDer::from(credential.key.pkcs8().to_vec()).into();
        let key = Arc::new(SingleCertAndKey::from(CertifiedKey::from_der(chain.into(), key, &PROVIDER)?));
        let server_config = |provider: &Arc<CryptoProvider>, clients: Arc<dyn ClientCertVerifier>| {
            let mut config = ServerConfig::builder_with_provider(Arc::clone(provider))
                .with_protocol_versions(&[&TLS13])?
                .with_client_cert_verifier(clients)
                .with_cert_resolver(key.clone());
            // Without resumption, every connection is verified in full.
            (config.session_storage, config.send_tls13_tickets) = (Arc::new(NoServerSessionStorage {}), 0);
            Ok::<_, Error>(Arc::new(config))
        };
        let server = server_config(&RPC_PROVIDER, Arc::new(verifier))?;
        let https = server_config(&PROVIDER, Arc::new(rustls::server::NoClientAuth))?;
        let client = client_config(verifier.0, Some(key))?;
        Ok(Configs { client, own: Some(Own { credential, identity, server, https }) })
    }
}

fn client_config(
    authority: Fingerprint,
    key: Option<Arc<SingleCertAndKey>>,
) -> Result<Arc<ClientConfig>, Error> {
    let builder = ClientConfig::builder_with_provider(Arc::clone(&RPC_PROVIDER))
        .with_protocol_versions(&[&TLS13])?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(Verifier(authority)));
    let mut config = match key {
        Some(key) => builder.with_client_cert_resolver(key),
        None => builder.with_no_client_auth(),
    };
    (config.resumption, config.enable_sni) = (Resumption::disabled(), false);
    Ok(Arc::new(config))
}

/// Returns the identity that a certificate states, without verifying it.
pub(crate) fn identity_of(certificate: &CertificateDer<'_>) -> Option<Identity> {
    EndEntityCert::try_from(certificate).ok()?.valid_uri_names().find_map(Identity::from_uri)
}

/// Returns whether the key of `certificate` has signed `message`.
pub(crate) fn verify_signature(certificate: &[u8], message: &[u8], signature: &[u8]) -> bool {
    EndEntityCert::try_from(&CertificateDer::from(certificate))
        .and_then(|signer| signer.verify_signature(webpki::ring::ECDSA_P256_SHA256, message, signature))
        .is_ok()
}

/// Accepts certificates of the CA with this fingerprint.
#[derive(Clone, Copy, Debug)]
struct Verifier(Fingerprint);

impl Verifier {
    fn verify(&self, leaf: &CertificateDer<'_>, others: &[CertificateDer<'_>]) -> Result<Identity, Error> {
        let is_pinned =
            |root: &&CertificateDer<'_>| Fingerprint::of(root) == self.0 || planted!(SecretBeforePin);
        let root = others.first().filter(is_pinned).ok_or(CertificateError::UnknownIssuer)?;
        let verify = || {
            let anchors = [webpki::anchor_from_trusted_cert(root)?];
            let (algorithms, usage) = ([webpki::ring::ECDSA_P256_SHA256], KeyUsage::server_auth());
            let leaf = EndEntityCert::try_from(leaf)?;
            leaf.verify_for_usage(&algorithms, &anchors, &[], VERIFY_AT, usage, None, None).map(drop)
        };
        verify().map_err(|_| CertificateError::BadSignature)?;
        Ok(identity_of(leaf).ok_or(CertificateError::BadEncoding)?)
    }
}

/// The methods that both verifier traits share.
macro_rules! signature_methods {
    () => {
        fn verify_tls12_signature(
            &self,
            _message: &[u8],
            _certificate: &CertificateDer<'_>,
            _signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            Err(PeerIncompatible::Tls12NotOfferedOrEnabled.into())
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            let algorithms = &PROVIDER.signature_verification_algorithms;
            verify_tls13_signature(message, certificate, signature, algorithms)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            vec![SignatureScheme::ECDSA_NISTP256_SHA256]
        }
    };
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _ocsp: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.verify(leaf, others).map(|_| ServerCertVerified::assertion())
    }

    signature_methods!();
}

impl ClientCertVerifier for Verifier {
    /// A joiner has no certificate yet. The table of operations limits it to redeeming a token.
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        _now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.verify(leaf, others).map(|_| ClientCertVerified::assertion())
    }

    signature_methods!();
}
