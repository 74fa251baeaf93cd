//! Serves uploads in parts: charges them to their targets, stages their drafts, and finalizes the chunks that a draft
//! wants to share.

use std::collections::BTreeMap;

use dfs_proto::ids::{ChunkId, Ino};
use dfs_proto::meta::{ChargeUpload, CreateStaged, Creds, Done, JoinUpload, READDIR_MAX};
use dfs_proto::status::Status;
use dfs_proto::units::Micros;

use super::Fs;
use super::context::{Action, Context};
use super::open::OpenFlow;
use super::quota_changes::limited_bytes;
use super::recount::Demand;
use crate::core::Core;
use crate::core::dispatch::continuations::Then;
use crate::core::engine::request::Client;
use crate::core::state::State;
use crate::core::state::command::Command;
use crate::core::state::namespace::Caller;
use crate::core::state::ops::{NsCommand, Stage};
use crate::core::state::uploads::{Target, UploadCommand};

/// A draft waits for finalizations until this long after its first wait. Afterwards its client copies the open chunks.
/// It outlasts the lease of a dead chunk server.
const SHARE_WAIT_MS: u64 = 20_000;
/// The most chunks that a draft has finalized before it asks for them.
const FINALIZE_AHEAD_MAX: usize = 1024;

/// The time at which each draft first waited for a finalization.
#[derive(Debug, Default)]
pub(super) struct ShareWaits(BTreeMap<Ino, Micros>);

/// Both requests lift quota checks, so only root may send them.
fn check_keeper(keeper: &Creds) -> Result<(), Status> {
    if keeper.uid == 0 { Ok(()) } else { Err(Status::NotPermitted) }
}

/// Returns the draft of a part's upload and the part's chunks with writes in doubt, if their finalization is worth a wait.
fn awaited_chunks(cx: &Context<'_>, ino: Ino) -> Option<(Ino, Vec<ChunkId>)> {
    let ns = &cx.state.ns;
    let inode = ns.inode(ino).ok()?;
    let upload = ns.upload_of(ino, &inode)?;
    let (draft, _) = ns.uploads.drafts.iter().filter(|(_, of)| **of == upload).last()?;
    // Nothing is finalized until every session has resumed or expired. Copying less than a chunk is faster than that.
    let is_small = ns.attr(ino, &inode).size < u64::from(ns.chunk_size().bytes());
    if is_small && !cx.coherence.sessions().all_resumed() {
        return None;
    }
    let chunks: Vec<_> = cx.coherence.abandoned().chunks_of(ino).take(FINALIZE_AHEAD_MAX).collect();
    // An empty chunk cannot be finalized.
    let has_data = |chunk: &ChunkId| {
        cx.state.chunks.get(*chunk).is_some_and(|meta| cx.state.may_hold_bytes(*chunk, &meta))
    };
    chunks.iter().all(has_data).then_some((Ino(draft), chunks))
}

/// Looks at one page of the upload's directory. The chunks of further parts are finalized when the draft asks for them.
fn open_chunks_of_large_parts(state: &State, upload: Ino) -> Vec<ChunkId> {
    let ns = &state.ns;
    let chunk_size = u64::from(ns.chunk_size().bytes());
    let parts = ns.readdir(upload, 0, READDIR_MAX, true).map(|page| page.entries).unwrap_or_default();
    let large = parts.iter().filter(|part| part.attr.as_ref().is_some_and(|attr| attr.size >= chunk_size));
    large.flat_map(|part| state.open_chunks_of(part.ino)).take(FINALIZE_AHEAD_MAX).collect()
}

impl ShareWaits {
    /// Returns whether the file is a draft that may still wait. Its first wait finalizes the chunks that it will ask for.
    fn may_wait(&mut self, cx: &mut Context<'_>, ino: Ino) -> bool {
        let (drafts, now) = (&cx.state.ns.uploads.drafts, cx.now.mono);
        let Some(&upload) = drafts.get(ino.0) else { return false };
        if let Some(since) = self.0.get(&ino) {
            return now.ms_since(*since) < SHARE_WAIT_MS;
        }
        self.0.retain(|draft, _| drafts.contains(draft.0));
        self.0.insert(ino, now);
        cx.push(Action::Finalize(open_chunks_of_large_parts(cx.state, upload)));
        true
    }
}

