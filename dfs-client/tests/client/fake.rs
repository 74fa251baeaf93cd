//! An in-memory cluster behind the library's `Net` trait: one master, chunk servers, and injected faults. The servers
//! share one store, because replication is not under test. Time is tokio's paused clock.

mod master;
mod protection;
mod servers;

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use dfs_client::net::{LinkId, Net, NetError, Notice, Notices, Peer};
use dfs_client::{Ack, Caller, Changed, Client, Config, Upcalls};
use dfs_proto::conn::Step;
use dfs_proto::frame::{Frame, Outgoing};
use dfs_proto::header::{CallId, Flags, Header};
use dfs_proto::ids::{ChunkVersion, Ino, OsBootId};
use dfs_proto::request::{Op, Request};
use dfs_proto::status::Status;
use dfs_proto::units::Micros;
use tokio::time::Instant;

pub(crate) use master::{File, Master};
pub(crate) use protection::ALLOWANCE;
pub(crate) use servers::Servers;

pub(crate) const CHUNK: u32 = 64 << 10;
const TRIP: Duration = Duration::from_micros(100);

/// A fault for the next request of an operation.
#[derive(Clone, Debug)]
pub(crate) enum Fault {
    /// The request is applied, but the link breaks before the reply.
    LoseReply,
    /// The request never arrives, and the connection breaks.
    LoseRequest,
    Refuse(Status),
    Unreachable {
        dead: bool,
    },
    /// The request is delayed before it is applied.
    Slow(Duration),
    /// The reply is delayed.
    LateReply(Duration),
    /// The reply is altered.
    Spoil(fn(&mut Outgoing)),
}

pub(crate) struct World {
    pub(crate) master: Master,
    pub(crate) servers: Servers,
    pub(crate) faults: BTreeMap<Op, VecDeque<Fault>>,
    /// Requests that arrived, in order.
    pub(crate) log: Vec<Op>,
    pub(crate) links: BTreeMap<LinkId, Notices>,
    next_link: u64,
    pub(crate) master_down: bool,
    /// Chunks that left their file's map.
    pub(crate) dropped: usize,
}

#[derive(Clone)]
pub(crate) struct FakeNet {
    world: Arc<Mutex<World>>,
    start: Instant,
}

impl FakeNet {
    pub(crate) fn new() -> FakeNet {
        FakeNet::with_chunk_size(CHUNK)
    }

    pub(crate) fn with_chunk_size(chunk_size: u32) -> FakeNet {
        let world = World {
            master: Master::new(chunk_size),
            servers: Servers { chunk_size, ..Servers::default() },
            faults: BTreeMap::new(),
            log: Vec::new(),
            links: BTreeMap::new(),
            next_link: 0,
            master_down: false,
            dropped: 0,
        };
        FakeNet { world: Arc::new(Mutex::new(world)), start: Instant::now() }
    }

    pub(crate) fn world(&self) -> MutexGuard<'_, World> {
        self.world.lock().unwrap()
    }

    pub(crate) fn fault(&self, op: Op, fault: Fault) {
        self.world().faults.entry(op).or_default().push_back(fault);
    }

    /// Returns the operations since the last call, without background requests.
    pub(crate) fn take_log(&self) -> Vec<Op> {
        let background = [Op::KeepAlive, Op::OpenSession, Op::ReportActivity, Op::Suspect];
        let log = std::mem::take(&mut self.world().log);
        log.into_iter().filter(|op| !background.contains(op)).collect()
    }

    pub(crate) fn cut_links(&self) {
        let links = std::mem::take(&mut self.world().links);
        links.into_iter().for_each(|(link, notices)| notices(Notice::Closed(link)));
    }

    /// Sends a one-way message from the master over the newest link.
    pub(crate) fn notify<R: Request>(&self, request: &R) {
        let mut out = Outgoing::request(request).unwrap();
        out.flags = out.flags.with(Flags::ONE_WAY);
        let frame = arrive(out);
        let (link, notices) = self.world().links.clone().pop_last().unwrap();
        notices(Notice::Frame(link, frame));
    }

    pub(crate) async fn client(&self) -> Client<FakeNet> {
        self.client_with(|_| ()).await.0
    }

    pub(crate) async fn client_with(
        &self,
        change: impl FnOnce(&mut Config),
    ) -> (Client<FakeNet>, Arc<Kernel>) {
        let mut config = Config::new("test", OsBootId(1), 7);
        change(&mut config);
        let kernel = Arc::new(Kernel {
            net: self.clone(),
            invalidated: Mutex::default(),
            changed: Mutex::default(),
            full_invalidations: Mutex::default(),
        });
        let upcalls: Arc<dyn Upcalls> = Arc::clone(&kernel) as Arc<dyn Upcalls>;
        (Client::connect(config, self.clone(), upcalls).await.unwrap(), kernel)
    }
}

