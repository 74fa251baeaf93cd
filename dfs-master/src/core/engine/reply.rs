//! What leaves the core: replies with their header words, calls to peers, notifications.

use bytes::Bytes;
use dfs_proto::chunk::Member;
use dfs_proto::control::{Applied, Apply, HeartbeatReply, Settle, WithdrawChunk};
use dfs_proto::header::Words;
use dfs_proto::ids::{ChunkId, ChunkVersion, Ino, LogIndex, RequestId, ServerNum, SizeEpoch};
use dfs_proto::meta::Attr;
use dfs_proto::planted;
use dfs_proto::request::{Op, Request};
use dfs_proto::status::Status;
use serde::Serialize;

use crate::core::Core;
use crate::core::admin::fsck::Looking;
use crate::core::io::{After, CallNum, ConnId, Effect, ReqId};
use crate::core::replication::confirmations::Incarnation;
use crate::core::replication::finalize::Opening;
use crate::core::replication::recovery::Process;
use crate::core::state::chunks::Pointer;

/// Who waits for a reply.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Caller {
    pub(crate) conn: ConnId,
    pub(crate) req: ReqId,
    pub(crate) op: Op,
    /// 0 for what is no mutation.
    pub(crate) rid: RequestId,
    /// Directories that the request changes, whose attributes go with the answer; 0 for none.
    pub(crate) dirs: [Ino; 2],
}

/// What a try hears when its retry waits in its place. Its client has given it up, but without an answer it would count as
/// under way for as long as its connection stands.
pub(crate) const SUPERSEDED: Status = Status::Deadline;

/// A reply made into a refusal with [`SUPERSEDED`].
pub(crate) fn superseded(mut reply: Effect) -> Effect {
    if let Effect::Reply { status, detail, body, dirs, promised, .. } = &mut reply {
        (*status, *detail) = (SUPERSEDED, SUPERSEDED.text().to_owned());
        (*body, *dirs, *promised) = (Bytes::new(), Bytes::new(), false);
    }
    reply
}

impl Caller {
    pub(crate) fn new(conn: ConnId, req: ReqId, op: Op, rid: RequestId) -> Caller {
        Caller { conn, req, op, rid, dirs: [Ino(0); 2] }
    }
}

/// What a call that the core made was about.
#[derive(Clone, Debug)]
pub(crate) enum Asked {
    Apply { server: ServerNum, incarnation: Incarnation },
    Fence { process: Process, chunks: Vec<(ChunkId, ChunkVersion)> },
    Reconcile { process: Process, chunk: ChunkId, version: ChunkVersion, settle: Settle },
    AddLearner { chunk: ChunkId, learner: Member },
    Delete { server: ServerNum, chunks: Vec<ChunkId> },
    Zero { ino: Ino, size_epoch: SizeEpoch, version: ChunkVersion },
    Close { server: ServerNum, chunks: Vec<(ChunkId, Opening)> },
    Withdraw { process: Process, chunks: Vec<WithdrawChunk> },
    StartScrub { server: ServerNum },
    Clone { place: Pointer, own: ChunkId, server: ServerNum },
    Look(Box<Looking>),
    Examine { caller: Caller },
}

/// How long servers have for commands that read or write a lot, in milliseconds.
pub(crate) const COMMAND_DEADLINE_MS: u32 = 10_000;
/// And for all others.
pub(crate) const CALL_DEADLINE_MS: u32 = 5_000;

/// A message as it travels.
fn encode<T: Serialize>(message: &T) -> Bytes {
    // Fails only for types without a length and for maps with odd keys, of which messages have none.
    Bytes::from(rmp_serde::to_vec_named(message).expect("a message serialises"))
}

impl Core {
    /// What a reply that rests on `index` waits for, when it must not be taken back.
    pub(crate) fn after_durable(&self, index: LogIndex) -> After {
        if index <= self.log.durable || planted!(ReplyBeforeDurable) {
            After::Now
        } else {
            After::Durable(index)
        }
    }

