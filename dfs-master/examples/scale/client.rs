//! A simulated client: keeps a session through failovers, answers callbacks, and makes the requests of file operations.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use dfs_proto::conn::{CallError, Conn, Handler, Hello, Masters, Responder};
use dfs_proto::frame::{Frame, Outgoing};
use dfs_proto::header::Words;
use dfs_proto::ids::{GrantId, Handle, Ino, LogIndex, OsBootId, SessionId, Term};
use dfs_proto::meta::{
    Access, Callback, CalledBack, Commit, Create, Creds, GetServers, GrantBack, GrantKind, KeepAlive, Lookup,
    MapRead, MapWrite, Mkdir, Open, OpenClaim, OpenSession, Recall, Release, ResumeSession, Servers, SetTime,
    Unlink,
};
use dfs_proto::protect::{Pause, Paused};
use dfs_proto::request::{Op, Request};
use dfs_proto::status::Status;
use dfs_proto::units::ChunkIndex;
use parking_lot::Mutex;
use tokio::sync::{OnceCell, watch};
use tokio::time::{sleep, timeout};

use crate::fleet::Fleet;
use crate::link::{self, LIMIT, RETRY_MIN};
use crate::seed;

const KEEPALIVE: Duration = Duration::from_secs(5);
const CREDS: Creds = Creds { uid: 0, gid: 1000, groups: None };

/// Numbers the handles and names of all clients.
static NAMES: AtomicU64 = AtomicU64::new(1);

/// Returns the first of `count` unused numbers.
pub(crate) fn new_numbers(count: u64) -> u64 {
    NAMES.fetch_add(count, Relaxed)
}

#[derive(Debug, Default)]
pub(crate) struct Client {
    conn: watch::Sender<Option<Conn>>,
    session: Mutex<Session>,
    /// Its own directory.
    dir: OnceCell<Ino>,
}

#[derive(Debug, Default)]
struct Session {
    id: Option<SessionId>,
    term: Term,
    takes_releases: bool,
    /// The epoch and digest of its server list.
    servers: (u64, Option<u64>),
    opens: Vec<OpenClaim>,
    last_request: u64,
    in_flight: BTreeSet<u64>,
}

impl Client {
    pub(crate) fn is_connected(&self) -> bool {
        self.conn.borrow().as_ref().is_some_and(|conn| !conn.is_closed())
    }

    pub(crate) fn may_carry_releases(&self) -> bool {
        self.session.lock().takes_releases
    }

    /// Keeps the session until the task is aborted.
    pub(crate) async fn run(self: Arc<Client>, masters: Masters, hello: Hello) {
        loop {
            let link = link::connect(&masters, &hello, self.clone()).await;
            if let Err(CallError::Status(Status::NoSession, _)) = self.keep(&link.0, &hello.name).await {
                self.session.lock().id = None;
            }
            self.conn.send_replace(None);
            drop(link);
            sleep(RETRY_MIN).await;
        }
    }

    async fn keep(&self, conn: &Conn, name: &str) -> Result<(), CallError> {
        let learn = |servers: Servers| self.session.lock().servers = (servers.epoch, servers.digest);
        if let Some(resume) = self.resumption() {
            let resumed = conn.call(&resume, LIMIT).await?.body;
            self.session.lock().term = resumed.term;
            learn(resumed.servers);
        } else {
            let open = OpenSession {
                name: name.to_owned(),
                promises: true,
                previous: Default::default(),
                ..OpenSession::default()
            };
            let opened = conn.call(&open, LIMIT).await?.body;
            self.session.lock().id = Some(opened.session);
            self.session.lock().term = opened.term;
            self.session.lock().takes_releases = opened.takes_releases;
            learn(opened.servers);
        }
        self.conn.send_replace(Some(conn.clone()));
        while timeout(KEEPALIVE, conn.wait_closed()).await.is_err() {
            let (servers_epoch, known) = self.session.lock().servers;
            if conn.call(&KeepAlive { servers_epoch }, LIMIT).await?.body.servers_changed {
                learn(conn.call(&GetServers { known }, LIMIT).await?.body);
            }
        }
        Ok(())
    }

    fn resumption(&self) -> Option<ResumeSession> {
        let session = self.session.lock();
        Some(ResumeSession {
            session: session.id?,
            seen_term: session.term,
            seen_index: LogIndex(0),
            opens: session.opens.clone(),
            locks: Vec::new(),
            recover: false,
            promises: true,
            name: String::new(),
            os_boot: OsBootId(0),
            previous: Default::default(),
            known_servers: session.servers.1,
            part: Default::default(),
        })
    }

    /// Repeats a request until it has a final reply.
    async fn send<R: Request>(&self, request: &R, words: Words) -> anyhow::Result<R::Reply> {
        let (mut conns, mut pause) = (self.conn.subscribe(), Duration::from_millis(5));
        loop {
            let conn = conns.wait_for(Option::is_some).await?.clone().context("no connection")?;
            match conn.call_frame(Outgoing::request(request)?.with_words(words), LIMIT).await {
                Ok(frame) => return Ok(frame.decode()?),
                Err(CallError::Status(status, _)) if !status.passes() && status != Status::NotLeader => {
                    bail!("{:?}: {status}", R::OP)
                }
                Err(_) => sleep(pause).await,
            }
            pause = (pause * 2).min(Duration::from_millis(250));
        }
    }

