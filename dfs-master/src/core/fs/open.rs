//! Opens, creates and truncates files. One reply carries the attributes, the grant and the first chunk's
//! location.
//!
//! An open can take several records: create, truncate, allocate and claim. After each, it continues from the current
//! state. The create and the truncation are logged under the request id; the other steps are idempotent.

mod staged;

use dfs_proto::ids::{Handle, Ino, SessionId};
use dfs_proto::meta::{self, Access, Created, Creds, FileKind, GrantKind, InodeFlags, Opened};
use dfs_proto::status::Status;
use dfs_proto::units::ChunkIndex;

use super::allowances::quota_hints;
use super::context::Context;
use super::dir_views::short_summary;
use crate::core::coherence::grants::NO_GRANT;
use crate::core::dispatch::continuations::Then;
use crate::core::engine::request::{Caller, Client, decode};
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
    pub(crate) access: Access,
    pub(super) by: By,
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

impl From<OpenFlow> for Then {
    fn from(flow: OpenFlow) -> Then {
        Then::Open(Box::new(flow))
    }
}

impl OpenFlow {
    fn new(client: &Client, handle: Handle, access: Access, creds: &Creds) -> OpenFlow {
        OpenFlow {
            caller: client.caller,
            session: client.session,
            origin: client.origin,
            handle,
            access,
            by: By::from(creds),
            truncate: false,
            allocated: false,
            ino: None,
            create: None,
            created: false,
            staged_in: None,
            is_batch: false,
        }
    }

    pub(crate) fn of_open(client: &Client, request: &meta::Open) -> OpenFlow {
        let flow = OpenFlow::new(client, request.handle, request.access, &request.creds);
        OpenFlow { truncate: request.truncate, ino: Some(request.ino), ..flow }
    }

    pub(crate) fn of_create(client: &Client, request: &meta::Create) -> OpenFlow {
        let flow = OpenFlow::new(client, request.handle, request.access, &request.creds);
        OpenFlow { truncate: request.truncate, create: Some(request.clone()), ..flow }
    }

    pub(crate) fn of_unnamed(client: &Client, request: &meta::CreateUnnamed) -> OpenFlow {
        // No chunk is allocated: during a second record, the orphan would have no handle and could be freed.
        OpenFlow { allocated: true, ..OpenFlow::new(client, request.handle, request.access, &request.creds) }
    }

    pub(crate) fn of_staged(client: &Client, request: &meta::CreateStaged) -> OpenFlow {
        let flow = OpenFlow::new(client, request.handle, Access { read: true, write: true }, &request.creds);
        let staged_in = request.queued.map(|_| request.parent);
        OpenFlow { allocated: true, staged_in, is_batch: request.count.is_some(), ..flow }
    }

    pub(crate) fn writes(&self) -> bool {
        self.access.write || self.truncate
    }