    fn words(&self, index: LogIndex, after: After) -> Words {
        let lag = match after {
            After::Now => index.0.saturating_sub(self.log.durable.0),
            After::Durable(_) => 0,
        };
        Words {
            word0: index.0,
            word1: self.clock().0,
            word2: low_half(self.term().0),
            word3: u32::try_from(lag).unwrap_or(u32::MAX),
        }
    }

    /// Answers a read, from the state as it is applied.
    pub(crate) fn reply<T: Serialize>(&mut self, to: Caller, message: &T) {
        self.reply_at(to, message, self.state.applied, After::Now);
    }

    /// [`Core::reply`], with the promise to call back when one of these inodes changes.
    pub(crate) fn reply_told<T: Serialize>(
        &mut self,
        to: Caller,
        message: &T,
        inos: impl IntoIterator<Item = Ino>,
    ) {
        self.reply_told_at(to, message, inos, self.state.applied, After::Now);
    }

    /// Answers what rests on the record at `index`.
    pub(crate) fn reply_at<T: Serialize>(&mut self, to: Caller, message: &T, index: LogIndex, after: After) {
        self.reply_told_at(to, message, [], index, after);
    }

    /// [`Core::reply_at`], with the promise to call back when one of these inodes changes.
    pub(crate) fn reply_told_at<T: Serialize>(
        &mut self,
        to: Caller,
        message: &T,
        inos: impl IntoIterator<Item = Ino>,
        index: LogIndex,
        after: After,
    ) {
        let words = self.words(index, after);
        let Caller { conn, req, op, .. } = to;
        let (status, detail, body, dirs) = (Status::Ok, String::new(), encode(message), self.dirs_of(to));
        let mut told = inos.into_iter().chain(to.dirs).filter(|ino| ino.0 != 0).peekable();
        let promised = told.peek().is_some() && self.promise(to, told);
        self.send_reply(
            to,
            Effect::Reply { conn, req, op, status, detail, body, dirs, words, promised, after },
        );
    }

    /// A reply to a change waits for those who are called back.
    fn send_reply(&mut self, to: Caller, reply: Effect) {
        let asked = if self.soft.promises.holds_any() { self.asked_by(&to) } else { None };
        let reply = match asked {
            Some(asked) => self.soft.promises.hold(asked, reply),
            None => Some(reply),
        };
        self.effects.extend(reply);
    }

    fn dirs_of(&self, to: Caller) -> Bytes {
        if to.dirs == [Ino(0); 2] {
            return Bytes::new();
        }
        let attrs: Vec<Attr> = to.dirs.iter().filter_map(|dir| self.state.ns.getattr(*dir).ok()).collect();
        encode(&attrs)
    }

    /// Refuses.
    pub(crate) fn fail(&mut self, to: Caller, status: Status) {
        self.fail_with(to, status, status.text().to_owned());
    }

    /// Refuses, and tells people more.
    pub(crate) fn fail_with(&mut self, to: Caller, status: Status, detail: String) {
        let after = After::Now;
        let words = self.words(self.state.applied, after);
        let Caller { conn, req, op, .. } = to;
        let (body, dirs, promised) = (Bytes::new(), Bytes::new(), false);
        self.send_reply(
            to,
            Effect::Reply { conn, req, op, status, detail, body, dirs, words, promised, after },
        );
    }

    /// Calls a server, once the log is durable up to `index`. False when it is out of reach.
    pub(crate) fn call<R: Request>(
        &mut self,
        server: ServerNum,
        request: &R,
        asked: Asked,
        deadline_ms: u32,
        index: LogIndex,
    ) -> bool {
        let conn =
            self.soft.servers.get(server).filter(|live| live.is_reachable()).and_then(|live| live.conn);
        let Some(conn) = conn else { return false };
        self.last_call = CallNum(self.last_call.0 + 1);
        let call = self.last_call;
        self.calls.insert(call, asked);
        let (op, body, after) = (R::OP, encode(request), self.after_durable(index));
        self.effects.push(Effect::Call { conn, call, op, body, deadline_ms, after });
        true
    }

