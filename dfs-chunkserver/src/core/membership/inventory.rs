//! Lists and examines replicas, for registration and for the master's consistency checks.
//!
//! These requests need no lease, because they return no file data.

use std::collections::BTreeMap;

use dfs_proto::control::{
    Examine, Examined, HOLDINGS_MAX, HeldReplica, HeldState, Holdings, Look, ReplicaClass, ReplicaInfo,
    ReportReplicas, ReportedReplicas, runs_of,
};
use dfs_proto::ids::{ChunkId, Seq};
use dfs_proto::status::Status;
use dfs_proto::units::Micros;

use crate::core::Core;
use crate::core::io::{CallToken, DiskDone, DiskFault, DiskIx, DiskOp, FileCheck, Reply};
use crate::core::replica::{MemberState, Replica};
use crate::core::work::DiskWork;
use crate::core::work::jobs::JobId;

/// The delay before rechecking a file that a `Look` request found missing or outdated. An earlier repair would hide it from `dfs fsck`,
/// which reports a problem only after finding it three times.
const AFTER_LOOK_MS: u64 = 30_000;

/// A `Look` request, which lists this server's replicas, while the disks check that their files exist.
#[derive(Debug)]
pub(super) struct HoldingsJob {
    call: CallToken,
    held: Holdings,
    /// Disks whose results are outstanding.
    waits: usize,
}

impl Core {
    /// Lists all usable replicas.
    #[cfg(test)]
    pub(crate) fn inventory(&self) -> Vec<ReplicaInfo> {
        self.replicas.ascending(ChunkId(0)).filter_map(|replica| self.listed(&replica)).collect()
    }

    /// Returns the highest chunk that the inventory would list.
    #[must_use]
    pub fn newest_chunk(&self) -> Option<ChunkId> {
        let mut replicas = self.replicas.descending(ChunkId(u64::MAX));
        replicas.find_map(|replica| self.listed(&replica)).map(|info| info.chunk)
    }

    /// Lists the usable ones among the `most` replicas from `upto` downwards. Returns them and the `upto` of the next
    /// part. Replicas that the master has confirmed since the registration are omitted.
    ///
    /// The newest chunks come first, because they reveal a master whose log was rolled back.
    #[must_use]
    pub fn inventory_part(&self, upto: ChunkId, most: usize) -> (Vec<ReplicaInfo>, Option<ChunkId>) {
        let mut rest = self.replicas.descending(upto);
        let unconfirmed = rest.by_ref().take(most).filter(|replica| replica.state != MemberState::Active);
        let part = unconfirmed.filter_map(|replica| self.listed(&replica)).collect();
        (part, rest.next().map(|replica| replica.chunk))
    }

    pub(crate) fn report_replicas(&mut self, call: CallToken, body: &ReportReplicas) -> Result<(), Status> {
        self.node.obey(body.term)?;
        // A registration that has yet to be processed would void the confirmations.
        if !self.node.lease().is_registered_at(body.term) {
            return Err(Status::NotServing);
        }
        let replicas =
            body.chunks.iter().filter_map(|chunk| self.listed(&*self.replicas.get(chunk)?)).collect();
        self.work.reply(call, Reply::Reported(ReportedReplicas { replicas }));
        Ok(())
    }

    fn listed(&self, replica: &Replica) -> Option<ReplicaInfo> {
        (replica.has_file && replica.state != MemberState::Failed).then(|| ReplicaInfo {
            chunk: replica.chunk,
            version: replica.version,
            config: replica.config,
            open_num: replica.open_num,
            disk: self.disks.id(replica.disk),
            learner: replica.learner,
            fenced: replica.state == MemberState::Fenced,
            closed: replica.digest,
            ino: replica.ino,
            index: replica.index,
        })
    }

    pub(crate) fn list_holdings(&mut self, call: CallToken, body: &Look) -> Result<(), Status> {
        self.node.obey(body.term)?;
        let mut list = self.replicas.ascending(body.from);
        let part: Vec<_> = list.by_ref().take(HOLDINGS_MAX).collect();
        let next = list.next().map(|replica| replica.chunk);
        let mut on_disk: BTreeMap<DiskIx, Vec<ChunkId>> = BTreeMap::new();
        for replica in part.iter().filter(|replica| state(replica) == HeldState::Present) {
            on_disk.entry(replica.disk).or_default().push(replica.chunk);
        }
        let held = Holdings { replicas: part.into_iter().map(|replica| held(&replica)).collect(), next };
        drop(list);
        let job = self.membership.holdings_jobs.add(HoldingsJob { call, held, waits: on_disk.len() });
        for (disk, chunks) in on_disk {
            let work = DiskWork::CheckFiles { job, disk, chunks: chunks.clone() };
            self.work.disk(disk, work, DiskOp::CheckFiles { chunks });
        }
        self.complete_holdings(job);
        Ok(())
    }

