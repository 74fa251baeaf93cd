//! Several cores joined by a network without delay. Writes are durable at once unless a disk is stalled, and time
//! advances only on request.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use dfs_master::core::state::State;
use dfs_master::core::state::checkpoint::{CheckpointDecoder, StateCheckpoint};
use dfs_master::core::{
    ConnId, Core, CoreConfig, Effect, Input, Peer, Recovered, RecoveredCheckpoint, ReqId,
};
use dfs_master::wal::{EntryId, HardState, LogEntry, Marker, NodeId, Record};
use dfs_proto::conn::Role;
use dfs_proto::group::{FindLeader, GroupReport, JoinMaster, JoinReport};
use dfs_proto::ids::{ClusterId, RequestId, SessionId};
use dfs_proto::meta::{OpenSession, SessionOpened};
use dfs_proto::request::Request;
use dfs_proto::status::Status;

use crate::cluster::{MIGRATED_SECTIONS, TICK_MS, now_at};
use crate::fake::encode;

struct Member {
    config: CoreConfig,
    core: Core,
    entries: Vec<LogEntry>,
    hard_state: HardState,
    checkpoint: Option<(EntryId, StateCheckpoint)>,
}

/// A member's output since [`Group::take_traffic`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct Traffic {
    pub(super) writes: usize,
    pub(super) messages: usize,
}

/// A connection to one member.
#[derive(Clone, Copy, Debug)]
pub(super) struct Link(pub(super) u64, ConnId);

pub(super) struct Group {
    members: BTreeMap<u64, Member>,
    pub(super) now_ms: u64,
    /// Members that run, but exchange no messages with the others.
    pub(super) isolated: BTreeSet<u64>,
    pub(super) retired: BTreeSet<u64>,
    pub(super) closed: BTreeSet<ConnId>,
    /// Members whose syncs do not finish, each with its newest write.
    stalled: BTreeMap<u64, Option<u64>>,
    traffic: BTreeMap<u64, Traffic>,
    inputs: VecDeque<(u64, Input)>,
    replies: BTreeMap<ReqId, Result<Bytes, Status>>,
    next: u64,
}

/// Copies an image through its serialised form.
fn copy(image: &StateCheckpoint) -> StateCheckpoint {
    let mut reader = CheckpointDecoder::new(&image.sections()).unwrap();
    image.write(&mut |section, block| reader.block(section, block)).unwrap();
    reader.finish().unwrap()
}

fn address(id: u64) -> String {
    format!("m{id}:9400")
}

impl Group {
    pub(super) fn single() -> Group {
        let mut group = Group {
            members: BTreeMap::new(),
            now_ms: 1_000,
            isolated: BTreeSet::new(),
            retired: BTreeSet::new(),
            closed: BTreeSet::new(),
            stalled: BTreeMap::new(),
            traffic: BTreeMap::new(),
            inputs: VecDeque::new(),
            replies: BTreeMap::new(),
            next: 0,
        };
        group.add(CoreConfig::new(ClusterId(77)));
        group.run(200);
        group
    }

    pub(super) fn of(size: usize) -> Group {
        let mut group = Group::single();
        (1..size).for_each(|_| assert_eq!(group.join(CoreConfig::new(ClusterId(77)).record_version), None));
        group.run(3_000);
        assert_eq!(group.report().voters().count(), size);
        group
    }

    fn add(&mut self, config: CoreConfig) {
        let id = config.node.0;
        let config = CoreConfig { name: format!("m{id}"), address: Some(address(id)), seed: id, ..config };
        let core = Core::new(config.clone(), Recovered::default(), now_at(self.now_ms)).unwrap();
        let member =
            Member { config, core, entries: Vec::new(), hard_state: HardState::default(), checkpoint: None };
        self.members.insert(id, member);
    }

    /// Joins and starts one more master. Returns the refusal, if any.
    pub(super) fn join(&mut self, record_version: u8) -> Option<String> {
        let id = self.members.len() as u64 + 1;
        let (name, leader_address) = (format!("m{id}"), address(1));
        let request = JoinMaster { token: id, name, address: address(id), leader_address, record_version };
        let JoinReport { refused, joined } = self.order(&request);
        if let Some(joined) = joined {
            let (node, group, peers) = (joined.id, joined.group, joined.masters);
            self.add(CoreConfig { node, group, peers, record_version, ..CoreConfig::new(ClusterId(77)) });
        }
        refused
    }

    pub(super) fn recovered(&self, id: u64) -> Recovered {
        let Member { entries, hard_state, checkpoint, .. } = &self.members[&id];
        let checkpoint = checkpoint.as_ref().map(|(at, image)| RecoveredCheckpoint {
            index: at.index,
            term: at.term,
            conf: image.conf(),
            image: copy(image),
        });
        let base = checkpoint.as_ref().map(|checkpoint| checkpoint.index).unwrap_or_default();
        let entries = entries.iter().filter(|entry| entry.index > base).cloned().collect();
        Recovered {
            checkpoint,
            entries,
            hard_state: HardState { commit: hard_state.commit.max(base), ..*hard_state },
        }
    }

