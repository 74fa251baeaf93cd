//! Accepts the admin port's connections, with or without TLS. Their number is bounded, and idle ones are evicted, so
//! that they cannot block health checks.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::Request;
use axum::extract::connect_info::{ConnectInfo, Connected};
use axum::middleware::Next;
use axum::response::Response;
use axum::serve::{IncomingStream, Listener};
use dfs_proto::conn::{Admission, ConnLimit, HANDSHAKE_MAX, Keyring, descriptor_limit};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio_rustls::TlsAcceptor;

use crate::stream::{Connection, Limited, Transport, expiry};

/// Browsers open half a dozen each; scrapers one. The port also gets at most an eighth of the descriptors.
const CONNECTIONS_MAX: usize = 256;
/// The first byte of a TLS connection, with which no HTTP method starts.
const TLS_HANDSHAKE: u8 = 0x16;

/// Creates the connection table that all addresses of the port share.
pub(crate) fn limit() -> Arc<ConnLimit> {
    ConnLimit::new("admin port", (descriptor_limit() / 8).clamp(1, CONNECTIONS_MAX), Duration::ZERO)
}

/// A listener that yields connections whose TLS handshake, if any, is complete.
#[derive(Debug)]
pub(crate) struct Bounded {
    addr: SocketAddr,
    ready: mpsc::Receiver<(Limited, SocketAddr)>,
}

impl Bounded {
    /// Starts to accept. Each handshake has its own task, so a slow one delays no other.
    pub(crate) fn start(
        mut listener: TcpListener,
        limit: Arc<ConnLimit>,
        keyring: Keyring,
    ) -> io::Result<Bounded> {
        let addr = listener.local_addr()?;
        let (sender, ready) = mpsc::channel(1);
        tokio::spawn(async move {
            loop {
                let (stream, from) = Listener::accept(&mut listener).await;
                let admission = limit.admit().await;
                let (sender, keyring) = (sender.clone(), keyring.clone());
                tokio::spawn(async move {
                    match open(stream, admission, &keyring).await {
                        Ok(opened) => drop(sender.send((opened, from)).await),
                        Err(error) => log::debug!("admin port: handshake with {from} failed: {error}"),
                    }
                });
            }
        });
        Ok(Bounded { addr, ready })
    }
}

async fn open(stream: TcpStream, admission: Admission, keyring: &Keyring) -> io::Result<Limited> {
    let ends = [stream.peer_addr()?, stream.local_addr()?];
    let is_loopback = ends.iter().all(|addr| addr.ip().to_canonical().is_loopback());
    let activity = Arc::clone(&admission.activity);
    let mut expiry = expiry(&activity);
    let (transport, is_tls) = tokio::select! {
        () = &mut expiry => return Err(io::ErrorKind::TimedOut.into()),
        negotiated = negotiate(stream, keyring) => negotiated?,
    };
    Ok(Limited::new(transport, Connection { activity, is_loopback, is_tls }, admission, expiry))
}

/// Runs the TLS handshake if the peer starts one and this process has a certificate. Returns whether it did.
async fn negotiate(stream: TcpStream, keyring: &Keyring) -> io::Result<(Box<dyn Transport>, bool)> {
    let mut first = [0];
    stream.peek(&mut first).await?;
    let Some(config) = keyring.https_config().filter(|_| first == [TLS_HANDSHAKE]) else {
        return Ok((Box::new(stream), false));
    };
    let tls = tokio::time::timeout(HANDSHAKE_MAX, TlsAcceptor::from(config).accept(stream)).await??;
    Ok((Box::new(tls), true))
}

impl Listener for Bounded {
    type Io = Limited;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (Limited, SocketAddr) {
        self.ready.recv().await.expect("the accepting task never ends")
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.addr)
    }
}

impl Connected<IncomingStream<'_, Bounded>> for Connection {
    fn connect_info(stream: IncomingStream<'_, Bounded>) -> Connection {
        stream.io().connection.clone()
    }
}

/// Protects a connection while its request is handled. A request is only cancelled together with its connection.
pub(crate) async fn track(
    ConnectInfo(connection): ConnectInfo<Connection>,
    request: Request,
    next: Next,
) -> Response {
    connection.activity.begin_request();
    let response = next.run(request).await;
    connection.activity.end_request();
    response
}
