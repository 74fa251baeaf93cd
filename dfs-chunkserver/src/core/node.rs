//! This server's registration with the master: identity, lease, capability keys, ended sessions and the highest term
//! seen.
//!
//! Decides whether a master is obeyed (I20) and whether a capability is valid. May use `disks` and `work`.

mod lease;

use std::collections::{BTreeMap, VecDeque};

use dfs_proto::chunk::{Capability, Member};
use dfs_proto::control::{HeartbeatReply, Registered};
use dfs_proto::ids::{BootId, Generation, KeyId, LogIndex, PrincipalId, ServerNum, SessionId, Term};
use dfs_proto::key::IssuedKey;
use dfs_proto::planted;
use dfs_proto::status::Status;
use dfs_proto::units::{CHUNK_SIZE_MAX, Micros};

use crate::core::Core;
use crate::core::io::{DiskOp, Identity};
use crate::core::node::lease::Lease;
use crate::core::work::DiskWork;

/// Capability keys retained: those of this master's last rotations, and one of the previous master.
const KEYS_MAX: usize = 4;

#[derive(Debug, Default)]
pub(crate) struct Node {
    boot: BootId,
    /// Assigned by the master at registration.
    num: Option<ServerNum>,
    chunk_size: u32,
    generation: Generation,
    max_term: Term,
    max_index: LogIndex,
    /// The high-water mark that was last sent to the disks.
    persisted: (Generation, Term, LogIndex),
    lease: Lease,
    /// The newest last. Valid capabilities may still use a retired key.
    keys: VecDeque<IssuedKey>,
    stopped: bool,
    /// Number of the last event applied under this registration.
    events: u64,
    /// Recently ended sessions. Their capabilities expire soon after.
    ended: BTreeMap<SessionId, Micros>,
}

impl Node {
    pub(crate) fn new(identity: Identity) -> Node {
        let Identity { boot, generation, max_term, max_index } = identity;
        Node {
            boot,
            chunk_size: CHUNK_SIZE_MAX,
            generation,
            max_term,
            max_index,
            persisted: (generation, max_term, max_index),
            ..Node::default()
        }
    }

    pub(crate) fn boot(&self) -> BootId {
        self.boot
    }

    /// Returns this server as a replica set names it; `None` before the first registration.
    pub(crate) fn me(&self) -> Option<Member> {
        self.num.map(|server| Member { server, boot: self.boot })
    }

    pub(crate) fn chunk_size(&self) -> u32 {
        self.chunk_size
    }

    pub(crate) fn generation(&self) -> Generation {
        self.generation
    }

    /// Returns the highest term seen in this generation.
    pub(crate) fn term(&self) -> Term {
        self.max_term
    }

    pub(crate) fn lease(&self) -> &Lease {
        &self.lease
    }

    pub(crate) fn is_stopped(&self) -> bool {
        self.stopped
    }

    pub(crate) fn is_serving(&self, now: Micros) -> bool {
        !self.stopped && self.lease.is_valid(now)
    }

    pub(crate) fn has_ended(&self, session: SessionId) -> bool {
        self.ended.contains_key(&session)
    }

    /// Checks a capability's session, expiry and MAC.
    pub(crate) fn check_capability(&self, now: Micros, cap: &Capability) -> Result<(), Status> {
        if self.stopped {
            return Err(Status::NotServing);
        }
        if self.has_ended(cap.session) || self.lease.may_be_past(cap.expires, now) {
            return Err(Status::BadCapability);
        }
        let is_valid_key = |key: &IssuedKey| key.id == cap.key && key.verifies(cap);
        if self.keys.iter().rev().any(is_valid_key) { Ok(()) } else { Err(Status::BadCapability) }
    }

    /// Records a master's term. Rejects a master that is older than one seen before (I20).
    pub(crate) fn obey(&mut self, term: Term) -> Result<(), Status> {
        if term < self.max_term && !planted!(ObeyOlderMaster) {
            return Err(Status::Behind);
        }
        self.max_term = term;
        Ok(())
    }

    /// Calls [`Node::obey`] for a command that a stopping server refuses.
    pub(crate) fn obey_while_running(&mut self, term: Term) -> Result<(), Status> {
        self.obey(term)?;
        if self.stopped { Err(Status::NotServing) } else { Ok(()) }
    }

    /// Calls [`Node::obey`] for a command that also needs a valid lease.
    pub(crate) fn obey_while_serving(&mut self, now: Micros, term: Term) -> Result<(), Status> {
        self.obey(term)?;
        if self.is_serving(now) { Ok(()) } else { Err(Status::NotServing) }
    }

