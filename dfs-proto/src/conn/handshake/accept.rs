//! The listening side of the handshake.

use std::sync::Arc;

use rustls::ServerConnection;
use tokio::time::timeout;

use super::{Acceptor, HANDSHAKE_MAX, conn_error};
use crate::conn::channel::{Channel, Established, Failure};
use crate::conn::reader::linger;
use crate::conn::tls::limit;
use crate::conn::{ConnError, Hello, OLDEST_LEVEL, PeerAddr, PeerInfo, PeerSaid, Role, Stream, too_old};
use crate::frame::{Frame, Outgoing};
use crate::header::{CallId, Flags, Limits};
use crate::planted;
use crate::request::Op;
use crate::security::{Authn, DataPath, PrincipalRole};
use crate::status::Status;

/// Why a peer is not admitted.
enum Refusal {
    /// The peer is told the reason.
    Told(Status, String),
    Failed(Failure),
}

impl From<Failure> for Refusal {
    fn from(failure: Failure) -> Refusal {
        match failure {
            Failure::Frame(error) => Refusal::Told(error.status(), error.to_string()),
            other => Refusal::Failed(other),
        }
    }
}

/// Runs the handshake of an accepted stream.
pub(crate) async fn receive(
    stream: Stream,
    acceptor: &Acceptor,
) -> Result<(Established, PeerInfo), ConnError> {
    let addr = stream.peer_addr();
    let broken = |error| conn_error(&addr, Failure::Io(error));
    let is_owner = stream.is_from_owner();
    let mut channel = Channel::new(stream).map_err(broken)?;
    let first =
        timeout(HANDSHAKE_MAX, first_frame(&mut channel, &addr, acceptor)).await.unwrap_or_else(|_elapsed| {
            Err(Refusal::Told(Status::NoHello, format!("no HELLO within {} s", HANDSHAKE_MAX.as_secs())))
        });
    let call = first.as_ref().map(|(frame, _)| frame.header.call).unwrap_or_default();
    match first.and_then(|(frame, authn)| admit(&frame, (&addr, authn, is_owner), acceptor)) {
        Ok((peer, reply)) => {
            let sent = timeout(HANDSHAKE_MAX, channel.send(reply, call)).await;
            sent.map_err(|_elapsed| ConnError::TimedOut { addr: addr.clone() })?.map_err(broken)?;
            let limits = if peer.authn == Authn::Joiner { Limits::HANDSHAKE } else { Limits::NORMAL };
            Ok((channel.finish(limits, !peer.encrypted), peer))
        }
        Err(Refusal::Failed(failure)) => Err(conn_error(&addr, failure)),
        Err(Refusal::Told(status, detail)) => {
            refuse(&mut channel, call, status, &detail).await;
            Err(ConnError::Stranger { addr, status, detail })
        }
    }
}

/// Authenticates the peer if it starts with TLS, and reads its first frame.
async fn first_frame(
    channel: &mut Channel,
    addr: &PeerAddr,
    acceptor: &Acceptor,
) -> Result<(Frame, Authn), Refusal> {
    if !channel.starts_with_tls().await? {
        return Ok((channel.frame().await?, Authn::Plaintext));
    }
    // Closed without a reply, which the dialler would take for a lack of TLS.
    if matches!(addr, PeerAddr::Tcp(source) if !limit::admit(source.ip())) {
        return Err(Failure::Closed.into());
    }
    let configs = acceptor.welcome.keyring.configs_for(Some(acceptor.welcome.cluster));
    let Some(own) = configs.as_ref().and_then(|configs| configs.own.as_ref()) else {
        let detail = "this process has no credential, and cannot use TLS".to_owned();
        return Err(Refusal::Told(Status::NoHello, detail));
    };
    let tls = ServerConnection::new(Arc::clone(&own.server)).map_err(Failure::Tls)?;
    let authn = channel.secure(tls.into()).await?.map_or(Authn::Joiner, Authn::Principal);
    Ok((channel.frame().await?, authn))
}

