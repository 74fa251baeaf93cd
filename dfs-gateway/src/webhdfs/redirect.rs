//! The first step of OPEN, CREATE and APPEND: a redirect to the gateway that transfers the data.

use std::net::{IpAddr, ToSocketAddrs};
use std::time::Duration;

use anyhow::{Context, ensure};
use axum::body::Body;
use axum::http::header::{FORWARDED, HOST, LOCATION};
use axum::http::uri::Authority;
use axum::http::{StatusCode, Uri};
use axum::response::Response;
use percent_encoding::{CONTROLS, utf8_percent_encode};
use serde_json::json;
use tokio::net::TcpStream;
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};

use super::error::{Kind, Result};
use super::{Call, query, reply};
use crate::config::Config;
use crate::secret;

/// How long a peer may take to accept a connection.
const PROBE_MAX: Duration = Duration::from_millis(500);
/// How long the result of a probe is used.
const PROBE_LIFETIME: Duration = Duration::from_secs(1);

/// A `--webhdfs-peer`.
#[derive(Debug)]
pub(super) struct PeerGateway {
    /// Without a trailing slash.
    url: String,
    is_tls: bool,
    /// Without the brackets of an IPv6 address.
    host: String,
    port: u16,
    /// As resolved at start-up.
    addresses: Vec<IpAddr>,
    /// The expiry and the result of the last probe.
    probed: Mutex<Option<(Instant, bool)>>,
}

impl PeerGateway {
    pub(super) fn all(config: &Config) -> anyhow::Result<Vec<PeerGateway>> {
        let new =
            |url: &String| PeerGateway::new(url, config).with_context(|| format!("--webhdfs-peer {url}"));
        config.webhdfs_peer.iter().map(new).collect()
    }

    fn new(url: &str, config: &Config) -> anyhow::Result<PeerGateway> {
        let parsed: Uri = url.parse()?;
        let is_tls = parsed.scheme_str() == Some("https");
        ensure!(
            is_tls || config.tls_cert.is_none(),
            "clients would send their tokens unencrypted; use https"
        );
        let host = unbracketed(parsed.host().context("it has no host")?).to_owned();
        let port = parsed.port_u16().unwrap_or(if is_tls { 443 } else { 80 });
        let addresses = (host.as_str(), port).to_socket_addrs().inspect_err(|error| {
            log::warn!(
                "--webhdfs-peer {url}: {error}; it is used only for chunk servers with exactly that name"
            );
        });
        let addresses = addresses.into_iter().flatten().map(|addr| addr.ip().to_canonical()).collect();
        let url = url.trim_end_matches('/').to_owned();
        Ok(PeerGateway { url, is_tls, host, port, addresses, probed: Mutex::default() })
    }

    fn is_on(&self, host: &str) -> bool {
        self.host.eq_ignore_ascii_case(host) || host.parse().is_ok_and(|ip| self.addresses.contains(&ip))
    }

    /// Probes the gateway, and caches the result. Hadoop tries no other by default, so a redirect to a stopped one would fail its task.
    async fn is_up(&self) -> bool {
        let mut probed = self.probed.lock().await;
        if let Some((_, is_up)) = probed.filter(|(expiry, _)| Instant::now() < *expiry) {
            return is_up;
        }
        let connect = TcpStream::connect((self.host.as_str(), self.port));
        let is_up = matches!(timeout(PROBE_MAX, connect).await, Ok(Ok(_)));
        *probed = Some((Instant::now() + PROBE_LIFETIME, is_up));
        is_up
    }
}

/// Escapes the rest of a URL. Java sends the names in a path as raw UTF-8, but reads response headers as Latin-1.
pub(super) fn ascii(url: &str) -> String {
    utf8_percent_encode(url, CONTROLS).to_string()
}

/// Returns the host of `HOST:PORT`.
pub(super) fn host_of(address: &str) -> &str {
    unbracketed(address.rsplit_once(':').map_or(address, |(host, _)| host))
}

fn unbracketed(host: &str) -> &str {
    host.trim_start_matches('[').trim_end_matches(']')
}

impl Call {
    /// Returns whether this is the second step, which carries the data.
    pub(super) fn is_redirected(&self) -> Result<bool> {
        Ok(self.query.flag("data")? == Some(true))
    }

