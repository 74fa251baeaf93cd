//! The master's driver, which the simulator lacks: peers that pipeline requests, close their connections or stop reading.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::SeqCst;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use dfs_auth::CredentialFile;
use dfs_manage::leader::Dialer;
use dfs_proto::conn::{
    CallError, Conn, CredentialStore, Hello, Keyring, MasterList, Role, SERVING_MAX, Step, Timeouts, together,
};
use dfs_proto::frame::{Frame, Outgoing};
use dfs_proto::header::Words;
use dfs_proto::ids::{Ino, LogIndex, OsBootId, SessionId, Term};
use dfs_proto::meta::{
    Attr, CloseSession, Creds, Getattr, Getxattr, KeepAlive, Mkdir, OpenSession, ResumeSession, Setxattr,
    SetxattrMode, Symlink, XattrValue,
};
use dfs_proto::request::Request;
use dfs_proto::status::Status;
use dfs_tests::cluster::{Cluster, sh};
use dfs_tests::real::clock;
use dfs_tests::real::threads::USER;
use parking_lot::Mutex;
use rustix::process::Signal;
use tokio::runtime::{Builder, Runtime};

use super::workload::Workload;

const LIMIT: Duration = Duration::from_secs(60);
const CREDS: Creds = Creds { uid: USER, gid: USER, groups: Some(Vec::new()) };
const PEERS: usize = 12;
/// The changes that a peer sends at once.
const BURST: u64 = 100;

/// A session that sends requests directly. It reads its socket only while it waits for replies.
struct Peer {
    runtime: Runtime,
    dialer: Dialer,
    hello: Hello,
    conn: Option<Conn>,
    session: Option<SessionId>,
    next_request: u64,
    /// Its own directory, and the number of links in it. Each is named after its number.
    dir: Ino,
    links: u64,
}

/// The successful replies in order of arrival, each with the position of its request.
type Replies = Vec<(usize, Frame)>;

fn request(request: &impl Request) -> Outgoing {
    Outgoing::request(request).unwrap()
}

impl Peer {
    fn new(cluster: &Cluster, parent: Ino, name: &str) -> Peer {
        let credential = CredentialFile::new(&cluster.credential_of("mount")).load().unwrap().unwrap();
        let mut peer = Peer {
            runtime: Builder::new_current_thread().enable_all().build().unwrap(),
            dialer: Dialer::new(MasterList::parse(&cluster.master_addrs()).unwrap()),
            hello: Hello::new(Role::Client, name, None).with_keyring(&Keyring::fixed(credential).unwrap()),
            conn: None,
            session: None,
            next_request: 1,
            dir: parent,
            links: 0,
        };
        peer.dir =
            peer.change(&Mkdir { parent, name: name.into(), mode: 0o755, umasked: 0, creds: CREDS }).attr.ino;
        peer
    }

    /// Returns a connection to the leader that has the session.
    fn conn(&mut self) -> Conn {
        let connect = async || -> anyhow::Result<(Conn, SessionId)> {
            let (conn, _) = self.dialer.connect(self.hello.clone()).await?;
            let session = match self.session {
                None => conn.call(&OpenSession::default(), LIMIT).await.map(|reply| reply.body.session),
                Some(session) => conn.call(&resume(session), LIMIT).await.map(|_| session),
            };
            let session = session.inspect_err(|_| conn.close())?;
            Ok((conn, session))
        };
        if self.conn.as_ref().is_none_or(Conn::is_closed) {
            let (conn, session) = clock::retry(LIMIT, "a session", || self.runtime.block_on(connect()));
            (self.conn, self.session) = (Some(conn), Some(session));
        }
        self.conn.clone().unwrap()
    }

    /// Writes the requests at once, runs `meanwhile`, and then reads the replies. Only errors that ask for a retry may occur.
    fn pipeline(&mut self, requests: Vec<Outgoing>, meanwhile: impl FnOnce(&Conn)) -> Replies {
        let (conn, replies) = (self.conn(), Arc::<Mutex<Replies>>::default());
        let _runtime = self.runtime.enter();
        let mut calls = Vec::new();
        together(|| {
            for (nth, out) in requests.into_iter().enumerate() {
                let replies = Arc::clone(&replies);
                let step = Step(Box::new(move |frame| replies.lock().push((nth, frame))));
                let mut call = Box::pin(conn.exchange(out, Timeouts::fixed(LIMIT), Some(step)));
                calls.push((call.as_mut().poll(&mut Context::from_waker(Waker::noop())), call));
            }
        });
        meanwhile(&conn);
        for (started, call) in calls {
            match if let Poll::Ready(result) = started { result } else { self.runtime.block_on(call) } {
                Ok(_) | Err(CallError::Closed) => {}
                Err(CallError::Status(Status::NotLeader, _)) => conn.close(),
                Err(CallError::Status(status, _)) if status.passes() => {}
                Err(error) => panic!("{}: {error}", self.hello.name),
            }
        }
        std::mem::take(&mut replies.lock())
    }