    pub(crate) fn notify<R: Request>(&mut self, conn: ConnId, request: &R) {
        let (op, body, after) = (R::OP, encode(request), After::Now);
        self.effects.push(Effect::Notify { conn, op, body, after });
    }

    /// Hands an answer to whoever asked.
    pub(crate) fn answered(&mut self, call: CallNum, result: Result<Bytes, Status>) {
        let Some(asked) = self.calls.remove(&call) else { return };
        if !self.leading {
            return;
        }
        match asked {
            Asked::Apply { server, incarnation } => {
                self.events_applied(server, incarnation, decode(result));
            }
            Asked::Fence { process, chunks } => self.fenced(process, &chunks, decode(result)),
            Asked::Reconcile { process, chunk, version, settle } => {
                self.reconciled(process, (chunk, version), settle, decode(result));
            }
            Asked::AddLearner { chunk, learner } => self.learner_taken(chunk, learner, decode(result)),
            Asked::Delete { server, chunks } => self.deleted(server, &chunks, decode(result)),
            Asked::Close { server, chunks } => self.closed(server, &chunks, decode(result)),
            Asked::Zero { ino, size_epoch, version } => {
                self.zeroed(ino, (size_epoch, version), decode(result))
            }
            Asked::Withdraw { process, chunks } => self.withdrew(process, &chunks, decode(result)),
            Asked::Clone { place, own, server } => self.cloned(place, own, server, decode(result)),
            Asked::StartScrub { server } => self.scrub_ordered(server, decode(result)),
            Asked::Examine { caller } => self.examined(caller, decode(result)),
            Asked::Look(looking) => self.looked(&looking, decode(result)),
        }
    }

    /// Pushes events that servers have not been sent yet.
    pub(crate) fn push_events(&mut self) {
        let term = self.term();
        let mut batches = Vec::new();
        for server in self.soft.servers.take_untold() {
            let live = self.soft.servers.get_mut(server).filter(|live| !live.pushing && live.is_reachable());
            let Some(live) = live else { continue };
            if let Some(batch) = live.events.to_push() {
                live.pushing = true;
                batches.push((server, live.incarnation, batch));
            }
        }
        for (server, incarnation, batch) in batches {
            let apply = Apply { term, events: batch.events };
            self.call(server, &apply, Asked::Apply { server, incarnation }, CALL_DEADLINE_MS, batch.index);
        }
    }

    fn events_applied(
        &mut self,
        server: ServerNum,
        incarnation: Incarnation,
        result: Result<Applied, Status>,
    ) {
        let Some(live) = self.soft.servers.get_mut(server) else { return };
        if live.incarnation != incarnation {
            // It has registered since, and counts from 1 again.
            return;
        }
        live.pushing = false;
        // What was not applied comes again with the next heartbeat's reply.
        if let Ok(answer) = result {
            live.events.applied(answer.applied);
            self.soft.servers.push_soon(server);
        }
    }

    /// Answers a heartbeat, when what it tells is durable.
    pub(crate) fn reply_heartbeat(&mut self, to: Caller, reply: &HeartbeatReply, index: LogIndex) {
        let after = self.after_durable(index);
        self.reply_at(to, reply, index, after);
    }
}

/// The message of an answer.
fn decode<T: serde::de::DeserializeOwned>(result: Result<Bytes, Status>) -> Result<T, Status> {
    result.and_then(|bytes| rmp_serde::from_slice(&bytes).map_err(|_bad| Status::Malformed))
}

/// The low 32 bits.
pub(crate) fn low_half(value: u64) -> u32 {
    u32::try_from(value & u64::from(u32::MAX)).unwrap_or(0)
}
