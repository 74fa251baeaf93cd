//! Binds addresses and accepts connections.
//!
//! A Unix socket's file outlives its process. The listener therefore holds a lock on the adjacent file `NAME.lock`. If
//! two processes start at once, only one removes the stale socket file and binds a new one.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use rustix::fs::{FlockOperation, flock};
use tokio::net::{TcpListener, UnixListener};
use tokio::time::sleep;

use crate::conn::{
    Acceptor, Activity, Admission, BindError, CallError, Conn, ConnError, ConnLimit, Endpoint, PeerAddr,
    PeerSaid, Role, Stream, descriptor_limit,
};
use crate::frame::Outgoing;
use crate::request::Op;
use crate::status::Status;

/// Accepted RPC connections per process.
const CONNECTIONS_MAX: usize = 16_384;
/// By default, they also get at most one in this many of its descriptors.
const DESCRIPTOR_PARTS: usize = 4;
/// Protection from eviction after a request. It exceeds the heartbeat and keepalive intervals.
const KEEP_USED: Duration = Duration::from_secs(15);
/// Idle time after which a peer must reply to a ping. Closing unconditionally would race with its next write.
const IDLE_MAX: Duration = Duration::from_secs(120);
/// Idle time after which a command-line tool must reply to a ping. Tools do not reply while they wait for their user or read a disk.
const TOOL_IDLE_MAX: Duration = Duration::from_hours(12);
const PING_TIMEOUT: Duration = Duration::from_secs(30);
/// Pause after a failed accept, which mostly means that file descriptors have run out.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Shared by all listeners, as the descriptors are.
static ACCEPTED: OnceLock<Arc<ConnLimit>> = OnceLock::new();

/// Returns the table of connections. The first call gives it one in `parts` of the descriptors.
fn accepted(parts: usize) -> &'static Arc<ConnLimit> {
    ACCEPTED.get_or_init(|| {
        ConnLimit::new("RPC", (descriptor_limit() / parts).clamp(1, CONNECTIONS_MAX), KEEP_USED)
    })
}

/// Gives connections half of the descriptors, in a process that opens few files. Call it before the first listener serves.
pub fn favour_connections() {
    accepted(2);
}

/// Closes one idle RPC connection, if there is one, to free its descriptor.
pub fn evict_idle_connection() {
    accepted(DESCRIPTOR_PARTS).evict_one();
}

/// A bound address.
#[derive(Debug)]
pub struct Listener {
    socket: Socket,
    addr: PeerAddr,
}

#[derive(Debug)]
enum Socket {
    Tcp(TcpListener),
    Unix(UnixListener, SocketFile),
}

/// The file of a Unix socket, removed when its listener ends.
#[derive(Debug)]
struct SocketFile {
    path: PathBuf,
    /// Held for as long as this process owns the socket.
    _lock: File,
}

impl Drop for SocketFile {
    fn drop(&mut self) {
        if let Err(error) = std::fs::remove_file(&self.path) {
            log::debug!("{}: {error}", self.path.display());
        }
    }
}

impl Listener {
    /// Binds the address. It replaces the socket file of a dead process, but not that of a live one.
    pub async fn bind(addr: &PeerAddr) -> Result<Listener, BindError> {
        match addr {
            PeerAddr::Tcp(ip) => {
                let socket = TcpListener::bind(ip).await.map_err(|error| bind_error(addr, error))?;
                let bound = socket.local_addr().map_err(|error| bind_error(addr, error))?;
                Ok(Listener { socket: Socket::Tcp(socket), addr: PeerAddr::Tcp(bound) })
            }
            PeerAddr::Unix(path) => {
                let lock = lock_beside(path).map_err(|error| bind_error(addr, error))?;
                remove_dead(addr, path)?;
                let socket = UnixListener::bind(path).map_err(|error| bind_error(addr, error))?;
                let file = SocketFile { path: path.clone(), _lock: lock };
                Ok(Listener { socket: Socket::Unix(socket, file), addr: addr.clone() })
            }
        }
    }

    /// Binds all local addresses of a TCP endpoint, at least one. See [`Endpoint::bind`].
    pub fn bind_all(endpoint: &Endpoint) -> io::Result<Vec<Listener>> {
        let explain = |error: io::Error| match error.kind() {
            kind @ io::ErrorKind::AddrInUse => {
                io::Error::new(kind, format!("{endpoint} is in use by another process"))
            }
            kind => io::Error::new(kind, format!("cannot listen at {endpoint}: {error}")),
        };
        let register = |socket: std::net::TcpListener| {
            let addr = PeerAddr::Tcp(socket.local_addr()?);
            Ok(Listener { socket: Socket::Tcp(TcpListener::from_std(socket)?), addr })
        };
        endpoint.bind().map_err(explain)?.into_iter().map(register).collect()
    }

