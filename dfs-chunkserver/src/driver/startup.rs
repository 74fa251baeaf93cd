//! Opens the configured disks, and labels new ones for the master's cluster.
//!
//! Every startup error is one sentence that names the remedy.

mod advertise;
mod credential;
mod disks;
mod mounts;

use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use dfs_daemon::encryption::NotEncrypted;
use dfs_daemon::notify::Startup;
use dfs_disk::real::RealDisk;
use dfs_proto::admin::ClusterStatus;
use dfs_proto::conn::{
    CallError, Conn, ConnError, DialError, Endpoint, Hello, Keyring, LeaderDial, Listener, Masters, PeerAddr,
    Role, port,
};
use dfs_proto::control::{DiskReport, DiskState, Register};
use dfs_proto::ids::{BootId, ClusterId, DiskId, Generation, LogIndex, OsBootId, ServerId, Term};
use dfs_proto::status::Status;

use crate::config::Config;
use crate::core::Core;
use crate::core::io::DiskIx;
use crate::driver::disks::DiskHandle;
use crate::store::{Label, OpenError, Opened, Store, is_resource_exhaustion};

pub(crate) use self::credential::open_keyring;
use self::credential::{denied, is_denial};
pub(crate) use self::disks::open_added;
use self::disks::{DISK_MIN, check_directories};

/// The pause between attempts to reach the master.
const RETRY: Duration = Duration::from_millis(200);
/// The additional pause after a denial, which cost the master a TLS handshake.
const DENIAL_PAUSE: Duration = Duration::from_millis(800);
const CONNECT_LIMIT: Duration = Duration::from_secs(5);
const REGISTER_LIMIT: Duration = Duration::from_secs(10);
const OS_BOOT_FILE: &str = "/proc/sys/kernel/random/boot_id";

/// Why the server does not start.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StartError {
    #[error("disk {0} does not exist: create the directory, or mount the disk there")]
    NoDisk(PathBuf),
    #[error("cannot use disk {path}: {source}; it must be a directory that this user can write to")]
    Unusable { path: PathBuf, source: std::io::Error },
    #[error(
        "disk {path} is not mounted: mount its filesystem at {at}. If none belongs there any more, delete {evidence}"
    )]
    NotMounted { path: PathBuf, at: PathBuf, evidence: String },
    #[error(
        "disk {0} seems not to be mounted: it is an empty directory that this user cannot write to, and no mount point. Mount \
         the disk; change the directory's owner only if it is meant to stay on its parent's filesystem"
    )]
    Bare(PathBuf),
    #[error("{why}")]
    NotEncrypted { why: NotEncrypted, is_new: bool },
    #[error("disk {0} is full: free some space, because the server writes to it at startup")]
    Full(PathBuf),
    #[error("disk {path} is too small: it has {total} bytes, and at least {DISK_MIN} are needed")]
    TooSmall { path: PathBuf, total: u64 },
    #[error("disk {0} is in use by another process: stop that process, or use another --disk")]
    Locked(PathBuf),
    #[error(
        "disk {path} belongs to another cluster ({found}) than the master at {master} ({expected}): check \
         --master and --disk"
    )]
    ForeignCluster { path: PathBuf, master: String, found: ClusterId, expected: ClusterId },
    #[error(
        "disk {path} belongs to another server ({found}) than the first disk ({expected}): start each server with its own disks"
    )]
    ForeignServer { path: PathBuf, found: ServerId, expected: ServerId },
    #[error("disk {path} is not a dfs disk and not empty (it contains {found}): use an empty directory")]
    NotEmpty { path: PathBuf, found: String },
    #[error(
        "disk {path} is inside disk {outer}, which could then not be removed: use a directory outside it"
    )]
    Nested { path: PathBuf, outer: PathBuf },
    #[error(
        "disk {0} has replicas, so it cannot join a running server: restart the server, or use an empty disk"
    )]
    HasReplicas(PathBuf),
    #[error("disk {path}: {source}")]
    Disk { path: PathBuf, source: OpenError },
    #[error("cannot register with the master at {master}: {reason}")]
    Refused { master: String, reason: String },
    #[error("cannot read the credential {0}")]
    BadCredential(std::io::Error),
    #[error("cannot register {credential}: {reason}")]
    Denied { credential: String, reason: String },
    #[error("cannot detect the address to advertise: {0}; set --advertise HOST, and --listen [::] for IPv6")]
    NoAddress(std::io::Error),
    #[error("{0}; choose another address with --listen")]
    Bind(std::io::Error),
    #[error("cannot read {OS_BOOT_FILE}: {0}")]
    OsBoot(std::io::Error),
    #[error("cannot get random numbers: {0}")]
    Random(getrandom::Error),
}

