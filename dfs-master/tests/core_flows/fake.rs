//! A fake chunk server that executes the master's calls in memory.

mod contents;

use std::collections::BTreeMap;

use bytes::Bytes;
use dfs_master::core::ConnId;
use dfs_proto::checksum::digest_of;
use dfs_proto::chunk::Member;
use dfs_proto::contents::BlockSet;
use dfs_proto::control::{
    AddLearner, Applied, Apply, BuildChunk, Built, ChunkHeat, CloneChunk, Close, CloseAnswer, CloseChunk,
    Closed, CopyReport, Delete, Deleted, DiskReport, Examine, Examined, Fence, FenceAnswer, Fenced,
    HeldReplica, HeldState, Holdings, Look, Reconcile, Reconciled, Register, ReplicaClass, ReplicaInfo,
    ReplicaState, ReportReplicas, ReportedReplicas, ScrubReport, ServerEvent, ServerLoad, Settle, StartScrub,
    Withdraw, WithdrawChunk, Withdrawn, Zero,
};
use dfs_proto::ids::{
    BootId, ChunkId, ChunkVersion, ConfigNum, DiskId, Generation, Ino, LogIndex, OpenNum, OsBootId, Seq,
    ServerId, ServerNum, SizeEpoch, Term,
};
use dfs_proto::key::IssuedKey;
use dfs_proto::meta::Done;
use dfs_proto::note::NotedGoals;
use dfs_proto::request::Op;
use dfs_proto::status::Status;
use dfs_proto::units::ChunkIndex;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// One byte for each block of a replica, with which that block is filled.
pub(crate) type Blocks = [u8; 3];

#[derive(Clone, Debug)]
pub(crate) struct Replica {
    pub(crate) version: ChunkVersion,
    pub(crate) config: ConfigNum,
    /// Confirmed as a member for this incarnation.
    pub(crate) active: bool,
    /// It was being backfilled, and no configuration has included it since.
    pub(crate) learner: bool,
    /// Its disk returns errors for it.
    pub(crate) failed: bool,
    pub(crate) class: ReplicaClass,
    pub(crate) applied: Seq,
    pub(crate) synced: Seq,
    pub(crate) bad_blocks: u32,
    /// The mode of each reconciliation so far.
    pub(crate) reconciled: Vec<Settle>,
    pub(crate) digest: u128,
    /// Independent of the digest, like blocks that end in their own CRC.
    pub(crate) blocks: Blocks,
    pub(crate) disputed: BlockSet,
    pub(crate) open_num: OpenNum,
    /// It is finalized: it refuses writes of this write epoch, and its header has its digest.
    pub(crate) closed: bool,
    pub(crate) zeroed: Option<(u32, SizeEpoch)>,
    pub(crate) members: Vec<Member>,
}

