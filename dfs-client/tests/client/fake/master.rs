//! The fake master: one directory of names, files with chunks, grants and a reply cache. One client at a time holds
//! grants; the tests simulate conflicts.

use std::collections::BTreeMap;

use dfs_client::net::LinkId;
use dfs_proto::acl::Acl;
use dfs_proto::chunk::{Capability, Member, Rights};
use dfs_proto::coding::{FragmentPlace, Shape, StripePlace};
use dfs_proto::frame::{Frame, Outgoing};
use dfs_proto::header::Words;
use dfs_proto::ids::*;
use dfs_proto::meta::*;
use dfs_proto::protect::Allowance;
use dfs_proto::request::{Op, Request};
use dfs_proto::status::Status;
use dfs_proto::units::{ChunkIndex, ChunkSize, MasterMs, Micros, Timespec};
use dfs_proto::users::{ClientLimits, Pacing};

use super::protection::{ALLOWANCE, Protection};

pub(crate) struct File {
    pub(crate) attr: Attr,
    pub(crate) chunks: BTreeMap<ChunkIndex, ChunkId>,
    pub(crate) grant: Option<(SessionId, Grant)>,
    pub(crate) opens: usize,
}

pub(crate) struct Master {
    pub(crate) files: BTreeMap<Ino, File>,
    pub(crate) names: BTreeMap<Vec<u8>, Ino>,
    /// The created directories. All directories share `names`.
    pub(crate) dirs: Vec<Ino>,
    /// Overrides the listings of these directories, which otherwise show all names.
    pub(crate) listings: BTreeMap<Ino, Vec<DirEntry>>,
    pub(crate) versions: BTreeMap<ChunkId, ChunkVersion>,
    pub(crate) written: std::collections::BTreeSet<ChunkId>,
    pub(crate) sessions: BTreeMap<SessionId, Option<LinkId>>,
    pub(crate) reply_cache: BTreeMap<(SessionId, RequestId), Outgoing>,
    /// Simulates another client that has every file open, so that no grants are issued.
    pub(crate) shared: bool,
    /// The chunks with unsynced writes of other clients.
    pub(crate) unsynced: Vec<(ChunkIndex, ChunkId)>,
    pub(crate) tail_lost: bool,
    pub(crate) cache_ms: u64,
    /// The number of records at the log's tail that are not durable.
    pub(crate) not_durable: u32,
    /// No server serves the chunk at this index until a request starts at it.
    pub(crate) recovering: Option<ChunkIndex>,
    /// The servers' stamps carry this term too.
    pub(crate) term: u32,
    pub(crate) commits: Vec<Commit>,
    pub(crate) setattrs: usize,
    pub(crate) returned_grants: Vec<GrantId>,
    pub(crate) releases: usize,
    pub(crate) takes_releases: bool,
    /// The files for which releases and grant returns reported writes in doubt.
    pub(crate) unsettled: Vec<Ino>,
    pub(crate) want_groups: bool,
    /// All chunk servers have new addresses, and other servers reply at the old ones.
    pub(crate) moved: bool,
    /// The lock requests, and the claims of the last resumed session.
    pub(crate) lock_requests: Vec<SetLock>,
    pub(crate) lock_claims: Vec<LockClaim>,
    /// Other clients hold every lock, so that blocking requests are queued.
    pub(crate) locked: bool,
    pub(crate) cancels: Vec<CancelLock>,
    /// A cancelled request is reported as already granted.
    pub(crate) granted_meanwhile: bool,
    /// The acknowledged callbacks, and the reported sizes.
    pub(crate) called_back: Vec<u64>,
    pub(crate) sizes: Vec<TellSize>,
    pub(crate) index: u64,
    /// The ranges that the chunk servers must zero after truncations.
    pub(crate) zeros: Vec<(ChunkId, u32, SizeEpoch)>,
    /// Chunks that left their file's map. The chunk servers refuse further writes to them.
    pub(crate) dropped: Vec<ChunkId>,
    /// The number of servers, which are all members of each chunk.
    pub(crate) members: u16,
    /// Presents the members as the fragments of a stripe. Only the first fragment has the right data.
    pub(crate) shape: Option<Shape>,
    pub(crate) protection: Protection,
    chunk_size: u32,
    next: u64,
}

