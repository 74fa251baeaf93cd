//! Addresses as operators write them: `HOST[:PORT]`, `[IPV6][:PORT]` or `unix:PATH`.
//!
//! Every option that takes an address is parsed, resolved, dialled and bound here. [`resolver`] remembers the lookups.

use std::collections::HashSet;
use std::fmt;
use std::io;
use std::net::{SocketAddr, TcpListener, ToSocketAddrs};
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt};
use rustix::io::Errno;

use crate::conn::{ConnError, PeerAddr, resolver};

/// Default ports.
pub mod port {
    /// The master's RPC port.
    pub const MASTER: u16 = 9400;
    /// The master's admin port.
    pub const MASTER_ADMIN: u16 = 9401;
    /// A chunk server's RPC port.
    pub const CHUNK_SERVER: u16 = 9720;
    /// A chunk server's admin port.
    pub const CHUNK_SERVER_ADMIN: u16 = 9721;
    /// A mount's admin port, if `--admin` gives only a host.
    pub const MOUNT_ADMIN: u16 = 9731;
    /// A gateway's admin port.
    pub const GATEWAY_ADMIN: u16 = 9741;
}

/// Length of the accept queue. When it overflows, callers wait a second for a retransmission.
const BACKLOG: i32 = 4096;
/// Head start of a connection attempt over the attempt at the next address (the "Happy Eyeballs" delay).
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);

/// An address that may need a name lookup.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Endpoint {
    /// An IP address with a port, or a Unix socket.
    Literal(PeerAddr),
    /// A host name and a port.
    Name(String, u16),
}

/// Text that is not an [`Endpoint`].
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{0:?} is not an address: expected HOST or HOST:PORT, with brackets around an IPv6 address")]
pub struct BadEndpoint(pub String);

/// Why no address of an [`Endpoint`] gave a connection.
#[derive(Clone, Debug, thiserror::Error)]
pub enum DialError {
    /// The lookup failed. The text includes the name.
    #[error("{0}")]
    Lookup(String),
    /// Every address failed. This is the most informative failure.
    #[error(transparent)]
    Connect(#[from] ConnError),
    /// Masters responded, but none of them leads.
    #[error("{0}")]
    NoLeader(String),
}

impl Endpoint {
    /// Parses one address without resolving it.
    pub fn parse(text: &str, default_port: u16) -> Result<Endpoint, BadEndpoint> {
        let bad = || BadEndpoint(text.to_owned());
        let text = if text.starts_with("unix:") { text } else { text.trim().trim_end_matches('/') };
        if let Ok(addr) = text.parse() {
            return Ok(Endpoint::Literal(addr));
        }
        if let Ok(addr) = format!("{text}:{default_port}").parse() {
            return Ok(Endpoint::Literal(PeerAddr::Tcp(addr)));
        }
        let (host, port) = match text.rsplit_once(':') {
            Some((host, port)) => (host, port.parse().map_err(|_| bad())?),
            // The resolver would read a lone port number as an IPv4 address.
            None if text.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.') => return Err(bad()),
            None => (text, default_port),
        };
        if let Ok(ip) = host.parse() {
            return Ok(Endpoint::Literal(PeerAddr::Tcp(SocketAddr::new(ip, port))));
        }
        if host.is_empty() || !host.chars().all(|c| c.is_alphanumeric() || "-._".contains(c)) {
            return Err(bad());
        }
        Ok(Endpoint::Name(host.to_owned(), port))
    }

    /// Returns the TCP port, or `None` for a Unix socket.
    #[must_use]
    pub fn port(&self) -> Option<u16> {
        match self {
            Endpoint::Literal(PeerAddr::Tcp(addr)) => Some(addr.port()),
            Endpoint::Literal(PeerAddr::Unix(_)) => None,
            Endpoint::Name(_, port) => Some(*port),
        }
    }

    /// Replaces port 0 with `bound`.
    #[must_use]
    pub fn or_port(mut self, bound: u16) -> Endpoint {
        match &mut self {
            Endpoint::Literal(PeerAddr::Tcp(addr)) if addr.port() == 0 => addr.set_port(bound),
            Endpoint::Name(_, port @ 0) => *port = bound,
            Endpoint::Literal(_) | Endpoint::Name(..) => {}
        }
        self
    }

    /// Returns whether this means "all interfaces", which peers cannot dial.
    #[must_use]
    pub fn is_wildcard(&self) -> bool {
        match self {
            Endpoint::Literal(addr) => matches!(addr, PeerAddr::Tcp(addr) if addr.ip().is_unspecified()),
            Endpoint::Name(host, _) => host.split('.').all(|part| part == "0"),
        }
    }

    /// Looks up the distinct TCP addresses, in the resolver's order, or else returns the last known ones. Blocks the thread.
    pub fn socket_addrs(&self) -> io::Result<Vec<SocketAddr>> {
        let (host, port) = match self {
            Endpoint::Literal(PeerAddr::Tcp(addr)) => return Ok(vec![*addr]),
            Endpoint::Literal(PeerAddr::Unix(_)) => return Err(io::Error::other("not a TCP address")),
            Endpoint::Name(host, port) => (host.as_str(), *port),
        };
        let failed =
            |error: io::Error| io::Error::new(error.kind(), format!("cannot resolve {host}: {error}"));
        let mut seen = HashSet::new();
        let found = (host, port).to_socket_addrs().map_err(failed);
        resolver::record(self, found.map(|addrs| addrs.filter(|addr| seen.insert(*addr)).collect()))
    }