#[derive(Debug)]
pub(crate) struct FakeServer {
    pub(crate) num: ServerNum,
    pub(crate) id: ServerId,
    pub(crate) name: String,
    pub(crate) tcp: String,
    pub(crate) boot: BootId,
    pub(crate) stopped_cleanly: bool,
    pub(crate) conn: ConnId,
    pub(crate) alive: bool,
    /// The process runs, but no message gets through.
    pub(crate) cut_off: bool,
    /// Reports that its disk is unresponsive.
    pub(crate) stalled: bool,
    /// The time until which it may serve.
    pub(crate) lease_until_ms: u64,
    pub(crate) applied: u64,
    pub(crate) replicas: BTreeMap<ChunkId, Replica>,
    pub(crate) fences: BTreeMap<ChunkId, ChunkVersion>,
    /// Its versions of conflicts.
    pub(crate) saved: BTreeMap<(ChunkId, ChunkVersion), Blocks>,
    /// Selects the steps of a comparison that fail.
    pub(crate) refuses: fn(&dfs_proto::control::BlocksAction) -> bool,
    /// The number of replicas that it has hashed.
    pub(crate) hashed: usize,
    pub(crate) ended_sessions: u32,
    pub(crate) deleted: Vec<ChunkId>,
    pub(crate) backfill_requests: Vec<AddLearner>,
    /// The number of FENCE calls that will still time out.
    pub(crate) fence_timeouts: u32,
    /// Its disk hangs: it fences chunks in memory, but cannot report their state.
    pub(crate) hangs: bool,
    /// Every WITHDRAW times out.
    pub(crate) ignores_withdraw: bool,
    /// It never replies to a request to clone a chunk.
    pub(crate) clone_hangs: bool,
    /// The error of every request to clone a chunk.
    pub(crate) clone_error: Option<Status>,
    /// The error of every build.
    pub(crate) build_error: Option<Status>,
    /// Every stripe that it checks is corrupt.
    pub(crate) checks_fail: bool,
    /// The error of every ZERO.
    pub(crate) zero_error: Option<Status>,
    /// The error of every CLOSE.
    pub(crate) close_error: Option<Status>,
    /// Backfills to this server start, but fail.
    pub(crate) backfills_fail: bool,
    /// The number of CLOSE calls received.
    pub(crate) closes: u32,
    /// The goals in the replicas' back-references.
    pub(crate) header_goals: BTreeMap<ChunkId, NotedGoals>,
    pub(crate) starts: u64,
    pub(crate) reboots: u128,
    pub(crate) keys: Vec<IssuedKey>,
    pub(crate) scrub: ScrubReport,
    /// The extent that it reports for each finalized replica.
    pub(crate) extent: Option<u32>,
    pub(crate) copy: CopyReport,
    /// The number of scrub requests received.
    pub(crate) scrub_requests: u32,
    pub(crate) max_meta_index: LogIndex,
    pub(crate) max_term: Term,
    /// The generation from its last registration.
    pub(crate) generation: Generation,
    /// Its disk refuses writes.
    pub(crate) read_only: bool,
    /// It was started without one of its disks.
    pub(crate) lacks_a_disk: bool,
    pub(crate) total_bytes: u64,
    /// The space that each replica takes. If it is set, the free space follows the replicas.
    pub(crate) replica_bytes: Option<u64>,
    /// Defaults to half of `total_bytes`.
    pub(crate) free_bytes: Option<u64>,
    pub(crate) latency_us: u64,
    /// The disks after its first.
    pub(crate) more_disks: Vec<DiskReport>,
    pub(crate) labels: Vec<(String, String)>,
    /// The load that its heartbeats report.
    pub(crate) load: ServerLoad,
    pub(crate) hot: Vec<ChunkHeat>,
    pub(crate) hot_detail: Vec<dfs_proto::control::HeatDetail>,
}

fn decode<T: DeserializeOwned>(body: &[u8]) -> T {
    rmp_serde::from_slice(body).unwrap()
}

pub(crate) fn encode<T: Serialize>(message: &T) -> Bytes {
    Bytes::from(rmp_serde::to_vec_named(message).unwrap())
}

impl FakeServer {
    pub(crate) fn new(id: u128, conn: ConnId) -> FakeServer {
        FakeServer {
            num: ServerNum(0),
            id: ServerId(id),
            name: format!("server{id}"),
            tcp: format!("10.0.0.{id}:7000"),
            boot: BootId(u64::try_from(id).unwrap() * 1000),
            conn,
            alive: true,
            cut_off: false,
            stalled: false,
            lease_until_ms: 0,
            applied: 0,
            replicas: BTreeMap::new(),
            fences: BTreeMap::new(),
            saved: BTreeMap::new(),
            refuses: |_| false,
            hashed: 0,
            ended_sessions: 0,
            deleted: Vec::new(),
            backfill_requests: Vec::new(),
            fence_timeouts: 0,
            hangs: false,
            ignores_withdraw: false,
            clone_hangs: false,
            clone_error: None,
            build_error: None,
            checks_fail: false,
            zero_error: None,
            close_error: None,
            backfills_fail: false,
            closes: 0,
            header_goals: BTreeMap::new(),
            starts: 1,
            reboots: 0,
            keys: Vec::new(),
            scrub: ScrubReport::default(),
            extent: None,
            copy: CopyReport::default(),
            scrub_requests: 0,
            max_meta_index: LogIndex(0),
            max_term: Term(0),
            generation: Generation(1),
            read_only: false,
            lacks_a_disk: false,
            total_bytes: 1 << 40,
            replica_bytes: None,
            free_bytes: None,
            latency_us: 0,
            more_disks: Vec::new(),
            labels: Vec::new(),
            load: ServerLoad::default(),
            hot: Vec::new(),
            hot_detail: Vec::new(),
            stopped_cleanly: false,
        }
    }

