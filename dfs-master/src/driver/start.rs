//! Prepares a master's directory, and recovers a core from it.

use std::path::Path;

use anyhow::{Context, anyhow, bail};
use dfs_auth::MasterFiles;
use dfs_daemon::encryption;
use dfs_daemon::notify::Startup;
use dfs_disk::Disk;
use dfs_disk::real::RealDisk;
use dfs_master::core::state::checkpoint::{ReadError, StateCheckpoint};
use dfs_master::core::{Core, CoreConfig, MetadataSync, Recovered, RecoveredCheckpoint};
use dfs_master::wal::member::{self, Member};
use dfs_master::wal::{self, ConfState, EntryKind, Identity, IdentityError, LogWriter, NodeId, Options};
use dfs_proto::conn::{Keyring, host_name};
use dfs_proto::control::ClusterFacts;
use dfs_proto::group::AdminPort;
use dfs_proto::ids::{ClusterId, LogIndex};
use dfs_proto::security::Mode;
use dfs_proto::words::{printable, shell_word};

use super::clock;
use crate::config::{Run, Sync};

/// A start skips fewer terms than this. The range is large enough that two starts from copies of one directory rarely
/// choose the same term. It is no larger because grant IDs contain 24 bits of the term, which must last for tens of
/// thousands of starts.
const TERM_SKIP: u64 = 1024;

/// The file that replaces the default of `--listen`. It keeps a new open cluster on loopback. The open clusters of earlier
/// releases lack it, and so stay reachable.
pub(crate) const LISTEN_FILE: &str = "listen";
pub(crate) const LOOPBACK: &str = "127.0.0.1:9400";

/// Makes the master of a new directory listen at `address` by default. This must precede `cluster.json`.
pub(crate) fn confine(disk: &RealDisk, address: &str) -> std::io::Result<()> {
    dfs_disk::replace_file(disk, LISTEN_FILE, format!("{address}\n").as_bytes())
}

/// Replaces the default of `--listen` with the directory's own, if it has one.
pub(crate) fn apply_default_listen(run: &mut Run) -> anyhow::Result<()> {
    let path = run.data.join(LISTEN_FILE);
    if path.exists() {
        std::fs::read_to_string(&path).with_context(|| shell_word(&path))?.trim().clone_into(&mut run.listen);
    }
    Ok(())
}

/// Returns the identity of a cluster that another master has described.
pub(crate) fn identity(cluster: ClusterId, facts: ClusterFacts) -> Identity {
    let ClusterFacts { made_in, chunk_size, goal, created } = facts;
    Identity { cluster, generation: made_in, chunk_size, goal, created }
}

/// The recovered components of a master.
pub(crate) struct Started {
    pub(crate) core: Core,
    pub(crate) log: LogWriter<RealDisk>,
    pub(crate) disk: RealDisk,
    pub(crate) identity: Identity,
    pub(crate) keys: Keys,
}

/// The `security` folder, and the credential in it.
#[derive(Debug)]
pub(crate) struct Keys {
    pub(crate) files: MasterFiles,
    pub(crate) keyring: Keyring,
}

/// A directory that can never start as it is. The exit code tells systemd not to retry.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct Unusable(String);

impl Unusable {
    pub(crate) fn retired(why: &str) -> Unusable {
        Unusable(format!(
            "this master cannot run, because {why}; to use it again, remove it with `dfs master remove` if it is still \
             listed, empty its data directory, and run `dfs-master join`"
        ))
    }
}

/// Locks an empty directory for a new master, and creates it if necessary.
pub(crate) fn prepare(data: &Path) -> anyhow::Result<RealDisk> {
    let at = printable(&data.to_string_lossy()).into_owned();
    std::fs::create_dir_all(data).with_context(|| at.clone())?;
    if let Some(name) = foreign_entry(data).with_context(|| at.clone())? {
        bail!("{at} is not empty (it contains {name}); choose an empty directory");
    }
    let disk = RealDisk::new(data).with_context(|| at.clone())?;
    match wal::prepare(&disk) {
        Ok(()) => {}
        Err(IdentityError::Exists) => bail!("{at} is already initialised; choose an empty directory"),
        Err(error) => return Err(error).context(at),
    }
    // An interrupted command leaves these files.
    for name in [member::PATH, LISTEN_FILE] {
        if disk.exists(name).with_context(|| at.clone())? {
            disk.remove(name).with_context(|| at.clone())?;
        }
    }
    Ok(disk)
}

