//! A chunk server's connection to the master: registration, inventory, heartbeats, reports.

use std::collections::BTreeMap;

use dfs_chunkserver::core::io::Input;
use dfs_chunkserver::store::Store;
use dfs_proto::control::{
    ChunkHeat, Heartbeat, HeartbeatReply, HeatDetail, Inventory, LearnerReady, Register, Registered,
    ServerLoad,
};
use dfs_proto::frame::Outgoing;
use dfs_proto::group::FindLeader;
use dfs_proto::ids::ChunkId;
use dfs_proto::security::WatchTrust;
use dfs_proto::status::Status;
use dfs_proto::units::Micros;

use super::super::fabric::{CallEnd, CallRef, ConnRef, DialRef, Fabric, Node};
use super::mirror::Mirror;
use super::{Running, Todo, encoded};

const DEADLINE_US: u64 = 2_000_000;
const TURN_DEADLINE_US: u64 = 3_600_000_000;
const HOT_MAX: usize = 16;
/// See [`Running::hottest`].
const READ_MILLI: u64 = 300;
const HOT_MILLI: u64 = 40_000;
/// How long the same servers stay idle.
const IDLE_TURN_US: u64 = 3_000_000;

/// The connection to the master, and its calls in flight.
#[derive(Debug, Default)]
pub(super) struct MasterLink {
    dial: Option<DialRef>,
    conn: Option<ConnRef>,
    calls: BTreeMap<CallRef, MasterCall>,
    registered: Option<Registered>,
    /// Counts registrations.
    registration: u64,
    inventory_part: usize,
    /// The chunk at which the inventory continues.
    unlisted: Option<ChunkId>,
    /// The inventory must wait for its turn. The first part after a restart does not.
    needs_turn: bool,
    /// A timer for the next heartbeat is set.
    beating: bool,
}

impl MasterLink {
    pub(super) fn new(inventory_part: usize) -> MasterLink {
        MasterLink { inventory_part, ..MasterLink::default() }
    }
}

#[derive(Debug)]
enum MasterCall {
    /// A part of this registration's inventory.
    Inventory(u64),
    FindLeader,
    WatchTrust,
    Register,
    Heartbeat,
    Learner(LearnerReady),
    /// A call whose reply is ignored.
    Report,
}

impl Running {
    pub(super) fn dial_master(&mut self, fabric: &mut Fabric) {
        if self.master.conn.is_none() && self.master.dial.is_none() {
            let leader = fabric.find_leader();
            self.master.dial = Some(fabric.dial(self.origin.clone(), leader));
        }
    }

    pub(super) fn master_dialled(
        &mut self,
        fabric: &mut Fabric,
        dial: DialRef,
        conn: Option<ConnRef>,
    ) -> bool {
        if self.master.dial != Some(dial) {
            return false;
        }
        self.master.dial = None;
        self.master.conn = conn;
        match conn {
            Some(_) => {
                self.call_master(fabric, encoded(&FindLeader {}), MasterCall::FindLeader);
                match fabric.identities.contains_key(&self.node) {
                    true => self.call_master(fabric, encoded(&WatchTrust {}), MasterCall::WatchTrust),
                    false => self.register(fabric),
                }
            }
            None => self.redial(fabric),
        }
        true
    }

    fn redial(&mut self, fabric: &mut Fabric) {
        let delay = fabric.between(50_000, 300_000);
        self.later(fabric, delay, Todo::Redial);
    }

    pub(super) fn master_closed(&mut self, fabric: &mut Fabric, conn: ConnRef) {
        if self.master.conn != Some(conn) {
            return;
        }
        self.master.conn = None;
        self.master.registered = None;
        self.mirror.iter().for_each(|mirror| mirror.use_master(None));
        self.step(fabric, Input::MasterLost);
        self.redial(fabric);
    }

    /// Closes the connection and dials again.
    fn hang_up(&mut self, fabric: &mut Fabric) {
        if let Some(conn) = self.master.conn {
            fabric.close(self.node, conn);
            self.master_closed(fabric, conn);
        }
    }

    fn call_master(&mut self, fabric: &mut Fabric, out: Outgoing, what: MasterCall) {
        if let Some(conn) = self.master.conn {
            let call = fabric.call(self.node, conn, out, DEADLINE_US);
            self.master.calls.insert(call, what);
        }
    }

    pub(super) fn report_to_master(&mut self, fabric: &mut Fabric, out: Outgoing) {
        self.call_master(fabric, out, MasterCall::Report);
    }

