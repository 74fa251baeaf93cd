//! `dfs-master`: initializes, serves or checks a cluster's directory, or rebuilds it from the chunk servers' data.
//!
//! Parses the arguments, recovers the state, starts the driver and waits for shutdown. Every failure prints one line
//! with the remedy, and exits with code 1, or with 2 if a restart cannot help.

mod admin;
mod commands;
mod config;
mod driver;

use std::io::ErrorKind;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use clap::CommandFactory;
use dfs_daemon::kernel::{Feature, Kernel, Missing};
use dfs_daemon::notify::{self, Startup, Watchdog};
use dfs_daemon::settings::Settings;
use dfs_daemon::{logging, pages, reload};
use dfs_disk::real::replace_file_at;
use dfs_master::core::Input;
use dfs_proto::conn::{Acceptor, BindError, Endpoint, Listener, PeerAddr, RoleSet, Welcome, port};
use dfs_proto::group::AdminPort;
use dfs_proto::ids::BootId;
use dfs_proto::security::Mode;
use dfs_proto::words::in_words;
use tokio::runtime::{Builder, Runtime};
use tokio::signal::unix::{SignalKind, signal};

use crate::commands::{backup, force_new, fsck, init, join, policy_replay, rebuild, restore, secure};
use crate::config::{Cli, Command, Run};
use crate::driver::memory::Meter;
use crate::driver::{AuditLog, Driver, LoadLog, Service, start};

/// The interval between the core's ticks.
const TICK: Duration = Duration::from_millis(50);

/// How often an idle log gets the chance to record that it is durable.
const IDLE: Duration = Duration::from_secs(1);

/// How long a stop waits for the hand-over of leadership, and how often it checks.
const HAND_OVER: Duration = Duration::from_secs(2);
const HAND_OVER_POLL: Duration = Duration::from_millis(10);

/// The most threads for connections by default. The core runs on one at a time, so more would mostly wait for it.
const THREADS_MAX: usize = 4;

fn main() -> ExitCode {
    match pages::generate_if_requested(|| vec![Cli::command()]) {
        Ok(false) => {}
        Ok(true) => return ExitCode::SUCCESS,
        Err(error) => return complain(&error),
    }
    let read = match Settings::<Cli>::read(std::env::args_os().collect(), Some("run")) {
        Ok(read) => read,
        Err(wrong) => return wrong.report("dfs-master"),
    };
    if let Some(printed) = read.printed {
        if let Command::Run(run) = &read.args.command
            && let Err(error) = check_addresses(run)
        {
            return complain(error.as_ref());
        }
        print!("{printed}");
        return ExitCode::SUCCESS;
    }
    let mut cli = read.args;
    let level = match &cli.command {
        Command::Init(_) => "info",
        Command::Join(_) | Command::Secure(_) | Command::ForceNewCluster(_) => "warn",
        Command::Check(_) | Command::Rebuild(_) | Command::Replay(_) => "warn",
        // These commands report problems in their own output.
        Command::Restore(_) | Command::Backup(_) => "off",
        Command::Run(run) => run.file.log_level.as_str(),
    };
    if let Err(error) = logging::start(&logging::Target::Stderr, level) {
        return complain(&error);
    }
    abort_on_panic();
    let result = match &mut cli.command {
        Command::Init(args) => init::run(args),
        Command::Secure(args) => secure::run(args),
        Command::Join(args) => join::run(args),
        Command::ForceNewCluster(args) => force_new::run(args),
        Command::Run(run) => serve(run, read.settings),
        Command::Check(check) => return fsck::run(check),
        Command::Rebuild(args) => rebuild::run(args),
        Command::Restore(args) => restore::run(args),
        Command::Backup(args) => backup::run(args),
        Command::Replay(args) => policy_replay::run(args),
    };
    result.map_or_else(|error| complain(error.as_ref()), |()| ExitCode::SUCCESS)
}

fn complain(error: &(dyn std::error::Error + 'static)) -> ExitCode {
    eprintln!("dfs-master: {}", in_words(error));
    if error.is::<start::Unusable>() || error.is::<Missing>() { ExitCode::from(2) } else { ExitCode::FAILURE }
}

/// Aborts on a panic, because continuing with a broken invariant could log a wrong record. The log is intact, and a
/// restart replays it.
fn abort_on_panic() {
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |info| {
        report(info);
        std::process::abort();
    }));
}

