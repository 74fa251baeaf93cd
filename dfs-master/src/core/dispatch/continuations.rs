//! Continuations: the work that follows an applied proposal ([`Then`]) or a completed call to a chunk server
//! ([`PendingCall`]).
//!
//! The engine stores these values without interpreting them.

use bytes::Bytes;
use dfs_proto::admin::{self, ConflictId, OrderReport};
use dfs_proto::chunk::Member;
use dfs_proto::control::{Built, Examined, Settle, WithdrawChunk};
use dfs_proto::ids::{ChunkId, ChunkVersion, Ino, LogIndex, RequestId, ServerNum, SessionId, SizeEpoch};
use dfs_proto::meta::Done;
use dfs_proto::security::Identity;
use dfs_proto::status::Status;
use dfs_proto::units::{ChunkIndex, Micros};

use crate::core::Core;
use crate::core::admin::fsck::InventoryCheck;
use crate::core::cluster::liveness::Incarnation;
use crate::core::coding::jobs::BuildId;
use crate::core::control::registration::Registration;
use crate::core::engine::request::{self, Caller, Client};
use crate::core::fs::open::OpenFlow;
use crate::core::fs::truncate::Truncation;
use crate::core::io::{After, CallNum};
use crate::core::protect::Step;
use crate::core::replication::comparison::StripeCheck;
use crate::core::replication::context;
use crate::core::replication::finalize::WriteEpoch;
use crate::core::replication::promotion::Promotion;
use crate::core::replication::recovery::{BlocksCall, Process};
use crate::core::security::Redeemed;
use crate::core::state::Outcome;
use crate::core::state::chunks::ChunkSlot;
use crate::core::state::command::CommandResult;

/// The continuation of a proposal.
#[derive(Debug)]
pub(crate) enum Then {
    /// No caller waits.
    Nothing,
    /// Replies with the command's result.
    Reply(Caller),
    /// Replies with the command's result once the record is durable.
    ReplyDurable(Caller),
    /// Replies with the grant on this directory.
    DirGranted(Client, Ino),
    /// Replies with the result of a batch of queued changes.
    Changes(Caller),
    /// Continues an open or a create.
    Open(Box<OpenFlow>),
    /// Replies with the write location of the chunk that is now in the slot.
    WriteLocation {
        caller: Caller,
        session: SessionId,
        ino: Ino,
        index: ChunkIndex,
        only: Option<ChunkId>,
    },
    OpenSession {
        caller: Caller,
        tail_kept: bool,
    },
    CloseSession(Caller),
    Recovered(Caller),
    Policy(Caller),
    /// Confirms an operator's order, with notes on its consequences.
    Ordered(Caller, Vec<String>),
    /// Replies with the summary of a goal change.
    Goal(Caller, Box<admin::GoalSet>),
    Register(Box<Registration>),
    /// A master has asked to join.
    Joined {
        caller: Caller,
        token: u64,
    },
    Promote(Promotion),
    /// The next step of a truncation.
    Truncation(Box<Truncation>),
    /// Serves the same request again, which now finds its record applied.
    Again(Caller, Bytes),
    /// The driver may certify this identity.
    Certified(Caller, Identity),
    /// Background work of `security`, of which one record is in flight at a time.
    SecurityWork,
    Protect(Box<Step>),
}

impl Then {
    /// Returns the caller that waits for the reply, if any.
    pub(crate) fn caller_mut(&mut self) -> Option<&mut Caller> {
        match self {
            Then::Nothing | Then::SecurityWork => None,
            Then::Reply(caller)
            | Then::ReplyDurable(caller)
            | Then::WriteLocation { caller, .. }
            | Then::OpenSession { caller, .. }
            | Then::CloseSession(caller)
            | Then::Changes(caller)
            | Then::DirGranted(Client { caller, .. }, _)
            | Then::Recovered(caller)
            | Then::Policy(caller)
            | Then::Joined { caller, .. }
            | Then::Ordered(caller, _)
            | Then::Again(caller, _)
            | Then::Certified(caller, _)
            | Then::Goal(caller, _) => Some(caller),
            Then::Open(flow) => Some(&mut flow.caller),
            Then::Register(registration) => Some(&mut registration.caller),
            Then::Promote(promotion) => Some(&mut promotion.caller),
            Then::Truncation(truncation) => truncation.caller.as_mut(),
            Then::Protect(step) => step.caller_mut(),
        }
    }
}

/// The continuation of a call to a chunk server.
#[derive(Clone, Debug)]
pub(crate) enum PendingCall {
    Apply { server: ServerNum, incarnation: Incarnation },
    Fence { process: Process, chunks: Vec<(ChunkId, ChunkVersion)> },
    Reconcile { process: Process, chunk: ChunkId, version: ChunkVersion, settle: Settle },
    AddLearner { chunk: ChunkId, learner: Member },
    Delete { server: ServerNum, chunks: Vec<ChunkId> },
    Zero { ino: Ino, size_epoch: SizeEpoch, version: ChunkVersion },
    Finalize { server: ServerNum, chunks: Vec<(ChunkId, WriteEpoch)> },
    Withdraw { process: Process, chunks: Vec<WithdrawChunk> },
    StartScrub { server: ServerNum },
    Clone { slot: ChunkSlot, own: ChunkId, server: ServerNum },
    CloneCoded { slot: ChunkSlot, own: ChunkId, server: ServerNum },
    Build(BuildId),
    HashReplicas { server: ServerNum, number: u64 },
    CheckStripe(StripeCheck),
    PauseWrites { chunk: ChunkId, since: Micros },
    Blocks(BlocksCall),
    ReadConflict(Caller),
    ReleaseBlocks(ServerNum, ConflictId),
    Inventory(Box<InventoryCheck>),
    Examine { caller: Caller },
    Report { server: ServerNum, incarnation: Incarnation, chunks: Vec<ChunkId> },
}