    pub(crate) async fn call<R: Request>(&self, request: &R) -> anyhow::Result<R::Reply> {
        self.send(request, Words::default()).await
    }

    /// Makes a change, which takes effect once.
    pub(crate) async fn change<R: Request>(&self, request: &R) -> anyhow::Result<R::Reply> {
        let words = {
            let session = &mut *self.session.lock();
            session.last_request += 1;
            session.in_flight.insert(session.last_request);
            let done = session.in_flight.first().copied().unwrap_or_default();
            Words { word0: session.last_request, word1: done, ..Words::default() }
        };
        let reply = self.send(request, words).await;
        self.session.lock().in_flight.remove(&words.word0);
        reply
    }

    async fn close(&self, ino: Ino, handle: Handle, grant: GrantId) -> anyhow::Result<()> {
        self.session.lock().opens.retain(|open| open.handle != handle);
        self.call(&Release { handles: vec![(ino, handle)], unsettled: Vec::new() }).await?;
        self.call(&GrantBack { grants: vec![(ino, grant)], unsettled: Vec::new() }).await.map(drop)
    }

    pub(crate) async fn mkdir(&self, parent: Ino) -> anyhow::Result<Ino> {
        let name = format!("new{}", new_numbers(1)).into_bytes().into();
        Ok(self.change(&Mkdir { parent, name, mode: 0o755, umasked: 0, creds: CREDS }).await?.attr.ino)
    }

    /// Creates, writes and closes a file, without a directory grant.
    pub(crate) async fn create(&self, fleet: &Fleet) -> anyhow::Result<()> {
        let parent = *self.dir.get_or_try_init(|| self.mkdir(Ino::ROOT)).await?;
        let (handle, access) = (Handle(new_numbers(1)), Access { read: true, write: true });
        let name = seed::name_of(handle.0);
        let create = Create {
            parent,
            name,
            mode: 0o644,
            umasked: 0,
            handle,
            access,
            exclusive: true,
            truncate: false,
            creds: CREDS,
        };
        let opened = self.change(&create).await?.opened;
        let (ino, size_epoch) = (opened.attr.ino, opened.attr.size_epoch);
        self.session.lock().opens.push(OpenClaim {
            ino,
            handle,
            write: true,
            grant: GrantKind::Write,
            ..OpenClaim::default()
        });
        let locate =
            MapWrite { ino, index: ChunkIndex(0), failed: None, only: None, acked: None, since: None };
        let place = match opened.first {
            Some(place) => place,
            None => self.change(&locate).await?,
        };
        fleet.store(&place, ino);
        let (size_at_least, mtime) = (Some(seed::FILE_BYTES), Some(SetTime::Now));
        let commit = Commit { size_at_least, mtime, ..Commit::nothing(ino, size_epoch) };
        self.change(&commit).await?;
        self.close(ino, handle, opened.grant.id).await
    }

    /// Looks up, opens, locates and closes a seeded file.
    pub(crate) async fn read(&self, file: u64) -> anyhow::Result<()> {
        let ino = self
            .call(&Lookup { parent: seed::dir_of(file), name: seed::name_of(file), creds: CREDS })
            .await?
            .ino;
        let (handle, access) = (Handle(new_numbers(1)), Access { read: true, write: false });
        let opened = self.call(&Open { ino, handle, access, truncate: false, creds: CREDS }).await?;
        let map = self.call(&MapRead { ino, first: ChunkIndex(0), count: 1, follow: None }).await?;
        ensure!(
            map.places.first().is_some_and(|place| place.chunk() == seed::chunk_of(file)),
            "file {file} has {map:?}"
        );
        self.close(ino, handle, opened.grant.id).await
    }

    pub(crate) async fn unlink(&self, file: u64) -> anyhow::Result<()> {
        self.change(&Unlink { parent: seed::dir_of(file), name: seed::name_of(file), creds: CREDS })
            .await
            .map(drop)
    }
}

/// Answers one of the master's notifications with a request.
fn confirm<N: Request, R: Request + Sync>(conn: &Conn, frame: &Frame, answer: impl FnOnce(N) -> R) {
    let (conn, request) = (conn.clone(), answer(frame.decode().expect("the master's own message")));
    tokio::spawn(async move { conn.call(&request, LIMIT).await.map(drop) });
}

impl Handler for Client {
    fn handle(&self, conn: &Conn, frame: Frame, _: Responder) {
        match frame.header.op {
            Op::Callback => confirm(conn, &frame, |it: Callback| CalledBack {
                numbers: vec![it.number],
                unused: Vec::new(),
            }),
            Op::Pause => confirm(conn, &frame, |it: Pause| Paused { number: it.number, flushed: true }),
            Op::Recall => confirm(conn, &frame, |it: Recall| GrantBack {
                grants: vec![(it.ino, it.grant)],
                unsettled: Vec::new(),
            }),
            _ => {}
        }
    }
}
