//! The admin port's thread, and the routes that all daemons share.

use std::io;
use std::net::{SocketAddr, TcpListener};
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::Context;
use axum::extract::{ConnectInfo, Request, State};
use axum::http::header::{
    CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, HOST, REFERRER_POLICY, X_CONTENT_TYPE_OPTIONS,
    X_FRAME_OPTIONS,
};
use axum::http::{HeaderValue, StatusCode};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::{Extension, Router};
use dfs_disk::real::replace_file_at;
use dfs_proto::conn::{Endpoint, Keyring};
use dfs_proto::words::printable;
use prometheus_client::encoding::prometheus_text;

use crate::access::{self, Caller};
use crate::host::is_of_this_machine;
use crate::listen::{self, Bounded};
use crate::runtime::DaemonRuntime;
use crate::stream::Connection;
use crate::{Daemon, page};

/// The content security policy: a page may load only its own files.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
                      base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

/// A port that is bound but not served yet. Binding first lets a daemon detect a taken port before it does any other
/// work.
#[derive(Debug)]
pub struct Bound {
    listeners: Vec<TcpListener>,
    /// The host name given with `--admin`, if any.
    name: Option<String>,
    addr: SocketAddr,
    port_file: Option<PathBuf>,
    keyring: Keyring,
    public: Router,
}

/// The properties of a listener that [`identify`] needs.
#[derive(Clone)]
struct ListenerInfo {
    keyring: Keyring,
    name: Option<String>,
    is_loopback: bool,
}

#[derive(Clone)]
struct DaemonState {
    daemon: Arc<dyn Daemon>,
    runtime: DaemonRuntime,
}

impl Bound {
    pub(crate) fn new(endpoint: &Endpoint, port_file: Option<PathBuf>) -> io::Result<Bound> {
        let listeners = endpoint.bind()?;
        let addr = listeners[0].local_addr()?;
        let name = match endpoint {
            Endpoint::Name(host, _) => Some(host.clone()),
            Endpoint::Literal(_) => None,
        };
        Ok(Bound { listeners, name, addr, port_file, keyring: Keyring::default(), public: Router::new() })
    }

    /// Makes the port follow the keyring's security settings, and serve TLS with its certificate.
    #[must_use]
    pub fn with_keyring(self, keyring: &Keyring) -> Bound {
        Bound { keyring: keyring.clone(), ..self }
    }

    /// Adds routes that need no login, or that check their [`Caller`] themselves.
    #[must_use]
    pub fn with_public(self, routes: Router) -> Bound {
        Bound { public: self.public.merge(routes), ..self }
    }

    /// Serves the port on a new thread until the process ends, and runs `beside` there. In a secure cluster, the routes
    /// in `more` need a login. Requests to `daemon` run on the runtime of `runtime`.
    ///
    /// # Errors
    /// If the thread cannot be started or the port file cannot be written.
    pub fn serve(
        self,
        runtime: DaemonRuntime,
        daemon: Arc<dyn Daemon>,
        more: Router,
        beside: impl Future<Output = ()> + Send + 'static,
    ) -> anyhow::Result<()> {
        let Bound { listeners, name, addr, port_file, keyring, public } = self;
        let state = DaemonState { daemon, runtime };
        let own = Router::new()
            .route("/healthz", get(healthz))
            .route("/readyz", get(readyz))
            .route("/metrics", get(metrics))
            .with_state(state);
        let routes = own.merge(public).merge(guarded(more));
        let routes = secured(routes).layer(middleware::from_fn(listen::track));
        let limit = listen::limit();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let serve = async move {
            drop(tokio::spawn(beside));
            let mut servers = tokio::task::JoinSet::new();
            for listener in listeners {
                let is_loopback = listener.local_addr()?.ip().is_loopback();
                let info = ListenerInfo { keyring: keyring.clone(), name: name.clone(), is_loopback };
                let routes = routes.clone().layer(middleware::from_fn_with_state(info, identify));
                let listener = tokio::net::TcpListener::from_std(listener)?;
                let listener = Bounded::start(listener, Arc::clone(&limit), keyring.clone())?;
                let routes = routes.into_make_service_with_connect_info::<Connection>();
                servers.spawn(axum::serve(listener, routes).into_future());
            }
            servers.join_all().await.into_iter().collect::<io::Result<()>>()
        };
        std::thread::Builder::new().name("admin".to_owned()).spawn(move || {
            if let Err(error) = runtime.block_on(serve) {
                log::error!("the admin server stopped: {error}");
            }
        })?;
        if let Some(path) = port_file {
            let written = replace_file_at(&path, format!("{addr}\n").as_bytes());
            written.with_context(|| format!("cannot write {}", path.display()))?;
        }
        log::info!("admin port at {addr}");
        Ok(())
    }