fn addr(num: u16) -> ServerAddr {
    let tcp = format!("10.0.0.{num}:1");
    ServerAddr { num: ServerNum(num), id: ServerId(num.into()), tcp, unix: None, os_boot: OsBootId(9) }
}

/// Decodes a request.
fn body<R: Request>(frame: &Frame) -> Result<R, Status> {
    frame.decode().map_err(|_| Status::Malformed)
}

impl Master {
    pub(crate) fn new(chunk_size: u32) -> Master {
        Master {
            files: BTreeMap::new(),
            names: BTreeMap::new(),
            dirs: Vec::new(),
            listings: BTreeMap::new(),
            versions: BTreeMap::new(),
            written: Default::default(),
            sessions: BTreeMap::new(),
            reply_cache: BTreeMap::new(),
            shared: false,
            shape: None,
            unsynced: Vec::new(),
            tail_lost: false,
            cache_ms: 0,
            not_durable: 0,
            recovering: None,
            term: 1,
            commits: Vec::new(),
            setattrs: 0,
            returned_grants: Vec::new(),
            releases: 0,
            takes_releases: false,
            unsettled: Vec::new(),
            want_groups: false,
            moved: false,
            lock_requests: Vec::new(),
            lock_claims: Vec::new(),
            locked: false,
            cancels: Vec::new(),
            granted_meanwhile: false,
            called_back: Vec::new(),
            sizes: Vec::new(),
            index: 0,
            zeros: Vec::new(),
            dropped: Vec::new(),
            members: 2,
            protection: Protection::default(),
            chunk_size,
            next: 100,
        }
    }

    fn number(&mut self) -> u64 {
        self.next += 1;
        self.next
    }

    fn session_of(&self, link: LinkId) -> Option<SessionId> {
        self.sessions.iter().find(|(_, at)| **at == Some(link)).map(|(id, _)| *id)
    }

    pub(crate) fn end_sessions(&mut self) {
        self.sessions.clear();
        for file in self.files.values_mut() {
            file.grant = None;
            file.opens = 0;
        }
    }

    /// Simulates the loss of the record that ended the session.
    pub(crate) fn revive(&mut self, session: SessionId) {
        self.sessions.insert(session, None);
    }

    pub(crate) fn serve(&mut self, link: LinkId, frame: &Frame, now: Micros) -> Result<Outgoing, Status> {
        let op = frame.header.op;
        let request = RequestId(frame.header.words.word0);
        let lowest = RequestId(frame.header.words.word1);
        let session = match op {
            Op::OpenSession | Op::ResumeSession => SessionId(0),
            _ => self.session_of(link).ok_or(Status::NoSession)?,
        };
        let mutation = request.0 > 0;
        if mutation {
            assert!(request >= lowest);
            self.reply_cache.retain(|(owner, id), _| *owner != session || *id >= lowest);
            if let Some(cached) = self.reply_cache.get(&(session, request)) {
                return Ok(self.stamped(cached.clone(), now));
            }
        }
        let reply = self.handle_request(link, session, frame)?;
        if mutation {
            self.index += 1;
            self.reply_cache.insert((session, request), reply.clone());
        }
        Ok(self.stamped(reply, now))
    }

    pub(super) fn stamped(&self, reply: Outgoing, now: Micros) -> Outgoing {
        // Every reply carries a lease. No other client exists to cause a callback.
        let flags = reply.flags.with(PROMISED);
        let words =
            Words { word0: self.index, word1: now.as_ms(), word2: self.term, word3: self.not_durable };
        Outgoing { flags, ..reply.with_words(words) }
    }

