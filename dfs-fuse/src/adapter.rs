//! Translates fuser's requests into calls of [`dfs_client::Client`], and their results into replies. All of fuser's
//! types stay in this module tree, because its next version renames half of them.
//!
//! Two fuser threads read requests. They reply at once if the result is cached. Every other request becomes a task
//! ([`tasks`]), so that no request waits behind another. The library makes all decisions about data, grants and
//! retries. The adapter decides only which replies the kernel may cache, and for how long.
//!
//! Poll and bmap are not implemented, so the kernel falls back or refuses them. fuser replies ENOSYS by
//! default, and the kernel then stops sending that request. Readdir is not implemented either, because the kernel sends
//! only readdirplus ([`init`]).

mod appends;
mod atime;
mod attr;
mod busy_poll;
mod control;
mod copy;
mod dirs;
mod dispatch;
mod entries;
mod export;
mod features;
mod files;
mod flags;
mod gate;
mod handshake;
mod init;
mod readdir_cache;
mod listing;
mod locks;
mod numbers;
mod offsets;
mod ownership;
mod privileges;
mod programs;
mod recall;
mod relay;
mod renames;
mod resets;
mod restart;
mod retries;
mod risks;
mod space;
mod squash;
mod sync_mount;
mod syncfs;
mod tasks;
mod wal_index;
mod warm;
mod writes;
mod xattrs;

use std::collections::HashMap;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};

use dfs_client::fs::common::link_errno;
use dfs_client::net::tcp::TcpNet;
use dfs_client::{Caller, Client};
use dfs_proto::actor::Actor;
use dfs_proto::ids::Ino;
use dfs_proto::meta::Attr;
use dfs_proto::security::PrincipalRole;
use fuser::{Errno, Generation, INodeNo, ReplyEmpty, Request};
use parking_lot::Mutex;

use crate::callbacks::Callbacks;
use crate::config::{Config, Options};
use crate::device::{Device, RESENT};
use crate::disk_cache::DiskCache;
use crate::handles::Handles;
use crate::inodes::Inodes;
use crate::mount::LiveFlags;
use crate::page_cache::PageCache;
use crate::saved::Saved;
use crate::stats::{Effect, Kind, Stats};

pub(crate) use appends::READER_NAME;
pub(crate) use gate::Closed;
pub(crate) use handshake::Handshake;
pub(crate) use recall::Recalls;
pub(crate) use restart::{Handover, Inherited};
pub(crate) use xattrs::{OPTIONS_XATTR, PROBE};

use busy_poll::BusyPoll;
pub(crate) use control::Unmounting;
use features::Features;
use listing::OpenDir;
use numbers::Numbers;
use readdir_cache::ReaddirCache;
use tasks::{Tasks, guarded};

/// The generation of a new inode. Live inode numbers are never reused, so only [`Inodes::removed`] raises it.
const GENERATION: Generation = Generation(0);

/// The state that the reader threads and the tasks share.
pub(crate) struct Shared {
    pub(crate) client: Client<TcpNet>,
    pub(crate) disk_cache: Option<Arc<DiskCache>>,
    pub(crate) inodes: Arc<Inodes>,
    pub(crate) saved: Saved,
    pub(crate) callbacks: Callbacks,
    pub(crate) pages: Arc<PageCache>,
    numbers: Numbers,
    offsets: offsets::Offsets,
    tasks: Tasks,
    files: Handles<files::Opened>,
    dirs: Handles<Arc<OpenDir>>,
    /// The inherited handles, by the request that opened them.
    opened_by: Mutex<HashMap<u64, restart::OpenedBy>>,
    risks: risks::Risks,
    pub(crate) gate: gate::Gate,
    pub(crate) control: control::Control,
    readdir_cache: ReaddirCache,
    appends: Arc<appends::Appends>,
    relays: relay::Relays,
    /// Set by the handshake, which precedes all requests.
    features: OnceLock<Features>,
    slots: Arc<crate::slots::Slots>,
    /// The threads that read requests.
    readers: usize,
    /// The options at the time of the mount. `mount_flags` follows remounts.
    options: Options,
    /// The credential's location, or `none`.
    credential: PathBuf,
    pub(crate) mount_flags: Arc<LiveFlags>,
    /// The value of [`OPTIONS_XATTR`].
    published_options: Vec<u8>,
    pub(crate) stats: Arc<Stats>,
}

