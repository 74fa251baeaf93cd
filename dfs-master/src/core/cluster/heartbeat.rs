//! Updates a chunk server's record when it registers, sends a heartbeat, disconnects or exits. Issues its
//! capability keys.

use std::mem::take;

use dfs_proto::control::{DiskOrders, DiskReport, Heartbeat, HeartbeatReply, MirrorGap, MirrorOrder};
use dfs_proto::ids::{BootId, KeyId, LogIndex, ServerNum};
use dfs_proto::key::{IssuedKey, KEY_TURN_BITS};
use dfs_proto::status::Status;

use super::{Cluster, liveness};
use crate::core::Core;
use crate::core::engine::reply::low_half;
use crate::core::engine::request::Caller;
use crate::core::io::{ConnId, Effect};

/// The result of a heartbeat.
pub(crate) struct Renewal {
    pub(crate) reply: HeartbeatReply,
    /// The record that must be durable before the reply is sent.
    pub(crate) index: LogIndex,
    /// The server was not up before this heartbeat.
    pub(crate) came_up: bool,
}

/// A chunk server process that registers.
#[derive(Clone, Debug)]
pub(crate) struct ServerProcess {
    pub(crate) boot: BootId,
    /// The log named another boot before this registration.
    pub(crate) boot_is_new: bool,
    /// Its disks were restored from an older image.
    pub(crate) is_restored: bool,
    /// See [`LiveServer::follows_clean_stop`](super::liveness::LiveServer::follows_clean_stop).
    pub(crate) follows_clean_stop: bool,
    /// See [`LiveServer::has_kept_files`](super::liveness::LiveServer::has_kept_files).
    pub(crate) has_kept_files: bool,
    pub(crate) disks: Vec<DiskReport>,
}

impl Cluster {
    /// Starts tracking a server that has just entered the registry. Returns false if it is tracked already.
    pub(crate) fn add_server(&mut self, server: ServerNum) -> bool {
        let is_new = self.servers.get(server).is_none();
        self.servers.expect(server);
        is_new
    }

    pub(crate) fn inventory_completed(&mut self, server: ServerNum) {
        if let Some(live) = self.servers.get_mut(server) {
            live.inventory = liveness::Inventory::Complete;
        }
        self.request_scan();
    }

    /// Records a graceful stop. Returns whether `boot` was the running process.
    pub(crate) fn server_stopped(&mut self, server: ServerNum, boot: BootId) -> bool {
        let Some(live) = self.servers.get_mut(server) else { return false };
        let was_running = live.boot == Some(boot) && !live.dead_boots.contains(&boot);
        live.mark_dead(boot);
        self.request_scan();
        was_running
    }
}

impl Core {
    /// Returns a server's newest key. Its id includes the term, so keys of different leaders never share one. The
    /// rotation counter wraps after half a year, when servers have dropped the old key and its capabilities have
    /// expired.
    pub(crate) fn key_of(&self, server: ServerNum) -> IssuedKey {
        let rotations = self.now.mono.ms_since(self.started) / self.config.key_life_ms.max(1);
        let number = (self.term().0 << KEY_TURN_BITS) + rotations % (1 << KEY_TURN_BITS);
        IssuedKey::derive(&self.config.secret, server, KeyId(low_half(number)))
    }

