//! A process's credential, and the security settings that it last received from the leader.
//!
//! The store is read again for each new connection, so a join or another process's renewal needs no restart.
//!
//! Invariant: a keyring that has held a credential never becomes empty again.

mod members;

use std::fmt;
use std::io;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::watch;

pub use self::members::Configured;
use super::tls::config::{Configs, verify_signature};
use crate::ids::ClusterId;
use crate::security::{Credential, Export, Fingerprint, Identity, Mode, SquashGroups, Trust};

/// Persistent storage of one credential, which several processes may share.
pub trait CredentialStore: fmt::Display + Send + Sync + 'static {
    /// Returns the credential, or `None` if there is none yet.
    fn load(&self) -> io::Result<Option<Credential>>;

    /// Excludes other renewals until the result is dropped. Fails with `WouldBlock` during another renewal, and
    /// with another error if the store is not writable.
    fn lock(&self) -> io::Result<Box<dyn Send>>;

    /// Replaces the credential atomically and durably.
    fn save(&self, credential: &Credential) -> io::Result<()>;
}

/// A handle to a process's credential. Clones share it. The default has none, and connects in plaintext.
#[derive(Clone, Default)]
pub struct Keyring(Option<Arc<Shared>>);

struct Shared {
    store: Option<Box<dyn CredentialStore>>,
    current: Mutex<Current>,
    trust: watch::Sender<Arc<Trust>>,
}

#[derive(Default)]
struct Current {
    configs: Option<Arc<Configs>>,
    export: Export,
    squash_groups: SquashGroups,
    /// The last error of the store, which is logged once.
    failure: String,
}

impl Keyring {
    /// Opens a store, which may be empty. With a credential, the cluster counts as secure until the leader says otherwise.
    pub fn open(store: impl CredentialStore) -> io::Result<Keyring> {
        let configs =
            load(&store, None).map_err(|error| io::Error::new(error.kind(), format!("{store}: {error}")))?;
        Ok(Keyring::new(Some(Box::new(store)), configs))
    }

    /// Returns a keyring whose credential is neither stored nor renewed.
    pub fn fixed(credential: Credential) -> io::Result<Keyring> {
        Ok(Keyring::new(None, Some(Arc::new(Configs::new(credential)?))))
    }

    /// Returns the keyring of a machine that is about to join. It verifies masters by the CA's fingerprint.
    pub fn joiner(authority: Fingerprint) -> io::Result<Keyring> {
        Ok(Keyring::new(None, Some(Arc::new(Configs::joiner(authority)?))))
    }

    fn new(store: Option<Box<dyn CredentialStore>>, configs: Option<Arc<Configs>>) -> Keyring {
        let mode = if configs.is_some() { Mode::Secure } else { Mode::Open };
        let trust = watch::Sender::new(Arc::new(Trust { mode, ..Trust::default() }));
        let current = Mutex::new(Current { configs, ..Current::default() });
        Keyring(Some(Arc::new(Shared { store, current, trust })))
    }

    /// Reads the store again. A failure is logged, and leaves the previous credential in use.
    pub fn reload(&self) {
        let Some((shared, store)) = self.0.as_ref().zip(self.store()) else { return };
        let mut current = shared.current.lock();
        match load(store, current.configs.as_ref()) {
            Ok(loaded) => {
                current.configs = loaded.or(current.configs.take());
                current.failure.clear();
            }
            Err(error) if current.failure == error.to_string() => {}
            Err(error) => {
                log::warn!("cannot read the credential {store}: {error}");
                current.failure = error.to_string();
            }
        }
    }

    /// Returns the identity of the credential that was last read.
    #[must_use]
    pub fn identity(&self) -> Option<Identity> {
        Some(self.configs()?.own.as_ref()?.identity)
    }

    /// Returns the credential that was last read.
    #[must_use]
    pub fn credential(&self) -> Option<Credential> {
        Some(self.configs()?.own.as_ref()?.credential.clone())
    }

    /// Returns the credential's export. It is known once the leader has been reached, and unlimited before.
    #[must_use]
    pub fn export(&self) -> Export {
        self.0.as_ref().map(|shared| shared.current.lock().export).unwrap_or_default()
    }

    /// Returns the groups that belong to [`Keyring::export`].
    #[must_use]
    pub fn squash_groups(&self) -> SquashGroups {
        self.0.as_ref().map(|shared| shared.current.lock().squash_groups).unwrap_or_default()
    }

    #[must_use]
    pub fn trust(&self) -> Arc<Trust> {
        self.0.as_ref().map(|shared| Arc::clone(&shared.trust.borrow())).unwrap_or_default()
    }

    /// Applies new settings. Connections that they no longer permit are closed. [`Trust::revocations`] accumulate.
    pub fn set_trust(&self, mut trust: Trust) {
        if let Some(shared) = &self.0 {
            shared.trust.send_modify(|known| {
                trust.revocations.merge(&known.revocations);
                *known = Arc::new(trust);
            });
        }
    }

    /// Returns whether the CA has signed `message`.
    #[must_use]
    pub fn is_signed_by_authority(&self, message: &[u8], signature: &[u8]) -> bool {
        self.credential().is_some_and(|credential| verify_signature(&credential.root.0, message, signature))
    }

    /// Returns a TLS configuration with the current certificate that asks for none from its clients.
    #[must_use]
    pub fn https_config(&self) -> Option<Arc<rustls::ServerConfig>> {
        Some(Arc::clone(&self.configs()?.own.as_ref()?.https))
    }

    pub(super) fn store(&self) -> Option<&dyn CredentialStore> {
        self.0.as_ref()?.store.as_deref()
    }

    pub(super) fn set_export(&self, export: Export, squash_groups: SquashGroups) {
        if let Some(shared) = &self.0 {
            let mut current = shared.current.lock();
            (current.export, current.squash_groups) = (export, squash_groups);
        }
    }

    /// Subscribes to [`Keyring::trust`].
    #[must_use]
    pub fn watch(&self) -> Option<watch::Receiver<Arc<Trust>>> {
        self.0.as_ref().map(|shared| shared.trust.subscribe())
    }

    /// Returns the configuration for a new connection within `cluster`, or `None` for plaintext. A process that
    /// already serves an open cluster ignores a credential of another one.
    pub(super) fn configs_for(&self, cluster: Option<ClusterId>) -> Option<Arc<Configs>> {
        self.reload();
        let configs = self.configs()?;
        let is_foreign =
            configs.own.as_ref().zip(cluster).is_some_and(|(own, ours)| own.identity.cluster != ours);
        (!is_foreign || self.trust().mode != Mode::Open).then_some(configs)
    }

    fn configs(&self) -> Option<Arc<Configs>> {
        self.0.as_ref()?.current.lock().configs.clone()
    }
}

fn load(store: &dyn CredentialStore, known: Option<&Arc<Configs>>) -> io::Result<Option<Arc<Configs>>> {
    let Some(credential) = store.load()? else { return Ok(None) };
    match known.filter(|known| known.own.as_ref().is_some_and(|own| own.credential == credential)) {
        Some(known) => Ok(Some(Arc::clone(known))),
        None => Ok(Some(Arc::new(Configs::new(credential)?))),
    }
}

impl PartialEq for Keyring {
    fn eq(&self, other: &Keyring) -> bool {
        self.0.as_ref().map(Arc::as_ptr) == other.0.as_ref().map(Arc::as_ptr)
    }
}

impl Eq for Keyring {}

impl fmt::Debug for Keyring {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Keyring").field(&self.identity()).finish()
    }
}
