//! `dfs-chunkserver headers`: lists the replica headers or log mirrors on a stopped server's disks, as one JSON object
//! per line. It changes nothing, and stops at the first unreadable disk.

use std::io::{BufWriter, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use clap::Parser;
use dfs_disk::real::RealDisk;
use dfs_proto::listing::{Line, ListedCopy, ListedDisk, ListedReplica, ListedUnfit};
use dfs_proto::units::Timespec;

use crate::log_mirror;
use crate::store::{DiskIdentity, Header, OpenError, Survey, chunk_file, survey, survey_label};

/// Print the replica headers on a stopped server's disks, as one JSON object per line
#[derive(Parser, Clone, Debug)]
#[command(name = "dfs-chunkserver headers", version)]
pub struct HeadersArgs {
    /// Storage directory. Repeat for each disk
    #[arg(long = "disk", value_name = "DIR", required = true)]
    pub disks: Vec<PathBuf>,
    /// List the metadata log mirrors instead of the replicas
    #[arg(long)]
    pub copies: bool,
}

/// Why a listing failed.
#[derive(Debug, thiserror::Error)]
pub enum HeadersError {
    #[error("disk {path}: {source}")]
    Disk { path: PathBuf, source: OpenError },
    #[error("disk {path}: {source}")]
    Directory { path: PathBuf, source: std::io::Error },
    #[error("cannot write the listing: {0}")]
    Output(#[from] std::io::Error),
}

/// Prints the listing.
///
/// # Errors
/// See [`HeadersError`].
pub fn run(args: &HeadersArgs) -> Result<(), HeadersError> {
    let mut out = BufWriter::new(std::io::stdout().lock());
    for path in &args.disks {
        let disk =
            RealDisk::new(path).map_err(|source| HeadersError::Directory { path: path.clone(), source })?;
        let of_disk = |source| HeadersError::Disk { path: path.clone(), source };
        if args.copies {
            let label = survey_label(&disk).map_err(of_disk)?;
            print_copies(&mut out, path, &disk, &label)?;
        } else {
            print(&mut out, path, survey(disk).map_err(of_disk)?)?;
        }
    }
    put(&mut out, &Line::Done { disks: args.disks.len() as u64 })?;
    out.flush()?;
    Ok(())
}

fn put(out: &mut impl Write, line: &Line) -> std::io::Result<()> {
    serde_json::to_writer(&mut *out, line)?;
    out.write_all(b"\n")
}

fn print(out: &mut impl Write, path: &Path, found: Survey) -> Result<(), HeadersError> {
    let Survey { identity, replicas, unfit, damaged_slots } = found;
    let mut put = |line: &Line| put(out, line);
    put(&Line::Disk(listed_disk(path, &identity)))?;
    let count = replicas.len() as u64;
    for header in replicas {
        put(&Line::Replica(listed(path, header)))?;
    }
    for (file, why) in unfit {
        put(&Line::Unfit(ListedUnfit { file, why: why.to_string() }))?;
    }
    put(&Line::End { replicas: count, damaged_slots })?;
    Ok(())
}

fn print_copies(
    out: &mut impl Write,
    path: &Path,
    disk: &RealDisk,
    identity: &DiskIdentity,
) -> Result<(), HeadersError> {
    put(out, &Line::Disk(listed_disk(path, identity)))?;
    let unreadable = |source| HeadersError::Directory { path: path.to_owned(), source };
    for (dir, about) in log_mirror::survey(disk).map_err(unreadable)? {
        let path = path.join(dir);
        let written = last_written(&path);
        put(out, &Line::Copy(ListedCopy { path: path.display().to_string(), about, written }))?;
    }
    put(out, &Line::End { replicas: 0, damaged_slots: 0 })?;
    Ok(())
}

/// Returns the latest modification time of a log mirror's files, or 0 if it is unknown.
pub(crate) fn last_written(copy: &Path) -> i64 {
    let files = ["log", "snapshot"].map(|sub| std::fs::read_dir(copy.join(sub)));
    let times = files.into_iter().flatten().flatten().flatten().filter_map(|file| file.metadata().ok());
    times.map(|file| file.mtime()).max().unwrap_or(0)
}

pub(crate) fn listed_disk(path: &Path, identity: &DiskIdentity) -> ListedDisk {
    let DiskIdentity { label, mhwm, starts } = identity;
    ListedDisk {
        path: path.display().to_string(),
        cluster: label.cluster,
        server: label.server,
        disk: label.disk,
        generation: mhwm.generation,
        max_term: mhwm.max_term,
        max_index: mhwm.max_meta_index,
        starts: *starts,
    }
}

pub(crate) fn listed(disk: &Path, header: Header) -> ListedReplica {
    let file = std::fs::metadata(disk.join(chunk_file(header.chunk)));
    // A packed replica has no file, and keeps the time in its header.
    let modified = file.map_or_else(
        |_| Timespec { sec: header.written_s.into(), nsec: 0 },
        |file| Timespec { sec: file.mtime(), nsec: u32::try_from(file.mtime_nsec()).unwrap_or(0) },
    );
    ListedReplica {
        chunk: header.chunk,
        version: header.version,
        config: header.config,
        open_num: header.open_num,
        size_epoch: header.size_epoch,
        seq_synced: header.seq_synced,
        ino: header.ino,
        index: header.index,
        extent: header.extent,
        members: header.members,
        learner: header.learner,
        failed: header.failed,
        digest: (!header.open).then_some(header.digest),
        modified,
        file: header.note.map(Into::into),
    }
}