    fn handle_request(
        &mut self,
        link: LinkId,
        session: SessionId,
        frame: &Frame,
    ) -> Result<Outgoing, Status> {
        let head = &frame.header;
        Ok(match head.op {
            Op::OpenSession => Outgoing::reply(head, &self.open_session(link)),
            Op::ResumeSession => Outgoing::reply(head, &self.resume(link, body(frame)?)?),
            Op::CloseSession => {
                self.sessions.remove(&session);
                Outgoing::reply(head, &Done {})
            }
            Op::KeepAlive => {
                let KeepAlive { servers_epoch } = body(frame)?;
                Outgoing::reply(head, &Alive { servers_changed: servers_epoch != self.servers().epoch })
            }
            Op::Servers => Outgoing::reply(head, &self.servers()),
            Op::ReportActivity => {
                Outgoing::reply(head, &Pacing { limits: Some(ClientLimits::default()), ..Pacing::default() })
            }
            Op::Create => Outgoing::reply(head, &self.create(session, body(frame)?)?),
            Op::Open => Outgoing::reply(head, &self.open(session, body(frame)?)?),
            Op::Mkdir => {
                let ino = Ino(self.number());
                self.dirs.push(ino);
                let parents = Outgoing::reply(head, &vec![Attr::new(Ino::ROOT, FileKind::Dir)]).meta;
                Outgoing::reply(head, &MadeDir { attr: Attr::new(ino, FileKind::Dir), watched: false })
                    .with_payload(parents)
            }
            Op::Lookup => {
                let lookup: Lookup = body(frame)?;
                if self.want_groups && lookup.creds.groups.is_none() {
                    return Err(Status::NeedGroups);
                }
                let ino = self.names.get(lookup.name.as_slice()).ok_or(Status::NotFound)?;
                Outgoing::reply(head, &self.files[ino].attr)
            }
            Op::Getattr => {
                let Getattr { ino } = body(frame)?;
                Outgoing::reply(head, &self.files.get(&ino).ok_or(Status::Stale)?.attr)
            }
            Op::Setattr => Outgoing::reply(head, &self.setattr(body(frame)?)?),
            Op::Setxattr => Outgoing::reply(head, &self.setxattr(&body(frame)?)?),
            Op::Removexattr => {
                let Removexattr { ino, .. } = body(frame)?;
                self.files.get_mut(&ino).ok_or(Status::Stale)?.attr.xattrs = false;
                Outgoing::reply(head, &Done {})
            }
            Op::MapRead => Outgoing::reply(head, &self.map_read(session, body(frame)?)?),
            Op::MapWrite => {
                let MapWrite { ino, index, only, .. } = body(frame)?;
                let there = self.files.get(&ino).and_then(|file| file.chunks.get(&index));
                if only.is_some() && there.copied() != only {
                    return Err(Status::Stale);
                }
                Outgoing::reply(head, &self.place(session, ino, index))
            }
            Op::Commit => Outgoing::reply(head, &self.commit(body(frame)?)?),
            Op::OpenChunks => {
                let OpenChunks { first, .. } = body(frame)?;
                let mut left = self.unsynced.iter().filter(|(index, _)| *index >= first).copied();
                let chunks: Vec<_> = left.by_ref().take(1).collect();
                Outgoing::reply(head, &OpenChunkList { chunks, next: left.next().map(|(index, _)| index) })
            }
            Op::DropHoles => Outgoing::reply(head, &self.drop_holes(&body(frame)?)?),
            Op::SetLock => Outgoing::reply(head, &self.set_lock(body(frame)?)?),
            Op::CancelLock => Outgoing::reply(head, &self.cancel_lock(body(frame)?)),
            Op::Readdir => Outgoing::reply(head, &self.readdir(body(frame)?)),
            _ => {
                self.handle_report(frame)?;
                Outgoing::reply(head, &Done {})
            }
        })
    }

