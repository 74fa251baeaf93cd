//! Routes requests: admits the caller, detects retries, and selects the handler.
//!
//! A mutation is first looked up in the reply cache and among the proposals in flight, so a retry takes
//! effect once. A request that fails its check is refused at once and never logged.

use bytes::Bytes;
use dfs_proto::conn::Role;
use dfs_proto::control::{GracefulStop, Register, ReportTrouble};
use dfs_proto::ids::{RequestId, ServerId, SessionId};
use dfs_proto::meta::{self, Done};
use dfs_proto::request::Op;
use dfs_proto::request::columns::Route;
use dfs_proto::status::Status;

use super::continuations::Then;
use crate::core::Core;
use crate::core::engine::reply::SUPERSEDED;
use crate::core::engine::request::{Caller, Client, Deferred, decode};
use crate::core::engine::waiting::Wait;
use crate::core::fs::inspect::{list_keys, list_with_xattr};
use crate::core::fs::open::OpenFlow;
use crate::core::fs::size_query::WriterSize;
use crate::core::state::Outcome;
use crate::core::state::command::{CommandResult, Origin};
use crate::core::state::security::Limits;
use crate::core::state::sessions::{CacheLookup, REPLY_CACHE_MAX};

impl Core {
    /// Serves a request, now or when its record is applied.
    pub(crate) fn request(&mut self, caller: Caller, rid: RequestId, done: RequestId, body: &[u8]) {
        let Some(link) = self.engine.link(caller.conn) else { return };
        let (peer, session, relayed) = (link.peer.role, link.session, link.peer.relayed);
        let admitted = self.admit_peer(caller.conn);
        let limits = match admitted.and_then(|limits| self.admit_after_restore(caller, body).map(|()| limits))
        {
            Ok(limits) => limits,
            Err((status, why)) => return self.fail_with(caller, status, why),
        };
        // The connection has checked the verified role. `peer` is the announced one.
        let result = match caller.op.row().route {
            Route::Other => Err(Status::UnknownOp),
            // Peers of every role may read the server directory.
            _ if caller.op == Op::Servers => decode(body)
                .map(|meta::GetServers { known }| self.reply(caller, &self.state.servers.directory(known))),
            Route::Tool => {
                let read_only = limits.read_only || relayed.is_some_and(|relayed| relayed.read_only);
                self.tool_request(caller, Limits { read_only, ..limits }, body)
            }
            Route::Server if peer == Role::ChunkServer => self.server_request(caller, body),
            // Operator tools also send client requests, to resolve paths.
            Route::Client if peer == Role::Client || peer == Role::Tool => {
                self.client_request(caller, (session, limits), rid, done, body)
            }
            Route::Client | Route::Server => Err(Status::WrongRole),
        };
        if let Err(status) = result {
            self.fail(caller, status);
        } else if matches!(caller.op, Op::GrantBack | Op::CalledBack | Op::SetLock) {
            self.serve_append_turns();
        }
    }

    fn client_request(
        &mut self,
        caller: Caller,
        (session, limits): (Option<SessionId>, Limits),
        rid: RequestId,
        done: RequestId,
        body: &[u8],
    ) -> Result<(), Status> {
        let is_limited = limits != Limits::default();
        if is_limited {
            self.engine.set_export(caller.conn, self.export_of(limits), &limits.groups);
        }
        match caller.op {
            Op::OpenSession => return self.open_session(caller, &decode(body)?),
            Op::ResumeSession => return self.resume(caller, limits, body),
            _ => {}
        }
        let session = session.ok_or(Status::NoSession)?;
        self.check_hold(caller)?;
        self.check_newest(session, caller)?;
        self.renew_session(session)?;
        let rewritten =
            if is_limited { self.confinement(limits, session).check(caller.op, body)? } else { None };
        let body = rewritten.as_deref().unwrap_or(body);
        let origin = (rid.0 != 0).then_some(Origin { session, rid, done });
        let client = Client { caller, session, origin };
        if origin.is_some() && self.coherence.may_have_old_leases(&self.state, self.now.mono) {
            return Err(Status::Recalling);
        }
        if self.handle_retry(&client, limits, body)? {
            return Ok(());
        }
        if self.fs_decide(|fs, cx| fs.recalls().recall_for_client(cx, session, caller.op, body)) {
            self.park(Deferred { caller, rid, done, body: Bytes::copy_from_slice(body) }, Wait::DirRecall);
            return Ok(());
        }
        if self.queue_behind_truncation(&client, body) {
            return Ok(());
        }
        self.fs.check_freeze(&self.state, &client, body)?;
        self.serve(&client, limits, body)
    }