impl StartError {
    /// Returns whether the error is a disk failure, so that the server can start without that disk.
    fn is_disk_fault(&self) -> bool {
        match self {
            StartError::Unusable { source, .. } => {
                source.kind() != std::io::ErrorKind::NotADirectory && !is_resource_exhaustion(source)
            }
            StartError::Disk { source, .. } => source.is_disk_fault(),
            // Leaving out a disk that is in use would turn a change of the configuration into a loss of replicas.
            StartError::NotEncrypted { is_new, .. } => *is_new,
            StartError::Full(_) | StartError::NotMounted { .. } | StartError::Bare(_) => true,
            StartError::NoDisk(_)
            | StartError::TooSmall { .. }
            | StartError::Locked(_)
            | StartError::ForeignCluster { .. }
            | StartError::ForeignServer { .. }
            | StartError::NotEmpty { .. }
            | StartError::Nested { .. }
            | StartError::HasReplicas(_)
            | StartError::Refused { .. }
            | StartError::BadCredential(_)
            | StartError::Denied { .. }
            | StartError::NoAddress(_)
            | StartError::Bind(_)
            | StartError::OsBoot(_)
            | StartError::Random(_) => false,
        }
    }
}

/// The ids of this server, its incarnation and the kernel's boot.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Ids {
    pub(crate) server: ServerId,
    pub(crate) boot: BootId,
    pub(crate) os_boot: OsBootId,
}

/// A store that is ready for use, with its path and the result of its startup scan.
pub(crate) type OpenedStore = (PathBuf, Arc<Store<RealDisk>>, Opened);

/// The opened disks, and the server and cluster that they belong to.
#[derive(Debug)]
pub(crate) struct Ready {
    pub(crate) ids: Ids,
    pub(crate) cluster: ClusterId,
    /// The configured masters, and the members that the leader listed.
    pub(crate) masters: Masters,
    /// The configured or detected address.
    pub(crate) advertise: Endpoint,
    pub(crate) stores: Vec<OpenedStore>,
    /// Failed disks, which the server runs without.
    pub(crate) missing: Vec<DiskReport>,
}

/// Returns 128 random bits.
pub(crate) fn random() -> Result<u128, StartError> {
    let mut bytes = [0; 16];
    getrandom::fill(&mut bytes).map_err(StartError::Random)?;
    Ok(u128::from_le_bytes(bytes))
}

/// Returns the kernel's boot id.
fn os_boot() -> Result<OsBootId, StartError> {
    let text = std::fs::read_to_string(OS_BOOT_FILE).map_err(StartError::OsBoot)?;
    let digits: String = text.chars().filter(char::is_ascii_hexdigit).collect();
    let bits = u128::from_str_radix(&digits, 16);
    bits.map(OsBootId).map_err(|error| StartError::OsBoot(std::io::Error::other(error)))
}

