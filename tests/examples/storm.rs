//! Saturates a master as one user, or measures another user's latency. `scripts/bench-users.sh` runs it.
//!
//! `storm MASTERS CREDENTIAL DIRECTORY_INODE UID lookups|listings|changes|batches|probe SECONDS`

#![expect(clippy::disallowed_methods, reason = "a benchmark measures real time")]

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, bail};
use dfs_client::net::tcp::{TcpConfig, TcpNet, open_keyring};
use dfs_client::net::{LinkId, Net, NetError, Peer};
use dfs_proto::actor::{Actor, Sender};
use dfs_proto::frame::{Frame, Outgoing};
use dfs_proto::header::Words;
use dfs_proto::ids::{Ino, OsBootId};
use dfs_proto::meta::{
    ApplyChanges, CHANGES_MAX, Change, CloseSession, Creds, Getattr, GrantDir, MadeDir, Mkdir, OpenSession,
    QueuedChange, Readdir, Rmdir,
};
use dfs_proto::request::Request;
use dfs_proto::units::Timespec;
use tokio::task::JoinSet;

const CONNECTIONS: usize = 32;
/// The requests in flight on each connection.
const DEPTH: usize = 32;
/// The entries of a listed directory.
const LISTED: u32 = 512;
const TEAM: u32 = 5000;

/// A session without caches, with a directory of its own.
struct Session {
    net: TcpNet,
    link: LinkId,
    creds: Creds,
    dir: Ino,
    /// The last request ID, and those without a reply.
    ids: Mutex<(u64, BTreeSet<u64>)>,
}

impl Session {
    async fn open(net: &TcpNet, uid: u32, parent: Ino, name: &str, promises: bool) -> Result<Session> {
        let link = net.dial_master(std::sync::Arc::new(drop)).await?;
        let creds = Creds { uid, gid: TEAM, groups: Some(Vec::new()) };
        let mut session = Session { net: net.clone(), link, creds, dir: parent, ids: Mutex::default() };
        session.call(&OpenSession { name: name.to_owned(), promises, ..OpenSession::default() }).await?;
        session.dir = session.mkdir(name).await?;
        Ok(session)
    }

    async fn call<R: Request>(&self, request: &R) -> Result<Frame> {
        let sender = Sender { actor: Actor::user(self.creds.uid), is_urgent: false };
        let ids = || self.ids.lock().expect("no task panics");
        let (word0, word1) = if R::MUTATION {
            let (last, open) = &mut *ids();
            *last += 1;
            open.insert(*last);
            (*last, open.first().copied().unwrap_or(*last))
        } else {
            (0, 0)
        };
        let out = Outgoing::request(request)?.with_words(Words { word0, word1, ..sender.to_words() });
        loop {
            match self.net.call(&Peer::Master(self.link), out.clone(), Duration::from_secs(20)).await {
                Err(NetError::Status(status, _)) if status.passes() => {
                    tokio::time::sleep(Duration::from_millis(5)).await
                }
                reply => {
                    ids().1.remove(&word0);
                    return reply.with_context(|| format!("{:?}", R::OP));
                }
            }
        }
    }

    async fn mkdir(&self, name: &str) -> Result<Ino> {
        let request =
            Mkdir { parent: self.dir, name: name.into(), mode: 0o770, umasked: 0, creds: self.creds.clone() };
        Ok(self.call(&request).await?.decode::<MadeDir>()?.attr.ino)
    }

    async fn rmdir(&self, name: &str) -> Result<Frame> {
        self.call(&Rmdir { parent: self.dir, name: name.into(), creds: self.creds.clone() }).await
    }

