//! The network of a running system: dfs connections over TCP and Unix sockets, and CLOCK_BOOTTIME.
//!
//! A server under the same kernel is reached over its Unix socket when its path can be opened: it is faster, and a chunk
//! server's refusal there proves that the process is dead, which TCP never does.

mod holder;

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use dfs_proto::conn::{
    BadEndpoint, CallError, CallsOnly, Conn, ConnError, DialError, Endpoint, Handler, Hello, Keyring,
    LeaderDial, MasterList, Masters, PeerAddr, Pool, Responder, Role, Step, Timeouts, port, resolver,
};
use dfs_proto::frame::{Frame, Outgoing};
use dfs_proto::ids::{ClusterId, OsBootId, PrincipalId, ServerNum};
use dfs_proto::meta::ServerAddr;
use dfs_proto::request::Op;
use dfs_proto::security::{Export, SquashGroups};
use dfs_proto::status::Status;
use dfs_proto::units::Micros;
use parking_lot::Mutex;
use rustix::time::{ClockId, clock_gettime};

use self::holder::Holder;
use crate::client::Client;
use crate::net::{LinkId, Net, NetError, Notice, Notices, Peer};

/// The settings of a [`TcpNet`].
#[derive(Clone, Debug)]
pub struct TcpConfig {
    /// `HOST[:PORT]` or `unix:PATH` of one or more masters. The default port is 9400. The other members of a group are
    /// learned from these.
    pub masters: Vec<String>,
    /// The host name and mount point, for display.
    pub name: String,
    pub os_boot: OsBootId,
    /// Masters of other clusters are refused. `None` pins the cluster of the first master that replies, because its
    /// address may later pass to another cluster, whose files applications must not mistake for their own.
    pub cluster: Option<ClusterId>,
    /// Whether servers of this host may be reached over their Unix sockets.
    pub unix: bool,
    /// The timeout for establishing a connection.
    pub dial_timeout: Duration,
}

/// What a successor must share with its predecessor: the session's owner, the cluster and the export.
#[derive(Clone, PartialEq, Eq, Debug, serde::Serialize, serde::Deserialize)]
pub struct Identity {
    pub(crate) name: String,
    cluster: Option<ClusterId>,
    holder: Option<(PrincipalId, Export)>,
}

/// The real network. Clones share connections.
#[derive(Clone, Debug)]
pub struct TcpNet {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    config: TcpConfig,
    /// The open master links by number. Held only for lookups.
    links: Mutex<BTreeMap<LinkId, Conn>>,
    masters: Result<Masters, BadEndpoint>,
    /// The cluster of the first master that replied.
    found: OnceLock<ClusterId>,
    servers: Pool,
    keyring: Keyring,
    /// Why the default credential cannot be used. Nothing is dialled then.
    bad_credential: Option<String>,
    holder: Holder,
    /// The last logged reason for which each chunk server's handshake failed.
    denials: Mutex<BTreeMap<ServerNum, String>>,
}

impl TcpNet {
    /// Creates the network, with the client credential that `dfs join` stored for this user, if there is one. Connections
    /// are made on demand, and fail if that file is damaged.
    #[must_use]
    pub fn new(config: TcpConfig) -> TcpNet {
        match open_keyring_for(None, &config.masters) {
            Ok(keyring) => TcpNet::with_keyring(config, keyring),
            Err(error) => TcpNet::build(config, Keyring::default(), Some(error.to_string())),
        }
    }

    /// Creates the network with the credential of `keyring`; see [`open_keyring`].
    #[must_use]
    pub fn with_keyring(config: TcpConfig, keyring: Keyring) -> TcpNet {
        TcpNet::build(config, keyring, None)
    }

    /// Binds the network to a predecessor's cluster and export, as its first connection would.
    pub(crate) fn succeed(&self, identity: &Identity) {
        self.inner.holder.set(identity.holder);
        identity.cluster.iter().for_each(|cluster| _ = self.inner.found.set(*cluster));
    }

