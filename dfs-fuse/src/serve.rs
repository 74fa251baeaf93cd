//! Runs the life cycle of a mount: connect, mount, serve and clean up.
//!
//! The order matters. Local checks come first, then the connection to the cluster, and only then the mount, so that an
//! application never sees a mount whose first request fails. Signal handlers are installed before mounting, so that no
//! signal can end the process between mount and unmount.

mod connect;
mod stop;
mod watch;

use std::fs::File;
use std::io::{self, Write};
use std::num::NonZero;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use dfs_client::net::tcp::{TcpNet, open_keyring};
use dfs_client::{Client, Error};
use dfs_daemon::{logging, memory, notify as manager, reload};
use dfs_proto::ids::{Ino, SessionId};
use dfs_proto::meta::FileKind;
use dfs_proto::words::{in_words, printable};
use tokio::runtime::Runtime;
use tokio::sync::oneshot;

use crate::adapter::{Recalls, Session, Shared};
use crate::config::{Config, Origin};
use crate::daemon::{Mounted, Report};
use crate::inodes::Inodes;
use crate::mount::{self, Mount, MountPoint, UnmountMode};
use crate::page_cache::PageCache;
use crate::{admin, callbacks, notify};
use connect::{Unreachable, connect};
use stop::{End, Signals};

/// The most runtime workers. They only wait for the network and copy data.
const WORKERS_MAX: usize = 4;

/// The timeout for closing the session after a failed mount.
const CLOSE_SESSION_LIMIT: Duration = Duration::from_secs(2);

/// The exit code of a daemon that has detached its broken mount, so a restart may mount again. It is `EX_TEMPFAIL` from
/// sysexits.h.
pub(crate) const LOST: u8 = 75;

/// Exit code by which a daemon tells its supervisor that it left a dead mount in the tree.
pub(crate) const ABORTED: u8 = 76;

/// Silences fuser's warnings about unimplemented requests, which it refuses by design.
const QUIET: &str = "fuser=error";

/// A mount that is being served.
struct Live {
    mount: Arc<Mount>,
    shared: Arc<Shared>,
    /// The result of the reader threads.
    ended: oneshot::Receiver<io::Result<()>>,
    pid_file: Option<PathBuf>,
    /// A supervisor process waits for this one.
    supervised: bool,
    /// Closed files may not have reached the cluster yet.
    writes_behind: bool,
}

/// The result of a successful start.
enum Started {
    Live(Runtime, Signals, Live),
    /// The stale mount is detached, and the automount under it will trigger a new one.
    LeftToAutomount,
}