impl Fs {
    /// Checks the quotas of an upload's target. Returns the record that charges it, unless that is logged already.
    fn plan_charge(
        &mut self,
        cx: &mut Context<'_>,
        client: &Client,
        request: ChargeUpload,
    ) -> Result<Option<UploadCommand>, Status> {
        let ChargeUpload { dir, parent, name, more, creds, keeper } = request;
        check_keeper(&keeper)?;
        let (ns, target) = (&cx.state.ns, Target { dir, parent, name, uid: creds.uid, gid: creds.gid });
        let (payer, like) = target.resolve(ns)?;
        // Otherwise a user could fill the quota of any file or directory that a path leads to.
        let (name, by) = (target.name.clone().filter(|_| payer.replaces), Caller::from(&creds));
        let stage = Stage { parent, name, mode: 0.into(), now: cx.now.wall, by };
        ns.check_without_quotas(&NsCommand::Stage(stage))?;
        let is_current = ns.uploads.payer(dir) == Some(payer)
            && (ns.goal_of(dir), ns.settings_of(dir)) == (ns.goal_of(like), ns.settings_of(like));
        let bytes = limited_bytes(&cx.state.ns, ns.payer_growth(dir, payer, more))?;
        let demand = Demand { requester: client.into(), bytes, sources: vec![dir] };
        self.recounts.check_counted(cx, &demand, 0)?;
        Ok((!is_current).then_some(UploadCommand::Charge(target)))
    }
}

impl Core {
    pub(crate) fn charge_upload(&mut self, client: &Client, request: ChargeUpload) -> Result<(), Status> {
        match self.fs_decide(|fs, cx| fs.plan_charge(cx, client, request))? {
            Some(charge) => self.propose(None, Command::Upload(charge), Then::Reply(client.caller)).map(drop),
            None => self.respond(client.caller, &Done {}),
        }
    }

    pub(crate) fn join_upload(&mut self, client: &Client, request: JoinUpload) -> Result<(), Status> {
        check_keeper(&request.keeper)?;
        let (dir, staged) = (request.dir, CreateStaged::from(request));
        if self.state.ns.uploads.get(dir).is_none() {
            return self.create_staged(client, &staged);
        }
        let flow = OpenFlow::of_staged(client, &staged);
        let CreateStaged { parent, name, mode, .. } = staged;
        let stage = Stage { parent, name, mode, now: self.now.wall, by: flow.by.clone() };
        self.state.ns.check_without_quotas(&NsCommand::Stage(stage.clone()))?;
        let command = Command::Upload(UploadCommand::Join { dir, stage });
        self.propose(client.origin, command, flow.into()).map(drop)
    }

    /// Returns whether the file `ino` should wait until it can share a chunk, and finalizes the chunk meanwhile. Only a
    /// draft waits: its source is complete, and would otherwise be finalized only once it has been idle.
    pub(super) fn awaits_sharing(&mut self, ino: Ino, chunk: ChunkId) -> bool {
        let Some(meta) = self.state.chunks.get(chunk) else { return false };
        if !self.fs_decide(|fs, cx| fs.share_waits.may_wait(cx, ino)) {
            return false;
        }
        if meta.open {
            self.finalize_awaited([chunk]);
        }
        !self.replicas().is_unavailable(chunk, &meta)
    }

    /// Returns whether an open of a file with writes in doubt should wait for its grant. A part does while a draft waits
    /// for its chunks, because a client shares only from a file that it may cache.
    pub(super) fn part_awaits_grant(&mut self, ino: Ino) -> bool {
        let Some((draft, chunks)) = awaited_chunks(&self.fs_context(), ino) else { return false };
        chunks.into_iter().all(|chunk| self.awaits_sharing(draft, chunk))
    }
}