    /// Makes some requests, and returns the number of their operations.
    async fn work(&self, kind: &str, name: &str) -> Result<usize> {
        match kind {
            "lookups" => self.call(&Getattr { ino: self.dir }).await.map(|_| 1),
            "listings" => {
                self.call(&Readdir { dir: self.dir, cookie: 0, max: LISTED, plus: true }).await.map(|_| 1)
            }
            "changes" => self.mkdir(name).await.and(self.rmdir(name).await).map(|_| 2),
            "batches" => {
                let at = Timespec {
                    sec: SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs().try_into()?,
                    nsec: 0,
                };
                let change = Change::Setattr {
                    ino: self.dir,
                    mode: Some(0o770),
                    uid: None,
                    gid: None,
                    atime: None,
                    mtime: None,
                };
                let changes = vec![QueuedChange { change, at, creds: self.creds.clone() }; CHANGES_MAX];
                let reply: <ApplyChanges as Request>::Reply =
                    self.call(&ApplyChanges { changes, released: Vec::new() }).await?.decode()?;
                reply.refused.map_or(Ok(CHANGES_MAX), |refused| bail!("a batch was refused: {refused:?}"))
            }
            _ => bail!("unknown kind {kind}"),
        }
    }
}

/// Prints the median and the 99th percentile of a read, and of a change.
async fn probe(session: &Session, time: Duration) -> Result<()> {
    let (began, mut times) = (Instant::now(), [Vec::new(), Vec::new()]);
    while began.elapsed() < time {
        let start = Instant::now();
        session.work("lookups", "").await?;
        times[0].push(start.elapsed());
        let start = Instant::now();
        session.mkdir("probe").await?;
        times[1].push(start.elapsed());
        session.rmdir("probe").await?;
    }
    let texts = times.map(|mut times| {
        times.sort();
        let ms = |percent: usize| times[times.len() * percent / 100].as_secs_f64() * 1e3;
        format!("{:.1} {:.1}", ms(50), ms(99))
    });
    println!("{}", texts.join(", "));
    Ok(())
}

/// Prints the operations per second.
async fn storm(sessions: &[Arc<Session>], kind: &str, time: Duration) -> Result<()> {
    let (began, mut tasks) = (Instant::now(), JoinSet::<Result<usize>>::new());
    // A client has one batch in flight.
    for (session, number) in
        sessions.iter().flat_map(|it| (0..if kind == "batches" { 1 } else { DEPTH }).map(move |n| (it, n)))
    {
        let (session, kind, name) = (Arc::clone(session), kind.to_owned(), format!("storm-{number}"));
        tasks.spawn(async move {
            let mut done = 0;
            while began.elapsed() < time {
                done += session.work(&kind, &name).await?;
            }
            Ok(done)
        });
    }
    let done = tasks.join_all().await.into_iter().sum::<Result<usize>>()?;
    println!("{}", done as u128 * 1000 / began.elapsed().as_millis());
    Ok(())
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let [masters, credential, parent, uid, kind, seconds] = &args[..] else {
        bail!("see the source for the arguments")
    };
    let (parent, uid, time) = (Ino(parent.parse()?), uid.parse()?, Duration::from_secs(seconds.parse()?));
    let masters = masters.split(',').map(str::to_owned).collect();
    let (name, dial_timeout) = ("storm".to_owned(), Duration::from_secs(5));
    let config = TcpConfig { masters, name, os_boot: OsBootId(1), cluster: None, unix: false, dial_timeout };
    let net = TcpNet::with_keyring(config, open_keyring(Some(Path::new(credential)))?);
    let mut sessions = Vec::new();
    for number in 0..if kind == "probe" { 1 } else { CONNECTIONS } {
        let name = format!("storm-{}-{number}", std::process::id());
        let mut session = Session::open(&net, uid, parent, &name, false).await?;
        for entry in 0..if kind == "listings" && number == 0 { LISTED } else { 0 } {
            session.mkdir(&entry.to_string()).await?;
        }
        if kind == "listings" {
            session.dir = sessions.first().map_or(session.dir, |first: &Arc<Session>| first.dir);
        } else if kind == "batches" {
            let dir = session.dir;
            session.call(&CloseSession { settled: true }).await?;
            session = Session::open(&net, uid, dir, "granted", true).await?;
            session.call(&GrantDir { dir: session.dir }).await?;
        }
        sessions.push(Arc::new(session));
    }
    if kind == "probe" {
        probe(&sessions[0], time).await?
    } else {
        storm(&sessions, kind, time).await?
    }
    for session in sessions {
        session.call(&CloseSession { settled: true }).await?;
    }
    Ok(())
}
