//! The dialling side of the handshake.

use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use rustls::ClientConnection;
use rustls::pki_types::ServerName;
use tokio::time::timeout;

use super::conn_error;
use crate::conn::channel::{Channel, Established, Failure};
use crate::conn::tls::config::Configs;
use crate::conn::{
    ConnError, Hello, OLDEST_LEVEL, PeerAddr, PeerInfo, PeerSaid, Role, Stream, Target, Welcome, too_old,
};
use crate::frame::{Frame, Outgoing};
use crate::header::{CallId, Limits};
use crate::request::Op;
use crate::security::{Authn, DataPath, Mode, PrincipalRole};
use crate::status::Status;
use crate::{planted, previous};

/// Dials and completes the handshake within `limit`.
pub(crate) async fn dial_within(
    limit: Duration,
    addr: &PeerAddr,
    hello: &Hello,
) -> Result<(Established, PeerInfo, Welcome), ConnError> {
    // Boxed, because the state of a TLS handshake would enlarge the future of every caller.
    let dialled = timeout(limit, Box::pin(dial_with_newest_key(addr, hello))).await;
    dialled.map_err(|_elapsed| ConnError::TimedOut { addr: addr.clone() })?
}

/// Dials again if the key was refused because another task or process renewed it during the handshake.
async fn dial_with_newest_key(
    addr: &PeerAddr,
    hello: &Hello,
) -> Result<(Established, PeerInfo, Welcome), ConnError> {
    loop {
        let (before, result) = (hello.keyring.identity(), dial(addr, hello).await);
        if !matches!(result, Err(ConnError::Handshake { status: Status::Access, .. })) {
            return result;
        }
        hello.keyring.reload();
        if hello.keyring.identity() == before {
            return result;
        }
    }
}

async fn dial(addr: &PeerAddr, hello: &Hello) -> Result<(Established, PeerInfo, Welcome), ConnError> {
    let mut channel = connect(addr).await?;
    let mut authn = Authn::Plaintext;
    if let Some(configs) = hello.keyring.configs_for(hello.cluster) {
        match secure(&mut channel, &configs).await {
            Ok(verified) => authn = check_peer(addr, hello, verified)?,
            Err(Failure::NoTls) if may_fall_back(hello) => channel = connect(addr).await?,
            Err(failure) => return Err(conn_error(addr, failure)),
        }
    }
    let is_data_path = hello.target == Target::DataPath;
    let plain = authn != Authn::Plaintext
        && (matches!(addr, PeerAddr::Unix(_))
            || (is_data_path && hello.keyring.trust().data_path == DataPath::AuthenticateOnly));
    let exchange = async {
        let out = Outgoing::request(&Hello { plain, ..hello.clone() }).map_err(io::Error::other)?;
        channel.send(out, CallId::default()).await?;
        channel.frame().await
    };
    let frame = exchange.await.map_err(|failure| conn_error(addr, failure))?;
    let welcome = check_welcome(addr, hello, &frame)?;
    check_level(addr, &welcome).await?;
    let plain = plain && welcome.plain;
    let encrypted = authn != Authn::Plaintext && !plain;
    let peer = PeerInfo { addr: addr.clone(), said: PeerSaid::Welcome(welcome.clone()), authn, encrypted };
    Ok((channel.finish(Limits::NORMAL, plain), peer, welcome))
}

async fn check_level(addr: &PeerAddr, welcome: &Welcome) -> Result<(), ConnError> {
    let is_too_old = match welcome.level {
        Some(level) => level < OLDEST_LEVEL,
        None => {
            previous::is_too_old(connect(addr).await?).await.map_err(|failure| conn_error(addr, failure))?
        }
    };
    if is_too_old {
        let detail = too_old(&format!("{:?}", welcome.name), welcome.version.as_deref());
        return Err(ConnError::Handshake { addr: addr.clone(), status: Status::WrongVersion, detail });
    }
    Ok(())
}

async fn connect(addr: &PeerAddr) -> Result<Channel, ConnError> {
    Stream::connect(addr).await.and_then(Channel::new).map_err(|error| {
        let addr = addr.clone();
        if error.kind() == io::ErrorKind::ConnectionRefused {
            let unix = matches!(addr, PeerAddr::Unix(_));
            return ConnError::Refused { addr, unix };
        }
        ConnError::Unreachable { addr, source: Arc::new(error) }
    })
}

async fn secure(channel: &mut Channel, configs: &Configs) -> Result<Authn, Failure> {
    // The verifier ignores the name.
    let name = ServerName::IpAddress(Ipv4Addr::UNSPECIFIED.into());
    let tls = ClientConnection::new(Arc::clone(&configs.client), name).map_err(Failure::Tls)?;
    let identity = channel.secure(tls.into()).await?;
    identity.map(Authn::Principal).ok_or(Failure::Tls(rustls::Error::NoCertificatesPresented))
}

/// Returns whether a peer that has not joined may be reached in plaintext. Only an authenticated master can declare the
/// mixed mode, and only masters themselves ever talk to a master in plaintext.
fn may_fall_back(hello: &Hello) -> bool {
    let is_mixed = hello.keyring.trust().mode == Mode::Mixed;
    (is_mixed && (hello.target != Target::Master || hello.role == Role::Master))
        || planted!(PlaintextFallback)
}

/// Checks that the verified peer has the intended role and a valid credential.
fn check_peer(addr: &PeerAddr, hello: &Hello, peer: Authn) -> Result<Authn, ConnError> {
    let wanted =
        if hello.target == Target::Master { PrincipalRole::Master } else { PrincipalRole::ChunkServer };
    let checked = match peer.role() {
        Some(role) if role != wanted => Err(format!(
            "it has a {role} credential, but a {wanted} was expected; check the address and port"
        )),
        Some(_) | None => hello.keyring.trust().check_new(peer),
    };
    checked.map(|()| peer).map_err(|why| ConnError::Untrusted { addr: addr.clone(), why })
}

fn check_welcome(addr: &PeerAddr, hello: &Hello, frame: &Frame) -> Result<Welcome, ConnError> {
    let refused = |status, detail| ConnError::Handshake { addr: addr.clone(), status, detail };
    if frame.header.status != Status::Ok {
        return Err(refused(frame.header.status, frame.detail()));
    }
    if frame.header.op != Op::Hello || !frame.header.is_reply() {
        return Err(refused(Status::Malformed, "unexpected reply to HELLO".into()));
    }
    let welcome: Welcome =
        frame.decode().map_err(|error| refused(Status::Malformed, error.source.to_string()))?;
    match hello.cluster {
        Some(ours) if ours != welcome.cluster => {
            Err(ConnError::WrongCluster { addr: addr.clone(), ours, theirs: welcome.cluster })
        }
        Some(_) | None => Ok(welcome),
    }
}