    /// Returns the bound address, with the port that the system chose for port 0.
    #[must_use]
    pub fn addr(&self) -> SocketAddr {
        self.addr
    }
}

/// Adds the browser security headers to all responses of `routes`.
pub fn secured(routes: Router) -> Router {
    routes.layer(middleware::map_response(|mut response: Response| async move {
        let headers = response.headers_mut();
        headers.insert(CONTENT_SECURITY_POLICY, HeaderValue::from_static(POLICY));
        headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
        headers.insert(X_FRAME_OPTIONS, HeaderValue::from_static("DENY"));
        headers.insert(REFERRER_POLICY, HeaderValue::from_static("no-referrer"));
        headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
        response
    }))
}

fn guarded(routes: Router) -> Router {
    // `route_layer` panics without routes. `layer` would also guard the response for unknown paths.
    if routes.has_routes() { routes.route_layer(middleware::from_fn(access::require_login)) } else { routes }
}

/// Attaches the [`Caller`] to a request. On a loopback listener, refuses DNS rebinding, which TLS rules out by itself.
async fn identify(
    State(info): State<ListenerInfo>,
    ConnectInfo(connection): ConnectInfo<Connection>,
    mut request: Request,
    next: Next,
) -> Response {
    // Load balancers probe without the header. Browsers, which this check is for, always send it.
    let host = request.headers().get(HOST).map_or("localhost", |host| host.to_str().unwrap_or_default());
    let is_configured =
        info.name.zip(host.split(':').next()).is_some_and(|(name, host)| name.eq_ignore_ascii_case(host));
    let is_own_host = is_configured || is_of_this_machine(host);
    if info.is_loopback && !is_own_host && !connection.is_tls {
        let why =
            "unexpected Host header: connect as localhost, or expose this port to the network with --admin\n";
        return (StatusCode::MISDIRECTED_REQUEST, why).into_response();
    }
    let is_local = connection.is_loopback && is_own_host;
    let caller = Caller::new(&info.keyring, request.headers(), is_local, connection.is_tls);
    request.extensions_mut().insert(caller);
    next.run(request).await
}

/// Returns the result of a health check. A reason can name hosts and paths, so it is guarded like the metrics.
fn verdict(result: Result<(), String>, caller: &Caller) -> Response {
    let Err(reason) = result else { return (StatusCode::OK, "ok\n").into_response() };
    let body = match caller.check_metrics() {
        Ok(()) => format!("{}\n", printable(&reason)),
        Err(_) => {
            "failed; for the reason, ask on loopback, or use https and `dfs page --bearer`\n".to_owned()
        }
    };
    (StatusCode::SERVICE_UNAVAILABLE, body).into_response()
}

async fn healthz(State(state): State<DaemonState>, Extension(caller): Extension<Caller>) -> Response {
    verdict(state.runtime.call(state.daemon.alive()).await, &caller)
}

async fn readyz(State(state): State<DaemonState>, Extension(caller): Extension<Caller>) -> Response {
    verdict(state.runtime.call(state.daemon.ready()).await, &caller)
}

async fn metrics(State(state): State<DaemonState>, Extension(caller): Extension<Caller>) -> Response {
    if let Err(denied) = caller.check_metrics() {
        return denied.as_text();
    }
    let metrics = state.runtime.call(state.daemon.metrics()).await;
    match metrics.and_then(|metrics| page::text(metrics).map_err(|error| error.to_string())) {
        Ok(text) => ([(CONTENT_TYPE, prometheus_text::CONTENT_TYPE)], text).into_response(),
        Err(why) => (StatusCode::SERVICE_UNAVAILABLE, format!("{}\n", printable(&why))).into_response(),
    }
}