/// Opens all disks. Empty ones join the cluster of the master that `config` names. Waits indefinitely for the master.
/// In an open cluster on loopback, it replaces the default `listeners`, which have accepted nothing yet.
///
/// # Errors
/// Any problem that needs an operator.
pub(crate) async fn open_disks(
    config: &Config,
    keyring: &Keyring,
    listeners: &mut Vec<Listener>,
    startup: &Startup,
) -> Result<Ready, StartError> {
    let mut disks = check_directories(config, startup).await?;
    let masters = Masters::new(config.master.clone());
    let saved = disks.saved_masters();
    if let Some(saved) = &saved {
        masters.learn(&saved.masters);
    }
    let search = Search { config, keyring, masters: &masters, startup, is_member: disks.has_label() };
    let (mut conn, cluster) = search.reach_master(saved.map(|saved| saved.cluster)).await?;
    let mut advertise = config.advertise.clone();
    if config.is_default_listen && keyring.identity().is_none() && search.is_on_loopback(cluster).await {
        let loopback = Endpoint::from(SocketAddr::from((Ipv4Addr::LOCALHOST, port::CHUNK_SERVER)));
        log::info!(
            "listening only at {loopback}, because the cluster is open and on loopback; override with --listen"
        );
        listeners.clear();
        *listeners = Listener::bind_all(&loopback).map_err(StartError::Bind)?;
        advertise = if advertise.is_wildcard() { loopback } else { advertise };
    }
    let addr = listeners[0].local_addr();
    let advertise = advertise::resolve(&advertise, &conn).map_err(StartError::NoAddress)?;
    let config = &Config { advertise: advertise.clone(), ..config.clone() };
    let os_boot = os_boot()?;
    let boot = BootId(u64::try_from(random()? & u128::from(u64::MAX)).unwrap_or(1));
    let fleet = disks.load(cluster, os_boot, startup)?;
    let known = fleet.loaded.first().map(|(_, store, _)| *store.label());
    let server = known.map_or_else(|| random().map(ServerId), |label| Ok(label.server))?;
    let ids = Ids { server, boot, os_boot };
    let generation = match known {
        Some(label) => label.generation,
        None => loop {
            match conn.call(&base_registration(config, ids, addr), REGISTER_LIMIT).await {
                Ok(registered) => break registered.body.generation,
                // The leader changed. The server's id makes the registration safe to repeat.
                Err(CallError::Closed | CallError::Deadline | CallError::Status(Status::NotLeader, _)) => {
                    conn.close();
                    tokio::time::sleep(RETRY).await;
                    conn = search.reach_master(Some(cluster)).await?.0;
                }
                Err(error @ CallError::Status(Status::Access, _)) => {
                    return Err(denied(config, keyring, &error));
                }
                Err(error) => return Err(refused(config, &error)),
            }
        },
    };
    conn.close();
    let label = Label { cluster, generation, disk: DiskId(0), server };
    let (stores, missing) = disks.take(fleet, label, os_boot)?;
    if known.is_none() {
        log::info!("joined cluster {cluster} as server {server}");
    }
    let missing = missing.iter().map(|(path, why)| missing_report(path, why)).collect();
    Ok(Ready { ids, cluster, masters, advertise, stores, missing })
}

fn refused(config: &Config, error: &dyn std::error::Error) -> StartError {
    StartError::Refused { master: config.master.to_string(), reason: error.to_string() }
}

/// The search for the leader at startup.
struct Search<'a> {
    config: &'a Config,
    keyring: &'a Keyring,
    masters: &'a Masters,
    startup: &'a Startup,
    /// A disk has a label, so the server holds data. It waits for `dfs join` instead of exiting.
    is_member: bool,
}

impl Search<'_> {
    /// Returns whether the leader and all known chunk servers listen only on loopback. Waits indefinitely for the reply.
    async fn is_on_loopback(&self, cluster: ClusterId) -> bool {
        let hello = Hello::new(Role::Tool, self.config.name.clone(), Some(cluster));
        let dial = LeaderDial::calls_only(hello.with_keyring(self.keyring), CONNECT_LIMIT);
        loop {
            if let Ok((conn, _)) = self.masters.connect(&dial).await {
                let status = conn.call(&ClusterStatus {}, REGISTER_LIMIT).await;
                conn.close();
                match status {
                    Ok(status) => return !status.body.security.beyond_loopback,
                    Err(error) => log::warn!("cannot learn where the cluster listens: {error}; retrying"),
                }
            }
            self.startup.step();
            tokio::time::sleep(RETRY).await;
        }
    }

    /// Connects to the leader, and returns its cluster.
    ///
    /// If the cluster is `known`, addresses have been learned from it. One of them may belong to another cluster or program
    /// by now, so a rejection is not final.
    async fn reach_master(&self, known: Option<ClusterId>) -> Result<(Conn, ClusterId), StartError> {
        let Search { config, keyring, startup, .. } = *self;
        let hello = Hello::new(Role::ChunkServer, config.name.clone(), known).with_keyring(keyring);
        let dial = LeaderDial::calls_only(hello, CONNECT_LIMIT);
        let (mut logged, mut logged_denial) = (false, String::new());
        startup.stage(&format!("waiting for the master at {}", config.master));
        loop {
            match self.masters.connect(&dial).await {
                Ok((conn, welcome)) => return Ok((conn, welcome.cluster)),
                Err(error) if is_denial(&error) => {
                    let denial = denied(config, keyring, &error);
                    if !self.is_member {
                        return Err(denial);
                    }
                    if logged_denial != denial.to_string() {
                        logged_denial = denial.to_string();
                        log::error!("{denial}; retrying");
                        startup.stage(&logged_denial);
                    }
                    tokio::time::sleep(DENIAL_PAUSE).await;
                }
                // An upgrade has reached only one of the two.
                Err(DialError::Connect(
                    error @ ConnError::Handshake { status: Status::WrongVersion, .. },
                )) if !logged => {
                    log::warn!("{error}; waiting until the master and this server run compatible versions");
                    let master = &config.master;
                    startup.stage(&format!("the master at {master} runs an incompatible version: {error}"));
                    logged = true;
                }
                Err(DialError::Connect(ConnError::Handshake { status: Status::WrongVersion, .. })) => {}
                Err(error @ DialError::Connect(ConnError::Handshake { .. } | ConnError::Frame { .. }))
                    if known.is_none() =>
                {
                    return Err(refused(config, &error));
                }
                Err(error) if logged => log::debug!("{error}"),
                Err(error) => {
                    log::warn!("cannot reach the master: {error}; retrying");
                    startup.stage(&format!("waiting for the master at {}: {error}", config.master));
                    logged = true;
                }
            }
            startup.step();
            tokio::time::sleep(RETRY).await;
        }
    }
}