    /// Restarts the process. With `reboot`, the machine restarts too.
    pub(crate) fn restart(&mut self, reboot: bool) {
        self.boot = BootId(self.boot.0 + 1);
        self.starts += 1;
        self.reboots += u128::from(reboot);
        self.applied = 0;
        self.lease_until_ms = 0;
        self.cut_off = false;
        for (chunk, replica) in &mut self.replicas {
            // A fence is stored as the replica's version.
            replica.version =
                self.fences.get(chunk).map_or(replica.version, |fence| replica.version.max(*fence));
            replica.active = false;
            replica.class = if reboot { ReplicaClass::Rebooted } else { ReplicaClass::Restarted };
        }
    }

    pub(crate) fn register(&self) -> Register {
        Register {
            cluster: None,
            generation: self.generation,
            server: self.id,
            boot: self.boot,
            os_boot: OsBootId(1 + self.reboots),
            hb_ctr: self.starts,
            name: self.name.clone(),
            version: env!("CARGO_PKG_VERSION").into(),
            tcp: self.tcp.clone(),
            unix: None,
            labels: self.labels.clone(),
            disks: self.disks(),
            max_term: self.max_term,
            max_meta_index: self.max_meta_index,
            max_chunk: self.replicas.keys().max().copied(),
            previous: Default::default(),
            stopped_cleanly: self.stopped_cleanly,
            revocations: Default::default(),
        }
    }

    /// Gives the server a disk for this many full chunks.
    pub(crate) fn hold_chunks(&mut self, chunks: u64, chunk_bytes: u64) {
        (self.total_bytes, self.replica_bytes) = (chunks * chunk_bytes, Some(chunk_bytes));
    }

    pub(crate) fn disks(&self) -> Vec<DiskReport> {
        let used = self.replica_bytes.map(|bytes| bytes * self.replicas.len() as u64);
        let free = used.map(|used| (self.total_bytes - self.total_bytes / 20).saturating_sub(used));
        let first = DiskReport {
            disk: DiskId(self.id.0),
            path: "/d".into(),
            total_bytes: self.total_bytes,
            free_bytes: self.free_bytes.or(free).unwrap_or(self.total_bytes / 2),
            replicas: self.replicas.len() as u64,
            failed: self.read_only.then(|| "a sync failed".to_owned()),
            stalled: self.stalled,
            latency_us: self.latency_us,
            state: Some(dfs_proto::control::DiskState::InService),
            ..DiskReport::default()
        };
        [vec![first], self.more_disks.clone()].concat()
    }

    pub(crate) fn inventory(&self) -> Vec<ReplicaInfo> {
        let info = |(chunk, replica): (&ChunkId, &Replica)| ReplicaInfo {
            chunk: *chunk,
            version: replica.version,
            config: replica.config,
            open_num: replica.open_num,
            disk: DiskId(self.id.0),
            closed: replica.closed.then_some(replica.digest),
            learner: false,
            fenced: self.fences.contains_key(chunk),
            ino: Ino(0),
            index: ChunkIndex(0),
        };
        self.replicas.iter().map(info).collect()
    }

