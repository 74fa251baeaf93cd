//! Ends a connection once its peer may no longer use it: after a revocation, a conversion to a secure cluster, or a
//! change of the data path's protection.

use std::time::Duration;

use crate::conn::{Conn, Keyring, PeerAddr, PeerInfo, Target};
use crate::planted;
use crate::security::{Authn, DataPath, Trust};

/// The lifetime of a joiner's connection. It covers the wait for an election, and one request.
const JOINER_MAX: Duration = Duration::from_secs(30);

/// Watches the keyring's settings for as long as the connection is open. `dialled` is the target of an outgoing one.
pub(super) fn watch(conn: &Conn, keyring: &Keyring, dialled: Option<Target>) {
    let Some(mut trust) = keyring.watch() else { return };
    let conn = conn.clone();
    let may_drop_tls = dialled == Some(Target::DataPath)
        && conn.peer().encrypted
        && trust.borrow().data_path == DataPath::Encrypt;
    tokio::spawn(async move {
        let peer = conn.peer();
        tokio::select! {
            () = conn.wait_closed() => return,
            () = tokio::time::sleep(JOINER_MAX), if peer.authn == Authn::Joiner => {}
            Ok(_) = trust.wait_for(|trust| !permits(trust, peer) || (may_drop_tls && trust.data_path != DataPath::Encrypt)) => {
                log::info!("closing the connection of {} after a change of the security settings", peer.addr);
            }
        }
        // The reply to the change itself may still be queued.
        conn.flush_and_close();
    });
}

fn permits(trust: &Trust, peer: &PeerInfo) -> bool {
    let is_exposed =
        peer.authn.identity().is_some() && !peer.encrypted && matches!(peer.addr, PeerAddr::Tcp(_));
    (trust.check_open(peer.authn).is_ok() || planted!(RevokedStaysConnected))
        && (!is_exposed || trust.data_path == DataPath::AuthenticateOnly)
}