    /// Renews a server's lease, and takes its load, disk, scrub and log mirror reports out of the heartbeat.
    /// With `must_register`, it refuses the lease. The server then registers again, which ends its confirmations (L5).
    pub(crate) fn renew_server_lease(
        &mut self,
        caller: Caller,
        server: ServerNum,
        request: &mut Heartbeat,
        must_register: bool,
    ) -> Result<Renewal, Status> {
        let (now, clock, term) = (self.now.mono, self.clock(), self.term());
        let (lease_ms, durable) = (self.config.server_lease_ms, self.engine.log().durable);
        let key = self.key_of(server);
        let candidate = self.cluster.candidate_index(server);
        let (mirror, mirror_list) = self.mirror_order(server, request.copy.listed);
        let live = self.cluster.servers.get_mut(server).ok_or(Status::NotServing)?;
        let granted =
            !must_register && live.boot == Some(request.boot) && !live.dead_boots.contains(&request.boot);
        let mut reply = HeartbeatReply {
            t_send: request.t_send,
            granted,
            term,
            now: clock,
            durable,
            events: Vec::new(),
            key: None,
            mirror,
            mirror_list,
            disks: DiskOrders::default(),
        };
        let (mut index, mut came_up) = (LogIndex(0), false);
        if granted {
            came_up = !live.has_heartbeat || live.liveness(now) != liveness::Liveness::Up;
            live.conn = Some(caller.conn);
            live.lease = live.lease.renewed(now, lease_ms);
            (live.heard, live.has_heartbeat) = (now, true);
            live.reports_on_demand |= live.inventory == liveness::Inventory::Awaited;
            (live.load, live.disks, live.scrub) =
                (request.load, take(&mut request.disks), take(&mut request.scrub));
            live.copy = take(&mut request.copy);
            // The server retires this mirror now, and may be chosen again before its next report.
            if mirror != MirrorOrder::Update {
                live.copy.gap = Some(MirrorGap::Files);
            }
            self.cluster.usual_latency.judge(&mut live.disks);
            reply.disks.drains = live.open_drain_orders();
            // Placement must see freed space as soon as writers stop waiting for it, not only at the next tick.
            if let Some(candidate) = candidate.map(|at| &mut self.cluster.candidates[at]) {
                (candidate.total_bytes, candidate.free_bytes) = live.space();
            }
            if request.key == key.id {
                live.key = Some(key);
            } else {
                reply.key = Some(key);
            }
            live.events.applied(request.applied);
            if let Some(batch) = live.events.after(request.applied) {
                (reply.events, index) = (batch.events, batch.index);
            }
        }
        Ok(Renewal { reply, index, came_up })
    }

    /// Records a logged registration. Returns whether the same process has registered with this leader before.
    pub(crate) fn server_registered(
        &mut self,
        conn: ConnId,
        server: ServerNum,
        process: ServerProcess,
    ) -> bool {
        let ServerProcess { boot, boot_is_new, is_restored, follows_clean_stop, has_kept_files, disks } =
            process;
        let key = self.key_of(server);
        if self.cluster.is_large() && self.cluster.servers.expect(server).incarnation.0 == 0 {
            self.cluster.servers.last_arrival = self.now.mono;
            self.cluster.note_path(super::LargePath::FirstArrival);
        }
        let live = self.cluster.servers.expect(server);
        live.continued = self.state.group.is_replicated() && !boot_is_new;
        live.reports_on_demand = live.continued;
        live.key = Some(key);
        let same = live.boot == Some(boot);
        live.registered(conn, boot, boot_is_new);
        if !same {
            (live.is_restored, live.follows_clean_stop) = (is_restored, follows_clean_stop);
            live.has_kept_files = has_kept_files;
            live.boot_registered = self.now.mono;
        }
        live.heard = self.now.mono;
        live.disks = disks;
        self.cluster.servers.push_soon(server);
        self.cluster.request_scan();
        same
    }

    pub(crate) fn server_disconnected(&mut self, conn: ConnId, server: ServerNum) {
        if let Some(live) = self.cluster.servers.get_mut(server)
            && live.conn == Some(conn)
        {
            live.conn = None;
            self.cluster.request_scan();
            if let Some(at) = self.cluster.candidate_index(server) {
                self.cluster.candidates.remove(at);
            }
        }
    }

    /// Ends the lease and the connection of a process that is proven dead (L6). Returns false if the report is outdated.
    pub(crate) fn server_exited(&mut self, server: ServerNum, boot: BootId) -> bool {
        let Some(live) = self.cluster.servers.get_mut(server) else { return false };
        if live.boot != Some(boot) || live.dead_boots.contains(&boot) {
            return false;
        }
        log::info!("server {server}: process {boot} has exited");
        live.mark_dead(boot);
        if let Some(conn) = live.conn.take() {
            self.engine.emit(Effect::CloseConn { conn });
        }
        self.cluster.request_scan();
        true
    }
}