    /// Returns the bound address, including the port that the system chose for port 0.
    #[must_use]
    pub fn local_addr(&self) -> &PeerAddr {
        &self.addr
    }

    /// Accepts connections until the future is dropped. Each connection has its own tasks and outlives the listener.
    pub async fn serve(self, acceptor: Acceptor) {
        let acceptor = Arc::new(acceptor);
        let mut failing = false;
        loop {
            let stream = match self.accept().await {
                Ok(stream) => stream,
                // The peer aborted the connection while it was in the backlog.
                Err(error) if error.kind() == io::ErrorKind::ConnectionAborted => continue,
                Err(error) => {
                    if !std::mem::replace(&mut failing, true) {
                        log::warn!(at:% = self.addr; "cannot accept connections: {error}; retrying");
                    }
                    evict_idle_connection();
                    sleep(ACCEPT_PAUSE).await;
                    continue;
                }
            };
            failing = false;
            tokio::spawn(supervise(stream, Arc::clone(&acceptor), accepted(DESCRIPTOR_PARTS).admit().await));
            // A TLS handshake takes milliseconds. Thousands in a row would starve the established connections.
            tokio::task::yield_now().await;
        }
    }

    async fn accept(&self) -> io::Result<Stream> {
        match &self.socket {
            Socket::Tcp(socket) => Ok(Stream::Tcp(socket.accept().await?.0)),
            Socket::Unix(socket, _file) => Ok(Stream::Unix(socket.accept().await?.0)),
        }
    }
}

/// Runs the handshake, then closes the connection when it is evicted or expires.
async fn supervise(stream: Stream, acceptor: Arc<Acceptor>, admission: Admission) {
    let activity = &admission.activity;
    // Boxed so that its buffers are freed after the handshake.
    let handshake = Box::pin(Conn::accept(stream, &acceptor, Arc::clone(activity)));
    let accepted = tokio::select! {
        accepted = handshake => accepted,
        () = activity.evicted() => return,
    };
    let conn = match accepted {
        Ok(conn) => conn,
        // TCP health checks and idle sockets would flood the log.
        Err(error @ (ConnError::Closed { .. } | ConnError::Stranger { status: Status::NoHello, .. })) => {
            return log::debug!("{error}");
        }
        Err(error) => return log::info!("{error}"),
    };
    tokio::select! {
        () = conn.wait_closed() => return,
        () = activity.evicted() => {}
        () = expired(&conn, activity) => {}
    }
    log::debug!(peer:% = conn.peer().addr; "closing an idle connection");
    conn.close();
}

/// Returns once the peer is idle and does not reply to a ping.
async fn expired(conn: &Conn, activity: &Activity) {
    let is_tool = matches!(&conn.peer().said, PeerSaid::Hello(hello) if hello.role == Role::Tool);
    loop {
        activity.idle_for(if is_tool { TOOL_IDLE_MAX } else { IDLE_MAX }).await;
        if let Err(CallError::Deadline) = conn.call_frame(Outgoing::new(Op::Ping), PING_TIMEOUT).await {
            return;
        }
    }
}

fn bind_error(addr: &PeerAddr, source: io::Error) -> BindError {
    if matches!(source.kind(), io::ErrorKind::AddrInUse | io::ErrorKind::WouldBlock) {
        BindError::InUse(addr.clone())
    } else {
        BindError::Io { addr: addr.clone(), source }
    }
}

/// Locks the socket's lock file. Fails with `WouldBlock` if another process holds the lock.
fn lock_beside(socket: &Path) -> io::Result<File> {
    let mut name = socket.as_os_str().to_owned();
    name.push(".lock");
    let file = File::options().create(true).append(true).open(PathBuf::from(name))?;
    flock(&file, FlockOperation::NonBlockingLockExclusive)?;
    Ok(file)
}

/// Removes the socket file if no process listens on it. Holding the lock does not prove that, because a listener may
/// not use the lock.
fn remove_dead(addr: &PeerAddr, path: &Path) -> Result<(), BindError> {
    let meta = match std::fs::symlink_metadata(path) {
        Ok(meta) => meta,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(bind_error(addr, error)),
    };
    if !meta.file_type().is_socket() {
        return Err(BindError::NotASocket(addr.clone()));
    }
    match std::os::unix::net::UnixStream::connect(path) {
        Ok(_alive) => Err(BindError::InUse(addr.clone())),
        Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => {
            std::fs::remove_file(path).map_err(|error| bind_error(addr, error))
        }
        Err(error) => Err(bind_error(addr, error)),
    }
}
