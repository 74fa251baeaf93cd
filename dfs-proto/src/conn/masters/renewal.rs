//! Keeps a process's credential current over its connection to the leader.
//!
//! A renewal certifies a new key, stores it, and only then uses it. The old key is valid until that first use, so a crash
//! at any step leaves a valid credential in the store.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use crate::conn::{CallError, CallsOnly, Conn, CredentialStore, Hello, Keyring, PeerAddr};
use crate::security::{Authn, Credential, PrincipalRole, PrivateKey, Renew, WatchTrust};

/// How often a plaintext connection looks for a credential.
const JOIN_POLL: Duration = Duration::from_secs(1);
/// The bounds of the time between two checks of the key's age.
const CHECK_MIN: Duration = Duration::from_secs(1);
const CHECK_MAX: Duration = Duration::from_hours(1);
/// The pause after a failed renewal.
const RETRY: Duration = Duration::from_mins(10);

/// Subscribes to the security settings, learns the export, and renews the key if that is due. Returns the time until the
/// next check.
pub(super) async fn check(leader: &Conn, hello: &Hello, limit: Duration) -> Result<Duration, CallError> {
    let keyring = &hello.keyring;
    let Some(own) = keyring.identity().filter(|_| leader.peer().authn != Authn::Plaintext) else {
        return Ok(JOIN_POLL);
    };
    let entitlement = leader.call(&WatchTrust {}, limit).await?.body;
    keyring.set_export(entitlement.export, entitlement.squash_groups);
    // A master certifies its own keys.
    let Some(store) = keyring.store().filter(|_| own.role != PrincipalRole::Master) else {
        return Ok(CHECK_MAX);
    };
    if entitlement.renew_in_ms > 0 {
        return Ok(Duration::from_millis(entitlement.renew_in_ms).clamp(CHECK_MIN, CHECK_MAX));
    }
    match Box::pin(renew(&leader.peer().addr, hello, store, limit)).await {
        Ok(()) => Ok(CHECK_MIN),
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(CHECK_MIN),
        Err(error) => {
            log::warn!(
                "cannot renew the key in {store}: {error}; keeping the current one, and retrying in 10 minutes"
            );
            Ok(RETRY)
        }
    }
}

/// Repeats [`check`] until the connection closes. Closes a plaintext connection once this machine has joined, so that
/// its owner reconnects with TLS.
pub(super) async fn keep_current(leader: Conn, hello: Hello, limit: Duration, mut pause: Duration) {
    while tokio::time::timeout(pause, leader.wait_closed()).await.is_err() {
        if leader.peer().authn != Authn::Plaintext {
            pause = check(&leader, &hello, limit).await.unwrap_or(CHECK_MIN);
        } else if hello.keyring.configs_for(hello.cluster).is_some() {
            log::info!("found a credential; reconnecting to the master with TLS");
            leader.close();
        }
    }
}

async fn renew(
    leader: &PeerAddr,
    hello: &Hello,
    store: &dyn CredentialStore,
    limit: Duration,
) -> io::Result<()> {
    let _lock = store.lock()?;
    // A new connection has the stored key, which another process may have renewed since the leader's was opened.
    let dial = || Conn::connect(leader, hello.clone(), Arc::new(CallsOnly), limit);
    let conn = dial().await.map_err(io::Error::other)?.0;
    let renewed = certify(&conn, &hello.keyring, limit).await;
    conn.close();
    store.save(&renewed?)?;
    // The first use invalidates the old key.
    let conn = dial().await.map_err(io::Error::other)?.0;
    let used = conn.call(&WatchTrust {}, limit).await;
    conn.close();
    log::info!("renewed the key in {store}");
    used.map(drop).map_err(io::Error::other)
}

async fn certify(conn: &Conn, keyring: &Keyring, limit: Duration) -> io::Result<Credential> {
    let (old, identity) = keyring.credential().zip(keyring.identity()).ok_or(io::ErrorKind::NotFound)?;
    let key = PrivateKey::generate().map_err(io::Error::other)?;
    let request = Renew { key: key.prove(identity.to_uri().as_bytes()).map_err(io::Error::other)? };
    let certificate = conn.call(&request, limit).await.map_err(io::Error::other)?.body.certificate;
    let renewed = Credential { certificate, key, ..old };
    // An unusable certificate must not replace a good one.
    Keyring::fixed(renewed.clone())?;
    Ok(renewed)
}