    /// Starts a registration. Returns false if the server has stopped or the master is outdated.
    pub(crate) fn register(&mut self, body: &Registered) -> bool {
        if self.stopped || self.join_generation(body.generation).is_err() || self.obey(body.term).is_err() {
            return false;
        }
        self.num = Some(body.num);
        self.chunk_size = body.chunk_size.bytes();
        self.lease.register(body);
        if body.continued {
            // Capabilities of an earlier leader expire by a clock that this leader's replies say nothing about.
            self.keys.retain(|key| key.id.same_term(body.key.id));
        }
        self.add_key(body.key);
        self.events = 0;
        true
    }

    /// Adopts a master's generation, and rejects an older one (I20). A newer generation resets the high-water mark,
    /// because an operator has accepted the loss of the older one's log.
    fn join_generation(&mut self, generation: Generation) -> Result<(), Status> {
        if generation < self.generation {
            return Err(Status::Behind);
        }
        if generation > self.generation {
            log::warn!("the cluster generation changed from {} to {generation}", self.generation);
            (self.generation, self.max_term, self.max_index) = (generation, Term(0), LogIndex(0));
        }
        Ok(())
    }

    fn add_key(&mut self, key: IssuedKey) {
        self.keys.retain(|old| old.id != key.id);
        if self.keys.len() == KEYS_MAX {
            self.keys.pop_front();
        }
        self.keys.push_back(key);
    }

    /// Ends the registration. The current lease stays valid until it expires.
    pub(crate) fn unregister(&mut self) {
        self.lease.unregister();
    }

    /// Takes the key of a heartbeat reply. Drops the lease and returns false if the server must register again.
    pub(crate) fn accept_heartbeat(&mut self, body: &HeartbeatReply) -> bool {
        if !body.granted || !self.lease.is_registered_at(body.term) {
            self.lease.drop_grant();
            return false;
        }
        body.key.into_iter().for_each(|key| self.add_key(key));
        true
    }

    pub(crate) fn renew_lease(&mut self, body: &HeartbeatReply) {
        self.lease.granted(body);
    }

    /// Counts an event as applied. Returns false for a duplicate.
    pub(crate) fn accept_event(&mut self, number: u64) -> bool {
        let is_new = number > self.events;
        self.events = self.events.max(number);
        is_new
    }

    /// Raises the master's durable index. Returns true if this is its first change since it was persisted.
    pub(crate) fn raise_durable_index(&mut self, index: LogIndex) -> bool {
        let is_first = index > self.max_index && self.persisted.2 == self.max_index;
        self.max_index = self.max_index.max(index);
        is_first
    }

    pub(crate) fn end_session(&mut self, now: Micros, session: SessionId) {
        self.ended.insert(session, now);
    }

    /// Evicts the ended sessions whose end time fails `is_recent`.
    pub(crate) fn expire_sessions(&mut self, is_recent: impl Fn(Micros) -> bool) {
        self.ended.retain(|_, at| is_recent(*at));
    }

    pub(crate) fn stop(&mut self) {
        self.stopped = true;
        self.lease.drop_grant();
    }
}

impl Core {
    /// Returns the server's number, once a master has assigned it.
    #[must_use]
    pub fn server_num(&self) -> Option<ServerNum> {
        self.node.num
    }

    /// Returns the id of the newest capability key, for a heartbeat.
    #[must_use]
    pub fn newest_key(&self) -> KeyId {
        self.node.keys.back().map_or(KeyId(0), |key| key.id)
    }

    /// Returns the capability in the form that the core verifies. Drivers pass every client's capability through this.
    ///
    /// A secure master binds capabilities to their holder, and open and mixed masters do not. A capability that is not
    /// bound to `holder` is therefore returned unchanged. If it is another principal's, it then fails verification.
    #[must_use]
    pub fn unbind(&self, capability: Capability, holder: Option<PrincipalId>) -> Capability {
        let unbound = holder.and_then(|holder| {
            let key = self.node.keys.iter().find(|key| key.id == capability.key)?;
            Some(key.bind(&capability, holder)).filter(|unbound| key.verifies(unbound))
        });
        unbound.unwrap_or(capability)
    }

    /// Returns the number of the last applied event, for a heartbeat.
    #[must_use]
    pub fn applied_events(&self) -> u64 {
        self.node.events
    }

    /// Returns the newest generation ever seen, with its highest term and durable index.
    #[must_use]
    pub fn high_water(&self) -> (Generation, Term, LogIndex) {
        (self.node.generation, self.node.max_term, self.node.max_index)
    }

    /// Returns whether the lease is valid.
    #[must_use]
    pub fn has_lease(&self, now: Micros) -> bool {
        self.node.is_serving(now)
    }

    /// Persists the high-water mark on all writable disks, if it has changed. The index changes with every heartbeat,
    /// so a timer persists it. A new term is persisted at once.
    pub(crate) fn persist_high_water(&mut self) {
        if self.node.persisted == self.high_water() {
            return;
        }
        self.node.persisted = self.high_water();
        let (generation, term, index) = self.node.persisted;
        for disk in self.disks.writable() {
            self.work.disk(disk, DiskWork::Nothing, DiskOp::HighWater { generation, term, index });
        }
    }
}
