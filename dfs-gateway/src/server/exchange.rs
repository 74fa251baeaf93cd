//! Passes one request to its interface, and tracks it until its response has been sent.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};

use axum::Router;
use axum::body::Body;
use axum::http::header::{EXPECT, X_CONTENT_TYPE_OPTIONS};
use axum::http::{HeaderValue, Request, Response};
use dfs_proto::conn::Activity;
use dfs_proto::trace::carry;
use hyper::body::Incoming;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Instant;
use tower_service::Service;

use super::Basis;
use super::body::{Received, Sent};
use super::stream::MayPause;
use crate::config::Interface;
use crate::gateway::Gateway;
use crate::metrics::Traffic;

/// The connection of a request.
#[derive(Clone, Debug)]
pub(crate) struct Peer {
    /// The client's address.
    pub(crate) addr: SocketAddr,
    /// The address to which it connected.
    pub(crate) local: SocketAddr,
    pub(crate) is_tls: bool,
    pub(super) may_pause: MayPause,
    slot: Arc<OnceLock<OwnedSemaphorePermit>>,
    /// The records from which the connection's current request has its rights.
    pub(super) bases: Arc<parking_lot::Mutex<Vec<Basis>>>,
}

impl Peer {
    pub(super) fn new(addr: SocketAddr, local: SocketAddr, is_tls: bool) -> Peer {
        Peer {
            addr,
            local,
            is_tls,
            may_pause: MayPause::default(),
            slot: Arc::default(),
            bases: Arc::default(),
        }
    }

    /// Lets the client pause this request's transfer for hours. Only for authenticated requests, which count against
    /// their account's limit.
    pub(crate) fn allow_pauses(&self) {
        self.may_pause.set(true);
    }

    /// Ends the request if `basis` is revoked before the response has been sent.
    pub(crate) fn depend_on(&self, basis: Basis) {
        self.bases.lock().push(basis);
    }

    /// Keeps a permit until the response has been sent.
    pub(crate) fn hold(&self, permit: OwnedSemaphorePermit) {
        drop(self.slot.set(permit));
    }
}

pub(super) struct Connection {
    pub(super) gateway: Arc<Gateway>,
    pub(super) interface: Interface,
    pub(super) routes: Router,
    pub(super) activity: Arc<Activity>,
    /// Each request gets a copy with a slot of its own.
    pub(super) peer: Peer,
}

/// A request in progress. It protects its connection from eviction.
pub(super) struct Exchange {
    pub(super) connection: Arc<Connection>,
    peer: Peer,
}

impl Drop for Exchange {
    fn drop(&mut self) {
        self.connection.activity.end_request();
        self.peer.bases.lock().clear();
    }
}

impl Connection {
    pub(super) fn traffic(&self) -> &Traffic {
        self.gateway.metrics.of(self.interface)
    }

    pub(super) async fn handle(
        self: Arc<Self>,
        request: Request<Incoming>,
    ) -> Result<Response<Sent>, Infallible> {
        self.activity.begin_request();
        self.peer.may_pause.set(false);
        let peer = Peer { slot: Arc::default(), ..self.peer.clone() };
        let exchange = Exchange { connection: Arc::clone(&self), peer };
        let (start, method) = (Instant::now(), request.method().clone());
        let awaits_continue = request.headers().contains_key(EXPECT);
        let mut request =
            request.map(|body| Body::new(Received::new(body, Arc::clone(&self), awaits_continue)));
        request.extensions_mut().insert(exchange.peer.clone());
        // Authentication then names the request for the audit log. Tasks that make changes must be carried too.
        let mut response = carry(self.routes.clone().call(request)).await?;
        response.headers_mut().insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
        self.traffic().record(&method, response.status(), start.elapsed());
        // Without the URL, which can hold a token.
        log::debug!("{} {method} from {}: {}", self.interface.name(), self.peer.addr, response.status());
        Ok(response.map(|body| Sent { body, exchange }))
    }
}
