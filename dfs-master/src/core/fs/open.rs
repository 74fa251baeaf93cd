//! Opens, creates and truncates files. One reply carries the attributes, the grant and the first chunk's
//! location.
//!
//! An open can take several records: create, truncate, allocate and claim. After each, it continues from the current
//! state. The create and the truncation are logged under the request id; the other steps are idempotent.

mod staged;

use dfs_proto::ids::{GrantId, Handle, Ino, SessionId};
use dfs_proto::meta::{self, Access, Created, FileKind, Grant, GrantKind, InodeFlags, Opened};
use dfs_proto::status::Status;
use dfs_proto::units::ChunkIndex;

use super::allowances::quota_hints;
use super::context::Context;
use super::dir_views::short_summary;
use crate::core::dispatch::continuations::Then;
use crate::core::engine::request::{Caller, Client};
use crate::core::replication::finalize::abandoned::GrantReadiness;
use crate::core::state::chunks::ChunkSlot;
use crate::core::state::command::{Command, CommandResult, Origin};
use crate::core::state::namespace::{self, Caller as By, Namespace};
use crate::core::state::ops::{self, NsCommand, TruncateBy};
use crate::core::{After, Core, Effect};

/// An open in progress.
#[derive(Clone, Debug)]
pub(crate) struct OpenFlow {
    pub(crate) caller: Caller,
    session: SessionId,
    origin: Option<Origin>,
    handle: Handle,
    access: Access,
    by: By,
    /// The file has yet to be truncated.
    truncate: bool,
    /// No allocation for index 0 is to be attempted any more.
    allocated: bool,
    ino: Option<Ino>,
    /// The request, if it may create the file.
    create: Option<meta::Create>,
    created: bool,
    /// The directory in which it stages an inode for a queued creation.
    staged_in: Option<Ino>,
    /// The reply lists several staged inodes.
    is_batch: bool,
}

/// The step that follows a record of an open.
enum Next {
    /// Another request has created the file, so it needs the checks of an existing one.
    Check(Ino),
    Continue(Ino),
}

impl OpenFlow {
    pub(crate) fn of_open(client: &Client, request: &meta::Open) -> OpenFlow {
        OpenFlow {
            caller: client.caller,
            session: client.session,
            origin: client.origin,
            handle: request.handle,
            access: request.access,
            by: By::from(&request.creds),
            truncate: request.truncate,
            allocated: false,
            ino: Some(request.ino),
            create: None,
            created: false,
            staged_in: None,
            is_batch: false,
        }
    }

    pub(crate) fn of_create(client: &Client, request: &meta::Create) -> OpenFlow {
        OpenFlow {
            caller: client.caller,
            session: client.session,
            origin: client.origin,
            handle: request.handle,
            access: request.access,
            by: By::from(&request.creds),
            truncate: request.truncate,
            allocated: false,
            ino: None,
            create: Some(request.clone()),
            created: false,
            staged_in: None,
            is_batch: false,
        }
    }

    pub(crate) fn of_unnamed(client: &Client, request: &meta::CreateUnnamed) -> OpenFlow {
        let meta::CreateUnnamed { parent, handle, access, creds, .. } = request.clone();
        let open = meta::Open { ino: parent, handle, access, truncate: false, creds };
        // No chunk is allocated: during a second record, the orphan would have no handle and could be freed.
        OpenFlow { allocated: true, ino: None, ..OpenFlow::of_open(client, &open) }
    }

    pub(crate) fn of_staged(client: &Client, request: &meta::CreateStaged) -> OpenFlow {
        let meta::CreateStaged { parent, mode, handle, creds, .. } = request.clone();
        let access = Access { read: true, write: true };
        let flow = OpenFlow::of_unnamed(client, &meta::CreateUnnamed { parent, mode, handle, access, creds });
        OpenFlow { staged_in: request.queued.map(|_| parent), is_batch: request.count.is_some(), ..flow }
    }

    pub(crate) fn writes(&self) -> bool {
        self.access.write || self.truncate
    }

    fn caller(&self) -> Caller {
        self.caller
    }

    pub(crate) fn access(&self) -> Access {
        self.access
    }

    pub(crate) fn by(&self) -> &By {
        &self.by
    }

    fn rights(&self) -> u16 {
        let read = if self.access.read { namespace::READ } else { 0 };
        let write = if self.access.write || self.truncate { namespace::WRITE } else { 0 };
        read | write
    }

