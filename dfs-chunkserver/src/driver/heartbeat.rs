//! The connection to the master: connects, registers, then sends reports and one heartbeat per second.
//!
//! The inventory is sent in small parts beside the heartbeats, so its size never costs the lease. Any failure restarts the
//! sequence.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use dfs_daemon::notify;
use dfs_proto::conn::{CallError, Conn, DialError, Hello, Keyring, LeaderDial, Masters, PeerAddr, Role};
use dfs_proto::control::{
    COMMAND_BATCH, DiskReport, GracefulStop, Heartbeat, Inventory, LearnerReady, PACED_INVENTORY_PART,
    Register, Registered, ServerLoad,
};
use dfs_proto::ids::{ChunkId, ClusterId, DiskId, Generation};
use dfs_proto::status::Status;
use dfs_proto::units::Micros;
use tokio::sync::{mpsc, watch};

use crate::clock;
use crate::config::Config;
use crate::core::io::Input;
use crate::driver::load::{At, Environment};
use crate::driver::requests::FromMaster;
use crate::driver::server::{Report, Server};
use crate::driver::startup::{Ids, base_registration, disk_report};
use crate::log_mirror::MirrorStatus;

const CONNECT_LIMIT: Duration = Duration::from_secs(5);
/// The deadline for one attempt of a control request.
const CALL_LIMIT: Duration = Duration::from_secs(5);
/// The deadline of a heartbeat. A later reply would extend the lease less than the next heartbeat's.
const BEAT_LIMIT: Duration = Duration::from_secs(2);
/// The first and the longest pause between attempts to reach the master.
const RETRY_MIN: Duration = Duration::from_millis(50);
const RETRY_MAX: Duration = Duration::from_secs(1);
/// Heartbeats between periodic fetches of the server table.
const SERVERS_EVERY: u32 = 10;
/// The pause between the parts of a continued registration's inventory, which leaves the new leader time for clients.
const INVENTORY_PAUSE: Duration = Duration::from_millis(1);
/// The longest wait for the turn to send the inventory. Heartbeats detect a lost master meanwhile.
const TURN_LIMIT: Duration = Duration::from_hours(12);
/// Busiest chunks named in a heartbeat.
const HOT_MAX: usize = 64;

/// The connection to the master, and the state that is reported over it.
pub(crate) struct Link {
    pub(crate) server: Arc<Server>,
    pub(crate) config: Config,
    pub(crate) ids: Ids,
    pub(crate) cluster: ClusterId,
    pub(crate) masters: Masters,
    pub(crate) keyring: Keyring,
    /// Where this server listens.
    pub(crate) addr: PeerAddr,
    /// Turns true once it is leased and its inventory is complete.
    pub(crate) ready: watch::Sender<bool>,
    /// The current connection.
    pub(crate) conn: watch::Sender<Option<Conn>>,
    pub(crate) cores: u64,
    pub(crate) copy: MirrorStatus,
    /// The drains that the last heartbeat's reply has ordered or cancelled.
    pub(crate) drains: watch::Sender<Vec<(DiskId, bool)>>,
}

impl Link {
    /// Keeps the server connected and registered. Never returns.
    pub(crate) async fn run(self, mut reports: mpsc::Receiver<Report>) {
        let mut pause = RETRY_MIN;
        let mut logged = String::new();
        loop {
            let status = match self.connect().await {
                Ok(conn) => {
                    let error = self.serve(&conn, &mut reports, &mut pause).await;
                    if self.conn.send_replace(None).is_some() {
                        logged.clear();
                    }
                    self.server.input(Input::MasterLost);
                    conn.close();
                    format!("disconnected from the master: {error}; reconnecting")
                }
                Err(error) => format!("no connection to the master: {error}; retrying"),
            };
            // A refusal repeats until an operator acts, so each reason is logged once.
            if status == logged {
                log::debug!("{status}");
            } else {
                log::warn!("{status}");
                notify::status(&status);
                logged = status;
            }
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(RETRY_MAX);
        }
    }

    async fn connect(&self) -> Result<Conn, DialError> {
        let handler = Arc::new(FromMaster(Arc::clone(&self.server)));
        let dial =
            LeaderDial { hello: self.hello(), handler, limit: CONNECT_LIMIT, near: true, follow: true };
        Ok(self.masters.connect(&dial).await?.0)
    }

    fn hello(&self) -> Hello {
        let mut hello = Hello::new(Role::ChunkServer, self.config.name.clone(), Some(self.cluster));
        hello.server = self.server.with_core(|core| core.server_num());
        hello.boot = Some(self.ids.boot);
        hello.with_keyring(&self.keyring)
    }

