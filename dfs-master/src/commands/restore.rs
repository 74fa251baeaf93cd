//! `dfs-master restore`: creates a new master directory from the best log mirror on the chunk servers' disks. Reads the
//! output of `dfs-chunkserver headers --copies` from standard input. With `--backup`, the source is a backup made by
//! `dfs-master backup`.
//!
//! The source is read as at startup and is never modified. `cluster.json` is written only once the new directory is
//! complete and verified. A copy of a group's log becomes a single master's, as with `force-new-cluster`.
//!
//! The backup of a secure cluster includes its CA, which is installed too. Log mirrors contain no secrets, and need
//! `--ca`.

mod show;
mod target;

use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use dfs_auth::{Authority, MasterFiles};
use dfs_daemon::notify::Startup;
use dfs_disk::Disk as _;
use dfs_disk::read_only::ReadOnly;
use dfs_disk::real::RealDisk;
use dfs_master::core::offline;
use dfs_master::wal::{self, EntryId, Identity, Options};
use dfs_proto::ids::{ClusterId, Generation, LogIndex, ServerId};
use dfs_proto::listing::{Line, ListedCopy, ListedDisk};
use dfs_proto::words::{in_words, shell_word};
use serde::Serialize;

use super::fsck::{check_state, defects};
use super::header_dump::{self, DiskListing};
use super::output::print_escaped;
use super::secure::Logged;
use super::{backup, force_new, owner};
use crate::config::Restore;
use crate::driver::start::{self, read_from};

/// A disk and the log mirrors on it.
pub(crate) type DiskMirrors = (ListedDisk, Vec<ListedCopy>);

/// The copies that were found, and the selected one.
#[derive(Debug, Serialize)]
struct Report {
    cluster: ClusterId,
    copies: Vec<Found>,
    /// The path of the selected copy.
    best: Option<String>,
    /// The newest log position that any server has seen from a master. `None` if no disk was examined.
    remembered: Option<Remembered>,
    /// The number of records that a server has seen and the selected copy lacks. `None` if that copy is of an older
    /// generation, or if no disk was examined.
    missing: Option<u64>,
    /// `None` without a usable copy.
    ca: Option<CaState>,
}

/// Whether the restored master has the CA that it needs.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
enum CaState {
    /// The cluster is open.
    Unneeded,
    Included,
    Missing,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize)]
struct Remembered {
    generation: Generation,
    index: LogIndex,
}

#[derive(Debug, Serialize)]
struct Found {
    #[serde(flatten)]
    copy: ListedCopy,
    /// The exact path: `copy.path` is lossy if the name is not UTF-8.
    #[serde(skip)]
    dir: PathBuf,
    /// The server whose disk holds the copy. `None` for a backup.
    server: Option<ServerId>,
    #[serde(flatten)]
    state: State,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "snake_case")]
enum State {
    Usable {
        index: LogIndex,
        term: dfs_proto::ids::Term,
        #[serde(rename = "snapshot")]
        checkpoint: LogIndex,
        /// Whether the log is that of a group of masters.
        group: bool,
    },
    Unusable {
        why: String,
    },
}

impl Found {
    /// Returns the last entry, or `None` if the copy is unusable.
    fn last(&self) -> Option<EntryId> {
        match self.state {
            State::Usable { index, term, .. } => Some(EntryId { index, term }),
            State::Unusable { .. } => None,
        }
    }

    fn is_of_group(&self) -> bool {
        matches!(self.state, State::Usable { group: true, .. })
    }

    /// Returns a key that is highest for the newest history among `all`, or `None` if the copy is unusable.
    ///
    /// In a group the term decides, since a deposed leader's log can be longer and still lack committed records. For a single
    /// master the index decides, since it also takes a higher term when it is started from an outdated directory.
    fn rank(&self, all: &[Found]) -> Option<(Generation, u64, u64)> {
        let (generation, EntryId { index, term }) = (self.copy.about.generation, self.last()?);
        let by_term =
            all.iter().any(|found| found.is_of_group() && found.copy.about.generation == generation);
        Some(if by_term { (generation, term.0, index.0) } else { (generation, index.0, term.0) })
    }

    fn identity(&self) -> Identity {
        start::identity(self.copy.about.cluster, self.copy.about.facts)
    }
}

impl DiskListing for DiskMirrors {
    fn begin(disk: ListedDisk) -> DiskMirrors {
        (disk, Vec::new())
    }

    fn take(&mut self, line: Line) -> bool {
        match line {
            Line::Copy(copy) => self.1.push(copy),
            Line::End { .. } => {}
            Line::Disk(_) | Line::Replica(_) | Line::Unfit(_) | Line::Done { .. } => return false,
        }
        true
    }
}

pub(crate) fn run(args: &Restore) -> anyhow::Result<()> {
    if let Some(dir) = &args.data {
        target::check(dir)?;
    }
    let Some(dir) = &args.backup else { return restore_from_disks(args) };
    let copy = backup::read(dir)?;
    restore(args, copy.about.cluster, vec![examine(None, dir.clone(), copy)], None)
}

