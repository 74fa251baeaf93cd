//! Runs the life cycle of a client: mount or take over, serve, and clean up or hand over.
//!
//! Signal handlers are installed before mounting, so that no signal can end the process between mount and unmount.

mod connect;
mod handover;
mod mounting;
mod stop;
mod takeover;
mod watch;

use std::fs::File;
use std::io::{self, Write};
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;

use anyhow::Context;
use dfs_client::Client;
use dfs_client::net::tcp::{TcpNet, open_keyring_for};
use dfs_daemon::{heap, logging, memory, notify as manager, profile, reload};
use dfs_proto::ids::Ino;
use dfs_proto::words::{in_words, printable};
use tokio::runtime::{Handle, Runtime};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::oneshot;

use crate::adapter::{Recalls, Session, Shared, Unmounting};
use crate::config::{Config, Origin};
use crate::daemon::{Mounted, Outcome, Report};
use crate::device::Device;
use crate::disk_cache::DiskCache;
use crate::inodes::Inodes;
use crate::mount::{self, Mount, Submounts, Tripwire};
use crate::page_cache::{Invalidator, notify};
use crate::saved::Saved;
use crate::supervise::{Channel, Message};
use crate::{callbacks, exec, sizing};
use connect::Unreachable;
use stop::{End, Signals};

pub(crate) use takeover::{Held, Setup, check};

/// The exit code of a daemon that has detached its broken mount, so a restart may mount again. It is `EX_TEMPFAIL` from
/// sysexits.h.
pub(crate) const LOST: u8 = 75;

/// Exit code by which a daemon tells its supervisor that it left a dead mount in the tree.
pub(crate) const ABORTED: u8 = 76;

/// Silences fuser's warnings about unimplemented requests, which it refuses by design.
const QUIET: &str = "fuser=error";

/// A mount that is being served.
struct Live {
    config: Config,
    mount: Arc<Mount>,
    device: Device,
    tripwire: Option<Arc<Tripwire>>,
    /// Delivers the kernel's DESTROY. It gets its reply when the value, or this receiver, is dropped.
    destroyed: oneshot::Receiver<Unmounting>,
    can_resend: bool,
    shared: Arc<Shared>,
    /// The result of the reader threads.
    ended: oneshot::Receiver<io::Result<()>>,
    /// Set if a supervisor waits for this process.
    channel: Option<Channel>,
}

impl Live {
    fn mounted(&self) -> Mounted {
        Mounted {
            session: self.shared.saved.session().0,
            device: self.mount.device,
            flags: self.mount.initial_flags,
            automounted: mount::is_automounted(self.mount.path()),
        }
    }
}

/// What a client gets from the process that starts it.
#[derive(Default)]
pub(crate) struct Launch {
    pub(crate) channel: Option<Channel>,
    /// The mount to take over.
    pub(crate) held: Option<Held>,
    /// The predecessor has executed this binary.
    pub(crate) is_restart: bool,
}

/// The parts of a client that precede its session.
struct Base {
    recalls: Recalls,
    page_jobs: notify::Jobs,
    name_jobs: callbacks::Jobs,
    channel: Option<Channel>,
}

/// Mounts or takes over, reports, and serves until the mount is gone.
pub(crate) fn run(config: &Config, origin: Option<Origin>, report: Report, launch: Launch) -> ExitCode {
    dfs_daemon::mountinfo::pin_namespace();
    let (takes_over, is_restart) = (launch.held.is_some(), launch.is_restart);
    let (runtime, mut signals, live) = match start(config, origin, launch) {
        Ok((runtime, signals, Some(live))) => (runtime, signals, live),
        Ok((_, _, None)) => {
            _ = report.send(&Outcome::LeftToAutomount);
            return ExitCode::SUCCESS;
        }
        Err(error) => {
            let line = in_words(error.as_ref());
            if takes_over {
                // After a restart, no process waits for the report.
                log::error!("cannot take over the mount: {line}");
            }
            let outcome = if error.is::<Unreachable>() { Outcome::Unreachable } else { Outcome::Failed };
            _ = report.send(&outcome(line));
            return ExitCode::FAILURE;
        }
    };
    if let Err(error) = report.send(&Outcome::Live(live.mounted())) {
        log::error!("cannot detach from the terminal: {error}");
    }
    let place = format!("{} on {}", config.spec.source().display(), live.mount.path().display());
    let verb = if takes_over { "took over" } else { "mounted" };
    log::info!(version = env!("CARGO_PKG_VERSION"); "{verb} {place}");
    manager::ready(&printable(&format!("mounted {place}")));
    if is_restart {
        // Until now, a failure would have let the supervisor fork the previous binary.
        live.channel.iter().for_each(|channel| channel.send(Message::Restarted));
    }
    runtime.spawn(watch::ping_watchdog(Arc::clone(&live.mount), live.channel.clone()));
    let end = runtime.block_on(stop::serve_until_stopped(live, &mut signals));
    // Tasks may hang on an unresponsive cluster, and their results are no longer needed.
    runtime.shutdown_background();
    match end {
        End::Clean => ExitCode::SUCCESS,
        End::BytesLost => ExitCode::FAILURE,
        End::MountLost => ExitCode::from(LOST),
        End::Aborted => ExitCode::from(ABORTED),
    }
}