    pub(crate) fn files_checked(
        &mut self,
        now: Micros,
        id: JobId,
        (disk, chunks): (DiskIx, &[ChunkId]),
        done: &DiskDone,
    ) {
        let Some(job) = self.membership.holdings_jobs.get_mut(id) else { return };
        job.waits -= 1;
        let all_gone = vec![FileCheck::Gone; chunks.len()];
        let checks = if let DiskDone::FilesChecked(checks) = done { checks } else { &all_gone };
        if let Some(&unchecked) = chunks.get(checks.len()) {
            job.held.replicas.retain(|held| held.chunk < unchecked);
            job.held.next = Some(job.held.next.map_or(unchecked, |next| next.min(unchecked)));
        }
        let mut suspects = Vec::new();
        for (chunk, check) in chunks.iter().zip(checks) {
            // A replica that was deleted meanwhile is not missing, because the master knows of the deletion.
            let replica = self.replicas.get(chunk);
            let has_moved = replica.as_ref().is_some_and(|replica| replica.disk != disk);
            let check = if has_moved { FileCheck::Present } else { *check };
            suspects.extend((check != FileCheck::Present).then_some(*chunk));
            if let Ok(at) = job.held.replicas.binary_search_by_key(chunk, |held| held.chunk) {
                job.held.replicas[at].has_lost_write = check == FileCheck::LostWrite;
                job.held.replicas[at].state = match replica {
                    Some(replica) if check != FileCheck::Gone || !replica.has_file => state(&replica),
                    Some(_) | None => HeldState::Gone,
                };
            }
        }
        suspects.into_iter().for_each(|chunk| self.recheck(now.plus_ms(AFTER_LOOK_MS), chunk));
        self.complete_holdings(id);
    }

    fn complete_holdings(&mut self, id: JobId) {
        if let Some(job) = self.membership.holdings_jobs.remove_if(id, |job| job.waits == 0) {
            self.work.reply(job.call, Reply::Held(job.held));
        }
    }

    pub(crate) fn examine(&mut self, call: CallToken, body: &Examine) -> Result<(), Status> {
        self.node.obey(body.term)?;
        let chunk = body.chunk;
        match self.replicas.get(&chunk).as_deref() {
            Some(replica) if state(replica) == HeldState::Present => {
                let disk = replica.disk;
                self.work.disk(disk, DiskWork::Examine { call, chunk }, DiskOp::Examine { chunk });
            }
            replica => self.work.reply(call, Reply::Examined(examined(replica))),
        }
        Ok(())
    }

    pub(crate) fn examined_on_disk(&mut self, call: CallToken, chunk: ChunkId, done: DiskDone) {
        let mut report = examined(self.replicas.get(&chunk).as_deref());
        match done {
            DiskDone::Examined { synced, good, bad, digest, is_unchanged, fragment, .. } => {
                report.is_fragment = fragment.is_some();
                report.fragment = fragment.filter(|_| is_unchanged && bad.is_empty()).map(|of| (*of, digest));
                (report.synced, report.good_blocks, report.bad) = (synced, good, runs_of(&bad));
            }
            DiskDone::Failed(DiskFault::Missing) => {
                report.replica = report.replica.map(|held| HeldReplica { state: HeldState::Gone, ..held });
            }
            DiskDone::Failed(DiskFault::Io) => {
                report.replica = report.replica.map(|held| HeldReplica { state: HeldState::Failed, ..held });
            }
            DiskDone::Failed(fault) => return self.work.refuse(call, fault.status()),
            _ => return self.work.refuse(call, Status::Io),
        }
        self.work.reply(call, Reply::Examined(report));
    }
}

fn state(replica: &Replica) -> HeldState {
    match (replica.state, replica.has_file) {
        (MemberState::Failed, _) => HeldState::Failed,
        (_, true) => HeldState::Present,
        (_, false) => HeldState::Empty,
    }
}

fn held(replica: &Replica) -> HeldReplica {
    HeldReplica {
        chunk: replica.chunk,
        version: replica.version,
        config: replica.config,
        learner: replica.learner,
        ino: replica.ino,
        index: replica.index,
        state: state(replica),
        has_lost_write: false,
    }
}

fn examined(replica: Option<&Replica>) -> Examined {
    Examined {
        replica: replica.map(held),
        class: replica.map_or(ReplicaClass::Rebooted, Replica::class),
        applied: replica.map_or(Seq(0), |replica| replica.applied.highest()),
        synced: Seq(0),
        good_blocks: 0,
        bad: Vec::new(),
        fragment: None,
        is_fragment: false,
        epoch: replica.map(|replica| (replica.open_num, replica.digest)),
    }
}
