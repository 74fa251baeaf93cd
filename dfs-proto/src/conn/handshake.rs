//! The handshake: TLS if the dialler has a credential, then HELLO and its reply.
//!
//! Only HELLO is accepted until it is complete, with small size limits and within [`HANDSHAKE_MAX`]. A refusal is a
//! reply with a status and an explanation, after which the connection is closed.

mod accept;
mod dial;

use std::sync::Arc;
use std::time::Duration;

pub(crate) use self::accept::receive;
pub(crate) use self::dial::dial_within;
use crate::conn::channel::Failure;
use crate::conn::{ConnError, Handler, PeerAddr, RoleSet, Welcome};
use crate::status::Status;

/// The time that a peer has for its part of the handshake.
pub const HANDSHAKE_MAX: Duration = Duration::from_secs(5);

/// A listener's admission rules, handshake reply and handler.
#[derive(Clone, Debug)]
pub struct Acceptor {
    /// The reply to an accepted HELLO. Peers must belong to its cluster, and its keyring authenticates them.
    pub welcome: Welcome,
    /// The roles that peers may announce.
    pub roles: RoleSet,
    /// Serves the accepted connections; [`Conn::peer`](crate::conn::Conn::peer) tells them apart.
    pub handler: Arc<dyn Handler>,
}

fn conn_error(addr: &PeerAddr, failure: Failure) -> ConnError {
    let addr = addr.clone();
    let untrusted = |addr, why: &str| ConnError::Untrusted { addr, why: why.to_owned() };
    match failure {
        Failure::Closed => ConnError::Closed { addr },
        // A reset shows that the peer went away. It is not a refused connection.
        Failure::Io(error) => ConnError::Unreachable { addr, source: Arc::new(error) },
        Failure::Frame(source) => ConnError::Frame { addr, source },
        Failure::NoTls => untrusted(
            addr,
            "it does not accept TLS, so its cluster is open or it has not joined; check the address, or use \
             `--credential none` for an open cluster",
        ),
        Failure::Tls(rustls::Error::InvalidCertificate(_)) => untrusted(
            addr,
            "its certificate is not from the CA of this credential or token; check the address, and if the cluster's CA \
             was replaced, get a new token and run `dfs join --force`",
        ),
        Failure::Tls(rustls::Error::AlertReceived(alert)) => ConnError::Handshake {
            addr,
            status: Status::Access,
            detail: format!("TLS alert {alert:?}; check that both ends have joined the same cluster"),
        },
        Failure::Tls(error) => untrusted(addr, &format!("TLS failed: {error}; check the address and port")),
    }
}