    fn build(config: TcpConfig, keyring: Keyring, bad_credential: Option<String>) -> TcpNet {
        let hello = Hello::new(Role::Client, config.name.clone(), config.cluster).with_keyring(&keyring);
        let servers = Pool::new(hello, Arc::new(CallsOnly), config.dial_timeout);
        // One malformed address does not disable the others.
        let (valid, invalid): (Vec<_>, Vec<_>) =
            config.masters.iter().partition(|text| Endpoint::parse(text, port::MASTER).is_ok());
        let texts = if valid.is_empty() { invalid } else { valid };
        let masters = MasterList::of(texts.into_iter().map(String::as_str)).map(Masters::new);
        let inner = Inner {
            config,
            links: Mutex::default(),
            masters,
            found: OnceLock::new(),
            servers,
            keyring,
            bad_credential,
            holder: Holder::default(),
            denials: Mutex::default(),
        };
        TcpNet { inner: Arc::new(inner) }
    }
}

/// Opens the credential in `file`, or else this user's default client credential. The path `none` selects plaintext. A
/// default credential that does not exist yet is used as soon as it appears.
///
/// # Errors
/// If the file cannot be read or is damaged, or `file` does not exist.
pub fn open_keyring(file: Option<&Path>) -> io::Result<Keyring> {
    open_keyring_for(file, &[])
}

/// Works like [`open_keyring`]. Without `file`, it also finds the credential of a `dfs dev` cluster at `masters` that this
/// user has started.
///
/// # Errors
/// As [`open_keyring`].
pub fn open_keyring_for(file: Option<&Path>, masters: &[String]) -> io::Result<Keyring> {
    dfs_auth::dev_cluster::client_keyring(file, masters)
        .map_err(|error| io::Error::new(error.kind(), format!("cannot read the credential {error}")))
}

impl Client<TcpNet> {
    /// Returns whether the client has authenticated itself with a credential.
    #[must_use]
    pub fn is_authenticated(&self) -> bool {
        self.shared.env.net.inner.holder.get().is_some()
    }

    /// Returns the client's credential, for further connections of this process.
    #[must_use]
    pub fn keyring(&self) -> Keyring {
        self.shared.env.net.inner.keyring.clone()
    }

    /// Returns the identity for [`successor_setup`](crate::fs::common::successor_setup).
    #[must_use]
    pub fn identity(&self) -> Identity {
        let inner = &self.shared.env.net.inner;
        Identity { name: inner.config.name.clone(), cluster: self.cluster_id(), holder: inner.holder.get() }
    }

    /// Returns the client's cluster, once a master has replied.
    #[must_use]
    pub fn cluster_id(&self) -> Option<ClusterId> {
        self.shared.env.net.inner.found.get().copied()
    }

    /// Returns the configured addresses of the masters, followed by those learned from the leader.
    #[must_use]
    pub fn masters(&self) -> Vec<String> {
        let inner = &self.shared.env.net.inner;
        let mut addresses = inner.config.masters.clone();
        for master in inner.masters.iter().flat_map(|masters| masters.learned().borrow().clone()) {
            if !addresses.contains(&master.address) {
                addresses.push(master.address);
            }
        }
        addresses
    }
}

fn read_clock(clock: ClockId) -> Micros {
    let now = clock_gettime(clock);
    // Neither is negative: Linux refuses a time before 1970.
    let sec = u64::try_from(now.tv_sec).unwrap_or(0);
    let nsec = u64::try_from(now.tv_nsec).unwrap_or(0);
    Micros(sec * 1_000_000 + nsec / 1000)
}

impl Net for TcpNet {
    fn now(&self) -> Micros {
        read_clock(ClockId::Boottime)
    }

    fn time_of_day(&self) -> Option<Micros> {
        Some(read_clock(ClockId::Realtime))
    }