    /// Handles the requests whose reply is empty.
    fn handle_report(&mut self, frame: &Frame) -> Result<(), Status> {
        match frame.header.op {
            Op::GrantBack => {
                let back: GrantBack = body(frame)?;
                self.unsettled.extend(&back.unsettled);
                for (ino, given) in back.grants {
                    self.returned_grants.push(given);
                    if let Some(file) = self.files.get_mut(&ino) {
                        file.grant = file.grant.take().filter(|(_, grant)| grant.id != given);
                    }
                }
            }
            Op::Release => {
                let release: Release = body(frame)?;
                self.unsettled.extend(&release.unsettled);
                self.releases += release.handles.len();
            }
            Op::CalledBack => {
                let CalledBack { numbers, .. } = body(frame)?;
                self.called_back.extend(numbers);
            }
            Op::TellSize => {
                self.sizes.push(body(frame)?);
            }
            Op::Suspect => {}
            _ => return Err(Status::UnknownOp),
        }
        Ok(())
    }

    fn set_lock(&mut self, request: SetLock) -> Result<LockSet, Status> {
        self.lock_requests.push(request);
        let held = request.kind.is_none() || !self.locked;
        if held || request.wait.is_some() { Ok(LockSet { held }) } else { Err(Status::Locked) }
    }

    fn cancel_lock(&mut self, cancel: CancelLock) -> LockSet {
        self.cancels.push(cancel);
        self.locked &= !self.granted_meanwhile;
        LockSet { held: self.granted_meanwhile }
    }

    fn servers(&self) -> Servers {
        let mut list: Vec<ServerAddr> = (1..=self.members).map(addr).collect();
        if self.moved {
            list.iter_mut().for_each(|server| server.tcp.push_str("-new"));
        }
        Servers { epoch: 1 + u64::from(self.moved), list, base: None, digest: None }
    }

    fn open_session(&mut self, link: LinkId) -> SessionOpened {
        let session = SessionId(self.number());
        self.sessions.insert(session, Some(link));
        SessionOpened {
            takes_releases: self.takes_releases,
            previous: Default::default(),
            session,
            cluster: ClusterId(1),
            generation: Generation(1),
            term: Term(self.term.into()),
            chunk_size: ChunkSize::try_from(self.chunk_size).unwrap(),
            goal: 2,
            lease_ms: 30_000,
            server_lease_ms: 6_000,
            promise_ms: 8_000,
            cache_ms: self.cache_ms,
            tail_kept: !std::mem::take(&mut self.tail_lost),
            servers: self.servers(),
        }
    }

    fn resume(&mut self, link: LinkId, resume: ResumeSession) -> Result<SessionResumed, Status> {
        *self.sessions.get_mut(&resume.session).ok_or(Status::NoSession)? = Some(link);
        self.lock_claims.clone_from(&resume.locks);
        let claimed = |ino: &Ino| resume.opens.iter().any(|open| open.ino == *ino);
        let grants = self.files.iter().filter(|(ino, _)| claimed(ino));
        let grants = grants.filter_map(|(ino, file)| file.grant.map(|(_, grant)| (*ino, grant)));
        Ok(SessionResumed {
            takes_releases: self.takes_releases,
            previous: Default::default(),
            term: Term(self.term.into()),
            lease_ms: 30_000,
            tail_lost: std::mem::take(&mut self.tail_lost),
            grants: grants.collect(),
            cache_ms: self.cache_ms,
            server_lease_ms: 6_000,
            servers: self.servers(),
        })
    }

    fn create(&mut self, session: SessionId, create: Create) -> Result<Created, Status> {
        let found = self.names.get(create.name.as_slice()).copied();
        if found.is_some() && create.exclusive {
            return Err(Status::Exists);
        }
        let new = found.is_none();
        let ino = found.unwrap_or_else(|| {
            let ino = Ino(self.number());
            let attr = Attr { mode: create.mode, ..Attr::new(ino, FileKind::File) };
            let file = File { attr, chunks: BTreeMap::new(), grant: None, opens: 0 };
            self.files.insert(ino, file);
            self.names.insert(create.name.to_vec(), ino);
            ino
        });
        let opened = self.opened(session, ino, create.access, create.truncate && !new);
        Ok(Created { opened, new })
    }

    fn open(&mut self, session: SessionId, open: Open) -> Result<Opened, Status> {
        if !self.files.contains_key(&open.ino) {
            return Err(Status::Stale);
        }
        Ok(self.opened(session, open.ino, open.access, open.truncate))
    }