/// Mounts, reports, and serves until the mount is gone.
pub(crate) fn run(config: &Config, origin: Option<Origin>, report: Report) -> ExitCode {
    let (runtime, mut signals, live) = match start(config, origin) {
        Ok(Started::Live(runtime, signals, live)) => (runtime, signals, live),
        Ok(Started::LeftToAutomount) => {
            report.left_to_automount();
            return ExitCode::SUCCESS;
        }
        Err(error) => {
            let line = in_words(error.as_ref());
            if error.is::<Unreachable>() {
                report.unreachable(&line)
            } else {
                report.failed(&line)
            }
            return ExitCode::FAILURE;
        }
    };
    let made = Mounted {
        session: live.shared.client.session().0,
        device: live.mount.device(),
        flags: live.mount.initial_flags,
        automounted: mount::is_automounted(live.mount.path()),
    };
    if let Err(error) = report.live(made) {
        log::error!("cannot detach from the terminal: {error}");
    }
    let mounted = format!("mounted {} on {}", config.spec.source().display(), live.mount.path().display());
    let mounted = printable(&mounted);
    log::info!("{mounted}");
    manager::ready(&mounted);
    runtime.spawn(watch::ping_watchdog(Arc::clone(&live.mount)));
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

/// Returns half the cores, which leaves the rest to applications. On two cores, a second worker costs more in wake-ups
/// than it gains: it loses 20% in file creation and small reads, and gains 12% in a single stream.
fn workers() -> usize {
    (std::thread::available_parallelism().map_or(2, NonZero::get) / 2).clamp(1, WORKERS_MAX)
}

fn start(config: &Config, origin: Option<Origin>) -> anyhow::Result<Started> {
    mount::check_device()?;
    if config.options.timeo_ignored {
        crate::print_error(&"warning: timeo has no effect without soft; a hard mount retries indefinitely");
    }
    let keyring = open_keyring(config.credential.as_deref())?;
    let admin_port = config.admin.bind(None)?;
    let (at, non_empty) = (&config.mount_point, config.options.non_empty);
    let point = if config.replace_dead {
        MountPoint::check_or_replace(at, non_empty, config.dead_device)?
    } else {
        MountPoint::check(at, non_empty)?
    };
    start_logging(config)?;
    // This must precede the first thread, because threads inherit the flag.
    memory::register_io_flusher();
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(workers())
        .thread_name("dfs")
        .enable_all()
        .build()
        .context("cannot start the runtime")?;
    // With a configuration file, SIGHUP reloads it instead of ending the process.
    let ends_by_hangup = origin.is_none();
    let mut signals =
        runtime.block_on(async { Signals::new(ends_by_hangup) }).context("cannot install signal handlers")?;
    if let Some(origin) = origin {
        reload::on_hangup(runtime.handle(), origin, filter);
    }

    let inodes = Arc::new(Inodes::new());
    let (notify, page_jobs) = notify::channel();
    let (callbacks, name_jobs) = callbacks::channel(&inodes);
    let pages = PageCache::new(&inodes, notify);
    let recalls = Recalls { inodes, pages, callbacks, runtime: runtime.handle().clone() };
    let covered = mount::Device::at(point.path());
    let connected = runtime.block_on(async {
        tokio::select! {
            connected = connect(config, &point, &recalls, &keyring) => connected,
            () = signals.any() => Err(anyhow!("interrupted")),
        }
    });
    let client = connected?;
    if !config.replace_dead && mount::Device::at(point.path()) != covered {
        close_session(&runtime, &client);
        bail!("another filesystem was mounted on {} meanwhile", point.path().display());
    }
    if let Some(session) = config.dead_session {
        // Closing the crashed client's session frees its grants and locks, also for this mount's applications.
        let ended = runtime.block_on(client.end_session_of_dead(SessionId(session)));
        if let Err(error) = ended {
            log::warn!("cannot close the crashed client's session: {error}; it will expire");
        }
    }
    // A second mount would cover the one that the automounter creates for a concurrent access.
    if config.dead_device.is_some() && mount::is_automounted(point.path()) {
        close_session(&runtime, &client);
        mount::clear_dead(&point)?;
        return Ok(Started::LeftToAutomount);
    }
    let config = &Config { options: config.options.limited_to(client.export()), ..config.clone() };
    let live = runtime.block_on(root(&client, config)).and_then(|root| {
        client.lease_directories(config.options.queueing());
        let shared = Shared::new(client.clone(), &recalls, root, runtime.handle().clone(), config);
        let stats = Arc::clone(&shared.stats);
        dfs_proto::conn::tell_more(move || stats.flights());
        if let Some(port) = admin_port {
            admin::serve(port, runtime.handle().clone(), &shared, &keyring)?;
        }
        serve(config, point, shared, (page_jobs, name_jobs))
    });
    if live.is_err() {
        close_session(&runtime, &client);
    }
    Ok(Started::Live(runtime, signals, live?))
}

/// Closes the session. Otherwise other clients would wait until its lease expires.
fn close_session(runtime: &Runtime, client: &Client<TcpNet>) {
    if let Err(error) = runtime.block_on(client.shutdown(CLOSE_SESSION_LIMIT)) {
        log::info!("cannot close the session: {error}");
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

/// Creates the mount and starts to serve it.
fn serve(
    config: &Config,
    point: MountPoint,
    shared: Arc<Shared>,
    (page_jobs, name_jobs): (notify::Jobs, callbacks::Jobs),
) -> anyhow::Result<Live> {
    let (mount, device) = Mount::new(point, &config.options, config.options.allows_others())?;
    let start_serving = || -> anyhow::Result<_> {
        let session =
            Session::start(device, Arc::clone(&shared)).context("the handshake with the kernel failed")?;
        page_jobs.serve(session.kernel(&shared)?).context("cannot start a thread")?;
        shared.mount_flags.watch(&mount).context("cannot watch the mount table")?;
        let inside = mount.inside().context("cannot open the mount table")?;
        let always = config.options.submounts;
        // If the check fails, assume that there is a submount.
        let submounts = move || always || inside.any().unwrap_or(true);
        name_jobs.serve(session.kernel(&shared)?, submounts).context("cannot start a thread")?;
        write_pid_file(config).context("cannot write the pid file")?;
        start_readers(session).context("cannot start a thread")
    };
    let session = start_serving();
    let ended = match session {
        Ok(ended) => ended,
        Err(error) => {
            // Do not leave an unserved mount behind.
            drop(mount.unmount(UnmountMode::Lazy));
            return Err(error);
        }
    };
    mount.tune();
    let supervised = config.options.supervise && !config.foreground;
    let writes_behind = config.options.write_behind;
    Ok(Live {
        mount: Arc::new(mount),
        shared,
        ended,
        pid_file: config.pid_file.clone(),
        supervised,
        writes_behind,
    })
}

/// Walks from the export's root to the directory to mount, with as many rights as the export gives.
async fn root(client: &Client<TcpNet>, config: &Config) -> anyhow::Result<Ino> {
    let mut at = client.export().root;
    if at != Ino::ROOT
        && matches!(client.getattr(at).await.map(|dir| dir.attr.nlink), Ok(0) | Err(Error::Stale))
    {
        bail!(
            "the credential's exported directory was removed; get a token for another one, and run `dfs join --force`"
        );
    }
    let path = String::from_utf8_lossy(&config.spec.sub);
    for name in config.spec.sub_names() {
        let lookup = async {
            client.lookup(at, name, client.privileged_caller(&client.getattr(at).await?.attr)).await
        };
        let attr = match lookup.await {
            Ok(attr) => attr,
            Err(Error::NotFound | Error::NotDir) => {
                let tree = if client.export().root == Ino::ROOT { "cluster" } else { "credential's export" };
                bail!("directory {path} does not exist in the {tree}; mount the root and create it first")
            }
            Err(error) => return Err(anyhow!(error).context(format!("cannot look up {path} in the cluster"))),
        };
        if attr.kind != FileKind::Dir {
            bail!("cannot mount {path} of the cluster: not a directory");
        }
        at = attr.ino;
    }
    Ok(at)
}

fn write_pid_file(config: &Config) -> io::Result<()> {
    match &config.pid_file {
        Some(path) => writeln!(File::create(path)?, "{}", std::process::id()),
        None => Ok(()),
    }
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