    fn resume(&mut self, caller: Caller, limits: Limits, body: &[u8]) -> Result<(), Status> {
        let mut request: meta::ResumeSession = decode(body)?;
        let session = request.session;
        if limits != Limits::default() {
            self.confinement(limits, session).screen_claims(&mut request);
        }
        self.resume_session(caller, request, self.may_resume(caller.conn, session, limits))?;
        self.adopt_session(caller.conn, session);
        Ok(())
    }

    /// Returns whether the request is the retry of a mutation. If so, it is answered from the reply cache or when its
    /// record is applied.
    fn handle_retry(&mut self, client: &Client, limits: Limits, body: &[u8]) -> Result<bool, Status> {
        let Some(origin) = client.origin else { return Ok(false) };
        let session = self.state.sessions.get(client.session).ok_or(Status::NoSession)?;
        let answer = match session.lookup(origin.rid) {
            // An unnamed file lost its handle with the connection and may be freed already. The client starts over.
            CacheLookup::Cached(CommandResult::Attr(attr))
                if matches!(client.caller.op, Op::CreateUnnamed | Op::CreateStaged | Op::JoinUpload)
                    && self.coherence.may_be_freed(attr) =>
            {
                return Err(Status::Stale);
            }
            CacheLookup::Cached(CommandResult::Staged(inos)) => {
                let (confinement, access) =
                    (self.confinement(limits, client.session), meta::Access { read: true, write: true });
                for &ino in inos {
                    if !self.coherence.grants().is_open(ino, client.session, true) {
                        return Err(Status::Stale);
                    }
                    confinement.open(ino, access, true)?;
                }
                CommandResult::Staged(inos.clone())
            }
            // Return the attributes as of the record that the reply names, because clients order attributes by that
            // index.
            CacheLookup::Cached(CommandResult::Attr(attr)) => {
                CommandResult::Attr(self.state.ns.getattr(attr.ino).unwrap_or(*attr))
            }
            CacheLookup::Cached(answer) => answer.clone(),
            // The client has already acknowledged the reply. This is a late duplicate.
            CacheLookup::Acknowledged => return Err(Status::Invalid),
            CacheLookup::New => {
                let in_flight = match self.engine.continuation_of(origin) {
                    Some(then) => {
                        Some(then.caller_mut().map(|caller| std::mem::replace(caller, client.caller)))
                    }
                    None => self.fs.truncations_mut().caller_of(origin).map(|it| it.replace(client.caller)),
                };
                if let Some(before) = in_flight {
                    before.into_iter().for_each(|before| self.fail(before, SUPERSEDED));
                    return Ok(true);
                }
                let is_beyond_cache = origin.rid.0 >= origin.done.0.saturating_add(REPLY_CACHE_MAX);
                return if is_beyond_cache { Err(Status::Overloaded) } else { Ok(false) };
            }
        };
        let then = self.then_of(client, body)?;
        // The cached answer may be that of another operation, and must not open its file unchecked.
        if let (Then::Open(flow), CommandResult::Attr(attr) | CommandResult::Created(attr)) = (&then, &answer)
        {
            self.confinement(limits, client.session).open(attr.ino, flow.access, flow.writes())?;
        }
        let outcome = Outcome { result: answer, dropped: Vec::new() };
        self.then(self.state.applied, then, &outcome);
        Ok(true)
    }