    /// Returns whether the request may be sent to a peer. Clients do not pass Basic credentials on to another host.
    pub(super) fn may_use_peers(&self) -> bool {
        !self.service.peers.is_empty() && ["delegation", "user.name"].iter().any(|name| self.query.has(name))
    }

    pub(super) fn client_host(&self) -> String {
        self.peer.addr.ip().to_canonical().to_string()
    }

    /// Chooses a running peer on one of `hosts`: on the client's own if possible, and otherwise at random.
    pub(super) async fn peer_on(&self, hosts: &[&str]) -> Result<Option<&PeerGateway>> {
        let (excluded, client) =
            (self.query.text("excludedatanodes")?.unwrap_or_default(), self.client_host());
        let is_excluded = |peer: &PeerGateway| {
            excluded.split(',').any(|it| peer.is_on(host_of(it)) && it.ends_with(&format!(":{}", peer.port)))
        };
        let peers = self.service.peers.iter().filter(|peer| hosts.iter().any(|host| peer.is_on(host)));
        let mut peers: Vec<_> =
            peers.filter(|peer| !is_excluded(peer) && (peer.is_tls || !self.is_https())).collect();
        peers.sort_by_cached_key(|peer| (!peer.is_on(&client), secret::random::<2>()));
        for peer in peers {
            if peer.is_up().await {
                return Ok(Some(peer));
            }
        }
        Ok(None)
    }

    /// Redirects to a peer, or else to the address that the client used. `extra` is appended to the query string.
    pub(super) fn redirect(&self, peer: Option<&PeerGateway>, extra: &str) -> Result<Response> {
        let base = peer.map_or_else(|| self.own_url(), |peer| peer.url.clone());
        let is_kept =
            |pair: &&str| !matches!(query::parameter(pair).0.as_str(), "noredirect" | "data" | "upload");
        let kept: Vec<_> = self.request.uri.query().unwrap_or_default().split('&').filter(is_kept).collect();
        let location =
            ascii(&format!("{base}{}?{}&data=true{extra}", self.request.uri.path(), kept.join("&")));
        if self.query.flag("noredirect")? == Some(true) {
            return Ok(reply(&json!({ "Location": location })));
        }
        let response = Response::builder().status(StatusCode::TEMPORARY_REDIRECT).header(LOCATION, location);
        response.body(Body::empty()).map_err(|error| Kind::Invalid.because(error))
    }

    fn own_url(&self) -> String {
        format!("http{}://{}", if self.is_https() { "s" } else { "" }, self.authority())
    }

    /// Returns whether the client uses HTTPS. A redirect holds the client's key, so any sign of it counts.
    pub(super) fn is_https(&self) -> bool {
        let has_item = |header: &str, wanted: &str| {
            let lines = self.request.headers.get_all(header).iter().filter_map(|line| line.to_str().ok());
            let mut items = lines.flat_map(|line| line.split([',', ';']));
            items.any(|item| item.trim().replace('"', "").eq_ignore_ascii_case(wanted))
        };
        let public_url = self.service.gateway.config.public_url.as_deref().unwrap_or_default();
        self.peer.is_tls
            || has_item("x-forwarded-proto", "https")
            || has_item(FORWARDED.as_str(), "proto=https")
            || (public_url.to_ascii_lowercase().starts_with("https:") && !self.is_direct())
    }

    /// Returns whether the client named the gateway's own loopback port, and so bypasses a proxy.
    fn is_direct(&self) -> bool {
        let authority = self.authority();
        authority.strip_suffix(&format!(":{}", self.peer.local.port())).is_some_and(|host| {
            host.eq_ignore_ascii_case("localhost") || unbracketed(host).parse() == Ok(self.peer.local.ip())
        })
    }

    /// Returns the `HOST:PORT` that the client used.
    pub(super) fn authority(&self) -> String {
        let host = self.request.headers.get(HOST).and_then(|host| Authority::try_from(host.as_bytes()).ok());
        let host = host.filter(|host| !host.as_str().contains('@'));
        host.map_or_else(|| self.peer.local.to_string(), |host| host.to_string())
    }
}