/// Records the upcalls that a kernel would receive.
pub(crate) struct Kernel {
    net: FakeNet,
    /// The invalidated inodes, each with the number of requests that had arrived by then.
    pub(crate) invalidated: Mutex<Vec<(Ino, usize)>>,
    /// The changes by other clients.
    pub(crate) changed: Mutex<Vec<Changed>>,
    /// The number of complete invalidations.
    pub(crate) full_invalidations: Mutex<usize>,
}

impl Upcalls for Kernel {
    fn invalidate(&self, ino: Ino, done: Ack) {
        let seen = self.net.world().log.len();
        self.invalidated.lock().unwrap().push((ino, seen));
        done.ack();
    }

    fn changed(&self, changed: Changed, done: Ack) {
        self.changed.lock().unwrap().push(changed);
        done.ack();
    }

    fn forget_all(&self, done: Ack) {
        *self.full_invalidations.lock().unwrap() += 1;
        done.ack();
    }

    fn groups(&self, _pid: u32) -> Option<Vec<u32>> {
        Some(vec![4242])
    }
}

/// Converts an outgoing message to the frame that its peer receives.
fn arrive(out: Outgoing) -> Frame {
    let payload = Bytes::from(out.payload.parts().concat());
    let header = Header {
        op: out.op,
        flags: out.flags,
        status: out.status,
        call: CallId(1),
        words: out.words,
        deadline_ms: 0,
        load: out.load,
        meta_len: u32::try_from(out.meta.len()).unwrap(),
        payload_len: u32::try_from(payload.len()).unwrap(),
    };
    Frame { header, meta: out.meta, payload }
}

impl Net for FakeNet {
    fn now(&self) -> Micros {
        Micros(u64::try_from((Instant::now() - self.start).as_micros()).unwrap() + 1_000_000)
    }

    async fn dial_master(&self, notices: Notices) -> Result<LinkId, NetError> {
        tokio::time::sleep(TRIP).await;
        let mut world = self.world();
        if world.master_down {
            return Err(NetError::Unreachable { dead: false });
        }
        world.next_link += 1;
        let link = LinkId(world.next_link);
        world.links.insert(link, notices);
        Ok(link)
    }

    fn hang_up(&self, link: LinkId) {
        self.world().links.remove(&link);
    }

    async fn exchange(
        &self,
        link: LinkId,
        out: Outgoing,
        deadline: Duration,
        step: Step,
    ) -> Result<(), NetError> {
        let net = self.clone();
        tokio::spawn(async move { net.call(&Peer::Master(link), out, deadline).await.map(step.0) })
            .await
            .unwrap()
    }