    /// Registers and sends heartbeats until the connection fails.
    async fn serve(
        &self,
        conn: &Conn,
        reports: &mut mpsc::Receiver<Report>,
        pause: &mut Duration,
    ) -> CallError {
        loop {
            let registered = match self.register(conn).await {
                Ok(registered) => registered,
                Err(error) => return error,
            };
            *pause = RETRY_MIN;
            self.conn.send_replace(Some(conn.clone()));
            if let Err(error) = self.beat_until_refused(conn, &registered, reports).await {
                return error;
            }
            log::info!("registering again at the master's request");
            tokio::time::sleep(RETRY_MIN).await;
        }
    }

    async fn register(&self, conn: &Conn) -> Result<Registered, CallError> {
        self.server.input(Input::MasterLost);
        self.copy.await_order();
        self.server.reregister.store(false, Ordering::Relaxed);
        let (generation, term, index) = self.server.with_core(|core| core.high_water());
        let register = Register {
            cluster: Some(self.cluster),
            generation,
            hb_ctr: self.server.disks().iter().map(|disk| disk.store.hb_ctr()).max().unwrap_or(0),
            disks: self.disk_reports(),
            max_term: term,
            max_meta_index: index,
            max_chunk: self.server.with_core(|core| core.newest_chunk()),
            stopped_cleanly: self.server.disks().iter().all(|disk| disk.store.was_clean()),
            revocations: self.keyring.trust().revocations.clone(),
            ..base_registration(&self.config, self.ids, &self.addr)
        };
        let registered = conn.call(&register, CALL_LIMIT).await?.body;
        log::info!("registered as {} in term {}", registered.num, registered.term);
        notify::status(&format!("serving at {} as {}", self.addr, registered.num));
        self.server.input(Input::Registered(registered.clone()));
        self.server.peers().set_hello(self.hello());
        self.fetch_servers(conn).await?;
        Ok(registered)
    }

    /// Sends one part of the inventory. Returns where the next one begins.
    async fn send_inventory_part(&self, conn: &Conn, upto: ChunkId) -> Result<Option<ChunkId>, CallError> {
        let (replicas, next) = self.server.with_core(|core| core.inventory_part(upto, PACED_INVENTORY_PART));
        let part = Inventory { boot: self.ids.boot, replicas, last: next.is_none(), turn: false };
        conn.call(&part, CALL_LIMIT).await?;
        Ok(next)
    }

    /// Sends the inventory from `next` on. One part is in flight at a time, so the master's replies set the pace.
    async fn send_inventory(
        &self,
        conn: &Conn,
        mut next: Option<ChunkId>,
        paced: bool,
    ) -> Result<(), CallError> {
        if next.is_some() {
            conn.call(&Inventory::turn(self.ids.boot), TURN_LIMIT).await?;
        }
        while let Some(upto) = next {
            if paced {
                tokio::time::sleep(INVENTORY_PAUSE).await;
            }
            next = self.send_inventory_part(conn, upto).await?;
        }
        Ok(())
    }

    /// Sends heartbeats, reports and the inventory. Returns `Ok` when the master requests a new registration.
    async fn beat_until_refused(
        &self,
        conn: &Conn,
        registered: &Registered,
        reports: &mut mpsc::Receiver<Report>,
    ) -> Result<(), CallError> {
        let mut next = Some(ChunkId(u64::MAX));
        if !registered.continued {
            // The newest chunks can put the master on hold (I20), which must happen before this server has a lease.
            next = self.send_inventory_part(conn, ChunkId(u64::MAX)).await?;
        }
        let mut is_listed = next.is_none();
        let mut inventory = std::pin::pin!(self.send_inventory(conn, next, registered.continued));
        let mut ticks = tokio::time::interval(Duration::from_millis(registered.heartbeat_ms.max(10)));
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut beats = 0u32;
        loop {
            if is_listed
                && !*self.ready.borrow()
                && self.server.with_core(|core| core.has_lease(clock::now()))
            {
                self.ready.send_replace(true);
            }
            tokio::select! {
                () = conn.wait_closed() => return Err(CallError::Closed),
                _ = ticks.tick() => {
                    let has_more_events = self.beat(conn, registered.generation).await?;
                    if has_more_events {
                        ticks.reset_immediately();
                    }
                    if self.server.reregister.load(Ordering::Relaxed) {
                        return Ok(());
                    }
                    beats = beats.wrapping_add(1);
                    if beats.is_multiple_of(SERVERS_EVERY) {
                        self.fetch_servers(conn).await?;
                    }
                }
                sent = &mut inventory, if !is_listed => {
                    sent?;
                    is_listed = true;
                }
                report = reports.recv() => match report {
                    Some(report) => self.send_report(conn, report),
                    None => return Err(CallError::Closed),
                },
                () = self.server.peers().stale.notified() => self.fetch_servers(conn).await?,
            }
        }
    }