    /// Checks the type and the permissions of an existing file.
    fn check_existing(&self, cx: &Context<'_>, ino: Ino) -> Result<(), Status> {
        let attr = cx.state.ns.getattr(ino)?;
        // No record frees an inode while the trash holds it.
        let is_own_trash = self.handle.reads_trash()
            && !self.writes()
            && cx.state.ns.is_trashed(ino)
            && self.by.owns(&cx.state.ns.inode(ino)?);
        if cx.coherence.may_be_freed(&attr) && !is_own_trash {
            // The kernel looks the name up again.
            return Err(Status::Stale);
        }
        match attr.kind {
            FileKind::File => {}
            FileKind::Dir if self.access.write || self.create.is_some() => return Err(Status::IsDir),
            FileKind::Symlink => return Err(Status::Loop),
            // The kernel opens these types itself.
            FileKind::Dir | FileKind::Fifo | FileKind::Socket | FileKind::BlockDev | FileKind::CharDev => {
                return Err(Status::Invalid);
            }
        }
        if self.writes() && ino.is_in_snapshot() {
            return Err(Status::ReadOnly);
        }
        // A descriptor that was open before the flag was set stays open.
        if self.writes() && !self.handle.is_reopen() {
            cx.state.ns.forbid(ino, InodeFlags::IMMUTABLE)?;
        }
        if self.create.is_some() && self.by.is_kernel_checked() {
            // The kernel expected a new file and checked only the directory. `Stale` makes it look this one up.
            cx.state.ns.access(ino, self.rights(), &self.by.unchecked()).map_err(|_| Status::Stale)?;
        }
        // The owner's descriptor survives a mode that forbids its access, as root's does.
        if !(self.handle.is_reopen() && self.by.uid == attr.uid) {
            cx.state.ns.access(ino, self.rights(), &self.by)?;
        }
        Ok(())
    }

    /// Takes the result of an applied record, and returns the next step.
    fn advance(&mut self, ns: &Namespace, answer: &CommandResult) -> Result<Next, Status> {
        let found = match (answer, &self.create) {
            // Another request created the file between the check and the record.
            (CommandResult::Failed(Status::Exists), Some(create)) if !create.exclusive && !self.created => {
                ns.child(create.parent, &create.name).map(|(ino, _)| ino)
            }
            _ => None,
        };
        match (answer, found) {
            (_, Some(ino)) => Ok(Next::Check(ino)),
            (CommandResult::Failed(status), None) => Err(*status),
            (CommandResult::Created(attr), None) => {
                (self.created, self.truncate, self.allocated) = (true, false, true);
                self.ino = Some(attr.ino);
                Ok(Next::Continue(attr.ino))
            }
            // The file was truncated or created without a name, now or by an earlier attempt.
            (CommandResult::Attr(attr), None) => {
                self.truncate = false;
                self.ino = Some(attr.ino);
                Ok(Next::Continue(attr.ino))
            }
            (
                CommandResult::Done
                | CommandResult::Placed(_)
                | CommandResult::Removed(_)
                | CommandResult::Renamed(_)
                | CommandResult::Session(_)
                | CommandResult::Server(_)
                | CommandResult::Applied { .. }
                | CommandResult::Staged(_)
                | CommandResult::Intended,
                None,
            ) => self.ino.map(Next::Continue).ok_or(Status::Stale),
        }
    }
}

impl Core {
    pub(crate) fn open(&mut self, client: &Client, request: &meta::Open) -> Result<(), Status> {
        let flow = OpenFlow::of_open(client, request);
        if self.engine.hold().is_active() {
            return self.open_during_hold(&flow, request.ino);
        }
        self.open_existing(flow, request.ino)
    }

    pub(crate) fn create(&mut self, client: &Client, request: &meta::Create) -> Result<(), Status> {
        let mut flow = OpenFlow::of_create(client, request);
        match self.state.ns.child(request.parent, &request.name) {
            Some((ino, _)) if !request.exclusive => {
                // A user without search permission must not learn the directory's contents.
                self.state.ns.access(request.parent, namespace::SEARCH, &flow.by)?;
                self.open_existing(flow, ino)
            }
            Some(_) | None => {
                let meta::Create { parent, name, mode, umasked, .. } = request.clone();
                let mode = self.state.ns.new_mode(parent, mode, umasked);
                let create = ops::Create { parent, name, mode, now: self.now.wall, by: flow.by.clone() };
                let command = NsCommand::Create(create.clone());
                self.state.ns.check(&command)?;
                flow.caller.dirs[0] = request.parent;
                // Without servers the file is still created, and its first write requests a chunk.
                // The file inherits its directory's goal.
                let first = if request.access.write { self.first_chunk(request.parent) } else { None };
                self.propose(client.origin, Command::Create { create, first }, Then::Open(Box::new(flow)))?;
                Ok(())
            }
        }
    }