    async fn call(&self, to: &Peer, out: Outgoing, deadline: Duration) -> Result<Frame, NetError> {
        let work = async {
            tokio::time::sleep(TRIP).await;
            let frame = arrive(out);
            let op = frame.header.op;
            if let (Op::Read, Peer::Server(addr)) = (op, to) {
                let slow = {
                    let servers = &mut self.world().servers;
                    *servers.requests.entry(addr.num).or_default() += 1;
                    servers.slow.get(&addr.num).copied().unwrap_or_default()
                };
                tokio::time::sleep(slow).await;
            }
            let fault = self.world().faults.get_mut(&op).and_then(VecDeque::pop_front);
            match &fault {
                Some(Fault::LoseRequest) => return Err(self.broken(to)),
                Some(Fault::Unreachable { dead }) => return Err(NetError::Unreachable { dead: *dead }),
                Some(Fault::Refuse(status)) => {
                    self.world().log.push(op);
                    return Err(NetError::Status(*status, "as planned".into()));
                }
                Some(Fault::Slow(wait)) => tokio::time::sleep(*wait).await,
                Some(Fault::LoseReply | Fault::LateReply(_) | Fault::Spoil(_)) | None => {}
            }
            let mut reply = self.serve(to, &frame)?;
            tokio::time::sleep(TRIP).await;
            match fault {
                Some(Fault::LoseReply) => Err(self.broken(to)),
                Some(Fault::LateReply(wait)) => {
                    tokio::time::sleep(wait).await;
                    Ok(arrive(reply))
                }
                Some(Fault::Spoil(spoil)) => {
                    spoil(&mut reply);
                    Ok(arrive(reply))
                }
                _ => Ok(arrive(reply)),
            }
        };
        match tokio::time::timeout(deadline, work).await {
            Ok(result) => result,
            Err(_) => Err(NetError::Deadline),
        }
    }
}

impl FakeNet {
    fn broken(&self, to: &Peer) -> NetError {
        if let Peer::Master(link) = to {
            let notices = self.world().links.remove(link);
            notices.into_iter().for_each(|notices| notices(Notice::Closed(*link)));
        }
        NetError::Closed
    }

    fn serve(&self, to: &Peer, frame: &Frame) -> Result<Outgoing, NetError> {
        let now = self.now();
        let mut world = self.world();
        let world = &mut *world;
        let reply = match to {
            Peer::Master(link) => {
                if world.master_down || !world.links.contains_key(link) {
                    return Err(NetError::Closed);
                }
                world.log.push(frame.header.op);
                let reply = match world.protect(frame).transpose() {
                    Some(reply) => reply.map(|reply| world.master.stamped(reply, now)),
                    None => world.master.serve(*link, frame, now),
                };
                for (chunk, offset, epoch) in std::mem::take(&mut world.master.zeros) {
                    world.servers.zero(chunk, offset, epoch);
                }
                for chunk in std::mem::take(&mut world.master.dropped) {
                    world.servers.versions.insert(chunk, ChunkVersion(u32::MAX));
                    world.dropped += 1;
                }
                reply
            }
            Peer::Server(addr) => {
                world.log.push(frame.header.op);
                if world.master.moved && !addr.tcp.ends_with("-new") {
                    return Err(NetError::Status(Status::BadCapability, String::new()));
                }
                let mut reply = world.servers.serve(addr.num, frame, now);
                reply.iter_mut().for_each(|reply| reply.words.word2 = world.master.term);
                world.master.written = world.servers.chunks.keys().copied().collect();
                reply
            }
        };
        reply.map_err(|status| NetError::Status(status, String::new()))
    }
}

pub(crate) const CALLER: Caller = Caller { uid: 0, gid: 0, pid: 1 };

pub(crate) fn pattern(len: usize, seed: u8) -> Bytes {
    let period: Vec<u8> = (0..251).map(|byte| byte ^ seed).collect();
    Bytes::from(period.repeat(len.div_ceil(period.len()))).slice(..len)
}

/// Truncates or zero-extends `data`. `Vec::resize` writes single bytes in unoptimised builds, which is too slow for large chunks.
pub(crate) fn resize(data: &mut Vec<u8>, len: usize) {
    data.truncate(len);
    data.extend_from_slice(&vec![0; len - data.len()]);
}