    fn opened(&mut self, session: SessionId, ino: Ino, access: Access, truncate: bool) -> Opened {
        if truncate {
            self.truncate_file(ino, 0);
        }
        let wanted = if access.write { GrantKind::Write } else { GrantKind::Read };
        let id = GrantId(self.number());
        let shared = self.shared;
        let file = self.files.get_mut(&ino).unwrap();
        file.opens += 1;
        let grant = match file.grant {
            _ if shared => Grant { id: GrantId(0), kind: GrantKind::None },
            Some((_, grant)) if grant.kind >= wanted => grant,
            _ => Grant { id, kind: wanted },
        };
        file.grant = (grant.kind != GrantKind::None).then_some((session, grant));
        let attr = file.attr;
        let has = file.chunks.contains_key(&ChunkIndex(0));
        let first = (has || access.write).then(|| self.place(session, ino, ChunkIndex(0)));
        let allowance = self.protection.quota.map(|quota| Allowance { bytes: quota.min(4096), ..ALLOWANCE });
        Opened {
            attr,
            grant,
            first,
            allowance: allowance.filter(|_| access.write),
            quotas: self.protection.hints(),
            xattrs: None,
            was_taken_over: false,
        }
    }

    pub(crate) fn place(&mut self, session: SessionId, ino: Ino, index: ChunkIndex) -> ChunkPlace {
        let next = ChunkId(self.number());
        let file = self.files.get_mut(&ino).unwrap();
        let chunk = *file.chunks.entry(index).or_insert(next);
        let version = *self.versions.entry(chunk).or_insert(ChunkVersion(1));
        let capability = Capability {
            chunk,
            session,
            ino,
            index,
            expires: MasterMs(u64::MAX / 2),
            version,
            config: ConfigNum(1),
            open_num: OpenNum(1),
            size_epoch: file.attr.size_epoch,
            rights: Rights { read: true, write: !self.protection.held.contains(&chunk) },
            key: KeyId(0),
            mac: [0; 16],
        };
        let mut members =
            Vec::from_iter((1..=self.members).map(|n| Member { server: ServerNum(n), boot: BootId(1) }));
        let stripe = self.shape.map(|shape| {
            let fragments =
                members.drain(..).map(|member| Some(FragmentPlace { member, capability })).collect();
            StripePlace { shape, fragments, is_lost: false }.into()
        });
        let new = !self.written.contains(&chunk);
        let under_quota = self.protection.quota.is_some();
        ChunkPlace {
            lost: None,
            stripe,
            index,
            members,
            capability,
            seals: Vec::new(),
            new,
            note: None,
            under_quota,
            lanes: Vec::new(),
            content: None,
        }
    }

    fn map_read(&mut self, session: SessionId, map: MapRead) -> Result<ReadMap, Status> {
        let file = self.files.get(&map.ino).ok_or(Status::Stale)?;
        let (size, size_epoch) = (file.attr.size, file.attr.size_epoch);
        let wanted = map.first..ChunkIndex(map.first.0 + u64::from(map.count));
        let indices: Vec<ChunkIndex> = file.chunks.range(wanted).map(|(index, _)| *index).collect();
        if self.recovering.take_if(|index| *index == map.first).is_some() {
            return Err(Status::Recovering);
        }
        let mut places: Vec<_> =
            indices.into_iter().map(|index| self.place(session, map.ino, index)).collect();
        for place in places.iter_mut().filter(|place| Some(place.index) == self.recovering) {
            place.members.clear();
            place.capability.rights.write = false;
        }
        Ok(ReadMap { size, size_epoch, places, next: None })
    }

    /// Does not check that the chunks are empty: the client under test must name only empty ones.
    fn drop_holes(&mut self, request: &DropHoles) -> Result<Attr, Status> {
        let file = self.files.get_mut(&request.ino).ok_or(Status::Stale)?;
        for hole in &request.chunks {
            if file.chunks.get(&hole.index) == Some(&hole.chunk) {
                file.chunks.remove(&hole.index);
                self.dropped.push(hole.chunk);
            }
        }
        file.attr.blocks = file.chunks.len() as u64 * u64::from(self.chunk_size) / 512;
        Ok(file.attr)
    }