    pub(super) fn restart(&mut self, id: u64, change: impl FnOnce(&mut CoreConfig)) {
        let recovered = self.recovered(id);
        let member = self.members.get_mut(&id).unwrap();
        change(&mut member.config);
        member.core = Core::new(member.config.clone(), recovered, now_at(self.now_ms)).unwrap();
    }

    /// Restarts the member from its checkpoint as an earlier release wrote it, in a group of this record version.
    pub(super) fn restart_unmigrated(&mut self, id: u64, version: u8, change: impl FnOnce(&mut State)) {
        let (_, image) = self.members.get_mut(&id).unwrap().checkpoint.as_mut().unwrap();
        let is_old = |section| !MIGRATED_SECTIONS.contains(&section);
        let sections = Vec::from_iter(image.sections().into_iter().filter(|section| is_old(section.id)));
        let mut reader = CheckpointDecoder::new(&sections).unwrap();
        image
            .write(&mut |section, block| if is_old(section) { reader.block(section, block) } else { Ok(()) })
            .unwrap();
        let mut state = reader.finish().unwrap().into_state();
        state.group.record_version = version;
        change(&mut state);
        *image = StateCheckpoint::new(state, image.conf());
        self.restart(id, |_| {});
        assert!(!self.core(id).state().is_migrated());
    }

    pub(super) fn core(&self, id: u64) -> &Core {
        &self.members[&id].core
    }

    pub(super) fn serving(&self) -> Vec<u64> {
        let now = now_at(self.now_ms).mono;
        self.members
            .iter()
            .filter(|(_, member)| member.core.serves_at(now).is_some())
            .map(|(id, _)| *id)
            .collect()
    }

    pub(super) fn leader(&self) -> u64 {
        let [leader] = self.serving()[..] else { panic!("serving: {:?}", self.serving()) };
        leader
    }

    pub(super) fn report(&self) -> GroupReport {
        self.core(self.leader()).group_report()
    }

    pub(super) fn run(&mut self, ms: u64) {
        for _ in 0..ms / TICK_MS {
            self.now_ms += TICK_MS;
            for id in self.members.keys().copied().collect::<Vec<_>>() {
                self.input(id, Input::Tick);
                assert!(self.serving().len() <= 1, "{:?} serve at once", self.serving());
            }
        }
    }

    /// Isolates the leader, and returns as soon as another member serves.
    pub(super) fn fail_over(&mut self) -> u64 {
        let old = self.leader();
        self.isolated.insert(old);
        for _ in 0..100 {
            self.run(TICK_MS);
            if self.serving().iter().any(|id| *id != old) {
                break;
            }
        }
        assert_ne!(self.leader(), old);
        self.leader()
    }

    pub(super) fn connect(&mut self, id: u64, role: Role) -> Link {
        self.next += 1;
        let conn = ConnId(self.next);
        self.input(id, Input::Connected { conn, peer: Peer::new(role, "peer") });
        Link(id, conn)
    }

    pub(super) fn is_closed(&self, link: Link) -> bool {
        self.closed.contains(&link.1)
    }

    /// Opens a session at the leader, as a client of this version does.
    pub(super) fn session(&mut self) -> (Link, SessionId) {
        let link = self.connect(self.leader(), Role::Client);
        self.call(link, &FindLeader {}).unwrap();
        let open = OpenSession::default();
        let SessionOpened { session, .. } = self.call(link, &open).unwrap();
        (link, session)
    }

    pub(super) fn send<R: Request>(&mut self, Link(id, conn): Link, request: &R) -> ReqId {
        self.next += 1;
        let (req, rid) = (ReqId(self.next), RequestId(if R::MUTATION { self.next } else { 0 }));
        self.input(
            id,
            Input::Request {
                conn,
                req,
                op: R::OP,
                rid,
                done: rid,
                sender: Default::default(),
                via: Default::default(),
                body: encode(request),
            },
        );
        req
    }

    pub(super) fn has_reply(&self, req: ReqId) -> bool {
        self.replies.contains_key(&req)
    }

    /// Sends a request, and lets up to a second pass for its reply.
    pub(super) fn call<R: Request>(&mut self, link: Link, request: &R) -> Result<R::Reply, Status> {
        let req = self.send(link, request);
        for _ in 0..1_000 / TICK_MS {
            if let Some(reply) = self.replies.remove(&req) {
                return reply.map(|body| rmp_serde::from_slice(&body).unwrap());
            }
            self.run(TICK_MS);
        }
        panic!("{request:?} is not answered")
    }

    pub(super) fn order<R: Request>(&mut self, request: &R) -> R::Reply {
        let tool = self.connect(self.leader(), Role::Tool);
        self.call(tool, request).unwrap()
    }