    /// Rebuilds a mutation's continuation, for a result from the reply cache.
    fn then_of(&mut self, client: &Client, body: &[u8]) -> Result<Then, Status> {
        Ok(match client.caller.op {
            Op::Open => OpenFlow::of_open(client, &decode(body)?).into(),
            Op::Create => OpenFlow::of_create(client, &decode(body)?).into(),
            Op::CreateUnnamed => OpenFlow::of_unnamed(client, &decode(body)?).into(),
            // `JoinUpload` has all fields of `CreateStaged`.
            Op::CreateStaged | Op::JoinUpload => OpenFlow::of_staged(client, &decode(body)?).into(),
            Op::Publish => Then::ReplyDurable(client.caller),
            Op::ApplyChanges => Then::Changes(client.caller),
            Op::MapWrite => {
                let meta::MapWrite { ino, index, only, .. } = decode(body)?;
                Then::WriteLocation { caller: client.caller, session: client.session, ino, index, only }
            }
            Op::Commit if decode::<meta::Commit>(body)?.durable => Then::ReplyDurable(client.caller),
            _ => Then::Reply(client.caller),
        })
    }

    fn serve(&mut self, client: &Client, limits: Limits, body: &[u8]) -> Result<(), Status> {
        match client.caller.op {
            Op::CloseSession => self.close_session(client, decode(body)?),
            Op::KeepAlive => self.keep_alive(client, &decode(body)?),
            Op::RenewDirs => {
                let renewal = self.renew_dir_leases(client.session);
                self.respond(client.caller, &renewal)
            }
            Op::GrantDir => self.grant_dir(client, decode(body)?),
            Op::ReportActivity => self.take_report(client, decode(body)?),
            Op::ApplyChanges => {
                let batch: meta::ApplyChanges = decode(body)?;
                self.finalize_skipped(client.session, &batch.released);
                self.close_handles(client.session, &batch.released);
                self.charge_batch(client.session, &batch);
                self.apply_changes(client, batch)
            }
            Op::Open | Op::Create => self.open_in_turn(client, body),
            Op::CreateUnnamed => self.create_unnamed(client, body),
            Op::CreateStaged => {
                let request: meta::CreateStaged = decode(body)?;
                self.charge_further(request.count.unwrap_or(1).saturating_sub(1).into());
                self.create_staged(client, &request)
            }
            Op::ChargeUpload => self.charge_upload(client, decode(body)?),
            Op::JoinUpload => self.join_upload(client, decode(body)?),
            Op::Publish => self.publish(client, decode(body)?),
            Op::PathOf => self.path_of(client, decode(body)?),
            Op::ReaddirXattr => self.readdir_xattr(client, limits, body),
            Op::ListKeys => self.list_keys(client, limits, body),
            Op::UnlinkIf => self.unlink_if(client, decode(body)?),
            Op::Release => {
                let release: meta::Release = decode(body)?;
                self.finalize_skipped(client.session, &release.handles);
                self.release(client, &release)
            }
            Op::GrantBack => self.grant_back(client, &decode(body)?),
            Op::MapRead => self.map_read(client, body, WriterSize::NotQueried),
            Op::MapWrite => self.map_write(client, &decode(body)?),
            Op::Commit => {
                let commit: meta::Commit = decode(body)?;
                self.finalize_skipped(client.session, &commit.released);
                self.close_handles(client.session, &commit.released);
                self.commit(client, commit)
            }
            Op::OpenChunks => self.open_chunks(client, &decode(body)?),
            Op::FinalizeWritten => self.finalize_written(client, body),
            Op::DropHoles => self.drop_holes(client, &decode(body)?),
            Op::ShareChunk => self.share_chunk(client, &decode(body)?),
            Op::SetLock => self.lock_after_trim(client, &decode(body)?),
            Op::TestLock => self.test_lock(client, &decode(body)?),
            Op::CancelLock => self.cancel_lock(client, &decode(body)?),
            Op::CalledBack => self.called_back(client, &decode(body)?),
            Op::TellSize => self.size_reported(client, decode(body)?),
            Op::Reserve => self.reserve(client, decode(body)?),
            Op::ReturnAllowances => self.return_allowances(client, body),
            Op::Paused => self.paused(client, decode(body)?),
            Op::Setattr => self.setattr(client, &decode(body)?),
            Op::Suspect => self.client_suspects(client, limits, body),
            _ => self.name_request(client, body),
        }
    }