/// Returns an entry of the directory that no `init`, even an interrupted one, would have left there.
fn foreign_entry(dir: &std::path::Path) -> std::io::Result<Option<String>> {
    let folders = [MasterFiles::DIR, wal::DIR, wal::checkpoint::DIR, "lost+found"];
    let files = [dfs_disk::LOCK_FILE, wal::IDENTITY, member::PATH, LISTEN_FILE];
    for entry in std::fs::read_dir(dir)? {
        let name = entry?.file_name().to_string_lossy().into_owned();
        if !folders.iter().chain(&files).any(|ours| name == *ours) && !name.ends_with(".tmp") {
            return Ok(Some(name));
        }
    }
    Ok(None)
}

/// A recovered log, and the checkpoint and entries read from it.
pub(crate) struct Read<D: Disk> {
    pub(crate) log: wal::Recovered<D>,
    pub(crate) state: Recovered,
}

/// Recovers and reads the log on `disk`, whose path is `at`. Reports progress to `startup`.
pub(crate) fn read<D: Disk>(at: &Path, disk: &D, startup: &Startup) -> anyhow::Result<Read<D>> {
    read_with(at, disk, Options::default(), startup)
}

fn read_with<D: Disk>(at: &Path, disk: &D, options: Options, startup: &Startup) -> anyhow::Result<Read<D>> {
    let log = wal::recover(disk, options).with_context(|| format!("{}", at.display()))?;
    read_from(log, startup)
}

/// Reads the checkpoint and the entries of a recovered log.
pub(crate) fn read_from<D: Disk>(mut log: wal::Recovered<D>, startup: &Startup) -> anyhow::Result<Read<D>> {
    let checkpoint = loop {
        match load(&log, startup) {
            Ok(checkpoint) => break checkpoint,
            Err(ReadError::File(error)) => {
                log::error!("{error}; falling back to the previous checkpoint");
                log = log.fall_back(error)?;
            }
            Err(ReadError::Decode(error)) => return Err(error.into()),
        }
    };
    if let Some(torn) = log.torn() {
        log::warn!("discarded an incomplete write at the end of the metadata log: {torn:?}");
    }
    startup.stage("reading the log");
    let entries = log.replay(log.base().index).inspect(|_| startup.step()).collect::<Result<Vec<_>, _>>()?;
    let hard_state = log.hard_state();
    Ok(Read { log, state: Recovered { checkpoint, entries, hard_state } })
}

/// Recovers the log and builds the core from it. `port` is the listening port, and `audit_from` gives [`CoreConfig::audit_from`].
pub(crate) fn recover(
    run: &Run,
    (port, beyond_loopback, admin): (u16, bool, Option<AdminPort>),
    startup: &Startup,
    audit_from: impl FnOnce(&Identity, &Recovered) -> anyhow::Result<Option<LogIndex>>,
) -> anyhow::Result<Started> {
    let at = run.data.display();
    if !run.data.is_dir() {
        bail!(
            "{at} is not a directory; create a cluster with `dfs cluster create --data {at}`, \
            or add a master to one with `dfs-master join`"
        );
    }
    let disk = RealDisk::new(&run.data).with_context(|| format!("{at}"))?;
    let member = Member::load(&disk).with_context(|| format!("{at}"))?;
    if let Some(why) = member.as_ref().and_then(|member| member.retired.as_ref()) {
        return Err(Unusable::retired(why).into());
    }
    if member.is_some() && run.accept_metadata_loss.is_some() {
        bail!(Unusable(format!(
            "a member of a group must not discard records; remove this master and join it again. If no other master \
             is left, delete {at}/{} and see `dfs-master force-new-cluster`",
            member::PATH
        )));
    }
    let options = Options { accept_loss: run.accept_metadata_loss.map(LogIndex) };
    let Read { log, state } = read_with(&run.data, &disk, options, startup)?;
    if run.accept_metadata_loss.is_some() {
        log::warn!("started with --accept-metadata-loss; remove the option before the next start");
    }
    let conf = state.checkpoint.as_ref().map(|checkpoint| &checkpoint.conf);
    let is_grouped = is_group_log(conf, state.entries.iter().map(|entry| entry.kind));
    if is_grouped && member.is_none() {
        bail!(Unusable(format!(
            "{at} contains a group's log but no {}, so it is a copy; add a master with `dfs-master join`, or make the \
             copy a single master with `dfs-master force-new-cluster`",
            member::PATH
        )));
    }
    if is_grouped && run.metadata_sync == Sync::Interval {
        log::warn!("--metadata-sync interval has no effect: a group of masters always syncs its log");
    }
    let identity = *log.identity();
    let log = log.into_writer(crate::config::log_config())?;
    startup.stage(&format!("replaying {} log records", state.entries.len()));
    let config = config(run, &identity, member.unwrap_or_else(Member::first), port)?;
    let config = CoreConfig { beyond_loopback, admin, audit_from: audit_from(&identity, &state)?, ..config };
    let core = Core::new(config, state, clock::now())?;
    let keys = open_keys(&run.data, &core)?;
    Ok(Started { core, log, disk, identity, keys })
}