    pub(crate) fn create_unnamed(
        &mut self,
        client: &Client,
        request: &meta::CreateUnnamed,
    ) -> Result<(), Status> {
        let flow = OpenFlow::of_unnamed(client, request);
        let (parent, mode, now, by) = (request.parent, request.mode, self.now.wall, flow.by.clone());
        let command = NsCommand::CreateUnnamed(ops::CreateUnnamed { parent, mode, now, by });
        self.state.ns.check(&command)?;
        self.propose(client.origin, Command::Ns(command), Then::Open(Box::new(flow)))?;
        Ok(())
    }

    fn open_existing(&mut self, mut flow: OpenFlow, ino: Ino) -> Result<(), Status> {
        flow.check_existing(&self.fs_context(), ino)?;
        if flow.access.write && !flow.handle.is_reopen() && !flow.handle.may_share_database() {
            self.check_lmdb_open(flow.session, ino)?;
        }
        flow.ino = Some(ino);
        self.open_next(flow, ino)
    }

    /// Continues an open after one of its records was applied.
    pub(crate) fn continue_open(&mut self, mut flow: OpenFlow, answer: &CommandResult) {
        let caller = flow.caller;
        if flow.is_batch {
            return self.open_staged(flow, answer).unwrap_or_else(|status| self.fail(caller, status));
        }
        let result = match flow.advance(&self.state.ns, answer) {
            Ok(Next::Check(ino)) => self.open_existing(flow, ino),
            Ok(Next::Continue(ino)) => self.open_next(flow, ino),
            Err(status) => Err(status),
        };
        if let Err(status) = result {
            self.fail(caller, status);
        }
    }

    fn open_next(&mut self, mut flow: OpenFlow, ino: Ino) -> Result<(), Status> {
        self.check_session_exists(flow.session)?;
        let attr = self.state.ns.getattr(ino)?;
        let writes = flow.access.write || flow.truncate;
        if writes && self.state.ns.intent(ino).is_some() {
            return Err(Status::Recovering);
        }
        if flow.handle.appends() && flow.access.write {
            self.await_append_turn(ino, flow.session)?;
        }
        self.clear_grants(ino, flow.session, writes)?;
        if !flow.handle.is_reopen() {
            self.check_not_running(ino, flow.session, writes, flow.handle.executes())?;
        }
        // The truncation removes the chunks that an abandoned write could reach.
        if flow.access.write && !flow.truncate && !flow.created {
            self.await_trim(ino)?;
        }
        let cache = flow.truncate || self.may_cache(ino, flow.session, flow.access.write)?;
        if flow.truncate {
            let by = TruncateBy { caller: flow.by.clone(), by_handle: false };
            let command = NsCommand::Truncate(ops::Truncate { ino, size: 0, now: self.now.wall, by });
            self.state.ns.check(&command)?;
            self.rewind_future_mtime(ino)?;
            self.propose(flow.origin, Command::Ns(command), Then::Open(Box::new(flow)))?;
            return Ok(());
        }
        let empty = attr.size == 0 && self.state.ns.chunk_at(ino, ChunkIndex(0))?.is_none();
        if flow.access.write
            && empty
            && !flow.allocated
            && let Some(chunk) = self.first_chunk(ino)
        {
            flow.allocated = true;
            let command = Command::Allocate { ino, index: ChunkIndex(0), chunk };
            self.propose(None, command, Then::Open(Box::new(flow)))?;
            return Ok(());
        }
        if let Some(claim) = self.missing_claim(flow.session, ino).filter(|_| flow.access.write) {
            let conn = flow.caller.conn;
            if self.propose(None, claim, Then::Open(Box::new(flow))).is_err() {
                // A refusal would make the client repeat a create or truncation that has taken effect under a new id.
                self.engine.emit(Effect::CloseConn { conn });
            }
            return Ok(());
        }
        let opened = self.finish_open(&flow, ino, attr, cache)?;
        if flow.create.is_some() {
            self.reply_with_lease(flow.caller, &Created { opened, new: flow.created }, [ino]);
        } else {
            self.reply_with_lease(flow.caller, &opened, [ino]);
        }
        Ok(())
    }

