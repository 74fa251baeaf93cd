//! Formats events as text for the trace.

use dfs_master::core::raft::{Envelope, RaftMessage};
use dfs_proto::chunk::{Capability, CopyRange, ForwardMeta, ForwardSync, Sync, WriteMeta, is_durable};
use dfs_proto::control::{
    AddLearner, Applied, Apply, BuildChunk, CloneChunk, Delete, Fence, Fenced, HeartbeatReply, LearnerReady,
    LogListing, ReadLog, Reconcile, Register, Registered, ReportTrouble, Zero,
};
use dfs_proto::frame::Frame;
use dfs_proto::meta::{
    ApplyChanges, AskSize, Attr, Callback, CalledBack, ChangesApplied, ChunkPlace, Commit, Created,
    DropHoles, GrantBack, GrantDir, LeaseDir, MapRead, MapWrite, Open, OpenChunks, Opened, ReadMap, Recall,
    RecallDirs, Release, ResumeSession, SessionResumed, Setattr, ShareChunk, Suspect, TellSize,
};
use dfs_proto::protect::{CopyTree, Pause, Paused, Reserve};
use dfs_proto::request::{Op, Request};
use dfs_proto::status::Status;
use serde::de::DeserializeOwned;

use super::fabric::{CallEnd, Node, NodeEvent};

/// Describes an event in one line.
#[must_use]
pub fn node_event(node: Node, what: &NodeEvent) -> String {
    match what {
        NodeEvent::Opened { conn, origin } => format!("{node:?} <- {:?} connects ({})", origin.node, conn.0),
        NodeEvent::Dialled { conn, refused, .. } => format!("{node:?} dialled: {conn:?} refused {refused}"),
        NodeEvent::Frame { frame, .. } if frame.header.op == Op::Replicate => {
            match Envelope::decode(&frame.meta) {
                Ok(Envelope { from, term, raft: Some(raft), .. }) => {
                    let RaftMessage { kind, index, commit, reject, entries, .. } = raft;
                    let count = entries.len();
                    format!(
                        "{node:?} <- {kind:?} from {from} in {term}: {index}+{count}, commit {commit}, reject {reject}"
                    )
                }
                other => format!("{node:?} <- {other:?}"),
            }
        }
        NodeEvent::Frame { conn, frame } => {
            let header = &frame.header;
            format!("{node:?} <- {} call {} on {}: {}", op(frame), header.call.0, conn.0, request(frame))
        }
        NodeEvent::CallEnded { call, end: CallEnd::Reply(frame) } => {
            let header = &frame.header;
            let body = if header.status == Status::Ok { reply(frame) } else { String::new() };
            format!("{node:?} <- answer to {} {}: {:?} {body}", call.0, op(frame), header.status)
        }
        NodeEvent::CallEnded { call, end } => format!("{node:?} <- answer to {}: {end:?}", call.0),
        NodeEvent::Closed { conn } => format!("{node:?}: connection {} is over", conn.0),
        NodeEvent::Timer(number) => format!("{node:?} timer {number}"),
    }
}

/// Names the operation, and marks a durable write or its confirmation.
fn op(frame: &Frame) -> String {
    let op = frame.header.op;
    let durable = matches!(op, Op::Write | Op::Forward) && is_durable(&frame.header);
    format!("{}{op:?}", if durable { "durable " } else { "" })
}

fn as_is<T: DeserializeOwned + std::fmt::Debug>(frame: &Frame) -> String {
    frame.decode::<T>().map_or_else(|error| error.to_string(), |body| format!("{body:?}"))
}

fn of<R: Request>(frame: &Frame) -> String {
    as_is::<R>(frame)
}

fn decoded<T: DeserializeOwned>(frame: &Frame, render: impl Fn(&T) -> String) -> String {
    frame.decode::<T>().map_or_else(|error| error.to_string(), |body| render(&body))
}

fn attr(attr: &Attr) -> String {
    format!("ino {} size {} {}", attr.ino, attr.size, attr.size_epoch)
}

fn opened(opened: &Opened) -> String {
    let Opened { attr: now, grant, first, allowance, .. } = opened;
    let first = first.as_ref().map(location);
    format!("{} grant {:?} {} first {first:?} allowance {allowance:?}", attr(now), grant.kind, grant.id)
}

fn location(location: &ChunkPlace) -> String {
    let members: Vec<String> = location.members.iter().map(|member| member.server.to_string()).collect();
    let new = if location.new { " new" } else { "" };
    format!("[{}] {} at {members:?}{new}", location.index.0, capability(&location.capability))
}