fn start(
    config: &Config,
    origin: Option<Origin>,
    Launch { channel, held, is_restart }: Launch,
) -> anyhow::Result<(Runtime, Signals, Option<Live>)> {
    let Some(Held { device, saved, tripwire }) = held else {
        mount::check_device()?;
        let keyring = open_keyring_for(config.credential.as_deref(), &config.spec.masters)?;
        let checked = mounting::check(config)?;
        start_logging(config)?;
        dfs_daemon::kernel::Kernel::running().admit(&[])?;
        let (runtime, mut signals) = start_runtime(config, origin)?;
        let saved = Saved::create(channel.is_some()).context("cannot create the mount's state")?;
        let base = Base::new(runtime.handle(), saved, channel);
        let live = mounting::start(config, base, &keyring, checked, (&runtime, &mut signals))?;
        return Ok((runtime, signals, live));
    };
    // The mount matters more than its log file.
    start_logging(config).or_else(|_| start_logging(&Config { log_file: None, ..config.clone() }))?;
    let keyring = open_keyring_for(config.credential.as_deref(), &config.spec.masters)?;
    let (runtime, signals) = start_runtime(config, origin)?;
    let base = Base::new(runtime.handle(), saved, channel);
    let live = runtime
        .block_on(async { takeover::start(config, base, &keyring, (device, tripwire), is_restart) })?;
    Ok((runtime, signals, Some(live)))
}

fn start_runtime(config: &Config, origin: Option<Origin>) -> anyhow::Result<(Runtime, Signals)> {
    // This must precede the first thread, because threads inherit the flag.
    memory::register_io_flusher();
    profile::serve_if_requested();
    heap::configure(sizing::spare_heap_bytes(&config.options));
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(sizing::workers(&config.options))
        .thread_name("dfs")
        // A worker that starts a thread waits for any move between cgroups, which may wait for a reply.
        .thread_keep_alive(std::time::Duration::MAX)
        .enable_all()
        .build()
        .context("cannot start the runtime")?;
    let signals =
        runtime.block_on(async { Signals::new(config) }).context("cannot install signal handlers")?;
    if let Some(origin) = origin {
        reload::on_hangup(runtime.handle(), origin, filter);
    }
    if let Some(file) = config.outside_log_file() {
        let hangups =
            runtime.block_on(async { signal(SignalKind::hangup()) }).context("cannot handle SIGHUP")?;
        runtime.spawn(reopen_log(file.to_owned(), hangups));
    }
    exec::unblock_signals();
    Ok((runtime, signals))
}

async fn reopen_log(file: PathBuf, mut hangups: Signal) {
    while hangups.recv().await.is_some() {
        match tokio::task::block_in_place(|| logging::reopen(&file)) {
            Ok(()) => log::info!("SIGHUP: reopened the log file"),
            Err(error) => log::error!("SIGHUP: {}; keeping the previous log file", in_words(&error)),
        }
    }
}

fn filter(level: &str) -> String {
    format!("{level},{QUIET}")
}

fn start_logging(config: &Config) -> anyhow::Result<()> {
    let target = match &config.log_file {
        Some(file) => logging::Target::File(file.clone()),
        None if config.foreground => logging::Target::Stderr,
        None => logging::Target::Syslog(c"dfs-fuse"),
    };
    logging::start(&target, &filter(&config.log_level))?;
    dfs_daemon::descriptors::init();
    // A daemon's standard error is discarded.
    std::panic::set_hook(Box::new(|info| log::error!("{info}")));
    Ok(())
}