    /// Looks up all addresses. Returns the last known ones if the name service fails or is slow.
    pub async fn resolve(&self) -> Result<Vec<PeerAddr>, DialError> {
        match self {
            Endpoint::Literal(addr) => Ok(vec![addr.clone()]),
            Endpoint::Name(..) => resolver::resolve(self).await,
        }
    }

    /// Resolves the name and returns the first success of `connect` on any of its addresses.
    pub async fn dial<T, F>(&self, connect: impl FnMut(PeerAddr) -> F) -> Result<T, DialError>
    where
        F: Future<Output = Result<T, ConnError>>,
    {
        race(self.resolve().await?, connect).await
    }

    /// Binds non-blocking listeners, at least one, on all of the addresses that belong to this machine.
    /// They share one port, also for port 0. Blocks the thread during the lookup.
    pub fn bind(&self) -> io::Result<Vec<TcpListener>> {
        let mut listeners: Vec<TcpListener> = Vec::new();
        let mut skipped = io::Error::from(Errno::ADDRNOTAVAIL);
        for mut addr in self.socket_addrs()? {
            if let Some(first) = listeners.first() {
                addr.set_port(first.local_addr()?.port());
            }
            match TcpListener::bind(addr) {
                Ok(listener) => {
                    listener.set_nonblocking(true)?;
                    rustix::net::listen(&listener, BACKLOG)?;
                    listeners.push(listener);
                }
                Err(error) => match Errno::from_io_error(&error) {
                    // Another machine's address, a disabled address family, or a link-local address without a scope.
                    Some(Errno::ADDRNOTAVAIL | Errno::AFNOSUPPORT | Errno::INVAL) => skipped = error,
                    _ => return Err(error),
                },
            }
        }
        if listeners.is_empty() { Err(skipped) } else { Ok(listeners) }
    }
}

impl From<SocketAddr> for Endpoint {
    fn from(addr: SocketAddr) -> Endpoint {
        Endpoint::Literal(PeerAddr::Tcp(addr))
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Endpoint::Literal(addr) => addr.fmt(f),
            Endpoint::Name(host, port) => write!(f, "{host}:{port}"),
        }
    }
}

/// Tries the addresses in order. Attempts overlap, so an address that drops packets does not use up the caller's deadline.
pub(super) async fn race<T, F>(
    addrs: Vec<PeerAddr>,
    mut connect: impl FnMut(PeerAddr) -> F,
) -> Result<T, DialError>
where
    F: Future<Output = Result<T, ConnError>>,
{
    let mut untried = addrs.into_iter();
    let mut attempts = FuturesUnordered::new();
    let mut failure = DialError::Lookup("the name has no address".to_owned());
    loop {
        attempts.extend(untried.next().map(&mut connect));
        match tokio::time::timeout(ATTEMPT_DELAY, attempts.next()).await {
            Ok(Some(Ok(connected))) => return Ok(connected),
            Ok(Some(Err(error))) if !is_rejection(&failure) => failure = error.into(),
            Ok(None) => return Err(failure),
            Ok(Some(Err(_))) | Err(_) => {}
        }
    }
}

/// Returns whether a dfs process replied, which tells the operator more than an unreachable address does.
pub(super) fn is_rejection(error: &DialError) -> bool {
    matches!(
        error,
        DialError::Connect(
            ConnError::Handshake { .. } | ConnError::WrongCluster { .. } | ConnError::Untrusted { .. }
        )
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::Status;

    #[test]
    fn parse_adds_the_default_port() {
        for (text, full) in [
            ("node-1.example.", "node-1.example.:7"),
            ("node_1:9", "node_1:9"),
            (" node:9/", "node:9"),
            ("127.0.0.1", "127.0.0.1:7"),
            ("[::1]", "[::1]:7"),
            ("[::1]:9", "[::1]:9"),
            ("::1:9", "[::1]:9"),
            ("unix:/run/a b", "unix:/run/a b"),
        ] {
            assert_eq!(Endpoint::parse(text, 7).unwrap().to_string(), full);
        }
    }

    #[test]
    fn parse_rejects_malformed_addresses() {
        for text in ["", "9400", ":1", "a:", "a:70000", "a b", "::1", "[x]:1", "unix:", "http://a:1", "1.2.3"]
        {
            assert_eq!(Endpoint::parse(text, 7), Err(BadEndpoint(text.to_owned())));
        }
    }

    fn addrs(names: &[&str]) -> Vec<PeerAddr> {
        names.iter().map(|name| PeerAddr::Unix(name.into())).collect()
    }

    async fn fake_connect(addr: PeerAddr) -> Result<(), ConnError> {
        match addr.to_string().as_str() {
            "unix:hangs" => std::future::pending().await,
            "unix:works" => Ok(()),
            "unix:rejects" => {
                Err(ConnError::Handshake { addr, status: Status::WrongVersion, detail: String::new() })
            }
            _ => Err(ConnError::Refused { addr, unix: false }),
        }
    }

    #[tokio::test]
    async fn race_passes_hung_and_refusing_addresses() {
        let raced = race(addrs(&["hangs", "refuses", "rejects", "works"]), fake_connect);
        assert!(tokio::time::timeout(Duration::from_secs(30), raced).await.unwrap().is_ok());
    }

    #[tokio::test]
    async fn race_reports_a_rejected_handshake_first() {
        let error = race(addrs(&["refuses", "rejects", "refuses"]), fake_connect).await.unwrap_err();
        assert!(is_rejection(&error), "{error}");
    }
}