#[expect(clippy::too_many_lines, reason = "a table")]
fn request(frame: &Frame) -> String {
    match frame.header.op {
        Op::Setattr => of::<Setattr>(frame),
        Op::Open => of::<Open>(frame),
        Op::Release => of::<Release>(frame),
        Op::MapRead => of::<MapRead>(frame),
        Op::MapWrite => of::<MapWrite>(frame),
        Op::Commit => of::<Commit>(frame),
        Op::Suspect => of::<Suspect>(frame),
        Op::GrantBack => of::<GrantBack>(frame),
        Op::OpenChunks => of::<OpenChunks>(frame),
        Op::DropHoles => of::<DropHoles>(frame),
        Op::ShareChunk => of::<ShareChunk>(frame),
        Op::BuildChunk => of::<BuildChunk>(frame),
        Op::CloneChunk => of::<CloneChunk>(frame),
        Op::Recall => of::<Recall>(frame),
        Op::Callback => of::<Callback>(frame),
        Op::LeaseDir => of::<LeaseDir>(frame),
        Op::GrantDir => of::<GrantDir>(frame),
        Op::RecallDirs => of::<RecallDirs>(frame),
        Op::ApplyChanges => decoded(frame, |batch: &ApplyChanges| {
            format!("{:?}", batch.changes.iter().map(|queued| &queued.change).collect::<Vec<_>>())
        }),
        Op::Pause => of::<Pause>(frame),
        Op::ReadLog => of::<ReadLog>(frame),
        Op::Paused => of::<Paused>(frame),
        Op::Reserve => of::<Reserve>(frame),
        Op::CopyTree => of::<CopyTree>(frame),
        Op::AskSize => of::<AskSize>(frame),
        Op::TellSize => of::<TellSize>(frame),
        Op::CalledBack => of::<CalledBack>(frame),
        Op::ResumeSession => of::<ResumeSession>(frame),
        Op::Register => of::<Register>(frame),
        Op::ReportTrouble => of::<ReportTrouble>(frame),
        Op::LearnerReady => of::<LearnerReady>(frame),
        Op::Apply => of::<Apply>(frame),
        Op::Fence => of::<Fence>(frame),
        Op::Reconcile => of::<Reconcile>(frame),
        Op::AddLearner => of::<AddLearner>(frame),
        Op::Delete => of::<Delete>(frame),
        Op::Zero => of::<Zero>(frame),
        Op::CopyRange => of::<CopyRange>(frame),
        Op::Sync => of::<Sync>(frame),
        Op::ForwardSync => of::<ForwardSync>(frame),
        Op::Read => {
            let cap = Capability::from_bytes(&frame.meta).map(|(cap, _)| cap);
            let words = frame.header.words;
            format!(
                "{}+{} {}",
                words.word2,
                words.word3,
                cap.map_or_else(String::new, |cap| capability(&cap))
            )
        }
        Op::Write => match WriteMeta::from_bytes(&frame.meta, frame.payload.len()) {
            Ok(meta) => format!(
                "{}{:?} op {} done {} {} create {}",
                if meta.zeros { "zeros " } else { "" },
                meta.ranges,
                meta.op,
                meta.done,
                capability(&meta.capability),
                meta.create.len()
            ),
            Err(error) => error.to_string(),
        },
        Op::Forward => match ForwardMeta::from_bytes(&frame.meta, frame.payload.len()) {
            Ok(meta) => format!(
                "{:?} {} {:?} seq {} committed {} {} {} {} op {} of {} create {}",
                meta.kind,
                meta.chunk,
                meta.ranges,
                meta.seq,
                meta.committed,
                meta.version,
                meta.config,
                meta.size_epoch,
                meta.op,
                meta.session,
                meta.create.len()
            ),
            Err(error) => error.to_string(),
        },
        _ => format!("{:x?}", frame.header.words),
    }
}

fn capability(cap: &Capability) -> String {
    format!("{} {} {} {} of session {}", cap.chunk, cap.version, cap.config, cap.size_epoch, cap.session)
}

fn reply(frame: &Frame) -> String {
    match frame.header.op {
        Op::Open => decoded(frame, opened),
        Op::Create => decoded(frame, |created: &Created| opened(&created.opened)),
        Op::MapRead => decoded(frame, |map: &ReadMap| {
            let places: Vec<String> = map.places.iter().map(location).collect();
            format!("size {} {} places {places:?}", map.size, map.size_epoch)
        }),
        Op::MapWrite => decoded(frame, location),
        Op::ResumeSession => as_is::<SessionResumed>(frame),
        Op::ApplyChanges => as_is::<ChangesApplied>(frame),
        Op::Register => as_is::<Registered>(frame),
        Op::ListLog => as_is::<LogListing>(frame),
        Op::Heartbeat => as_is::<HeartbeatReply>(frame),
        Op::Apply => as_is::<Applied>(frame),
        Op::Fence => as_is::<Fenced>(frame),
        Op::Setattr | Op::Commit => decoded(frame, attr),
        _ => format!("{:x?}", frame.header.words),
    }
}