    fn change<R: Request>(&mut self, change: &R) -> R::Reply {
        let words = Words { word0: self.next_request, word1: self.next_request, ..Words::default() };
        self.next_request += 1;
        let send = || self.pipeline(vec![request(change).with_words(words)], |_| ()).pop().ok_or(());
        clock::retry(LIMIT, "a change", send).1.decode().unwrap()
    }

    /// Creates a burst of links, with a read after each, and checks the order of the replies. `meanwhile` disturbs the first attempt.
    fn create_links(&mut self, meanwhile: impl FnOnce(&Conn)) {
        let (dir, done) = (self.dir, self.next_request);
        let link = |nth: u64| {
            let name = (self.links + nth).to_string();
            let link = Symlink { parent: dir, name: name.as_str().into(), target: name.into(), creds: CREDS };
            request(&link).with_words(Words { word0: done + nth, word1: done, ..Words::default() })
        };
        let (mut left, mut meanwhile): (Vec<_>, _) = ((0..BURST).map(link).collect(), Some(meanwhile));
        clock::retry(LIMIT, "a burst of links", || {
            let requests =
                left.iter().flat_map(|link| [link.clone(), request(&Getattr { ino: dir })]).collect();
            let is_first = meanwhile.is_some();
            let replies =
                self.pipeline(requests, |conn| meanwhile.take().into_iter().for_each(|run| run(conn)));
            let (links, reads): (Vec<_>, Vec<_>) = replies.iter().partition(|(nth, _)| nth % 2 == 0);
            assert!(reads.is_sorted_by_key(|(nth, _)| nth), "reads were reordered");
            assert!(
                reads.is_sorted_by_key(|(_, read)| read.header.words.word0),
                "a read showed an older state"
            );
            let links: BTreeMap<usize, Ino> =
                links.iter().map(|(nth, link)| (nth / 2, link.decode::<Attr>().unwrap().ino)).collect();
            assert!(!is_first || links.values().is_sorted(), "changes were reordered: {links:?}");
            links.keys().rev().for_each(|nth| drop(left.remove(*nth)));
            if left.is_empty() { Ok(()) } else { Err(left.len()) }
        });
        (self.next_request, self.links) = (done + BURST, self.links + BURST);
    }

    /// Requests 30 MB, which the sockets cannot hold, and reads none of it during `meanwhile`.
    fn stall(&mut self, meanwhile: impl FnOnce()) {
        let (ino, name) = (self.dir, || "user.large".into());
        let value: Vec<u8> = (0..=250).cycle().take(60_000).collect();
        let mode = SetxattrMode::Any;
        self.change(&Setxattr { ino, name: name(), value: value.clone().into(), mode, creds: CREDS });
        let replies = self.pipeline(vec![request(&Getxattr { ino, name: name() }); 500], |_| meanwhile());
        assert!(replies.is_sorted_by_key(|(nth, _)| nth), "reads were reordered");
        assert!(replies.iter().all(|(_, reply)| *reply.decode::<XattrValue>().unwrap().value == *value));
        self.leave();
    }

    /// Ends the session, so that a later leader does not wait for it. If that fails, the session expires.
    fn leave(&mut self) {
        let conn = self.conn();
        drop(self.runtime.block_on(conn.call(&CloseSession { settled: true }, LIMIT)));
    }

    /// Asserts that each link exists, and no other.
    fn verify(&self, team: &Path) {
        let entries = fs::read_dir(team.join(&self.hello.name)).unwrap();
        let names: BTreeSet<u64> =
            entries.map(|entry| entry.unwrap().file_name().to_str().unwrap().parse().unwrap()).collect();
        assert!(names.iter().copied().eq(0..self.links), "{} of {} links", names.len(), self.links);
    }
}

fn resume(session: SessionId) -> ResumeSession {
    ResumeSession {
        session,
        seen_term: Term(0),
        seen_index: LogIndex(0),
        opens: Vec::new(),
        locks: Vec::new(),
        recover: false,
        promises: false,
        name: String::new(),
        os_boot: OsBootId(0),
        previous: Default::default(),
        known_servers: None,
        part: Default::default(),
    }
}

/// Creates the user's directory, with a quota and a default ACL.
fn team(cluster: &Cluster) -> (PathBuf, Ino) {
    sh(&cluster.mount(), &format!("install -d -o {USER} -g {USER} team; setfacl -m d:g:5000:rwx team"));
    let team = cluster.path("team");
    _ = cluster.dfs(&["quota", "set", &team.display().to_string(), "--bytes", "1T", "--inodes", "5M"]);
    let ino = Ino(fs::metadata(&team).unwrap().ino());
    (team, ino)
}

/// Returns a master's directory in `/proc`.
fn process(cluster: &Cluster, master: &str) -> PathBuf {
    let pid = fs::read_to_string(cluster.local(&format!("cluster/run/{master}.pid"))).unwrap();
    Path::new("/proc").join(pid.trim())
}

