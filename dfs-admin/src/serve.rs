//! The port and its thread: what every daemon's port serves.

use std::io;
use std::net::{SocketAddr, TcpListener};
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::Context;
use axum::Router;
use axum::extract::{Request, State};
use axum::http::header::{
    CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, HOST, REFERRER_POLICY, X_CONTENT_TYPE_OPTIONS,
    X_FRAME_OPTIONS,
};
use axum::http::{HeaderValue, StatusCode};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use dfs_disk::real::replace_file_at;
use dfs_proto::conn::Endpoint;
use dfs_proto::words::printable;
use prometheus_client::encoding::prometheus_text;

use crate::host::is_of_this_machine;
use crate::inside::Inside;
use crate::listen::{self, Bounded, Connection};
use crate::{Daemon, page};

/// What a page from here may load: its own files, and nothing of anybody else.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
                      base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

/// A port that is open and not served yet: so a daemon learns before it does anything else that it can't have it.
#[derive(Debug)]
pub struct Bound {
    listeners: Vec<TcpListener>,
    /// The host name given with `--admin`, if any.
    name: Option<String>,
    addr: SocketAddr,
    port_file: Option<PathBuf>,
}

#[derive(Clone)]
struct Here {
    daemon: Arc<dyn Daemon>,
    inside: Inside,
}

impl Bound {
    pub(crate) fn new(endpoint: &Endpoint, port_file: Option<PathBuf>) -> io::Result<Bound> {
        let listeners = endpoint.bind()?;
        let addr = listeners[0].local_addr()?;
        let name = match endpoint {
            Endpoint::Name(host, _) => Some(host.clone()),
            Endpoint::Literal(_) => None,
        };
        Ok(Bound { listeners, name, addr, port_file })
    }

    /// Serves `daemon`, and `more`, on a thread of its own for as long as the process lives; `beside` runs there, too.
    /// Questions run where `inside` leads.
    ///
    /// # Errors
    /// When the thread can't be started or the address can't be told.
    pub fn serve(
        self,
        inside: Inside,
        daemon: Arc<dyn Daemon>,
        more: Router,
        beside: impl Future<Output = ()> + Send + 'static,
    ) -> anyhow::Result<()> {
        let Bound { listeners, name, addr, port_file } = self;
        let here = Here { daemon, inside };
        let own = Router::new()
            .route("/healthz", get(healthz))
            .route("/readyz", get(readyz))
            .route("/metrics", get(metrics))
            .with_state(here);
        let routes = secured(own.merge(more)).layer(middleware::from_fn(listen::track));
        let limit = listen::limit();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let serve = async move {
            drop(tokio::spawn(beside));
            let mut servers = tokio::task::JoinSet::new();
            for listener in listeners {
                let mut routes = routes.clone();
                if listener.local_addr()?.ip().is_loopback() {
                    routes = routes.layer(middleware::from_fn_with_state(name.clone(), only_this_machine));
                }
                let listener = tokio::net::TcpListener::from_std(listener)?;
                let listener = Bounded { listener, limit: Arc::clone(&limit) };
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
            let told = replace_file_at(&path, format!("{addr}\n").as_bytes());
            told.with_context(|| format!("cannot write {}", path.display()))?;
        }
        log::info!("admin port at {addr}");
        Ok(())
    }

    /// Where it is, with the port that the system chose for port 0.
    #[must_use]
    pub fn addr(&self) -> SocketAddr {
        self.addr
    }
}

/// Tells browsers what not to do with what `routes` answer.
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

async fn only_this_machine(State(name): State<Option<String>>, request: Request, next: Next) -> Response {
    // Load balancers probe without the header. Browsers, which this check is for, always send it.
    let host = request.headers().get(HOST).map_or("localhost", |host| host.to_str().unwrap_or_default());
    let is_configured =
        name.zip(host.split(':').next()).is_some_and(|(name, host)| name.eq_ignore_ascii_case(host));
    if is_configured || is_of_this_machine(host) {
        return next.run(request).await;
    }
    let why =
        "unexpected Host header: connect as localhost, or expose this port to the network with --admin\n";
    (StatusCode::MISDIRECTED_REQUEST, why).into_response()
}

/// Sound, or not and why.
fn verdict(said: Result<(), String>) -> Response {
    match said {
        Ok(()) => (StatusCode::OK, "ok\n").into_response(),
        Err(why) => (StatusCode::SERVICE_UNAVAILABLE, format!("{}\n", printable(&why))).into_response(),
    }
}

async fn healthz(State(here): State<Here>) -> Response {
    verdict(here.inside.ask(here.daemon.alive()).await)
}

async fn readyz(State(here): State<Here>) -> Response {
    verdict(here.inside.ask(here.daemon.ready()).await)
}

async fn metrics(State(here): State<Here>) -> Response {
    let text = match here.inside.ask(here.daemon.figures()).await {
        Ok(figures) => page::text(figures).map_err(|error| error.to_string()),
        Err(why) => Err(why),
    };
    match text {
        Ok(text) => ([(CONTENT_TYPE, prometheus_text::CONTENT_TYPE)], text).into_response(),
        Err(why) => (StatusCode::SERVICE_UNAVAILABLE, format!("{}\n", printable(&why))).into_response(),
    }
}
