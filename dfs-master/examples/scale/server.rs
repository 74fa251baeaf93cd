//! A simulated chunk server's side of the control protocol. It sends what a real one sends, at the same intervals.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use anyhow::ensure;
use dfs_master::core::state::servers::ServerInfo;
use dfs_proto::conn::{CallError, Conn, Handler, Hello, Masters, Responder};
use dfs_proto::control::{
    AddLearner, Applied, Apply, COMMAND_BATCH, Close, CopyReport, Delete, Deleted, DiskReport, Fence,
    Heartbeat, Inventory, LearnerReady, MirrorOrder, PACED_INVENTORY_PART, Reconcile, Reconciled, Register,
    Registered, ReportReplicas, ReportedReplicas, ScrubReport, ServerLoad, Withdraw, Withdrawn,
    mirror_list_digest,
};
use dfs_proto::frame::{Frame, Outgoing};
use dfs_proto::ids::{ChunkId, DiskId, Generation, LogIndex, ServerNum, Term};
use dfs_proto::meta::{Done, GetServers};
use dfs_proto::request::{Op, Request};
use dfs_proto::status::Status;
use dfs_proto::units::Micros;
use tokio::time::{MissedTickBehavior, sleep};

use crate::fleet::Fleet;
use crate::link::{self, LIMIT, RETRY_MIN};
use crate::seed::{self, DIGEST};

const DISKS: u64 = 4;
const BACKFILL: Duration = Duration::from_millis(100);

#[derive(Debug)]
pub(crate) struct Server {
    fleet: Arc<Fleet>,
    index: u64,
    num: ServerNum,
    info: ServerInfo,
}

/// What a server remembers across registrations.
#[derive(Default)]
struct Known {
    servers: GetServers,
    copy: CopyReport,
}

/// Runs server `index` in its start number `start`, until the task is aborted.
pub(crate) async fn run(fleet: Arc<Fleet>, (index, start): (u64, u64), masters: Masters, hello: Hello) {
    let info = fleet.layout.server_info(index, start);
    let (server, mut known) =
        (Arc::new(Server { fleet, index, num: seed::number_of(index), info }), Known::default());
    loop {
        server.fleet.at(server.num).is_listed = false;
        let link = link::connect(&masters, &hello, server.clone()).await;
        _ = server.serve(&link.0, &mut known).await;
        drop(link);
        sleep(RETRY_MIN).await;
    }
}

impl Server {
    fn disks(&self) -> Vec<DiskReport> {
        let replicas = self.fleet.at(self.num).count().div_ceil(DISKS);
        let disk = |at| DiskReport {
            disk: DiskId(self.info.id.0 + u128::from(at)),
            path: format!("/srv/dfs/disk{at}"),
            total_bytes: 1 << 44,
            free_bytes: 1 << 43,
            replicas,
            failed: None,
            errors: 0,
            stalled: false,
            device: Some(at),
            ..DiskReport::default()
        };
        (0..DISKS).map(disk).collect()
    }

    async fn serve(&self, conn: &Conn, known: &mut Known) -> anyhow::Result<()> {
        let ServerInfo { id, boot, os_boot, hb_ctr, name, tcp, unix, labels, version } = self.info.clone();
        let register = Register {
            cluster: None,
            generation: Generation(1),
            server: id,
            boot,
            os_boot,
            hb_ctr,
            name,
            version,
            tcp,
            unix,
            labels,
            disks: self.disks(),
            max_term: Term(0),
            max_meta_index: LogIndex(0),
            max_chunk: None,
            stopped_cleanly: false,
            revocations: Default::default(),
            previous: Default::default(),
        };
        self.fleet.at(self.num).applied = 0;
        let registered = conn.call(&register, LIMIT).await?.body;
        known.servers.known = conn.call(&known.servers, LIMIT).await?.body.digest;
        let mut chunks = self.fleet.at(self.num).chunks();
        let is_listed = !registered.continued && self.list_part(conn, &mut chunks).await?;
        let inventory = async {
            if !is_listed {
                conn.call(&Inventory::turn(boot), Duration::from_hours(12)).await?;
                while !self.list_part(conn, &mut chunks).await? {
                    if registered.continued {
                        sleep(Duration::from_millis(1)).await;
                    }
                }
            }
            conn.wait_closed().await;
            Ok(())
        };
        tokio::select! {
            ended = inventory => ended,
            ended = self.beat(conn, &registered, known) => ended,
        }
    }