fn restore_from_disks(args: &Restore) -> anyhow::Result<()> {
    let listed: Vec<DiskMirrors> = header_dump::read(std::io::stdin().lock())?;
    let cluster = one_cluster(&listed)?;
    // Hold the locks until the end: a server that started now would resume writing to its mirror.
    let _locked = listed.iter().map(|(disk, _)| lock(disk)).collect::<anyhow::Result<Vec<_>>>()?;
    let remembered =
        listed.iter().map(|(disk, _)| Remembered { generation: disk.generation, index: disk.max_index });
    let remembered = remembered.max().unwrap_or_default();
    let wanted =
        |copy: &ListedCopy| args.generation.is_none_or(|only| copy.about.generation == Generation(only));
    let copies: Vec<Found> = listed
        .into_iter()
        .flat_map(|(disk, copies)| copies.into_iter().map(move |copy| (disk.server, copy)))
        .filter(|(_, copy)| wanted(copy))
        .map(|(server, copy)| examine(Some(server), PathBuf::from(&copy.path), copy))
        .collect();
    restore(args, cluster, copies, Some(remembered))
}

fn restore(
    args: &Restore,
    cluster: ClusterId,
    mut copies: Vec<Found>,
    remembered: Option<Remembered>,
) -> anyhow::Result<()> {
    let (best, logged) = best(&mut copies).unzip();
    let authority = saved_authority(args, logged)?;
    let ca = logged.map(|logged| match (&authority, logged.authority) {
        (Some(_), _) => CaState::Included,
        (None, Some(_)) => CaState::Missing,
        (None, None) => CaState::Unneeded,
    });
    let missing = best.and_then(|at| missing(&copies[at], remembered?));
    let path = best.map(|at| copies[at].copy.path.clone());
    let report = Report { cluster, copies, best: path, remembered, missing, ca };
    show::show(args, &report)?;
    let Some(best) = best.map(|at| &report.copies[at]) else {
        if args.backup.is_some() {
            bail!("the backup is unusable; restore another one, or use `dfs recover --from-servers`");
        }
        bail!(
            "these disks have no usable log mirror; try the servers in their log-mirrors.txt. If no server has one, \
             restore a backup, or recover files from chunk \
             headers with `dfs rebuild-namespace`"
        );
    };
    let Some(dir) = &args.data else { return Ok(()) };
    let written = owner::preserve(dir, || target::write(dir, best, authority.as_ref()));
    let is_detached = written.with_context(|| format!("{}", dir.display()))?;
    if args.json {
        return Ok(());
    }
    let at = shell_word(dir);
    if ca == Some(CaState::Missing) {
        print_escaped!("metadata restored to {at}; before you start the master, give it a CA:");
        print_escaped!("- with the saved key: `dfs secure restore --data {at} --ca FILE`");
        print_escaped!("- otherwise: `dfs secure reset --data {at} --yes`, and join all machines again");
    } else {
        print_escaped!("metadata restored to {at}; start the master with `dfs-master run --data {at}`");
    }
    if is_detached {
        force_new::show_next_steps();
    }
    Ok(())
}

/// Returns the verified CA from `--ca` or the backup, if there is one.
fn saved_authority(args: &Restore, logged: Option<Logged>) -> anyhow::Result<Option<Authority>> {
    let Some(logged) = logged else { return Ok(None) };
    let Some(backup) = &args.backup else {
        return args.ca.as_ref().map(|file| logged.require_authority(file)).transpose();
    };
    logged.load_authority(&MasterFiles::new(backup).authority()).context(
        "the backup's CA is unusable (replace the file, or move it away to restore only the metadata)",
    )
}

fn one_cluster(listed: &[DiskMirrors]) -> anyhow::Result<ClusterId> {
    let (first, _) = listed.first().context("no disk was given")?;
    for (disk, copies) in listed {
        let others = copies.iter().map(|copy| (&copy.path, copy.about.cluster));
        for (path, cluster) in others.chain([(&disk.path, disk.cluster)]) {
            if cluster != first.cluster {
                bail!(
                    "{path} belongs to cluster {cluster}, but {} to cluster {}; use disks of one cluster",
                    first.path,
                    first.cluster
                );
            }
        }
    }
    Ok(first.cluster)
}

fn lock(disk: &ListedDisk) -> anyhow::Result<RealDisk> {
    let root = RealDisk::new(Path::new(&disk.path)).with_context(|| format!("disk {}", disk.path))?;
    match root.lock() {
        Ok(()) => Ok(root),
        Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => {
            bail!("disk {}: another process uses this disk; stop its chunk server", disk.path)
        }
        Err(error) => Err(error).with_context(|| format!("disk {}", disk.path)),
    }
}