/// Decodes the reply to a call.
fn decode<T: serde::de::DeserializeOwned>(result: Result<Bytes, Status>) -> Result<T, Status> {
    request::decode(&result?)
}

impl Core {
    /// Resumes the continuation of an applied record.
    pub(super) fn then(&mut self, index: LogIndex, then: Then, outcome: &Outcome) {
        let answer = &outcome.result;
        match then {
            Then::Nothing | Then::SecurityWork => {}
            Then::Protect(step) => self.protect_step(*step, answer),
            Then::Again(caller, body) => self.request(caller, RequestId(0), RequestId(0), &body),
            Then::Certified(caller, identity) => self.reply_when_durable(caller, &Redeemed::Ok(identity)),
            Then::Reply(caller) => self.reply_with_result(caller, answer, index, false),
            Then::ReplyDurable(caller) => self.reply_with_result(caller, answer, index, true),
            Then::DirGranted(client, dir) => self.dir_granted(&client, dir, answer),
            Then::Changes(caller) => self.changes_applied(caller, answer),
            Then::Open(flow) => self.continue_open(*flow, answer),
            Then::WriteLocation { caller, session, ino, index: at, only } => {
                let result = match answer {
                    // The chunk was deleted while the record was in flight. The retry finds the slot's current chunk.
                    CommandResult::Failed(Status::NoChunk) => Err(Status::Recovering),
                    CommandResult::Failed(status) => Err(*status),
                    _ => self.reply_write_location(caller, session, ino, (at, only), index),
                };
                if let Err(status) = result {
                    self.fail(caller, status);
                }
            }
            Then::OpenSession { caller, tail_kept } => self.session_opened(caller, tail_kept, answer, index),
            Then::CloseSession(caller) => self.reply_at(caller, &Done {}, index, After::Now),
            Then::Recovered(caller) => self.reply_after(caller, &self.recover_report(), index),
            Then::Policy(caller) => self.reply_policy(caller, None),
            Then::Ordered(caller, notes) => {
                self.reply_after(caller, &OrderReport { refused: None, notes }, index)
            }
            Then::Goal(caller, set) => self.reply_when_durable(caller, &set),
            Then::Register(registration) => self.server_logged(*registration, answer, index),
            Then::Joined { caller, token } => self.master_joined(caller, token, index),
            Then::Promote(promotion) => self.promoted(&promotion, answer, index),
            Then::Truncation(truncation) => self.continue_truncation(*truncation, answer, index),
        }
    }

    /// Resumes the continuation of a call with its result.
    pub(crate) fn call_completed(&mut self, call: CallNum, result: Result<Bytes, Status>) {
        let Some(pending_call) = self.engine.end_call(call) else { return };
        if !self.dispatcher.leading {
            return;
        }
        match pending_call {
            PendingCall::Apply { server, incarnation } => {
                self.events_applied(server, incarnation, decode(result));
            }
            PendingCall::Fence { process, chunks } => self.fenced(process, &chunks, decode(result)),
            PendingCall::Reconcile { process, chunk, version, settle } => {
                self.reconciled(process, (chunk, version), settle, decode(result));
            }
            PendingCall::AddLearner { chunk, learner } => {
                self.add_learner_completed(chunk, learner, decode(result))
            }
            PendingCall::Delete { server, chunks } => {
                self.replication.gc_mut().deleted(context!(self), server, &chunks, decode(result))
            }
            PendingCall::Finalize { server, chunks } => {
                self.finalize_completed(server, &chunks, decode(result))
            }
            PendingCall::Zero { ino, size_epoch, version } => {
                self.zeroed(ino, (size_epoch, version), decode(result))
            }
            PendingCall::Withdraw { process, chunks } => self.withdrew(process, &chunks, decode(result)),
            PendingCall::Clone { slot, own, server } => self.cloned(slot, own, server, decode(result)),
            PendingCall::CloneCoded { slot, own, server } => {
                self.cloned(slot, own, server, decode(result).map(|Built { .. }| Done {}))
            }
            PendingCall::Build(build) => self.build_completed(build, decode(result)),
            PendingCall::HashReplicas { server, number } => {
                self.replication.replicas_hashed(server, number, decode(result))
            }
            PendingCall::CheckStripe(check) => self.stripe_checked(check, decode(result)),
            PendingCall::PauseWrites { chunk, since } => self.writes_paused(chunk, since, &decode(result)),
            PendingCall::Blocks(call) => self.blocks_replied(call, decode(result)),
            PendingCall::ReadConflict(caller) => self.conflict_read(caller, decode(result)),
            PendingCall::ReleaseBlocks(server, id) => {
                if let Err(status) = result {
                    log::warn!(chunk:% = id.chunk, server:%; "cannot delete the saved blocks of a conflict: {status}");
                }
            }
            PendingCall::StartScrub { server } => self.scrub_ordered(server, decode(result)),
            PendingCall::Examine { caller } => self.reply_or_fail(caller, decode::<Examined>(result)),
            PendingCall::Report { server, incarnation, chunks } => {
                self.replicas_reported((server, incarnation), &chunks, decode(result));
            }
            PendingCall::Inventory(inventory_check) => self.check_inventory(&inventory_check, decode(result)),
        }
    }
}