    fn build(&mut self, request: BuildChunk) -> Result<Built, Status> {
        if let Some(status) = self.build_error {
            return Err(status);
        }
        let digest = request.digest.unwrap_or(7);
        match request.to {
            Some(to) => {
                self.write(to.config.chunk, to.config.version, to.config.config, 1, digest);
                self.replicas.entry(to.config.chunk).and_modify(|replica| replica.closed = true);
            }
            None if self.checks_fail => return Err(Status::Corrupt),
            None => {}
        }
        Ok(Built { digest })
    }

    /// Applies a client's write, which creates the replica.
    pub(crate) fn write(
        &mut self,
        chunk: ChunkId,
        version: ChunkVersion,
        config: ConfigNum,
        applied: u64,
        digest: u128,
    ) {
        self.replicas.insert(
            chunk,
            Replica {
                version,
                config,
                active: true,
                learner: false,
                failed: false,
                class: ReplicaClass::Intact,
                applied: Seq(applied),
                synced: Seq(0),
                bad_blocks: 0,
                reconciled: Vec::new(),
                digest,
                blocks: Blocks::default(),
                disputed: BlockSet::default(),
                open_num: OpenNum(1),
                closed: false,
                zeroed: None,
                members: Vec::new(),
            },
        );
    }

    /// Serves a call from the master.
    pub(crate) fn serve(&mut self, op: Op, body: &[u8]) -> Result<Bytes, Status> {
        Ok(match op {
            Op::Apply => {
                let apply: Apply = decode(body);
                for (number, event) in apply.events {
                    if number == self.applied + 1 {
                        self.take(number, event);
                    }
                }
                encode(&Applied { applied: self.applied })
            }
            Op::Fence => {
                if self.fence_timeouts > 0 {
                    self.fence_timeouts -= 1;
                    return Err(Status::Deadline);
                }
                let fence: Fence = decode(body);
                let answers =
                    fence.chunks.iter().map(|request| self.fence(request.chunk, request.version)).collect();
                encode(&Fenced { answers })
            }
            Op::Withdraw if self.ignores_withdraw => return Err(Status::Deadline),
            Op::Withdraw => encode(&self.withdraw(&decode(body))),
            Op::Reconcile => encode(&self.reconcile(&decode(body))?),
            Op::AddLearner => {
                let request: AddLearner = decode(body);
                self.replicas.get(&request.chunk).filter(|r| r.active).ok_or(Status::NoChunk)?;
                self.backfill_requests.push(request);
                encode(&Done {})
            }
            Op::Zero if let Some(status) = self.zero_error => return Err(status),
            Op::Close => self.close_error.map_or_else(|| Ok(self.close(&decode(body))), Err)?,
            Op::CloneChunk => self.clone_chunk(decode(body))?,
            Op::BuildChunk => encode(&self.build(decode(body))?),
            Op::Zero => {
                let zero: Zero = decode(body);
                let replica =
                    self.replicas.get_mut(&zero.chunk).filter(|r| r.active).ok_or(Status::NoChunk)?;
                replica.zeroed = Some((zero.offset, zero.size_epoch));
                encode(&Done {})
            }
            Op::StartScrub => {
                let StartScrub { .. } = decode(body);
                self.scrub_requests += 1;
                encode(&Done {})
            }
            Op::ReportReplicas => {
                let ReportReplicas { chunks, .. } = decode(body);
                let mut replicas = self.inventory();
                replicas.retain(|replica| chunks.contains(&replica.chunk));
                encode(&ReportedReplicas { replicas })
            }
            Op::HashReplicas => encode(&self.hash_replicas(&decode(body))),
            Op::ReplicaBlocks => encode(&self.replica_blocks(decode(body))?),
            Op::Look => encode(&self.list_replicas(decode::<Look>(body).from)),
            Op::Examine => {
                let examine: Examine = decode(body);
                encode(&self.examine(examine.chunk))
            }
            Op::Delete => {
                let delete: Delete = decode(body);
                encode(&Deleted { results: self.delete(&delete) })
            }
            other => panic!("the master called {other:?}"),
        })
    }