    fn touch(&mut self, ino: Ino) -> Timespec {
        self.index += 1;
        let now = Timespec { sec: 1000, nsec: u32::try_from(self.index).unwrap() };
        self.files.get_mut(&ino).unwrap().attr.mtime = now;
        now
    }

    fn commit(&mut self, commit: Commit) -> Result<Attr, Status> {
        self.commits.push(commit.clone());
        let file = self.files.get_mut(&commit.ino).ok_or(Status::Stale)?;
        let of_bytes = commit.size_at_least.is_some() || commit.mtime.is_some();
        if of_bytes && commit.size_epoch != file.attr.size_epoch {
            return Err(Status::OldEpoch);
        }
        file.attr.size = file.attr.size.max(commit.size_at_least.unwrap_or(0));
        match commit.mtime {
            Some(SetTime::Now) => drop(self.touch(commit.ino)),
            Some(SetTime::At(time)) => self.files.get_mut(&commit.ino).unwrap().attr.mtime = time,
            None => {}
        }
        let attr = &mut self.files.get_mut(&commit.ino).unwrap().attr;
        if let Some(set) = commit.set {
            set_attrs(attr, set.mode, set.mtime);
        }
        Ok(*attr)
    }

    /// Truncates or extends a file.
    pub(crate) fn truncate_file(&mut self, ino: Ino, size: u64) {
        let file = self.files.get_mut(&ino).unwrap();
        if size < file.attr.size {
            file.attr.size_epoch.0 += 1;
            let last = size.div_ceil(self.chunk_size.into());
            file.chunks.retain(|index, _| index.0 < last);
            let index = ChunkIndex(size / u64::from(self.chunk_size));
            if let Some(chunk) = file.chunks.get(&index) {
                let offset = u32::try_from(size % u64::from(self.chunk_size)).unwrap();
                self.zeros.push((*chunk, offset, file.attr.size_epoch));
            }
        }
        file.attr.size = size;
    }

    fn setattr(&mut self, set: Setattr) -> Result<Attr, Status> {
        if let Some(size) = set.size {
            self.truncate_file(set.ino, size);
            self.touch(set.ino);
        }
        let attr = &mut self.files.get_mut(&set.ino).ok_or(Status::Stale)?.attr;
        set_attrs(attr, set.mode, set.mtime);
        self.setattrs += 1;
        Ok(self.files[&set.ino].attr)
    }

    /// Supports only ACLs.
    fn setxattr(&mut self, set: &Setxattr) -> Result<Done, Status> {
        let acl = Acl::read(&set.value)?;
        let attr = &mut self.files.get_mut(&set.ino).ok_or(Status::Stale)?.attr;
        (attr.mode, attr.xattrs) = (acl.mode(), attr.xattrs || !acl.is_mode());
        Ok(Done {})
    }

    fn readdir(&self, readdir: Readdir) -> Listing {
        if let Some(entries) = self.listings.get(&readdir.dir) {
            return Listing { parent: Ino::ROOT, entries: entries.clone(), end: true };
        }
        let all = self.names.iter().enumerate();
        let cookie = usize::try_from(readdir.cookie).unwrap();
        let entries: Vec<DirEntry> = all
            .skip(cookie)
            .take(usize::try_from(readdir.max).unwrap())
            .map(|(at, (name, ino))| DirEntry {
                name: Name::from(name.clone()),
                ino: *ino,
                kind: FileKind::File,
                cookie: u64::try_from(at + 1).unwrap(),
                attr: readdir.plus.then(|| self.files[ino].attr),
            })
            .collect();
        let end = cookie + entries.len() == self.names.len();
        Listing { parent: Ino::ROOT, entries, end }
    }
}

fn set_attrs(attr: &mut Attr, mode: Option<u16>, mtime: Option<SetTime>) {
    attr.mode = mode.unwrap_or(attr.mode);
    if let Some(SetTime::At(time)) = mtime {
        attr.mtime = time;
    }
}