    /// Sends a heartbeat. Returns whether the reply was full of events and did not renew the lease, so that the next
    /// heartbeat must follow at once.
    async fn beat(&self, conn: &Conn, generation: Generation) -> Result<bool, CallError> {
        self.server.check_disk_health();
        let t_send = clock::now();
        let load = self.load(t_send);
        let disks = self.disk_reports();
        let (hot, hot_detail) = self.server.with_core(|core| core.hottest(t_send, HOT_MAX));
        let heartbeat = self.server.with_core(|core| Heartbeat {
            boot: self.ids.boot,
            t_send,
            applied: core.applied_events(),
            load,
            disks,
            hot,
            hot_detail,
            lost: core.lost(t_send),
            key: core.newest_key(),
            scrub: core.scrub_report(t_send),
            copy: self.copy.report(t_send),
        });
        match conn.call(&heartbeat, BEAT_LIMIT).await {
            Ok(mut reply) => {
                self.copy.obey(&mut reply.body, generation);
                self.drains.send_replace(std::mem::take(&mut reply.body.disks.drains));
                let is_full = reply.body.events.len() >= COMMAND_BATCH;
                self.server.input(Input::Heartbeat(reply.body));
                // A stopping server applies no events, and would receive the same ones again.
                let has_advanced = self.server.with_core(|core| core.applied_events()) > heartbeat.applied;
                Ok(is_full && has_advanced)
            }
            // The master is slow or busy. The lease is still running, and the next heartbeat may succeed.
            Err(CallError::Deadline | CallError::Status(Status::Overloaded, _)) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Returns the load since the previous heartbeat.
    fn load(&self, now: Micros) -> ServerLoad {
        let worst_disk_us = self.server.disks().iter().map(|disk| disk.take_waited(now)).max().unwrap_or(0);
        self.server.load.sample(At::measure(now), Environment { cores: self.cores, worst_disk_us })
    }

    fn disk_reports(&self) -> Vec<DiskReport> {
        // Held so that a disk that opens or closes is in exactly one of the two lists.
        let closed = self.server.closed.lock();
        let disks = self.server.disks();
        let open: Vec<_> =
            self.server.with_core(|core| disks.iter().map(|disk| disk_report(disk, core)).collect());
        open.into_iter().chain(closed.iter().cloned()).collect()
    }

    async fn fetch_servers(&self, conn: &Conn) -> Result<(), CallError> {
        let peers = self.server.peers();
        peers.set_servers(&conn.call(&peers.request(), CALL_LIMIT).await?.body);
        Ok(())
    }

    /// Sends a report in the background, so that heartbeats continue.
    fn send_report(&self, conn: &Conn, report: Report) {
        let (conn, server) = (conn.clone(), Arc::clone(&self.server));
        tokio::spawn(async move {
            match report {
                Report::Trouble(report) => {
                    if let Err(error) = conn.call(&report, CALL_LIMIT).await {
                        log::debug!("cannot send a failure report: {error}");
                    }
                }
                // A queued report may concern an abandoned backfill, and the learner may be in a new one by now.
                Report::Learner(report)
                    if report.ready && !server.with_core(|core| core.is_report_valid(&report)) => {}
                Report::Learner(report) => {
                    deliver_learner_reply(&server, report, conn.call(&report, CALL_LIMIT).await.map(drop))
                }
            }
        });
    }
}

/// Passes the master's reply about a learner to the core. Without a reply, the core repeats the report.
fn deliver_learner_reply(server: &Arc<Server>, report: LearnerReady, result: Result<(), CallError>) {
    let status = match result {
        Ok(()) => Status::Ok,
        Err(CallError::Status(status, detail)) => {
            log::info!(
                "chunk {}: the master did not accept the new replica on {}: {}",
                report.chunk,
                report.learner.server,
                status.describe(&detail)
            );
            status
        }
        Err(error) => return log::debug!("cannot send a backfill report: {error}"),
    };
    server.input(Input::LearnerReportReply { report, status });
}

/// Releases the lease.
pub(crate) async fn say_goodbye(conn: Option<Conn>, ids: Ids, limit: Duration) {
    let Some(conn) = conn else { return };
    if let Err(error) = conn.call(&GracefulStop { boot: ids.boot }, limit).await {
        log::warn!("cannot notify the master of the shutdown: {error}");
    }
}