    fn rights(&self) -> u16 {
        let read = if self.access.read { namespace::READ } else { 0 };
        let write = if self.writes() { namespace::WRITE } else { 0 };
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

    /// Returns the file that another request has created between this one's check and its record. It needs the checks of an
    /// existing file.
    fn created_by_other(&self, ns: &Namespace, answer: &CommandResult) -> Option<Ino> {
        let create = self.create.as_ref().filter(|create| !create.exclusive && !self.created)?;
        let CommandResult::Failed(Status::Exists) = answer else { return None };
        ns.child(create.parent, &create.name).map(|(ino, _)| ino)
    }

    /// Takes the result of an applied record, and returns the file with which the open continues.
    fn advance(&mut self, answer: &CommandResult) -> Result<Ino, Status> {
        match answer {
            CommandResult::Failed(status) => return Err(*status),
            CommandResult::Created(attr) => {
                (self.created, self.truncate, self.allocated) = (true, false, true);
                self.ino = Some(attr.ino);
            }
            // The file was truncated or created without a name, now or by an earlier attempt.
            CommandResult::Attr(attr) => (self.truncate, self.ino) = (false, Some(attr.ino)),
            CommandResult::Done
            | CommandResult::Placed(_)
            | CommandResult::Removed(_)
            | CommandResult::Renamed(_)
            | CommandResult::Session(_)
            | CommandResult::Server(_)
            | CommandResult::Applied { .. }
            | CommandResult::Staged(_)
            | CommandResult::Intended => {}
        }
        self.ino.ok_or(Status::Stale)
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
        if let Some((ino, _)) = self.state.ns.child(request.parent, &request.name)
            && !request.exclusive
        {
            // A user without search permission must not learn the directory's contents.
            self.state.ns.access(request.parent, namespace::SEARCH, &flow.by)?;
            return self.open_existing(flow, ino);
        }
        let meta::Create { parent, name, mode, umasked, .. } = request.clone();
        let mode = self.state.ns.new_mode(parent, mode, umasked);
        let create = ops::Create { parent, name, mode, now: self.now.wall, by: flow.by.clone() };
        self.state.ns.check(&NsCommand::Create(create.clone()))?;
        flow.caller.dirs[0] = parent;
        // Without servers the file is still created, and its first write requests a chunk.
        // The file inherits its directory's goal.
        let first = if request.access.write { self.first_chunk(parent) } else { None };
        self.propose(client.origin, Command::Create { create, first }, flow.into()).map(drop)
    }

    pub(crate) fn create_unnamed(&mut self, client: &Client, body: &[u8]) -> Result<(), Status> {
        let request: meta::CreateUnnamed = decode(body)?;
        let flow = OpenFlow::of_unnamed(client, &request);
        let (parent, mode, now, by) = (request.parent, request.mode, self.now.wall, flow.by.clone());
        let command = NsCommand::CreateUnnamed(ops::CreateUnnamed { parent, mode, now, by });
        self.state.ns.check(&command)?;
        self.propose(client.origin, Command::Ns(command), flow.into()).map(drop)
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
        let result = match flow.created_by_other(&self.state.ns, answer) {
            _ if flow.is_batch => self.open_staged(flow, answer),
            Some(ino) => self.open_existing(flow, ino),
            None => flow.advance(answer).and_then(|ino| self.open_next(flow, ino)),
        };
        if let Err(status) = result {
            self.fail(caller, status);
        }
    }

    fn open_next(&mut self, mut flow: OpenFlow, ino: Ino) -> Result<(), Status> {
        self.check_session_exists(flow.session)?;
        let attr = self.state.ns.getattr(ino)?;
        let writes = flow.writes();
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
        if writes && !flow.handle.is_reopen() {
            self.take_over(ino);
        }
        if flow.truncate {
            let by = TruncateBy { caller: flow.by.clone(), by_handle: false };
            let command = NsCommand::Truncate(ops::Truncate { ino, size: 0, now: self.now.wall, by });
            self.state.ns.check(&command)?;
            self.rewind_future_mtime(ino)?;
            return self.propose(flow.origin, Command::Ns(command), flow.into()).map(drop);
        }
        let empty = attr.size == 0 && self.state.ns.chunk_at(ino, ChunkIndex(0))?.is_none();
        if flow.access.write
            && empty
            && !flow.allocated
            && let Some(chunk) = self.first_chunk(ino)
        {
            flow.allocated = true;
            let command = Command::Allocate { ino, index: ChunkIndex(0), chunk };
            return self.propose(None, command, flow.into()).map(drop);
        }
        if let Some(claim) = self.missing_claim(flow.session, ino).filter(|_| flow.access.write) {
            let conn = flow.caller.conn;
            if self.propose(None, claim, flow.into()).is_err() {
                // A refusal would make the client repeat a create or truncation that has taken effect under a new id.
                self.engine.emit(Effect::CloseConn { conn });
            }
            return Ok(());
        }
        let opened = self.finish_open(&flow, attr, cache)?;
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

    fn finish_open(&mut self, flow: &OpenFlow, attr: meta::Attr, cache: bool) -> Result<Opened, Status> {
        let (ino, write) = (attr.ino, flow.access.write);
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
        let was_taken_over = write && flow.handle.is_reopen() && self.may_be_taken_over(ino);
        Ok(Opened { attr, grant, first, allowance, quotas, xattrs: xattrs.map(Box::new), was_taken_over })
    }

    /// Opens a file for reading during a hold. It gets no grant, because the metadata may be stale.
    fn open_during_hold(&mut self, flow: &OpenFlow, ino: Ino) -> Result<(), Status> {
        if flow.writes() {
            return Err(Status::Hold);
        }
        let attr = self.state.ns.getattr(ino)?;
        self.state.ns.access(ino, flow.rights(), &flow.by)?;
        let opened = Opened {
            attr,
            grant: NO_GRANT,
            first: None,
            allowance: None,
            quotas: None,
            xattrs: None,
            was_taken_over: false,
        };
        self.respond(flow.caller, &opened)
    }
}
