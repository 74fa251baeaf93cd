//! A blocking peer that sends requests directly, without the checks of the client library or the `dfs` command.

use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use dfs_auth::CredentialFile;
use dfs_proto::conn::{
    CallError, Conn, ConnError, CredentialStore, Handler, Hello, Keyring, Responder, Role,
};
use dfs_proto::frame::{Frame, Outgoing};
use dfs_proto::header::Words;
use dfs_proto::ids::{Handle, Ino, LogIndex, OsBootId, SessionId, Term};
use dfs_proto::meta::{
    Access, AskSize, CloseSession, Creds, GrantBack, Open, OpenSession, Opened, Recall, ResumeSession,
    TellSize,
};
use dfs_proto::request::{Op, Request};
use dfs_proto::security::Credential;
use dfs_proto::status::Status;
use dfs_tests::cluster::Cluster;
use dfs_tests::real::clock;
use tokio::runtime::{Builder, Runtime};

pub(crate) const LIMIT: Duration = Duration::from_secs(30);
pub(crate) const ROOT: Creds = Creds { uid: 0, gid: 0, groups: Some(Vec::new()) };
pub(crate) const READ: Access = Access { read: true, write: false };
pub(crate) const READ_WRITE: Access = Access { read: true, write: true };

static RUNTIME: LazyLock<Runtime> =
    LazyLock::new(|| Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap());

/// Returns a number for a request id or a handle that no other call returns.
pub(crate) fn unique() -> u64 {
    static NEXT: AtomicU64 = AtomicU64::new(1);
    NEXT.fetch_add(1, Ordering::Relaxed)
}

pub(crate) fn load(credential: &Path) -> Credential {
    CredentialFile::new(credential).load().unwrap().expect("the credential exists")
}

/// Returns a HELLO with the key that the file has now.
pub(crate) fn hello(role: Role, credential: &Path) -> Hello {
    Hello::new(role, "test peer", None).with_keyring(&Keyring::fixed(load(credential)).unwrap())
}

/// Polls until `ready` returns a value.
#[track_caller]
pub(crate) fn wait_for<T>(what: &str, mut ready: impl FnMut() -> Option<T>) -> T {
    clock::retry(LIMIT, what, || ready().ok_or(()))
}

/// An encoded request, for lists of different operations.
#[derive(Clone, Debug)]
pub(crate) struct Message {
    pub(crate) out: Outgoing,
    pub(crate) text: String,
    is_mutation: bool,
}

pub(crate) fn message<R: Request>(request: &R) -> Message {
    Message {
        out: Outgoing::request(request).unwrap(),
        text: format!("{request:?}"),
        is_mutation: R::MUTATION,
    }
}

/// One connection. Dropping it closes the session, if it has one.
#[derive(Debug)]
pub(crate) struct Peer {
    conn: Conn,
    pub(crate) session: Option<SessionId>,
}

impl Peer {
    pub(crate) fn dial(addr: &str, hello: &Hello) -> Result<Peer, ConnError> {
        let addr = addr.trim().parse().unwrap();
        let (conn, _) = RUNTIME.block_on(Conn::connect(&addr, hello.clone(), Arc::new(NoCache), LIMIT))?;
        Ok(Peer { conn, session: None })
    }

    /// Connects to the cluster's only master.
    pub(crate) fn master(cluster: &Cluster, role: Role, credential: &Path) -> Peer {
        Peer::dial(&cluster.addr_of("master"), &hello(role, credential)).unwrap()
    }

    /// Connects as a client and opens a session.
    pub(crate) fn client(cluster: &Cluster, credential: &Path) -> Peer {
        let mut peer = Peer::master(cluster, Role::Client, credential);
        let open = OpenSession {
            name: "test peer".to_owned(),
            os_boot: OsBootId(1),
            recover: false,
            promises: false,
            seen_term: Term(0),
            seen_index: LogIndex(0),
            previous: Default::default(),
        };
        peer.session = Some(peer.call(&open).unwrap().session);
        peer
    }

    /// Sends a request once.
    pub(crate) fn send(&self, out: Outgoing) -> Result<Frame, CallError> {
        RUNTIME.block_on(self.conn.call_frame(out, LIMIT))
    }

    /// Sends a request, and repeats it while the reply asks for that.
    #[track_caller]
    pub(crate) fn call_with_retries(&self, message: &Message) -> Result<Frame, Status> {
        wait_for(&message.text, || {
            let id = if message.is_mutation { unique() } else { 0 };
            let out = message.out.clone().with_words(Words { word0: id, word1: id, ..Words::default() });
            Some(self.send(out).map_err(|error| error.status()))
                .filter(|reply| !reply.as_ref().is_err_and(|status| status.passes()))
        })
    }

    #[track_caller]
    pub(crate) fn status(&self, message: &Message) -> Status {
        self.call_with_retries(message).err().unwrap_or(Status::Ok)
    }

    #[track_caller]
    pub(crate) fn call<R: Request>(&self, request: &R) -> Result<R::Reply, Status> {
        self.call_with_retries(&message(request)).map(|reply| reply.decode().unwrap())
    }

    #[track_caller]
    pub(crate) fn open(&self, ino: Ino, access: Access) -> Result<Opened, Status> {
        self.call(&Open { ino, handle: Handle(unique()), access, truncate: false, creds: ROOT })
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.conn.is_closed()
    }
}

impl Drop for Peer {
    fn drop(&mut self) {
        if self.session.is_some() {
            // The master may be gone.
            drop(self.send(message(&CloseSession { settled: true }).out));
        }
        self.conn.close();
    }
}

/// Returns a request to resume `session` that claims nothing. Its empty name matches every session.
pub(crate) fn resume(session: SessionId) -> ResumeSession {
    ResumeSession {
        session,
        seen_term: Term(0),
        seen_index: LogIndex(0),
        opens: Vec::new(),
        locks: Vec::new(),
        recover: false,
        promises: false,
        name: String::new(),
        os_boot: OsBootId(1),
        previous: Default::default(),
        known_servers: None,
        part: Default::default(),
    }
}

/// Returns the inode number of a path on the cluster's mount.
pub(crate) fn ino(cluster: &Cluster, path: &str) -> Ino {
    let mut value = [0; 20];
    let len = rustix::fs::lgetxattr(cluster.path(path), "system.dfs.inode", &mut value[..]).unwrap();
    Ino(String::from_utf8_lossy(&value[..len]).parse().unwrap())
}

/// Replies as a client that buffers nothing, so that other clients never wait for it.
struct NoCache;

impl Handler for NoCache {
    fn handle(&self, conn: &Conn, frame: Frame, reply: Responder) {
        reply.send(Outgoing::reply_to(&frame.header));
        let response = match frame.header.op {
            Op::Recall => {
                let Recall { ino, grant } = frame.decode().unwrap();
                message(&GrantBack { grants: vec![(ino, grant)], unsettled: Vec::new() })
            }
            Op::AskSize => {
                let AskSize { ino, number, .. } = frame.decode().unwrap();
                message(&TellSize { ino, number, size: 0, is_flushed: false })
            }
            _ => return,
        };
        let conn = conn.clone();
        tokio::spawn(async move { conn.call_frame(response.out, LIMIT).await });
    }
}
