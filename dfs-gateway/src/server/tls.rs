//! Serves the operator's certificate, and picks up its renewals.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::{Context, ensure};
use parking_lot::RwLock;
use rustls::ServerConfig;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::{Accept, TlsAcceptor};

const RELOAD_EVERY: Duration = Duration::from_secs(5);

#[derive(Clone, Debug)]
pub(crate) struct Tls(Arc<RwLock<Loaded>>);

#[derive(Debug)]
struct Loaded {
    config: Arc<ServerConfig>,
    expiry: SystemTime,
}

impl Tls {
    /// Reads the certificate and its key, and starts a thread that reads them again when they change.
    pub(crate) fn load(cert: &Path, key: &Path) -> anyhow::Result<Tls> {
        let files = Files { cert: cert.to_owned(), key: key.to_owned() };
        let contents = files.read()?;
        let tls = Tls(Arc::new(RwLock::new(files.parse(&contents)?)));
        let shared = tls.clone();
        std::thread::Builder::new()
            .name("certificate".to_owned())
            .spawn(move || shared.follow(&files, contents))?;
        Ok(tls)
    }

    /// Returns how much longer clients accept the certificate that is being served.
    pub(crate) fn time_left(&self) -> Duration {
        self.0.read().expiry.duration_since(crate::clock::now()).unwrap_or_default()
    }

    pub(super) fn accept<S: AsyncRead + AsyncWrite + Unpin>(&self, stream: S) -> Accept<S> {
        TlsAcceptor::from(Arc::clone(&self.0.read().config)).accept(stream)
    }

    fn follow(&self, files: &Files, contents: Contents) {
        let (mut last, mut was_expired, cert) = (Some(contents), false, files.cert.display());
        loop {
            let is_expired = self.time_left().is_zero();
            if is_expired && !was_expired {
                log::error!("the certificate {cert} has expired, so clients refuse it; renew it");
            }
            was_expired = is_expired;
            std::thread::sleep(RELOAD_EVERY);
            let read = files.read();
            if read.as_ref().ok() == last.as_ref() {
                continue;
            }
            last = read.as_ref().ok().cloned();
            match read.and_then(|contents| files.parse(&contents)) {
                Ok(loaded) => {
                    *self.0.write() = loaded;
                    log::info!("loaded the new certificate {cert}");
                }
                Err(error) => log::warn!("keeping the previous certificate: {error:#}"),
            }
        }
    }
}

/// The bytes of the certificate file and of the key file.
type Contents = [Vec<u8>; 2];

struct Files {
    cert: PathBuf,
    key: PathBuf,
}

impl Files {
    fn read(&self) -> anyhow::Result<Contents> {
        let read =
            |path: &Path| std::fs::read(path).with_context(|| format!("cannot read {}", path.display()));
        Ok([read(&self.cert)?, read(&self.key)?])
    }

    fn parse(&self, [cert, key]: &Contents) -> anyhow::Result<Loaded> {
        let (cert_path, key_path) = (self.cert.display(), self.key.display());
        let chain = CertificateDer::pem_slice_iter(cert)
            .collect::<Result<Vec<_>, _>>()
            .with_context(|| format!("--tls-cert {cert_path}: malformed PEM"))?;
        ensure!(!chain.is_empty(), "--tls-cert {cert_path}: expected certificates in PEM format");
        let expiry = dfs_auth::certificate::expiry(cert)
            .with_context(|| format!("--tls-cert {cert_path}: malformed certificate"))?;
        let key = PrivateKeyDer::from_pem_slice(key).ok().with_context(|| {
            format!("--tls-key {key_path}: expected an unencrypted private key in PEM format")
        })?;
        #[expect(deprecated, reason = "the other provider adds minutes of C to every build")]
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let mut config = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?
            .with_no_client_auth()
            .with_single_cert(chain, key)
            .with_context(|| format!("cannot use the certificate {cert_path} with the key {key_path}"))?;
        config.alpn_protocols = vec![b"http/1.1".to_vec()];
        Ok(Loaded { config: Arc::new(config), expiry })
    }
}