    fn readdir_xattr(&mut self, client: &Client, limits: Limits, body: &[u8]) -> Result<(), Status> {
        let request: meta::ReaddirXattr = decode(body)?;
        let mut listing = list_with_xattr(&self.fs_context(), client, &request)?;
        let values = listing.entries.iter_mut().map(|(entry, value)| (entry.ino, value));
        self.confinement(limits, client.session).screen_values(&request.name, values);
        self.respond(client.caller, &listing)
    }

    fn list_keys(&mut self, client: &Client, limits: Limits, body: &[u8]) -> Result<(), Status> {
        let request: meta::ListKeys = decode(body)?;
        let mut listing = list_keys(&self.fs_context(), client, &request)?;
        let values = listing.entries.iter_mut().map(|found| (found.entry.ino, &mut found.value));
        self.confinement(limits, client.session)
            .screen_values(request.xattr.as_deref().unwrap_or_default(), values);
        self.respond(client.caller, &listing)
    }

    fn client_suspects(&mut self, client: &Client, limits: Limits, body: &[u8]) -> Result<(), Status> {
        let mut request: meta::Suspect = decode(body)?;
        self.screen_client_reports(client.caller.conn, limits, &mut request.reports);
        self.suspected(None, &request.reports);
        self.respond(client.caller, &Done {})
    }

    /// Returns whether the caller may use this server id, and refuses its request if not.
    fn admits_as_server(&mut self, caller: Caller, id: ServerId) -> bool {
        self.admit_server(caller.conn, id)
            .map_err(|(status, why)| self.fail_with(caller, status, why))
            .is_ok()
    }

    fn server_request(&mut self, caller: Caller, body: &[u8]) -> Result<(), Status> {
        if caller.op == Op::Register {
            let request: Register = decode(body)?;
            self.learn_revocations(request.server, &request.revocations);
            let is_admitted = self.admits_as_server(caller, request.server);
            return if is_admitted { self.register_request(caller, request) } else { Ok(()) };
        }
        let server = self.engine.link(caller.conn).and_then(|link| link.server).ok_or(Status::NotServing)?;
        if self.cluster.servers().get(server).is_some_and(|live| live.last_conn > caller.conn) {
            // The server has since registered on a newer connection. This request's position in the event stream is
            // stale.
            return Err(Status::NotServing);
        }
        match caller.op {
            Op::Heartbeat => {
                // Another principal may have bound the id at the same time.
                let id = self.state.servers.get(server).ok_or(Status::NotServing)?.info.id;
                let is_admitted = self.admits_as_server(caller, id);
                if is_admitted { self.heartbeat(caller, server, decode(body)?) } else { Ok(()) }
            }
            Op::Inventory => self.inventory(caller, server, &decode(body)?),
            Op::ReportTrouble => {
                let mut trouble = decode(body)?;
                self.screen_server_reports(caller.conn, server, &mut trouble);
                let ReportTrouble { reports, failed } = trouble;
                self.suspected(Some(server), &reports);
                failed.iter().for_each(|chunk| self.replica_lost(*chunk, server));
                self.respond(caller, &Done {})
            }
            Op::LearnerReady => self.learner_ready(caller, server, decode(body)?),
            Op::GracefulStop => {
                let GracefulStop { boot } = decode(body)?;
                if self.cluster.server_stopped(server, boot) {
                    self.observe_stop(server);
                }
                self.respond(caller, &Done {})
            }
            _ => Err(Status::UnknownOp),
        }
    }
}