    /// Sends one part of the inventory. Returns whether it was the last.
    async fn list_part(
        &self,
        conn: &Conn,
        chunks: &mut impl Iterator<Item = ChunkId>,
    ) -> anyhow::Result<bool> {
        let replicas: Vec<_> = {
            let held = self.fleet.at(self.num);
            chunks.filter_map(|chunk| held.get(chunk)).take(PACED_INVENTORY_PART).collect()
        };
        let last = replicas.len() < PACED_INVENTORY_PART;
        self.fleet.listed.fetch_add(replicas.len() as u64, Relaxed);
        conn.call(&Inventory { boot: self.info.boot, replicas, last, turn: false }, LIMIT).await?;
        self.fleet.at(self.num).is_listed = last;
        Ok(last)
    }

    async fn beat(&self, conn: &Conn, registered: &Registered, known: &mut Known) -> anyhow::Result<()> {
        let mut ticks = tokio::time::interval(Duration::from_millis(registered.heartbeat_ms));
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut key = registered.key.id;
        for count in 1_u64.. {
            ticks.tick().await;
            let ((hot, hot_detail, is_busy), disks) = (self.fleet.heat(self.index), self.disks());
            // One server is always busy, as in any large cluster.
            let utilisation_permille = if is_busy || self.index == 1 { 900 } else { 0 };
            let load = ServerLoad {
                utilisation_permille,
                capacity_bytes_per_s: 1_250_000_000,
                ..ServerLoad::default()
            };
            let heartbeat = Heartbeat {
                boot: self.info.boot,
                t_send: Micros(count),
                applied: self.fleet.at(self.num).applied,
                load,
                disks,
                hot,
                hot_detail,
                lost: Vec::new(),
                key,
                scrub: ScrubReport::default(),
                copy: known.copy.clone(),
            };
            let reply = match conn.call(&heartbeat, Duration::from_secs(2)).await {
                Err(CallError::Deadline | CallError::Status(Status::Overloaded, _)) => continue,
                reply => reply?.body,
            };
            ensure!(reply.granted, "the master wants a new registration");
            key = reply.key.map_or(key, |key| key.id);
            // A chosen server claims a current log mirror, and copies nothing.
            known.copy.whole_ms = (reply.mirror == MirrorOrder::Update).then_some(0);
            known.copy.generation = registered.generation;
            known.copy.listed = reply.mirror_list.as_deref().map(mirror_list_digest).or(known.copy.listed);
            if reply.events.len() >= COMMAND_BATCH {
                ticks.reset_immediately();
            }
            self.fleet.at(self.num).apply(reply.events);
            if count.is_multiple_of(10) {
                known.servers.known = conn.call(&known.servers, LIMIT).await?.body.digest;
            }
        }
        Ok(())
    }

    fn backfill(&self, conn: &Conn, request: AddLearner) -> Done {
        let (fleet, primary, conn) = (Arc::clone(&self.fleet), self.num, conn.clone());
        let AddLearner { chunk, version, learner, .. } = request;
        tokio::spawn(async move {
            sleep(BACKFILL).await;
            fleet.copy(chunk, primary, learner.server);
            // The promotion of another learner of the chunk outdates a report.
            for _ in 0..16 {
                let Some(config) = fleet.at(primary).get(chunk).map(|replica| replica.config) else { return };
                if conn
                    .call(&LearnerReady { chunk, version, config, learner, ready: true }, LIMIT)
                    .await
                    .is_ok()
                {
                    return;
                }
                sleep(BACKFILL).await;
            }
        });
        Done {}
    }
}

fn answer<R: Request>(frame: &Frame, serve: impl FnOnce(R) -> R::Reply) -> Outgoing {
    Outgoing::reply(&frame.header, &serve(frame.decode().expect("the master's own message")))
}

impl Handler for Server {
    fn handle(&self, conn: &Conn, frame: Frame, reply: Responder) {
        let mut held = self.fleet.at(self.num);
        reply.send(match frame.header.op {
            Op::Apply => answer(&frame, |it: Apply| Applied { applied: held.apply(it.events) }),
            Op::Fence => answer(&frame, |it: Fence| held.fence(&it)),
            Op::Close => answer(&frame, |it: Close| held.finalize(&it)),
            Op::Reconcile => answer(&frame, |_: Reconcile| Reconciled { digest: DIGEST, torn_resolved: 0 }),
            Op::AddLearner => answer(&frame, |it| self.backfill(conn, it)),
            Op::Withdraw => {
                answer(&frame, |it: Withdraw| Withdrawn { results: vec![Status::Ok; it.chunks.len()] })
            }
            Op::ReportReplicas => answer(&frame, |it: ReportReplicas| ReportedReplicas {
                replicas: it.chunks.iter().filter_map(|chunk| held.get(*chunk)).collect(),
            }),
            Op::Delete => answer(&frame, |it: Delete| {
                it.chunks.iter().for_each(|order| held.set(order.chunk, None));
                Deleted { results: vec![Status::Ok; it.chunks.len()] }
            }),
            _ => Outgoing::error(&frame.header, Status::UnknownOp, "this server is simulated"),
        });
    }
}
