//! A CA, and listeners that echo requests.

use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use dfs_auth::Authority;
use dfs_proto::conn::{
    Acceptor, Conn, ConnError, Handler, Hello, Keyring, Listener, PeerAddr, Responder, Role, RoleSet, Target,
    Welcome,
};
use dfs_proto::frame::{Frame, Outgoing};
use dfs_proto::group::GroupView;
use dfs_proto::ids::{BootId, ClusterId, NodeId, PrincipalId, Term};
use dfs_proto::request::Op;
use dfs_proto::security::{Credential, DataPath, Identity, Mode, PrincipalRole, Trust};
use tempfile::TempDir;
use tokio::task::JoinHandle;

pub(crate) const CLUSTER: ClusterId = ClusterId(0x0df5);
pub(crate) const SOON: Duration = Duration::from_secs(20);

pub(crate) struct Ca(pub(crate) Authority);

impl Ca {
    /// All CAs have the same cluster id, so that only their keys tell them apart.
    pub(crate) fn new() -> Ca {
        Ca(Authority::create(CLUSTER).unwrap())
    }

    pub(crate) fn issue(&self, identity: Identity) -> Credential {
        self.0.issue(&identity, Vec::new()).unwrap()
    }

    pub(crate) fn keyring(&self, role: PrincipalRole) -> Keyring {
        Keyring::fixed(self.issue(identity(role))).unwrap()
    }

    /// Returns the HELLO of a client that dials a master.
    pub(crate) fn client(&self) -> Hello {
        hello(Role::Client, &self.keyring(PrincipalRole::Client))
    }

    /// Returns the HELLO of a client that dials a chunk server for file data.
    pub(crate) fn data_client(&self) -> Hello {
        self.client().with_target(Target::DataPath)
    }

    pub(crate) fn joiner(&self) -> Hello {
        hello(Role::Tool, &Keyring::joiner(self.0.fingerprint()).unwrap())
    }
}

/// Returns the identity of the only principal of a role.
pub(crate) fn identity(role: PrincipalRole) -> Identity {
    Identity { cluster: CLUSTER, role, principal: PrincipalId(1 + role as u64), generation: 1 }
}

pub(crate) fn hello(role: Role, keyring: &Keyring) -> Hello {
    Hello::new(role, "dialler", Some(CLUSTER)).with_keyring(keyring)
}

pub(crate) fn secure() -> Trust {
    Trust { mode: Mode::Secure, ..Trust::default() }
}

pub(crate) fn authenticate_only() -> Trust {
    Trust { data_path: DataPath::AuthenticateOnly, ..secure() }
}

/// Returns bytes in which a lost, repeated or reordered part shows.
pub(crate) fn pattern(len: usize) -> Bytes {
    (0..len).map(|at| (at ^ at >> 8 ^ at >> 16 ^ len).to_le_bytes()[0]).collect()
}

/// Replies with the request's meta and payload.
#[derive(Default)]
pub(crate) struct Echo {
    pub(crate) opened: Mutex<Vec<Conn>>,
    pub(crate) requests: Mutex<Vec<Op>>,
    /// How often a socket was full.
    pub(crate) blocked: AtomicUsize,
    /// Sent on each connection as soon as it opens.
    pub(crate) greeting: Option<Outgoing>,
}

impl Handler for Echo {
    fn handle(&self, _conn: &Conn, frame: Frame, reply: Responder) {
        self.requests.lock().unwrap().push(frame.header.op);
        if frame.header.op == Op::FindLeader {
            let view = GroupView {
                me: NodeId(1),
                term: Term(1),
                leader: Some(NodeId(1)),
                serving: true,
                masters: Vec::new(),
            };
            return reply.send(Outgoing::reply(&frame.header, &view));
        }
        reply.send(Outgoing::reply_to(&frame.header).with_meta(frame.meta).with_payload(frame.payload));
    }

    fn opened(&self, conn: &Conn) {
        self.greeting.iter().for_each(|out| conn.notify(out.clone()).unwrap());
        self.opened.lock().unwrap().push(conn.clone());
    }

    fn blocked(&self, _conn: &Conn) {
        self.blocked.fetch_add(1, Ordering::Relaxed);
    }
}

#[derive(Clone, Copy, PartialEq, Debug)]
pub(crate) enum Socket {
    Tcp,
    Unix,
}

/// A listener, which stops when dropped.
pub(crate) struct Served {
    pub(crate) addr: PeerAddr,
    pub(crate) keyring: Keyring,
    pub(crate) echo: Arc<Echo>,
    task: JoinHandle<()>,
    _dir: TempDir,
}

impl Served {
    pub(crate) async fn start(socket: Socket, keyring: Keyring, echo: Echo) -> Served {
        let dir = TempDir::new().unwrap();
        let addr = match socket {
            Socket::Tcp => "127.0.0.1:0".parse().unwrap(),
            Socket::Unix => PeerAddr::Unix(dir.path().join("socket")),
        };
        let (listener, echo) = (Listener::bind(&addr).await.unwrap(), Arc::new(echo));
        let welcome = Welcome { keyring: keyring.clone(), ..Welcome::new("listener", CLUSTER, BootId(7)) };
        let acceptor = Acceptor { welcome, roles: RoleSet::ALL, handler: echo.clone() };
        let addr = listener.local_addr().clone();
        Served { addr, keyring, echo, task: tokio::spawn(listener.serve(acceptor)), _dir: dir }
    }

    pub(crate) async fn tcp(keyring: Keyring) -> Served {
        Served::start(Socket::Tcp, keyring, Echo::default()).await
    }

    pub(crate) async fn dial(&self, hello: &Hello) -> Result<Conn, ConnError> {
        Ok(Conn::connect(&self.addr, hello.clone(), Arc::new(Echo::default()), SOON).await?.0)
    }

    /// Returns the listener's end of its connection number `index`.
    pub(crate) async fn accepted(&self, index: usize) -> Conn {
        until("an accepted connection", || self.echo.opened.lock().unwrap().len() > index).await;
        self.echo.opened.lock().unwrap()[index].clone()
    }

    pub(crate) fn admitted(&self) -> usize {
        self.echo.opened.lock().unwrap().len()
    }

    pub(crate) fn socket_addr(&self) -> SocketAddr {
        self.addr.to_string().parse().unwrap()
    }

    pub(crate) fn tcp_stream(&self) -> TcpStream {
        let stream = TcpStream::connect(self.socket_addr()).unwrap();
        stream.set_read_timeout(Some(SOON)).unwrap();
        stream.set_nodelay(true).unwrap();
        stream
    }
}

impl Drop for Served {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Checks that a request of these sizes comes back unchanged.
pub(crate) async fn round_trip(conn: &Conn, op: Op, meta: usize, payload: usize) {
    let (meta, payload) = (pattern(meta), pattern(payload));
    let request = Outgoing::new(op).with_meta(meta.clone()).with_payload(payload.clone());
    let reply = conn.call_frame(request, SOON).await.unwrap();
    assert!(reply.meta == meta && reply.payload == payload, "{} + {} bytes", meta.len(), payload.len());
}

pub(crate) async fn wait_closed(conn: &Conn) {
    tokio::time::timeout(SOON, conn.wait_closed()).await.expect("the connection is closed");
}

pub(crate) async fn until(what: &str, mut condition: impl FnMut() -> bool) {
    let wait = async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    };
    tokio::time::timeout(SOON, wait).await.unwrap_or_else(|_| panic!("not within {SOON:?}: {what}"));
}