    pub(super) fn learner_ready(&mut self, fabric: &mut Fabric, ready: LearnerReady) {
        self.call_master(fabric, encoded(&ready), MasterCall::Learner(ready));
    }

    pub(super) fn register(&mut self, fabric: &mut Fabric) {
        self.master.registered = None;
        self.mirror.iter().for_each(Mirror::await_order);
        self.run_mirror(fabric);
        let (generation, max_term, max_meta_index) = self.core.high_water();
        let register = Register {
            cluster: Some(self.cluster),
            generation,
            server: self.server,
            boot: self.boot,
            os_boot: self.context.os_boot,
            hb_ctr: self.stores().map(Store::hb_ctr).max().unwrap_or(0),
            stopped_cleanly: self.stores().all(Store::was_clean),
            revocations: Default::default(),
            name: self.origin.name.clone(),
            version: env!("CARGO_PKG_VERSION").into(),
            tcp: super::super::address_of(self.node),
            unix: None,
            labels: fabric.labels.get(&self.node).cloned().unwrap_or_default(),
            disks: self.disk_reports(fabric),
            max_term,
            max_meta_index,
            max_chunk: self.core.newest_chunk(),
            previous: Default::default(),
        };
        self.call_master(fabric, encoded(&register), MasterCall::Register);
    }

    pub(super) fn on_master_reply(&mut self, fabric: &mut Fabric, call: CallRef, end: CallEnd) {
        let Some(what) = self.master.calls.remove(&call) else { return };
        let reply = match end {
            CallEnd::Reply(frame) => frame,
            CallEnd::Deadline | CallEnd::Unreachable { .. } | CallEnd::Closed => {
                if !matches!(what, MasterCall::FindLeader | MasterCall::Learner(_) | MasterCall::Report) {
                    self.hang_up(fabric);
                }
                return;
            }
        };
        let status = reply.header.status;
        match what {
            MasterCall::WatchTrust if status == Status::Ok => self.register(fabric),
            MasterCall::Register if status == Status::Ok => {
                if let Ok(body) = reply.decode::<Registered>() {
                    self.registered(fabric, body);
                }
            }
            MasterCall::Heartbeat if status == Status::Ok => {
                if let Ok(mut body) = reply.decode::<HeartbeatReply>() {
                    if let Some((mirror, registered)) =
                        self.mirror.as_ref().zip(self.master.registered.as_ref())
                    {
                        mirror.obey(&mut body, registered.generation);
                        self.run_mirror(fabric);
                    }
                    let lease_ms =
                        self.master.registered.as_ref().map_or(0, |registered| registered.lease_ms);
                    self.oracle.heartbeat(&body, lease_ms);
                    self.step(fabric, Input::Heartbeat(body));
                }
            }
            MasterCall::Inventory(registration) if registration != self.master.registration => {}
            MasterCall::Inventory(registration) if status == Status::Ok => {
                self.start_heartbeats(fabric);
                // A large server takes longer than a lease for all parts.
                let longest_us = if fabric.rng.below(4) == 0 { 600_000 } else { 2_000 };
                let delay = fabric.between(0, longest_us);
                self.later(fabric, delay, Todo::Inventory(registration));
            }
            MasterCall::WatchTrust
            | MasterCall::Register
            | MasterCall::Heartbeat
            | MasterCall::Inventory(_) => {
                self.hang_up(fabric);
            }
            MasterCall::Learner(report) => self.step(fabric, Input::LearnerReportReply { report, status }),
            MasterCall::FindLeader => {
                if let Some(mirror) = self.mirror.as_ref().filter(|_| status == Status::Ok) {
                    mirror.learn(reply.decode().expect("a master's message decodes"));
                }
            }
            MasterCall::Report => {}
        }
    }

    fn registered(&mut self, fabric: &mut Fabric, body: Registered) {
        fabric.name_server(body.num, self.node);
        self.origin.server = Some(body.num);
        self.master.registered = Some(body.clone());
        self.oracle.registered(body.term);
        self.mirror.iter().for_each(|mirror| mirror.use_master(self.master.conn));
        self.master.registration += 1;
        self.master.unlisted = Some(ChunkId(u64::MAX));
        let (continued, registration) = (body.continued, self.master.registration);
        self.step(fabric, Input::Registered(body));
        if continued {
            // A large server takes seconds to reach a given chunk.
            let longest_us = if fabric.rng.coin() { 2_000_000 } else { 5_000 };
            let delay = fabric.between(0, longest_us);
            self.later(fabric, delay, Todo::Inventory(registration));
            self.start_heartbeats(fabric);
        } else {
            self.master.needs_turn = false;
            self.send_inventory_part(fabric, registration);
        }
        self.master.needs_turn = true;
    }