    /// Keeps the member's syncs from finishing until [`Group::finish_sync`].
    pub(super) fn stall_disk(&mut self, id: u64) {
        self.stalled.insert(id, None);
    }

    /// Finishes one sync that covers all writes since [`Group::stall_disk`].
    pub(super) fn finish_sync(&mut self, id: u64) {
        let number = self.stalled.remove(&id).flatten().unwrap();
        self.synced(id, number);
        self.deliver();
    }

    /// Like [`Group::finish_sync`], but later syncs do not finish either.
    pub(super) fn finish_one_sync(&mut self, id: u64) {
        let number = self.stalled.insert(id, None).flatten().unwrap();
        self.synced(id, number);
        self.deliver();
    }

    /// Restarts a sole voter without the records that it has not applied, and with a disk that works.
    pub(super) fn lose_unsynced(&mut self, id: u64) {
        let member = self.members.get_mut(&id).unwrap();
        let applied = member.core.state().applied;
        member.entries.retain(|entry| entry.index <= applied);
        self.stalled.remove(&id);
        self.restart(id, |_| {});
    }

    fn synced(&mut self, id: u64, number: u64) {
        self.inputs.push_back((id, Input::Persisted { number }));
        let last = self.members[&id].entries.last();
        self.inputs.extend(last.map(|last| (id, Input::Durable { index: last.index })));
    }

    /// Runs `inputs` as the driver runs those that reach the member together.
    pub(super) fn corked<T>(&mut self, id: u64, inputs: impl FnOnce(&mut Group) -> T) -> T {
        self.members.get_mut(&id).unwrap().core.cork();
        let result = inputs(self);
        let mut effects = Vec::new();
        self.members.get_mut(&id).unwrap().core.uncork(&mut effects);
        effects.into_iter().for_each(|effect| self.perform(id, effect));
        self.deliver();
        result
    }

    pub(super) fn take_traffic(&mut self, id: u64) -> Traffic {
        self.traffic.remove(&id).unwrap_or_default()
    }

    pub(super) fn input(&mut self, id: u64, input: Input) {
        self.inputs.push_back((id, input));
        self.deliver();
    }

    fn deliver(&mut self) {
        while let Some((id, input)) = self.inputs.pop_front() {
            let mut effects = Vec::new();
            if let Some(member) = self.members.get_mut(&id).filter(|_| !self.retired.contains(&id)) {
                member.core.step(now_at(self.now_ms), input, &mut effects);
            }
            effects.into_iter().for_each(|effect| self.perform(id, effect));
        }
    }

    fn perform(&mut self, id: u64, effect: Effect) {
        let member = self.members.get_mut(&id).unwrap();
        match effect {
            Effect::Persist { number, records, .. } => {
                for record in records {
                    match record {
                        Record::Entry(entry) => {
                            member.entries.retain(|old| old.index < entry.index);
                            member.entries.push(entry);
                        }
                        Record::HardState(hard_state) => member.hard_state = hard_state,
                        Record::Marker(marker) => {
                            assert!(matches!(marker, Marker::Installed(_)));
                            member.entries.clear();
                        }
                    }
                }
                self.traffic.entry(id).or_default().writes += 1;
                match self.stalled.get_mut(&id) {
                    Some(newest) => *newest = Some(number),
                    None => self.synced(id, number),
                }
            }
            Effect::Checkpoint { index, term, image } => {
                member.checkpoint = Some((EntryId { index, term }, image));
                self.inputs.push_back((id, Input::CheckpointDone { index, term }));
            }
            Effect::SendPeer { address: dialled, envelope } => {
                self.traffic.entry(id).or_default().messages += 1;
                let NodeId(to) = envelope.to;
                if dialled == address(to) && !self.isolated.contains(&id) && !self.isolated.contains(&to) {
                    self.inputs.push_back((to, Input::Peer { envelope }));
                }
            }
            Effect::FetchCheckpoint { address: source, id: at } => {
                let (_, source) = self.members.iter().find(|(other, _)| address(**other) == source).unwrap();
                let (_, image) = source.checkpoint.clone().filter(|(offered, _)| *offered == at).unwrap();
                self.inputs.push_back((id, Input::CheckpointFetched { result: Ok(copy(&image)) }));
                self.members.get_mut(&id).unwrap().checkpoint = Some((at, image));
            }
            Effect::Reply { req, status, body, .. } => {
                self.replies.insert(req, if status == Status::Ok { Ok(body) } else { Err(status) });
            }
            Effect::CloseConn { conn } => drop(self.closed.insert(conn)),
            Effect::Retire { rolled_back } => {
                assert!(!rolled_back);
                self.retired.insert(id);
            }
            Effect::EndTurn => self.inputs.push_back((id, Input::NextTurn)),
            Effect::Call { .. } | Effect::Notify { .. } | Effect::LogLoad { .. } => {}
            Effect::Audit { .. } | Effect::AuditSkipped { .. } => {}
        }
    }
}
