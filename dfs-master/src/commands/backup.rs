//! `dfs-master backup`: copies a running master's checkpoints and log into a directory, as a log mirror does. The copy
//! counts as a backup only after it has been read back as at startup. It contains only data that is durable on the
//! master.
//!
//! In a group, the source is the leader. The members' files differ, so a failover restarts the copy.
//!
//! The log contains no secrets, so the CA of a secure cluster is requested separately, and stored as `security/ca.key`.

use std::io::IoSlice;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use dfs_auth::paths::default_credential;
use dfs_auth::{Authority, MasterFiles};
use dfs_disk::real::RealDisk;
use dfs_disk::{Disk, DiskFile, Open, replace_file};
use dfs_master::wal::{self, RecordNum, checkpoint, segment};
use dfs_proto::conn::{CallError, Conn, Hello, LeaderDial, Masters, PeerAddr, Role, Welcome};
use dfs_proto::control::{LOG_READ_MAX, ListLog, LogFile, LogListing, ReadLog};
use dfs_proto::ids::LogIndex;
use dfs_proto::listing::{BACKUP, Backup, CopyAbout, ListedCopy};
use dfs_proto::security::{Authn, ExportAuthority, PrincipalRole};
use dfs_proto::status::Status;
use serde::Serialize;

use super::output::{print_escaped, print_json};
use super::rebuild::check_empty;
use super::restore::checked;
use crate::config::Backup as Args;
use crate::driver::{clock, log_reader};

const FORMAT: u32 = 1;
const UNVERIFIED: &str = "the backup failed verification";
/// Generous, because the master reads its disk alongside other work.
const TIMEOUT: Duration = Duration::from_secs(15);
/// Attempts at a copy that is interrupted by pruning or a failover. Either is rare, so this many indicate another fault.
const ATTEMPTS: usize = 5;

/// Why one attempt failed.
#[derive(Debug)]
enum Failed {
    /// Another attempt may succeed.
    Interrupted(String),
    Fatal(anyhow::Error),
}

impl From<anyhow::Error> for Failed {
    fn from(error: anyhow::Error) -> Failed {
        Failed::Fatal(error)
    }
}

impl From<CallError> for Failed {
    fn from(error: CallError) -> Failed {
        match error {
            CallError::Status(Status::NotFound, _) => Failed::Interrupted(
                "the master deleted a log or checkpoint file before it was copied".to_owned(),
            ),
            CallError::Closed | CallError::Deadline | CallError::Status(Status::NotLeader, _) => {
                Failed::Interrupted(format!("the master stopped serving: {error}"))
            }
            error => Failed::Fatal(error.into()),
        }
    }
}

/// The result of one successful attempt.
struct Copied {
    about: Backup,
    bytes: u64,
    authority: Option<Authority>,
}

/// The report of a finished backup.
#[derive(Debug, Serialize)]
struct Report {
    path: String,
    /// The last record in the backup.
    index: LogIndex,
    bytes: u64,
    /// Whether it contains the CA's private key.
    ca: bool,
}

pub(crate) fn run(args: &Args) -> anyhow::Result<()> {
    check_empty(&args.to)?;
    std::fs::create_dir_all(&args.to).with_context(|| args.to.display().to_string())?;
    let disk = RealDisk::new(&args.to)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let Copied { about, bytes, authority } = runtime
        .block_on(copy(args, &disk))
        .with_context(|| format!("backup failed (remove the incomplete directory {})", args.to.display()))?;
    let files = MasterFiles::new(&args.to);
    if let Some(authority) = &authority {
        files.save_authority(authority).context("cannot store the CA")?;
    }
    let (index, logged) = checked(&args.to, listed(&args.to, &about)).context(UNVERIFIED)?;
    let ca = logged.load_authority(&files.authority()).context(UNVERIFIED)?.is_some();
    if index < about.index {
        bail!("{UNVERIFIED}: it ends at record {index}, expected {}", about.index);
    }
    let mut text = serde_json::to_vec_pretty(&about)?;
    text.push(b'\n');
    replace_file(&disk, BACKUP, &text)?;
    let report = Report { path: args.to.display().to_string(), index, bytes, ca };
    if args.json {
        print_json(&report)?;
    } else {
        print_escaped!("{}: backup verified, {bytes} bytes, up to log record {index}", args.to.display());
        if ca {
            print_escaped!(
                "keep this backup secret: {} is the key to the whole cluster",
                files.authority().display()
            );
        }
    }
    if !ca && logged.authority.is_some() {
        eprintln!(
            "dfs-master: warning: this backup lacks the cluster's CA; use an admin credential, and check that \
             security/ca.key is in the master's data directory"
        );
    }
    Ok(())
}

/// Reads the description of the backup in `dir`.
pub(crate) fn read(dir: &Path) -> anyhow::Result<ListedCopy> {
    let path = dir.join(BACKUP);
    let text = match std::fs::read(&path) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            bail!("{} is not a complete backup: {BACKUP} is missing", dir.display())
        }
        read => read.with_context(|| path.display().to_string())?,
    };
    let about: Backup = serde_json::from_slice(&text).with_context(|| path.display().to_string())?;
    if about.format != FORMAT {
        bail!(
            "{} has unsupported format {}; this version reads format {FORMAT}",
            path.display(),
            about.format
        );
    }
    Ok(listed(dir, &about))
}