    /// Keeps a running program and other sessions' writers apart. Within a session, the kernel does that.
    ///
    /// Call it after the recall of conflicting grants, with which their holders report their closed handles.
    ///
    /// # Errors
    /// `Busy`, which means ETXTBSY.
    pub(super) fn check_not_running(
        &mut self,
        ino: Ino,
        session: SessionId,
        writes: bool,
        executes: bool,
    ) -> Result<(), Status> {
        let grants = self.coherence.grants();
        if (writes && grants.is_executed_by_other(ino, session))
            || (executes && grants.is_open_by_other_writer(ino, session))
        {
            self.coherence.end_grant_wait(ino, session, writes);
            return Err(Status::Busy);
        }
        Ok(())
    }

    /// Returns whether a grant may be issued.
    ///
    /// # Errors
    /// `Recalling` while the open waits for writes in doubt.
    fn may_cache(&mut self, ino: Ino, session: SessionId, write: bool) -> Result<bool, Status> {
        if !self.coherence.grants().would_upgrade(ino, session, write) {
            return Ok(true);
        }
        match self.prepare_grant(ino, write) {
            GrantReadiness::Ready => Ok(true),
            GrantReadiness::Wait => Err(Status::Recalling),
            GrantReadiness::InDoubt if self.part_awaits_grant(ino) => Err(Status::Recalling),
            GrantReadiness::InDoubt => Ok(false),
        }
    }

    fn finish_open(
        &mut self,
        flow: &OpenFlow,
        ino: Ino,
        attr: meta::Attr,
        cache: bool,
    ) -> Result<Opened, Status> {
        let write = flow.access.write;
        assert!(!flow.truncate, "{ino} is opened before its truncation");
        assert!(
            !write || self.state.ns.intent(ino).is_none(),
            "I21: {ino} gets a writer during a truncation"
        );
        assert!(
            !write || self.missing_claim(flow.session, ino).is_none(),
            "G4: {ino} gets a writer that is not logged"
        );
        self.coherence.end_grant_wait(ino, flow.session, write);
        let grant = self.coherence.open_handle(ino, flow.session, flow.handle, flow.access, cache);
        if write && grant.kind == GrantKind::Write {
            self.coherence.note_turn(ino, flow.caller.rid);
            self.revoke_leases_for_writer(ino, self.request_key_of(&flow.caller));
        } else if write {
            self.revoke_dir_leases_for_writer(ino, self.request_key_of(&flow.caller));
        }
        let first = match self.state.ns.chunk_at(ino, ChunkIndex(0))? {
            // The first write asks for its location, which removes the surplus replicas.
            Some(chunk) if write && self.state.hot_chunks.contains(&chunk) => None,
            Some(chunk) if write && self.after_write_epoch(chunk) == After::Now => {
                self.write_location(flow.session, chunk).ok()
            }
            Some(_) if write => None,
            Some(chunk) => {
                let at = ChunkSlot { ino, index: ChunkIndex(0) };
                self.read_location(flow.session, at, chunk).filter(|place| !place.members.is_empty())
            }
            None => None,
        };
        let allowance = if write {
            self.fs_decide(|fs, cx| fs.allowances.first_allowance(cx, ino, flow.session))
        } else {
            None
        };
        let class =
            flow.staged_in.and_then(|dir| self.fs.staging.class_of_staged(&self.fs_context(), dir, &attr));
        let quotas = if write { quota_hints(&self.state, ino, class) } else { None };
        // An inode that is staged for a queued creation gets its ACLs with its name.
        let xattrs =
            if write && flow.staged_in.is_none() { short_summary(&self.state.ns, &attr) } else { None };
        let was_taken_over = write && self.follows_other_writer(ino, flow.session);
        Ok(Opened { attr, grant, first, allowance, quotas, xattrs: xattrs.map(Box::new), was_taken_over })
    }

    /// Opens a file for reading during a hold. It gets no grant, because the metadata may be stale.
    fn open_during_hold(&mut self, flow: &OpenFlow, ino: Ino) -> Result<(), Status> {
        if flow.writes() {
            return Err(Status::Hold);
        }
        let attr = self.state.ns.getattr(ino)?;
        self.state.ns.access(ino, flow.rights(), flow.by())?;
        self.reply(
            flow.caller(),
            &Opened {
                attr,
                grant: Grant { id: GrantId(0), kind: GrantKind::None },
                first: None,
                allowance: None,
                quotas: None,
                xattrs: None,
                was_taken_over: false,
            },
        );
        Ok(())
    }
}