fn serve(run: &mut Run, settings: Settings<Cli>) -> anyhow::Result<()> {
    reload::ignore_hangup();
    Kernel::running().admit(&[Feature::FsyncErrors])?;
    run.directories().try_for_each(|dir| run.encryption.check(&dir))?;
    if !settings.is_given("listen") {
        start::apply_default_listen(run)?;
    }
    dfs_daemon::descriptors::init();
    dfs_proto::conn::favour_connections();
    driver::names::load(&run.data);
    let runtime = runtime()?;
    let result = runtime.block_on(serve_on(run, settings));
    // A lookup may hang in the name service.
    runtime.shutdown_timeout(Duration::from_secs(1));
    result
}

/// Builds the runtime for the connections. On one or two cores, a second thread would only add wake-ups.
fn runtime() -> std::io::Result<Runtime> {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let chosen = std::env::var("TOKIO_WORKER_THREADS").ok().and_then(|threads| threads.parse().ok());
    match chosen.unwrap_or(if cores > 2 { cores.min(THREADS_MAX) } else { 1 }) {
        0 | 1 => Builder::new_current_thread().enable_all().build(),
        threads => {
            // The core moves between the threads. With an arena for each, its state could take several times its size.
            dfs_daemon::heap::share_one_arena();
            Builder::new_multi_thread().worker_threads(threads).enable_all().build()
        }
    }
}

async fn serve_on(run: &Run, settings: Settings<Cli>) -> anyhow::Result<()> {
    let startup = Startup::begin("reading the log")?;
    reload::on_hangup(&tokio::runtime::Handle::current(), settings, str::to_owned);
    // Addresses first: a second master on a busy port must not touch the log.
    let mut listeners = listen(&run.listen)?;
    let port = match listeners[0].local_addr() {
        PeerAddr::Tcp(addr) => addr.port(),
        PeerAddr::Unix(_) => port::MASTER,
    };
    let beyond_loopback = listeners.iter().any(is_exposed);
    let mut unix = None;
    if let Some(path) = &run.unix {
        match Listener::bind(&PeerAddr::Unix(path.clone())).await {
            Ok(listener) => {
                listeners.push(listener);
                unix = Some(path.display().to_string());
            }
            // This happens on a manual start while the systemd unit, which creates the directory, is stopped.
            Err(BindError::Io { source, .. }) if source.kind() == ErrorKind::NotFound => {
                log::warn!("cannot create Unix socket {}: {source}; using TCP only", path.display());
            }
            Err(error) => return Err(error.into()),
        }
    }
    let admin_port = run.admin.bind(Some(admin::DEFAULT_ADDR))?;
    let process = dfs_admin::this_process()?;
    let admin = admin_port.as_ref().map(|port| AdminPort { address: port.addr(), process });
    let (started, audit_log) = recover(run, (port, beyond_loopback, admin), &startup)?;
    let identity = started.identity;
    let driver = Driver::new(started, (load_log(run)?, audit_log), tokio::runtime::Handle::current());
    driver.follow_credential()?;
    driver.open_tool();
    tokio::spawn(Arc::clone(&driver).maintain_keys(Duration::from_millis(run.renew_after_ms)));
    tokio::spawn(Arc::clone(&driver).maintain_names());
    let sync = driver.start_sync()?;
    driver.input(Input::Tick);
    if let Some(port) = admin_port {
        admin::serve(port, &driver)?;
    }
    drop(startup);

    let addr = listeners[0].local_addr().to_string();
    let mut welcome = Welcome::new("master", identity.cluster, BootId(start::random()?));
    welcome.unix = unix;
    welcome.keyring = driver.keyring().clone();
    for listener in listeners {
        let handler = Arc::new(Service { driver: Arc::clone(&driver) });
        let acceptor = Acceptor { welcome: welcome.clone(), roles: RoleSet::ALL, handler };
        tokio::spawn(listener.serve(acceptor));
    }
    if let Some(file) = &run.port_file {
        replace_file_at(file, addr.as_bytes()).with_context(|| format!("cannot write {}", file.display()))?;
    }
    log::info!("serving cluster {} at {addr}", identity.cluster);
    if beyond_loopback && driver.keyring().trust().mode == Mode::Open {
        log::warn!(
            "this cluster is open: anyone who can reach {addr} has full access; secure it with `dfs secure begin`"
        );
    }
    notify::ready(&format!("serving cluster {} at {addr}", identity.cluster));
    let result = run_until_end(&driver, Meter::new(run.memory_limit)).await;
    shut_down(&driver, sync, result).await
}