/// The FUSE session of a mounted filesystem.
pub(crate) struct Session {
    fuser: fuser::Session<Adapter>,
    /// A duplicate of fuser's descriptor.
    device: Device,
    pub(crate) handshake: Handshake,
}

impl Shared {
    /// Creates the state for a mount of the directory `root`.
    pub(crate) fn new(
        client: Client<TcpNet>,
        disk_cache: Option<Arc<DiskCache>>,
        recalls: &Recalls,
        root: Ino,
        config: &Config,
    ) -> Arc<Shared> {
        let options = &config.options;
        let (stats, readers) = (Arc::new(Stats::default()), crate::sizing::readers(options));
        let default_credential = || dfs_auth::paths::default_credential(PrincipalRole::Client);
        let runtime = recalls.runtime.clone();
        if !recalls.saved.has_predecessor() {
            recalls.inodes.mounted(root);
        }
        Arc::new(Shared {
            pages: PageCache::new(client.clone(), recalls.pages.clone()),
            client,
            disk_cache,
            inodes: Arc::clone(&recalls.inodes),
            saved: recalls.saved.clone(),
            callbacks: recalls.callbacks.clone(),
            numbers: Numbers::new(root, Some(recalls.saved.clone())),
            offsets: offsets::Offsets::default(),
            tasks: Tasks::new(runtime, options.retry_mode, Arc::clone(&stats), Arc::clone(&recalls.inodes)),
            files: Handles::new(|file| file.ino()),
            dirs: Handles::new(|open| open.dir.ino()),
            opened_by: Mutex::default(),
            risks: risks::Risks::new(recalls.saved.clone()),
            gate: gate::Gate::new(readers),
            control: control::Control::default(),
            readdir_cache: ReaddirCache::default(),
            appends: Arc::new(appends::Appends::new(readers)),
            relays: relay::Relays::default(),
            features: OnceLock::new(),
            slots: Arc::clone(&recalls.slots),
            readers,
            options: options.clone(),
            credential: config.credential.clone().unwrap_or_else(default_credential),
            mount_flags: LiveFlags::new(options.flags),
            published_options: crate::remount::published_options(config),
            stats,
        })
    }
}

impl Session {
    /// Starts a session on the device. Without an `earlier` handshake, it performs that of a new mount.
    pub(crate) fn start(
        device: &Device,
        shared: &Arc<Shared>,
        earlier: Option<Handshake>,
    ) -> io::Result<Session> {
        let poll = BusyPoll::if_supported(shared.readers).filter(|_| shared.options.busy_poll);
        let adapter = Adapter { shared: Arc::clone(shared), acls: false, poll, device: Device::of(device)? };
        let (fuser, handshake) = handshake::start(adapter, device, earlier)?;
        let features = shared.features.get_or_init(|| handshake.features());
        features.shortfalls().for_each(|shortfall| log::warn!("on this kernel, {shortfall}"));
        if !features.awaits_writeback() {
            let queue = recall::Queue(Device::of(device)?, Arc::clone(&shared.appends));
            shared.pages.invalidator.await_writebacks_in(queue);
        }
        if !handshake.can_resend && shared.saved.survives_crash() {
            shared.saved.set_readers(shared.readers);
            shared.tasks.interrupts.record_in(shared.saved.clone());
        }
        Ok(Session { fuser, device: Device::of(device)?, handshake })
    }

    /// Returns a handle for invalidating the kernel's caches.
    pub(crate) fn kernel(&self, shared: &Shared) -> io::Result<recall::Kernel> {
        Ok(recall::Kernel { device: Device::of(&self.device)?, numbers: shared.numbers.clone() })
    }

    /// Serves requests until the mount is gone.
    pub(crate) fn run(self) -> io::Result<()> {
        self.fuser.run()
    }
}