    async fn dial_master(&self, notices: Notices) -> Result<LinkId, NetError> {
        let inner = &self.inner;
        if let Some(why) = &inner.bad_credential {
            return Err(NetError::Status(Status::NotPermitted, why.clone()));
        }
        let masters = inner.masters.as_ref().map_err(|error| {
            log::warn!("cannot connect to the master: {error}");
            NetError::Unreachable { dead: false }
        })?;
        let dial = LeaderDial {
            hello: inner.hello(),
            handler: Arc::new(MasterHandler(notices)),
            limit: inner.config.dial_timeout,
            near: inner.config.unix,
            follow: true,
        };
        let (conn, welcome) = masters.connect(&dial).await.map_err(|error| {
            let level =
                if matches!(error, DialError::Lookup(_)) { log::Level::Warn } else { log::Level::Debug };
            log::log!(level, "cannot connect to the master: {error}");
            endpoint_error(&error)
        })?;
        // The first cluster that replies is the only one accepted afterwards.
        let _ = inner.found.set(welcome.cluster);
        inner.servers.set_hello(inner.hello());
        match inner.holder.adopt(&conn, &inner.keyring) {
            Ok(true) => inner.servers.close_all(),
            Ok(false) => {}
            Err(changed) => {
                conn.close();
                return Err(NetError::Status(Status::Access, changed.to_string()));
            }
        }
        let link = LinkId(conn.id());
        inner.links.lock().insert(link, conn);
        Ok(link)
    }

    fn export(&self) -> Export {
        self.inner.holder.export()
    }

    fn squash_groups(&self) -> SquashGroups {
        self.inner.keyring.squash_groups()
    }

    fn hang_up(&self, link: LinkId) {
        if let Some(conn) = self.inner.links.lock().remove(&link) {
            conn.close();
        }
    }

    fn together(&self, sends: impl FnOnce()) {
        dfs_proto::conn::together(sends);
    }

    fn call(
        &self,
        to: &Peer,
        out: Outgoing,
        deadline: Duration,
    ) -> impl Future<Output = Result<Frame, NetError>> + Send {
        self.transfer(to, out, Timeouts::fixed(deadline))
    }

    async fn exchange(
        &self,
        link: LinkId,
        out: Outgoing,
        deadline: Duration,
        step: Step,
    ) -> Result<(), NetError> {
        let conn = self.inner.link(link)?;
        conn.exchange(out, Timeouts::fixed(deadline), Some(step)).await.map(drop).map_err(call_error)
    }

    async fn transfer(&self, to: &Peer, out: Outgoing, timeouts: Timeouts) -> Result<Frame, NetError> {
        let conn = match to {
            Peer::Master(link) => self.inner.link(*link)?,
            Peer::Server(addr) => self.inner.server(addr).await?,
        };
        let bytes = match out.op {
            Op::Read => out.words.word3 as usize,
            Op::Write => out.payload.len(),
            _ => 0,
        };
        self.inner.servers.transfer(&conn, (out, bytes), timeouts).await.map_err(|error| {
            if let Peer::Server(addr) = to {
                resolver::refresh(&addr.tcp);
                self.inner.follow_credential();
            }
            call_error(error)
        })
    }

    fn round_trip(&self, to: &ServerAddr) -> Duration {
        resolver::live(&self.inner.servers, &to.tcp).map_or(Duration::ZERO, |conn| conn.round_trip())
    }

    fn note_servers(&self, servers: &[ServerAddr]) {
        resolver::prefetch(servers.iter().map(|server| server.tcp.as_str()));
    }
}

impl Inner {
    fn link(&self, link: LinkId) -> Result<Conn, NetError> {
        self.links.lock().get(&link).cloned().ok_or(NetError::Closed)
    }

    fn hello(&self) -> Hello {
        let cluster = self.config.cluster.or_else(|| self.found.get().copied());
        Hello::new(Role::Client, self.config.name.clone(), cluster).with_keyring(&self.keyring)
    }

    /// Closes the master link if its credential was replaced. New connections to chunk servers already use the new one,
    /// for which the link's capabilities are not valid.
    fn follow_credential(&self) {
        if self.holder.is_replaced(&self.keyring) {
            self.links.lock().values().for_each(Conn::close);
        }
    }