    fn start_heartbeats(&mut self, fabric: &mut Fabric) {
        if !std::mem::replace(&mut self.master.beating, true) {
            self.later(fabric, 0, Todo::Heartbeat);
        }
    }

    pub(super) fn send_inventory_part(&mut self, fabric: &mut Fabric, registration: u64) {
        let is_current = self.master.registered.is_some() && registration == self.master.registration;
        let Some(upto) = self.master.unlisted.filter(|_| is_current) else { return };
        if std::mem::take(&mut self.master.needs_turn)
            && let Some(conn) = self.master.conn
        {
            let call = fabric.call(self.node, conn, encoded(&Inventory::turn(self.boot)), TURN_DEADLINE_US);
            self.master.calls.insert(call, MasterCall::Inventory(registration));
            return;
        }
        let (replicas, next) = self.core.inventory_part(upto, self.master.inventory_part);
        self.master.unlisted = next;
        let part = Inventory { boot: self.boot, replicas, last: next.is_none(), turn: false };
        self.call_master(fabric, encoded(&part), MasterCall::Inventory(registration));
    }

    /// Returns a made-up load, since a simulation has no real one. In runs with heat, servers take turns: two in four
    /// are idle, and the others are busy.
    fn load(&self, fabric: &Fabric) -> ServerLoad {
        let Node::Server(index) = self.node else { return ServerLoad::default() };
        if let Some(rates) = &fabric.rates {
            let utilisation_permille = if rates.is_sending(self.node, fabric.now_us()) { 1000 } else { 0 };
            return ServerLoad {
                utilisation_permille,
                capacity_bytes_per_s: rates.bytes_per_s(),
                ..ServerLoad::default()
            };
        }
        if !fabric.heat {
            // Rebalancing is paced by a share of the capacity.
            let rebalances = fabric.disks_of.is_some() || self.disks.len() > 1;
            let capacity_bytes_per_s = if rebalances { 100_000_000 } else { 0 };
            return ServerLoad { capacity_bytes_per_s, ..ServerLoad::default() };
        }
        let turn = fabric.now_us() / IDLE_TURN_US;
        let idle = (turn + u64::from(index)) % 4 < 2;
        let utilisation_permille = if idle { 100 } else { 900 };
        ServerLoad { utilisation_permille, capacity_bytes_per_s: 100_000_000, ..ServerLoad::default() }
    }

    /// Returns the hottest chunks. A few programs read too little and too irregularly to make a chunk hot, so
    /// occasional reads are reported as a high, steady rate.
    fn hottest(&mut self, fabric: &Fabric, now: Micros) -> (Vec<ChunkHeat>, Vec<HeatDetail>) {
        let (mut hot, mut details) = self.core.hottest(now, HOT_MAX);
        if fabric.heat {
            for (chunk, detail) in hot.iter_mut().zip(&mut details) {
                chunk.read_milli = if chunk.read_milli > READ_MILLI { HOT_MILLI } else { 0 };
                detail.recent_milli = chunk.read_milli;
            }
            // Simulated applications rarely pause for long. Unreported writes make raises race with them.
            let hides_writes = !(fabric.now_us() / IDLE_TURN_US + 1).is_multiple_of(4);
            details.iter_mut().for_each(|detail| detail.written &= !hides_writes);
        }
        (hot, details)
    }

    pub(super) fn heartbeat(&mut self, fabric: &mut Fabric) {
        let Some(registered) = &self.master.registered else {
            self.master.beating = false;
            return;
        };
        let interval_us = registered.heartbeat_ms * 1000;
        fabric.beats_during_inventory += u64::from(!registered.continued && self.master.unlisted.is_some());
        self.measure(fabric);
        let t_send = self.now(fabric);
        let (hot, hot_detail) = self.hottest(fabric, t_send);
        let heartbeat = Heartbeat {
            boot: self.boot,
            t_send,
            applied: self.core.applied_events(),
            load: self.load(fabric),
            disks: self.disk_reports(fabric),
            hot,
            hot_detail,
            lost: self.core.lost(t_send),
            key: self.core.newest_key(),
            scrub: self.core.scrub_report(t_send),
            copy: self.mirror_report(fabric).unwrap_or_default(),
        };
        self.call_master(fabric, encoded(&heartbeat), MasterCall::Heartbeat);
        self.later(fabric, interval_us, Todo::Heartbeat);
    }
}