/// Counts the writes of a process or a thread, to sockets and to files. A thread that has ended has none.
fn writes(task: &Path) -> u64 {
    let io = fs::read_to_string(task.join("io")).unwrap_or_default();
    io.lines().find_map(|line| line.strip_prefix("syscw: ")).map_or(0, |count| count.parse().unwrap())
}

#[test]
fn pipelined_requests_share_socket_writes_and_exceed_no_limit() {
    const BURSTS: u64 = 20;
    let cluster = Cluster::production(&[]);
    let (team, ino) = team(&cluster);
    let (mut peer, leader) = (Peer::new(&cluster, ino, "peer"), process(&cluster, &cluster.leader()));
    let before = writes(&leader);
    (0..BURSTS).for_each(|_| peer.create_links(|_| ()));
    let (writes, changes) = (writes(&leader) - before, BURSTS * BURST);
    println!("{writes} writes for {changes} changes and as many reads");
    assert!((BURSTS..changes * 3 / 4).contains(&writes), "{writes} writes for {changes} changes");
    peer.verify(&team);

    // The master replies to these at once, so they must not pile up and count as in flight.
    let flood = vec![request(&KeepAlive { servers_epoch: 0 }); 3 * SERVING_MAX];
    clock::retry(LIMIT, "a flood", || {
        let served: Vec<usize> = peer.pipeline(flood.clone(), |_| ()).iter().map(|(nth, _)| *nth).collect();
        // A leader that is short of processor time can lose its lease for a moment, and then parks requests.
        served.iter().copied().eq(0..flood.len()).then_some(()).ok_or(served.len())
    });
}

/// Changes a file's mode on one mount. The other has cached it, so only a callback lets it see each change.
fn change_modes(changing: &Path, watching: &Path) {
    for mode in 0o600..0o620 {
        fs::set_permissions(changing.join("watched"), Permissions::from_mode(mode)).unwrap();
        assert_eq!(fs::metadata(watching.join("watched")).unwrap().mode() & 0o777, mode);
    }
}

/// Lets new peers create links, and runs `meanwhile` among them. A peer closes its connection in every fourth burst.
fn under_load(cluster: &Cluster, (team, name): (Ino, &str), meanwhile: impl FnOnce()) -> Vec<Peer> {
    let mut peers: Vec<_> = (0..PEERS).map(|nth| Peer::new(cluster, team, &format!("{name}{nth}"))).collect();
    let bursts = &AtomicUsize::new(0);
    std::thread::scope(|scope| {
        for (nth, peer) in peers.iter_mut().enumerate() {
            scope.spawn(move || {
                for round in nth..nth + 8 {
                    peer.create_links(|conn| {
                        (round % 4 == 3).then_some(conn).into_iter().for_each(Conn::close)
                    });
                    bursts.fetch_add(1, SeqCst);
                }
                peer.leave();
            });
        }
        clock::within(LIMIT, "the first bursts", || bursts.load(SeqCst) >= PEERS);
        meanwhile();
    });
    peers
}

/// Counts the threads of a master's runtime that have written to sockets.
fn writing_threads(master: &Path) -> usize {
    let threads = fs::read_dir(master.join("task")).unwrap().map(|thread| thread.unwrap().path());
    let is_worker = |task: &PathBuf| fs::read(task.join("comm")).is_ok_and(|name| name.starts_with(b"tokio"));
    threads.filter(is_worker).filter(|task| writes(task) >= 10).count()
}

#[test]
fn threads_keep_each_connections_order_through_closes_stalls_and_failovers() {
    let cluster = Cluster::production_threaded();
    let (team, ino) = team(&cluster);
    let second = cluster.mount_process_with("second", &cluster.master_addrs(), "tcp");
    let other = second.root().join("team");
    sh(&team, "touch watched");
    let mut peers = Vec::new();
    let workload = Workload::start(&[&team, &other]);
    Peer::new(&cluster, ino, "stalling")
        .stall(|| peers = under_load(&cluster, (ino, "calm"), || change_modes(&team, &other)));
    let threads = writing_threads(&process(&cluster, &cluster.leader()));
    assert!(threads >= 3, "only {threads} of the leader's threads have written to sockets");

    let mut fail_over = |signal, name| {
        let old = cluster.leader();
        peers.extend(under_load(&cluster, (ino, name), || {
            cluster.send_signal(&old, signal);
            change_modes(&team, &other);
        }));
        cluster.wait_for_successor(&old);
        old
    };
    cluster.dev("start", &[&fail_over(Signal::KILL, "killed")]);
    cluster.wait_for_masters();
    // This leader closes its connections while other threads write to them.
    fail_over(Signal::TERM, "terminated");
    let fresh = cluster.mount_process("fresh", &cluster.master_addrs());
    workload.finish(&fresh.root().join("team"));
    peers.iter().for_each(|peer| peer.verify(&fresh.root().join("team")));
}