fn open_keys(data: &Path, core: &Core) -> Result<Keys, Unusable> {
    let (files, at) = (MasterFiles::new(data), shell_word(data));
    let advice = format!(
        "restore it with `dfs secure restore --data {at} --ca FILE` and the ca.key of a backup, join a running group with \
         `dfs join --force --data {at}`, or create a new CA with `dfs secure reset --data {at} --yes`"
    );
    let keyring = files.keyring().map_err(|error| Unusable(format!("{error}; {advice}")))?;
    if keyring.identity().is_none() && core.state().security.settings.mode == Mode::Secure {
        return Err(Unusable(format!(
            "the cluster is secure, but {} is missing; {advice}",
            files.credential().display()
        )));
    }
    Ok(Keys { files, keyring })
}

fn load<D: Disk>(
    log: &wal::Recovered<D>,
    startup: &Startup,
) -> Result<Option<RecoveredCheckpoint>, ReadError> {
    let Some(file) = log.open_checkpoint()? else { return Ok(None) };
    let meta = file.meta().clone();
    let image = StateCheckpoint::read(file, || startup.stage("reading the checkpoint"))?;
    Ok(Some(RecoveredCheckpoint { index: meta.id.index, term: meta.id.term, conf: meta.conf, image }))
}

/// Returns whether a log's checkpoint or one of its later entries names a second master.
pub(crate) fn is_group_log(
    checkpoint: Option<&ConfState>,
    mut later: impl Iterator<Item = EntryKind>,
) -> bool {
    checkpoint.is_some_and(|conf| *conf != ConfState::of(&[NodeId(1)]))
        || later.any(|kind| kind == EntryKind::ConfChange)
}

fn config(run: &Run, identity: &Identity, member: Member, port: u16) -> anyhow::Result<CoreConfig> {
    let address = run.announced(port).map_err(|why| anyhow!(why))?.map(|endpoint| endpoint.to_string());
    Ok(CoreConfig {
        node: member.id,
        group: member.group,
        peers: member.peers,
        name: run.name.clone().or(member.name).unwrap_or_else(host_name),
        port: address.is_none().then_some(port),
        address,
        created: identity.created,
        generation: identity.generation,
        chunk_size: identity.chunk_size,
        goal: identity.goal,
        server_lease_ms: run.lease_ms,
        // Six heartbeats per lease, so five may be lost.
        heartbeat_ms: run.lease_ms / 6,
        election_timeout_ms: run.election_timeout_ms,
        session_lease_ms: run.session_lease_ms,
        directory_grants: run.directory_grants == crate::config::Switch::On,
        repair_delay_ms: run.repair_delay_ms,
        log_mirrors: run.log_mirrors,
        close_after_ms: run.close_after_ms,
        gc_delay_ms: run.gc_delay_ms,
        metadata_sync: match run.metadata_sync {
            Sync::Auto | Sync::Always => MetadataSync::Always,
            Sync::Interval => MetadataSync::Interval,
        },
        checkpoint_bytes: run.snapshot_bytes,
        checkpoint_records: run.snapshot_records,
        renew_after_ms: run.renew_after_ms,
        encrypted: encryption::all(run.directories().map(|dir| encryption::is_encrypted(&dir))),
        load_log: run.load_log_bytes > 0,
        seed: random()?,
        term_skip: term_skip()?,
        secret: secret()?,
        ..CoreConfig::new(identity.cluster)
    })
}

/// Draws the number of terms to skip, so that masters started or detached from copies of one log use different terms.
pub(crate) fn term_skip() -> anyhow::Result<u64> {
    Ok(random()? % TERM_SKIP)
}

fn secret() -> anyhow::Result<[u8; 16]> {
    let mut secret = [0; 16];
    getrandom::fill(&mut secret).map_err(|error| anyhow!("cannot get random bytes: {error}"))?;
    Ok(secret)
}

/// Returns 64 random bits.
pub(crate) fn random() -> anyhow::Result<u64> {
    getrandom::u64().map_err(|error| anyhow!("cannot get random bytes: {error}"))
}
