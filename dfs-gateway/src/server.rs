//! The HTTP server under all three interfaces: listeners, TLS, and the limits on connections.

mod body;
mod exchange;
mod revocation;
mod stream;
mod tls;

use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use axum::Router;
use dfs_proto::conn::{Activity, ConnLimit, Endpoint};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::timeout;

use crate::config::{Interface, check_exposure};
use crate::gateway::Gateway;
use body::{DISCARD_MAX, DISCARD_TIME_MAX};
use exchange::Connection;
pub(crate) use exchange::Peer;
pub(crate) use revocation::Basis;
use stream::Guarded;
pub(crate) use tls::Tls;

/// How long a client may make no progress: on an idle connection, or within a request or a response.
const STALL_MAX: Duration = Duration::from_secs(60);
const HANDSHAKE_MAX: Duration = Duration::from_secs(10);
/// The size of a connection's buffers.
const BUFFER_MAX: usize = 256 << 10;
/// The most bytes of a request's first line and headers.
const HEAD_MAX: usize = BUFFER_MAX;
/// How long a connection is safe from eviction after a request.
const KEEP_USED: Duration = Duration::from_secs(1);

/// The bound sockets of one interface.
#[derive(Debug)]
pub(crate) struct Listeners {
    pub(crate) interface: Interface,
    pub(crate) url: String,
    sockets: Vec<TcpListener>,
}

impl Listeners {
    pub(crate) fn bind(interface: Interface, endpoint: &Endpoint, tls: bool) -> anyhow::Result<Listeners> {
        let option = format!("--{} {endpoint}", interface.name());
        check_exposure(interface, endpoint, tls)?;
        let sockets =
            endpoint.bind().with_context(|| format!("{option}: cannot listen; choose another address"))?;
        let addr = sockets[0].local_addr()?;
        let authority = match endpoint {
            Endpoint::Name(host, _) => format!("{host}:{}", addr.port()),
            Endpoint::Literal(_) => addr.to_string(),
        };
        Ok(Listeners { interface, url: format!("http{}://{authority}", if tls { "s" } else { "" }), sockets })
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Server {
    gateway: Arc<Gateway>,
    tls: Option<Tls>,
    limit: Arc<ConnLimit>,
    /// Becomes true at shutdown. Each listener and connection holds a receiver.
    stopping: watch::Sender<bool>,
}

impl Server {
    pub(crate) fn new(gateway: Arc<Gateway>, tls: Option<Tls>) -> Server {
        let limit = ConnLimit::new("gateway", gateway.config.max_connections as usize, KEEP_USED);
        Server { gateway, tls, limit, stopping: watch::Sender::new(false) }
    }

    /// Starts to accept connections. Every request gets a [`Peer`] as an extension.
    pub(crate) fn serve(&self, listeners: Listeners, routes: &Router) -> std::io::Result<()> {
        for socket in listeners.sockets {
            let socket = tokio::net::TcpListener::from_std(socket)?;
            let (server, routes, mut stopping) = (self.clone(), routes.clone(), self.stopping.subscribe());
            tokio::spawn(async move {
                tokio::select! {
                    () = server.accept(socket, listeners.interface, routes) => {}
                    _ = stopping.wait_for(|stopping| *stopping) => {}
                }
            });
        }
        Ok(())
    }

    /// Stops accepting, and waits for the requests in progress.
    pub(crate) async fn drain(&self) {
        self.stopping.send_replace(true);
        self.stopping.closed().await;
    }

    async fn accept(&self, mut socket: tokio::net::TcpListener, interface: Interface, routes: Router) {
        loop {
            let (stream, addr) = axum::serve::Listener::accept(&mut socket).await;
            let admission = self.limit.admit().await;
            let (server, routes) = (self.clone(), routes.clone());
            tokio::spawn(async move {
                let metrics = &server.gateway.metrics;
                metrics.connections_opened.add(1);
                let activity = Arc::clone(&admission.activity);
                tokio::select! {
                    result = server.open(stream, addr, interface, routes, activity) => {
                        result.unwrap_or_else(|error| log::debug!("connection from {addr}: {error:#}"));
                    }
                    () = admission.activity.evicted() => {}
                }
                metrics.connections_closed.add(1);
                drop(admission);
            });
        }
    }

    async fn open(
        &self,
        stream: TcpStream,
        addr: SocketAddr,
        interface: Interface,
        routes: Router,
        activity: Arc<Activity>,
    ) -> anyhow::Result<()> {
        let (gateway, peer) =
            (Arc::clone(&self.gateway), Peer::new(addr, stream.local_addr()?, self.tls.is_some()));
        let (mut stream, bases) = (Guarded::new(stream, &peer.may_pause)?, Arc::clone(&peer.bases));
        let connection = Arc::new(Connection { gateway, interface, routes, activity, peer });
        let serve = async {
            match &self.tls {
                Some(tls) => {
                    self.converse(timeout(HANDSHAKE_MAX, tls.accept(&mut stream)).await??, connection).await
                }
                None => self.converse(&mut stream, connection).await,
            }
        };
        tokio::select! {
            result = serve => return result,
            () = revocation::revoked(&self.gateway.cluster, &bases) => {}
        }
        log::info!("ended a request from {addr}: its account, key or link is no longer valid");
        Ok(stream.reset()?)
    }

    async fn converse(
        &self,
        mut stream: impl AsyncRead + AsyncWrite + Unpin + Send,
        connection: Arc<Connection>,
    ) -> anyhow::Result<()> {
        let result = self.serve_requests(&mut stream, connection).await;
        if result.as_ref().is_err_and(hyper::Error::is_parse_too_large) {
            // Closing a socket with unread data resets it, and the client could miss the status 431.
            let (mut rest, mut nowhere) = (stream.take(DISCARD_MAX as u64), tokio::io::sink());
            drop(timeout(DISCARD_TIME_MAX, tokio::io::copy(&mut rest, &mut nowhere)).await);
        }
        Ok(result?)
    }

    async fn serve_requests(
        &self,
        stream: impl AsyncRead + AsyncWrite + Unpin + Send,
        connection: Arc<Connection>,
    ) -> hyper::Result<()> {
        let mut stopping = self.stopping.subscribe();
        let service = service_fn(move |request| Arc::clone(&connection).handle(request));
        let http = http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(STALL_MAX)
            .max_buf_size(BUFFER_MAX)
            .max_header_size(HEAD_MAX)
            .serve_connection(TokioIo::new(stream), service);
        let mut http = std::pin::pin!(http);
        tokio::select! {
            result = &mut http => return result,
            () = async { drop(stopping.wait_for(|stopping| *stopping).await) } => {}
        }
        http.as_mut().graceful_shutdown();
        http.await
    }
}