/// Tells the peer why it is refused, and gives it time to read that.
async fn refuse(channel: &mut Channel, call: CallId, status: Status, detail: &str) {
    let mut out = Outgoing::failure(Op::Hello, status, detail);
    out.flags = out.flags.with(Flags::CLOSING);
    if let Ok(Ok(())) = timeout(HANDSHAKE_MAX, channel.send(out, call)).await {
        channel.write.shutdown_write();
        linger(&mut channel.read).await;
    }
}

/// Checks the first frame. `is_owner`: the peer is on a Unix socket, and runs as root or as this process's user.
fn admit(
    frame: &Frame,
    (addr, authn, is_owner): (&PeerAddr, Authn, bool),
    acceptor: &Acceptor,
) -> Result<(PeerInfo, Outgoing), Refusal> {
    let hello = check_hello(frame, acceptor)?;
    let keyring = &acceptor.welcome.keyring;
    let own_role = keyring.identity().map(|own| own.role);
    let is_master = own_role == Some(PrincipalRole::Master);
    let has_tls = authn != Authn::Plaintext;
    let authn = match authn {
        Authn::Plaintext if is_owner && is_master && hello.role == Role::Tool => Authn::LocalAdmin,
        Authn::Joiner if !is_master || hello.role != Role::Tool => {
            return Err(Refusal::Told(Status::Access, "a credential is required; see `dfs join`".to_owned()));
        }
        Authn::Principal(mut identity) if planted!(RoleFromHello) && hello.role == Role::Tool => {
            identity.role = PrincipalRole::Admin;
            Authn::Principal(identity)
        }
        Authn::Principal(identity) if !identity.role.may_announce(hello.role) => {
            let (role, wanted) = (identity.role, hello.role.word());
            let detail = format!(
                "credential {} has the role {role}, which a {wanted} cannot use; join with a token for the right role",
                identity.principal
            );
            return Err(Refusal::Told(Status::Access, detail));
        }
        other => other,
    };
    let trust = keyring.trust();
    trust.check_new(authn).map_err(|detail| Refusal::Told(Status::Access, detail))?;
    let is_data_path = own_role == Some(PrincipalRole::ChunkServer) && hello.role != Role::Tool;
    let mut welcome = acceptor.welcome.clone();
    welcome.plain = has_tls
        && hello.plain
        && (matches!(addr, PeerAddr::Unix(_))
            || (is_data_path && trust.data_path == DataPath::AuthenticateOnly));
    let encrypted = has_tls && !welcome.plain;
    let peer = PeerInfo { addr: addr.clone(), said: PeerSaid::Hello(hello), authn, encrypted };
    Ok((peer, Outgoing::reply(&frame.header, &welcome)))
}

fn check_hello(frame: &Frame, acceptor: &Acceptor) -> Result<Hello, Refusal> {
    if frame.header.op != Op::Hello || frame.header.is_reply() {
        let detail = format!("the first frame must be HELLO, not {:?}", frame.header.op);
        return Err(Refusal::Told(Status::NoHello, detail));
    }
    let hello: Hello =
        frame.decode().map_err(|error| Refusal::Told(Status::Malformed, error.source.to_string()))?;
    if hello.level.is_some_and(|level| level < OLDEST_LEVEL) {
        let peer = format!("the {} {:?}", hello.role.word(), hello.name);
        return Err(Refusal::Told(Status::WrongVersion, too_old(&peer, hello.version.as_deref())));
    }
    let ours = acceptor.welcome.cluster;
    if let Some(theirs) = hello.cluster
        && theirs != ours
    {
        let detail = format!("the server is in cluster {ours}, but the caller is in cluster {theirs}");
        return Err(Refusal::Told(Status::WrongCluster, detail));
    }
    if !acceptor.roles.contains(hello.role) {
        let detail = format!("role {:?} is not accepted at this address", hello.role);
        return Err(Refusal::Told(Status::WrongRole, detail));
    }
    Ok(hello)
}