/// Implements fuser's `Filesystem` trait.
pub(crate) struct Adapter {
    shared: Arc<Shared>,
    /// The kernel enforces ACLs. Otherwise they are refused, because storing them would only feign protection.
    acls: bool,
    poll: Option<BusyPoll>,
    device: Device,
}

/// What the handler of every request gets.
#[derive(Clone, Copy)]
struct Context<'a> {
    shared: &'a Arc<Shared>,
    caller: Caller,
    /// The file, or the parent directory of a name.
    ino: Ino,
}

/// Returns the request's credentials. The mount is never idmapped, so they are also a new inode's [`fuser::Owner`].
fn caller(req: &Request) -> Caller {
    const NOBODY: u32 = 65_534;
    Caller { uid: req.uid().unwrap_or(NOBODY), gid: req.gid().unwrap_or(NOBODY), pid: req.pid() }
}

impl Adapter {
    /// Runs a request's handler, and then may busy-poll for the next request.
    fn guarded(&self, req: &Request, kind: Kind, on: INodeNo, handler: impl FnOnce(Context<'_>)) {
        self.guarded_as(req, kind, kind.effect() != Effect::Once, on, handler);
    }

    /// Works like [`Adapter::guarded`]. Unless it `may_repeat`, a request that a crashed client has read fails with EIO, which
    /// fuser sends for the dropped reply.
    fn guarded_as(
        &self,
        req: &Request,
        kind: Kind,
        may_repeat: bool,
        on: INodeNo,
        handler: impl FnOnce(Context<'_>),
    ) {
        let request = req.request_id().0;
        self.shared.tasks.interrupts.dispatching(request);
        self.shared.control.note_caller(req.pid());
        let handler = || {
            let is_resent = request & RESENT != 0;
            if is_resent {
                self.shared.release_unsent(request);
            }
            if !is_resent || may_repeat {
                // Releases and the writeback of mapped pages are the kernel's own requests, and name root.
                let is_own =
                    matches!((kind, may_repeat), (Kind::Write, true) | (Kind::Release | Kind::Releasedir, _));
                let job = crate::jobs::job_of(req.pid(), &self.shared.client);
                let _actor = Actor { uid: req.uid().filter(|_| !is_own), job }.enter();
                let (shared, caller) = (&self.shared, caller(req));
                self.counted(kind, on, |ino| handler(Context { shared, caller, ino }));
            }
            self.shared.appends.advance_reader();
        };
        match &self.poll {
            Some(poll) => poll.serve(handler, || self.device.has_request()),
            None => handler(),
        }
        self.shared.gate.pass();
        self.shared.appends.advance_reader();
    }

    /// Runs a handler, and records the request's latency if the handler has replied.
    fn counted(&self, kind: Kind, on: INodeNo, handler: impl FnOnce(Ino)) {
        let ino = self.inode(on);
        let _at = self.shared.stats.begin(kind, ino);
        guarded(|| handler(ino));
        self.shared.stats.leave();
    }

    fn inode(&self, number: INodeNo) -> Ino {
        self.shared.numbers.inode(number)
    }
}

impl Shared {
    fn features(&self) -> Features {
        self.features.get().copied().unwrap_or(Features::NONE)
    }

    /// Returns the numbers of open files and open directories.
    pub(crate) fn open_handles(&self) -> (usize, usize) {
        (self.files.len(), self.dirs.len())
    }

    /// Converts attributes for a reply, with the kernel's inode number.
    fn kernel_attr(&self, attr: &Attr) -> fuser::FileAttr {
        attr::file_attr(attr, self.numbers.number(attr.ino))
    }
}

/// Returns the errno of a failed rename or link.
fn link_code(code: Errno) -> Errno {
    Errno::from_i32(link_errno(code.code()))
}

/// Returns a function that sends a reply without a payload.
fn empty(reply: ReplyEmpty) -> impl FnOnce(Result<(), Errno>) + Send + 'static {
    move |result| match result {
        Ok(()) => reply.ok(),
        Err(code) => reply.error(code),
    }
}