impl Base {
    fn new(runtime: &Handle, saved: Saved, channel: Option<Channel>) -> Base {
        saved.assume_addresses();
        runtime.spawn(saved.clone().keep_addresses());
        let inodes = Arc::new(Inodes::saving_in(Some(saved.clone())));
        let (notify, page_jobs) = notify::channel();
        let (callbacks, name_jobs) = callbacks::channel(&inodes);
        let pages = Invalidator::new(&inodes, notify, runtime.clone());
        let (changes, slots) = Default::default();
        let recalls = Recalls { inodes, pages, callbacks, saved, changes, slots, runtime: runtime.clone() };
        Base { recalls, page_jobs, name_jobs, channel }
    }

    /// Creates the adapter's state for a mount of the directory `root`.
    fn shared(&self, client: Client<TcpNet>, root: Ino, config: &Config) -> Arc<Shared> {
        client.lease_directories(config.options.queueing());
        client.cache_large_directories(sizing::name_bytes());
        let disk_cache = config.options.cache_dir.clone().and_then(|dir| {
            let started =
                DiskCache::start(dir, config.options.encryption, sizing::disk_cache_limits(&config.options));
            started.inspect_err(|error| log::warn!("cannot start the disk cache: {error}")).ok()
        });
        disk_cache.iter().for_each(|cache| client.cache_data_in(Arc::clone(cache) as _));
        if config.options.shared_wal {
            client.allow_shared_databases();
        }
        let shared = Shared::new(client, disk_cache, &self.recalls, root, config);
        self.channel.iter().for_each(|channel| _ = shared.control.supervisor.set(channel.clone()));
        let stats = Arc::clone(&shared.stats);
        dfs_proto::conn::tell_more(move || stats.flights());
        shared
    }

    /// Starts the threads that serve the mount.
    fn serve(
        self,
        config: Config,
        (mount, device, tripwire): (Mount, Device, Option<Tripwire>),
        shared: &Arc<Shared>,
        session: Session,
        supports_epoch: bool,
    ) -> anyhow::Result<Live> {
        self.recalls.slots.attach(mount.device.control_dir(), config.options.max_background);
        self.page_jobs.serve(session.kernel(shared)?, mount.path()).context("cannot start a thread")?;
        crate::procfs::blocking::start().context("cannot start a thread")?;
        shared.mount_flags.watch(&mount).context("cannot watch the mount table")?;
        shared.mount_flags.refresh();
        let inside = Submounts::of(mount.device).context("cannot open the mount table")?;
        let always = config.options.submounts;
        // If the check fails, assume that there is a submount.
        let submounts = move || always || inside.any().unwrap_or(true);
        self.name_jobs
            .serve(session.kernel(shared)?, supports_epoch, submounts)
            .context("cannot start a thread")?;
        match write_pid_file(&config) {
            Err(error) if shared.saved.has_predecessor() => log::error!("cannot write the pid file: {error}"),
            written => written.context("cannot write the pid file")?,
        }
        shared.saved.discard_handover();
        shared.saved.successor_started();
        self.recalls.runtime.spawn(Arc::clone(shared).sweep_risks());
        let tripwire = tripwire.map(Arc::new);
        shared
            .serve_syncs(&mount, &device, tripwire.as_ref(), &self.recalls.runtime)
            .context("cannot prepare for syncs")?;
        let (can_resend, destroyed) = (session.handshake.can_resend, shared.control.await_unmount());
        let ended = start_readers(session).context("cannot start a thread")?;
        let (mount, shared, channel) = (Arc::new(mount), Arc::clone(shared), self.channel);
        Ok(Live { config, mount, device, tripwire, destroyed, can_resend, shared, ended, channel })
    }
}

fn write_pid_file(config: &Config) -> io::Result<()> {
    config.pid_file.iter().try_for_each(|path| writeln!(File::create(path)?, "{}", std::process::id()))
}

/// Starts the reader threads.
fn start_readers(session: Session) -> io::Result<oneshot::Receiver<io::Result<()>>> {
    let (done, ended) = oneshot::channel();
    std::thread::Builder::new().name("fuser".into()).spawn(move || {
        // The receiver is gone only if the process is about to exit.
        let _ = done.send(session.run());
    })?;
    Ok(ended)
}