    /// Converts a failed dial of a chunk server. A failed authentication says nothing about the file: the client tries other
    /// replicas and probes the master, which alone decides whether the credential is valid.
    fn server_error(&self, server: ServerNum, error: &DialError) -> NetError {
        log::debug!("cannot connect to chunk server {server}: {error}");
        let DialError::Connect(error) = error else { return endpoint_error(error) };
        let cause = if let ConnError::BackedOff { last, .. } = error { last } else { error };
        if !matches!(
            cause,
            ConnError::Untrusted { .. }
                | ConnError::WrongCluster { .. }
                | ConnError::Handshake { status: Status::Access | Status::WrongCluster, .. }
        ) {
            return dial_error(error);
        }
        let why = cause.to_string();
        if self.denials.lock().insert(server, why.clone()).as_ref() != Some(&why) {
            log::warn!("cannot use chunk server {server}: {why}");
        }
        NetError::Status(Status::NotServing, why)
    }

    async fn server(&self, addr: &ServerAddr) -> Result<Conn, NetError> {
        if let Some(path) = &addr.unix
            && self.config.unix
            && addr.os_boot == self.config.os_boot
        {
            let path = PeerAddr::Unix(path.into());
            match self.servers.get(&path).await {
                Ok(conn) => return Ok(conn),
                // Only a refusal of this very dial proves death. An earlier one may concern the server's previous
                // process.
                Err(error) if error.proves_death() => return Err(NetError::Unreachable { dead: true }),
                // The path may belong to another container or be inaccessible. TCP still reaches the server.
                Err(error) => log::debug!("cannot connect to chunk server {}: {error}", addr.num),
            }
        }
        resolver::get(&self.servers, &addr.tcp).await.map_err(|error| self.server_error(addr.num, &error))
    }
}

/// A connection outlives its last handle, so a program that continues without this client would leak them.
impl Drop for Inner {
    fn drop(&mut self) {
        self.servers.close_all();
        self.links.lock().values().for_each(Conn::close);
    }
}

/// Passes the master's one-way messages to the client.
struct MasterHandler(Notices);

impl Handler for MasterHandler {
    fn handle(&self, conn: &Conn, frame: Frame, _reply: Responder) {
        self.0(Notice::Frame(LinkId(conn.id()), frame));
    }

    fn closed(&self, conn: &Conn) {
        self.0(Notice::Closed(LinkId(conn.id())));
    }
}

/// Resolves a master's `HOST[:PORT]` or `unix:PATH`.
///
/// # Errors
/// If the text is malformed or the lookup fails.
pub async fn resolve(text: &str) -> io::Result<Vec<PeerAddr>> {
    let endpoint = Endpoint::parse(text, port::MASTER);
    let endpoint = endpoint.map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error))?;
    endpoint.resolve().await.map_err(io::Error::other)
}

fn endpoint_error(error: &DialError) -> NetError {
    match error {
        DialError::Lookup(_) => NetError::Unreachable { dead: false },
        DialError::Connect(error) => dial_error(error),
        DialError::NoLeader(why) => NetError::Status(Status::NotLeader, why.clone()),
    }
}

fn dial_error(error: &ConnError) -> NetError {
    match error {
        ConnError::Handshake { status, detail, .. } => NetError::Status(*status, detail.clone()),
        ConnError::WrongCluster { .. } => NetError::Status(Status::WrongCluster, error.to_string()),
        ConnError::Untrusted { .. } => NetError::Status(Status::NotPermitted, error.to_string()),
        other => NetError::Unreachable { dead: other.proves_death() },
    }
}

fn call_error(error: CallError) -> NetError {
    match error {
        CallError::Status(status, detail) => NetError::Status(status, detail),
        CallError::Deadline => NetError::Deadline,
        CallError::Closed => NetError::Closed,
        CallError::Connect(error) => dial_error(&error),
        CallError::Decode(_) | CallError::Encode(_) | CallError::TooLong(_) => NetError::Malformed,
    }
}