fn listed(dir: &Path, backup: &Backup) -> ListedCopy {
    ListedCopy { path: dir.display().to_string(), about: backup.copy, written: backup.made }
}

async fn copy(args: &Args, disk: &RealDisk) -> anyhow::Result<Copied> {
    let keyring = dfs_auth::keyring(args.credential.as_deref(), &default_credential(PrincipalRole::Admin))?;
    let hello = Hello::new(Role::Tool, "dfs-master backup", None).with_keyring(&keyring);
    let mut dial = LeaderDial { follow: true, ..LeaderDial::calls_only(hello, TIMEOUT) };
    let masters = Masters::new(args.from.clone());
    let mut last = String::new();
    for _ in 0..ATTEMPTS {
        let dialled = masters.connect(&dial).await;
        let (conn, welcome) = dialled.map_err(|error| anyhow!("cannot reach the master: {error}"))?;
        dial.hello.cluster = Some(welcome.cluster);
        wal::prepare(disk)?;
        let copied = copy_once(&conn, &welcome, disk).await;
        conn.close();
        match copied {
            Ok(copied) => return Ok(copied),
            Err(Failed::Interrupted(why)) => last = why,
            Err(Failed::Fatal(error)) => return Err(error),
        }
        clear(disk)?;
    }
    bail!("all {ATTEMPTS} attempts were interrupted; in the last one, {last}")
}

async fn copy_once(conn: &Conn, welcome: &Welcome, disk: &RealDisk) -> Result<Copied, Failed> {
    let listing = log_reader::call(conn, &ListLog {}, TIMEOUT).await?.body;
    let bytes = fetch_all(conn, disk, &listing).await?;
    let copy = CopyAbout {
        cluster: welcome.cluster,
        generation: listing.generation,
        facts: listing.about,
        serial: 0,
        began: listing.durable,
        whole: true,
    };
    let about = Backup { format: FORMAT, index: listing.durable, made: clock::now().wall.sec, copy };
    Ok(Copied { about, bytes, authority: fetch_authority(conn).await? })
}

/// Returns the CA, or `None` if the cluster has none, the caller is not an admin, or the master has lost the key. The
/// metadata is worth a backup in each case.
async fn fetch_authority(conn: &Conn) -> Result<Option<Authority>, CallError> {
    // In plaintext, only a local process can be an admin.
    let is_local = matches!(conn.peer().addr, PeerAddr::Unix(_));
    if conn.peer().authn == Authn::Plaintext && !is_local {
        return Ok(None);
    }
    match log_reader::call(conn, &ExportAuthority {}, TIMEOUT).await {
        Err(CallError::Status(Status::Access | Status::Io, _)) => Ok(None),
        reply => Ok(reply?.body.map(Authority)),
    }
}

/// Copies the listed files, and returns their total size.
async fn fetch_all(conn: &Conn, disk: &RealDisk, listing: &LogListing) -> Result<u64, Failed> {
    let checkpoint = |index, len| (LogFile::Snapshot(index), checkpoint::path(index), len);
    let segment = |first, len| (LogFile::Segment(first), segment::path(RecordNum(first)), len);
    let checkpoints = listing.snapshots.iter().map(|one| checkpoint(one.index, one.len));
    let segments = listing.segments.iter().map(|one| segment(one.first, one.len));
    let mut written = 0;
    for (file, path, len) in checkpoints.chain(segments) {
        let out = disk.open(&path, Open::New).with_context(|| path.clone())?;
        let mut offset = 0;
        while offset < len {
            let most = u32::try_from(len - offset).unwrap_or(u32::MAX).min(LOG_READ_MAX);
            let read = ReadLog { generation: listing.generation, file, offset, len: most, before: None };
            let reply = log_reader::read_part(conn, &read, TIMEOUT).await?;
            let reply = reply.with_context(|| format!("{path}: checksum mismatch in transfer"))?;
            let bytes = &reply.payload;
            if !reply.body.same || bytes.is_empty() {
                return Err(anyhow!("{path} was truncated during the backup").into());
            }
            out.write_at(&[IoSlice::new(bytes)], offset).with_context(|| path.clone())?;
            offset += bytes.len() as u64;
        }
        out.sync_data().with_context(|| path.clone())?;
        written += len;
    }
    for dir in [wal::DIR, checkpoint::DIR] {
        disk.sync_dir(dir).context(dir)?;
    }
    Ok(written)
}

/// Removes all segments and checkpoints.
pub(super) fn clear(disk: &RealDisk) -> anyhow::Result<()> {
    for dir in [wal::DIR, checkpoint::DIR] {
        for entry in disk.list(dir)? {
            disk.remove(&format!("{dir}/{}", entry.name))?;
        }
    }
    Ok(())
}