/// Returns a registration without stored state, from which a new server learns its cluster and generation.
pub(crate) fn base_registration(config: &Config, ids: Ids, addr: &PeerAddr) -> Register {
    Register {
        cluster: None,
        generation: Generation(0),
        server: ids.server,
        boot: ids.boot,
        os_boot: ids.os_boot,
        hb_ctr: 0,
        stopped_cleanly: false,
        revocations: Default::default(),
        name: config.name.clone(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        tcp: public_addr(config, addr),
        unix: config.unix.as_ref().map(|path| path.display().to_string()),
        labels: config.labels.clone(),
        disks: Vec::new(),
        max_term: Term(0),
        max_meta_index: LogIndex(0),
        max_chunk: None,
        previous: Default::default(),
    }
}

/// Returns the address that clients and peers dial.
pub(crate) fn public_addr(config: &Config, bound: &PeerAddr) -> String {
    let port = Endpoint::Literal(bound.clone()).port().unwrap_or_default();
    config.advertise.clone().or_port(port).to_string()
}

/// Builds a disk's report from its last measurement, so that a hung disk cannot delay heartbeats.
pub(crate) fn disk_report(disk: &DiskHandle, core: &Core) -> DiskReport {
    let space = disk.last_space();
    let failed = match &space {
        Err(error) => Some(error.clone()),
        Ok(_) if disk.store.suspect() => Some("writes or syncs failed".to_owned()),
        Ok(_) => disk.hangs_s().map(|seconds| format!("unresponsive for {seconds} s")),
    };
    let space = space.unwrap_or_default();
    DiskReport {
        disk: disk.store.label().disk,
        path: disk.path.display().to_string(),
        total_bytes: space.total,
        free_bytes: (space.free + space.trash).saturating_sub(space.reserve),
        replicas: core.replicas_on(disk.ix) as u64,
        failed,
        errors: disk.times.errors.get(),
        stalled: disk.overdue_s(crate::clock::now()).is_some(),
        device: disk.device,
        // It counts as drained once its files are closed.
        state: Some(match core.disk_state(disk.ix) {
            DiskState::InService => DiskState::InService,
            DiskState::Draining | DiskState::Drained => DiskState::Draining,
        }),
        rotating: disk.is_rotating,
        latency_us: disk.latency_us(),
        slow: false,
        garbage_bytes: space.garbage,
        wants_budget: core.wants_budget(disk.ix),
        reflinks: Some(disk.store.traits().reflinks),
        compresses: disk.store.traits().compresses,
        encrypted: *disk.encrypted.lock(),
    }
}

/// Builds the report of a disk that was excluded at startup, which shows as failed.
fn missing_report(path: &Path, why: &StartError) -> DiskReport {
    DiskReport { path: path.display().to_string(), failed: Some(why.to_string()), ..DiskReport::default() }
}

/// Converts a position in the disk list to the core's index.
pub(crate) fn disk_ix(at: usize) -> DiskIx {
    DiskIx(u16::try_from(at).unwrap_or(u16::MAX))
}