/// Stops the master, whose service has ended with `result`, and waits for its log's `sync` thread.
async fn shut_down(
    driver: &Arc<Driver>,
    sync: std::thread::JoinHandle<()>,
    result: anyhow::Result<()>,
) -> anyhow::Result<()> {
    notify::stopping();
    hand_over(driver).await;
    driver.stop();
    let synced = tokio::task::spawn_blocking(move || sync.join()).await?;
    synced.map_err(|_| anyhow!("the sync thread panicked"))?;
    driver.sync_audit_log(None);
    result?;
    match (driver.retirement(), driver.failure()) {
        (Some(retirement), _) => Ok(retirement?),
        (None, Some(why)) => bail!(why),
        (None, None) => Ok(()),
    }
}

/// Lets another master take over, if this one leads a group.
async fn hand_over(driver: &Arc<Driver>) {
    driver.input(Input::Resign);
    let deadline = tokio::time::Instant::now() + HAND_OVER;
    while driver.is_handing_over() && tokio::time::Instant::now() < deadline {
        tokio::time::sleep(HAND_OVER_POLL).await;
        driver.input(Input::Tick);
    }
}

fn is_exposed(listener: &Listener) -> bool {
    matches!(listener.local_addr(), PeerAddr::Tcp(addr) if !addr.ip().to_canonical().is_loopback())
}

/// Recovers the state. The audit log starts first, because it gets the changes that it lacks from the replay.
fn recover(
    run: &Run,
    listening: (u16, bool, Option<AdminPort>),
    startup: &Startup,
) -> anyhow::Result<(start::Started, Option<AuditLog>)> {
    let mut audit_log = None;
    let started = start::recover(run, listening, startup, |identity, log| {
        let Some(dir) = run.audit.dir() else { return Ok(None) };
        let (started, from) = AuditLog::start(&run.data.join(dir), &run.audit, identity.cluster, log)?;
        audit_log = Some(started);
        Ok(Some(from))
    })?;
    Ok((started, audit_log))
}

fn load_log(run: &Run) -> anyhow::Result<Option<LoadLog>> {
    let bytes = run.load_log_bytes;
    let log = (bytes > 0).then(|| LoadLog::start(&run.data.join("load"), bytes));
    log.transpose().context("cannot open the load log (disable it with --load-log-mib 0)")
}

async fn run_until_end(driver: &Arc<Driver>, mut meter: Meter) -> anyhow::Result<()> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut tick = tokio::time::interval(TICK);
    tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut idle = tokio::time::interval(IDLE);
    let mut watchdog = Watchdog::from_env();
    loop {
        tokio::select! {
            biased;
            _ = terminate.recv() => break,
            _ = interrupt.recv() => break,
            _ = idle.tick() => driver.note_idle(),
            _ = tick.tick() => {
                meter.measure().into_iter().for_each(|memory| driver.input(Input::Memory(memory)));
                driver.measure_disk();
                driver.input(Input::Tick);
                if driver.failure().is_some() {
                    break;
                }
                // The core has served all queued requests, and the threads that read the sockets have run the timer.
                watchdog.alive();
            }
        }
    }
    log::info!("stopping");
    Ok(())
}

fn listen(text: &str) -> anyhow::Result<Vec<Listener>> {
    let endpoint = Endpoint::parse(text, port::MASTER).context("--listen")?;
    Listener::bind_all(&endpoint).context("choose another address with --listen")
}

/// Reports malformed addresses without binding them.
fn check_addresses(run: &Run) -> anyhow::Result<()> {
    run.announced(port::MASTER).map_err(|why| anyhow!(why))?;
    Endpoint::parse(&run.listen, port::MASTER).context("--listen")?;
    run.admin.check()?;
    Ok(())
}