/// Determines where a copy's log ends. Verifies the checksum of every record, and ignores a torn tail.
fn examine(server: Option<ServerId>, dir: PathBuf, copy: ListedCopy) -> Found {
    let found = Found { copy, dir, server, state: State::Unusable { why: String::new() } };
    let state = match recovered(&found) {
        Ok(log) => {
            let EntryId { index, term } = log.last().entry;
            State::Usable { index, term, checkpoint: log.base().index, group: is_of_group(&log) }
        }
        Err(error) => State::Unusable { why: in_words(error.as_ref()) },
    };
    Found { state, ..found }
}

fn is_of_group<D: dfs_disk::Disk>(log: &wal::Recovered<D>) -> bool {
    let later = log.replay(log.base().index).map_while(Result::ok).map(|entry| entry.kind);
    start::is_group_log(log.checkpoint().map(|meta| &meta.conf), later)
}

fn recovered(found: &Found) -> anyhow::Result<wal::Recovered<ReadOnly<RealDisk>>> {
    let disk = ReadOnly(RealDisk::new(&found.dir)?);
    Ok(match found.server {
        Some(_) => wal::files::recover_mirror(&disk, found.identity())?,
        None => wal::recover_as(&disk, found.identity(), Options::default())?,
    })
}

/// Verifies a copy, and returns its last record and security state.
pub(super) fn checked(dir: &Path, copy: ListedCopy) -> anyhow::Result<(LogIndex, Logged)> {
    let found =
        Found { copy, dir: dir.to_owned(), server: None, state: State::Unusable { why: String::new() } };
    let log = recovered(&found)?;
    let index = log.last().entry.index;
    Ok((index, verify(log, index)?.0))
}

/// Selects the newest copy whose state is consistent. Newer ones are marked as unusable.
fn best(copies: &mut [Found]) -> Option<(usize, Logged)> {
    loop {
        let ranked = copies.iter().enumerate().filter_map(|(at, found)| Some((found.rank(copies)?, at)));
        let (_, at) = ranked.max()?;
        let index = copies[at].last()?.index;
        match recovered(&copies[at]).and_then(|log| verify(log, index)) {
            Ok((logged, loaded)) => {
                if let State::Usable { checkpoint, .. } = &mut copies[at].state {
                    *checkpoint = loaded;
                }
                return Some((at, logged));
            }
            Err(error) => copies[at].state = State::Unusable { why: in_words(error.as_ref()) },
        }
    }
}

/// Replays a log that must end at `index`, and checks its state as `dfs fsck --master-dir` does. Also returns the
/// checkpoint that it loaded, which is an older one if the newest has a corrupt block.
fn verify<D: dfs_disk::Disk>(log: wal::Recovered<D>, index: LogIndex) -> anyhow::Result<(Logged, LogIndex)> {
    let read = read_from(log, &Startup::silent())?;
    let last = read.log.last().entry.index;
    let state = offline::replay(read.state)?;
    let logged = Logged::of(read.log.identity().cluster, &state);
    match defects(&mut check_state(state)) {
        0 if last == index => Ok((logged, read.log.base().index)),
        0 => bail!("the log ends at record {last}, expected {index}"),
        count => bail!("the metadata has {count} inconsistencies"),
    }
}

fn missing(best: &Found, remembered: Remembered) -> Option<u64> {
    let (generation, index) = (best.copy.about.generation, best.last()?.index);
    match generation.cmp(&remembered.generation) {
        std::cmp::Ordering::Less => None,
        std::cmp::Ordering::Equal => Some(remembered.index.0.saturating_sub(index.0)),
        std::cmp::Ordering::Greater => Some(0),
    }
}

#[cfg(test)]
mod tests {
    use dfs_proto::control::ClusterFacts;
    use dfs_proto::ids::Term;
    use dfs_proto::listing::CopyAbout;
    use dfs_proto::units::ChunkSize;

    use super::*;

    fn found(generation: u16, term: u64, index: u64, group: bool) -> Found {
        let facts =
            ClusterFacts { made_in: Generation(1), chunk_size: ChunkSize::DEFAULT, goal: 2, created: 0 };
        let about = CopyAbout {
            cluster: ClusterId(1),
            generation: Generation(generation),
            facts,
            serial: 1,
            began: LogIndex(0),
            whole: true,
        };
        Found {
            copy: ListedCopy { path: String::new(), about, written: 0 },
            dir: PathBuf::new(),
            server: None,
            state: State::Usable { index: LogIndex(index), term: Term(term), checkpoint: LogIndex(0), group },
        }
    }

    fn newest(all: &[Found]) -> Option<usize> {
        (0..all.len()).max_by_key(|at| all[*at].rank(all))
    }

    #[test]
    fn newest_history_of_a_group_has_the_highest_term_then_index() {
        assert_eq!(newest(&[found(1, 4, 900, true), found(1, 5, 81, true), found(1, 5, 80, true)]), Some(1));
        assert_eq!(newest(&[found(2, 3, 70, false), found(1, 5, 81, true)]), Some(0));
    }

    #[test]
    fn single_master_started_from_an_outdated_directory_does_not_win() {
        assert_eq!(
            newest(&[found(2, 4, 900, false), found(2, 700, 81, false), found(1, 2, 9, true)]),
            Some(0)
        );
    }
}