    fn reconcile(&mut self, request: &Reconcile) -> Result<Reconciled, Status> {
        let replica = self.replicas.get_mut(&request.chunk).ok_or(Status::NoChunk)?;
        replica.reconciled.push(request.settle);
        let settles = request.settle != Settle::Keep;
        let torn_resolved = if settles { std::mem::take(&mut replica.bad_blocks) } else { 0 };
        replica.digest += u128::from(settles);
        Ok(Reconciled { digest: replica.digest, torn_resolved })
    }

    fn close(&mut self, close: &Close) -> Bytes {
        self.closes += 1;
        let reply = |request: &CloseChunk| match self.replicas.get_mut(&request.chunk) {
            Some(replica) if replica.active && replica.version == request.version => {
                let writes = !replica.closed || replica.open_num != request.open_num || request.anew;
                if let Some(note) = request.note.as_ref().filter(|_| writes) {
                    self.header_goals.insert(request.chunk, note.goals);
                }
                (replica.open_num, replica.closed) = (request.open_num, true);
                CloseAnswer::Closed {
                    digest: replica.digest,
                    seq: replica.applied,
                    blocks: Some(self.replica_bytes.map_or(1, |bytes| u32::try_from(bytes / 4096).unwrap())),
                    extent: self.extent,
                }
            }
            Some(_) | None => CloseAnswer::Refused(Status::NoChunk),
        };
        encode(&Closed { answers: close.chunks.iter().map(reply).collect() })
    }

    fn clone_chunk(&mut self, request: CloneChunk) -> Result<Bytes, Status> {
        if let Some(why) = self.clone_error {
            return Err(why);
        }
        let CloneChunk { from, version, digest, to, .. } = request;
        let source = self.replicas.get(&from).filter(|r| r.active && r.version == version && r.closed);
        let source = source.filter(|r| r.digest == digest).ok_or(Status::Recovering)?;
        if source.failed {
            return Err(Status::DiskFailed);
        }
        if self.free_bytes.is_some_and(|free| free <= self.total_bytes / 100) {
            return Err(Status::NoSpace);
        }
        let (applied, synced) = (to.seq, to.seq);
        let own = Replica { version: to.version, config: to.config, applied, synced, ..source.clone() };
        let own = Replica { open_num: to.open_num, members: to.members, ..own };
        assert!(self.replicas.insert(to.chunk, own).is_none(), "{} is made once", to.chunk);
        Ok(encode(&Done {}))
    }

    fn delete(&mut self, delete: &Delete) -> Vec<Status> {
        let mut results = Vec::new();
        for order in &delete.chunks {
            assert!(order.tombstone <= delete.checkpoint, "D1: {order:?}");
            let keeps = self.replicas.get(&order.chunk).is_some_and(|replica| {
                let config = ConfigNum(replica.config.0 - u32::from(replica.learner));
                order.up_to.is_some_and(|up_to| (replica.version, config) > up_to)
            });
            results.push(if keeps { Status::WrongChunkVersion } else { Status::Ok });
            if !keeps && self.replicas.remove(&order.chunk).is_some() {
                self.deleted.push(order.chunk);
            }
        }
        results
    }

    fn examine(&self, chunk: ChunkId) -> Examined {
        let replica = self.replicas.get(&chunk);
        let bad = replica.map_or(0, |replica| replica.bad_blocks);
        Examined {
            fragment: None,
            epoch: None,
            is_fragment: false,
            replica: replica.map(|replica| held(chunk, replica)),
            class: replica.map_or(ReplicaClass::Rebooted, |replica| replica.class),
            applied: replica.map_or(Seq(0), |replica| replica.applied),
            synced: replica.map_or(Seq(0), |replica| replica.synced),
            good_blocks: 1,
            bad: if bad == 0 { Vec::new() } else { vec![(2, bad)] },
        }
    }

    /// Lists two replicas at a time, so that a listing has several parts.
    fn list_replicas(&self, from: ChunkId) -> Holdings {
        let mut list = self.replicas.range(from..);
        let replicas = list.by_ref().take(2).map(|(chunk, replica)| held(*chunk, replica)).collect();
        Holdings { replicas, next: list.next().map(|(chunk, _)| *chunk) }
    }

    pub(crate) fn take(&mut self, number: u64, event: ServerEvent) {
        self.applied = number;
        match event {
            ServerEvent::Active(config) => {
                if !config.members.contains(&Member { server: self.num, boot: self.boot }) {
                    return;
                }
                let replica = self.replicas.entry(config.chunk).or_insert_with(|| Replica {
                    version: config.version,
                    config: config.config,
                    active: true,
                    learner: false,
                    failed: false,
                    class: ReplicaClass::Intact,
                    applied: Seq(0),
                    synced: Seq(0),
                    bad_blocks: 0,
                    reconciled: Vec::new(),
                    // The replica has no file.
                    digest: digest_of(&[]).0,
                    blocks: Blocks::default(),
                    disputed: BlockSet::default(),
                    open_num: OpenNum(1),
                    closed: false,
                    zeroed: None,
                    members: Vec::new(),
                });
                if (replica.version, replica.config) > (config.version, config.config) {
                    return;
                }
                (replica.version, replica.config) = (config.version, config.config);
                (replica.active, replica.learner) = (true, false);
                replica.class = ReplicaClass::Intact;
                // A new write epoch has no digest, even if it refuses writes.
                replica.closed = config.closed && replica.open_num == config.open_num;
                replica.open_num = config.open_num;
                (replica.members, replica.disputed) = (config.members, config.disputed);
                self.fences.remove(&config.chunk);
            }
            ServerEvent::NotMember { chunk, .. } => {
                if let Some(replica) = self.replicas.get_mut(&chunk) {
                    replica.active = false;
                }
            }
            ServerEvent::SessionEnded { .. } => self.ended_sessions += 1,
            ServerEvent::SessionsEnded { sessions } => sessions.iter().for_each(|_| self.ended_sessions += 1),
        }
    }

    fn withdraw(&mut self, withdraw: &Withdraw) -> Withdrawn {
        let leave = |request: &WithdrawChunk| match self.replicas.get_mut(&request.chunk) {
            Some(replica) => {
                replica.active = false;
                Status::Ok
            }
            None => Status::NoChunk,
        };
        Withdrawn { results: withdraw.chunks.iter().map(leave).collect() }
    }

    fn fence(&mut self, chunk: ChunkId, version: ChunkVersion) -> FenceAnswer {
        self.fences.insert(chunk, version);
        let Some(replica) = self.replicas.get_mut(&chunk) else {
            return if self.lacks_a_disk {
                FenceAnswer::Refused(Status::NoChunk)
            } else {
                FenceAnswer::Missing
            };
        };
        replica.active = false;
        if self.hangs {
            return FenceAnswer::Refused(Status::Deadline);
        }
        if replica.failed {
            return FenceAnswer::Refused(Status::DiskFailed);
        }
        FenceAnswer::Holds(ReplicaState {
            class: replica.class,
            version: replica.version,
            applied: replica.applied,
            synced: replica.synced,
            good_blocks: 1,
            bad_blocks: replica.bad_blocks,
            digest: replica.digest,
            ops: Vec::new(),
            proof: replica.proof(),
        })
    }
}

/// Returns the details of chunks that get large reads at a steady rate.
pub(crate) fn steady_reads(hot: &[ChunkHeat]) -> Vec<dfs_proto::control::HeatDetail> {
    let detail = |heat: &ChunkHeat| dfs_proto::control::HeatDetail {
        requests_milli: heat.read_milli / 17,
        written: false,
        readers: 0,
        recent_milli: heat.read_milli,
    };
    hot.iter().map(detail).collect()
}

fn held(chunk: ChunkId, replica: &Replica) -> HeldReplica {
    HeldReplica {
        chunk,
        version: replica.version,
        config: replica.config,
        learner: false,
        ino: Ino(0),
        index: ChunkIndex(0),
        state: HeldState::Present,
        has_lost_write: false,
    }
}
