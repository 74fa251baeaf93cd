//! The oracles for log mirrors, which compare bytes:
//! - A master serves only bytes that are on its device, and never serves different ones for the same place in a segment.
//! - A mirror contains only bytes that its source has served.
//! - The progress that a mirror reports is recoverable from its device.
//! - A complete mirror is deleted only while the configured number of others exist.
//! - At the end, exactly the chosen servers have a mirror, and each recovers to the master's state.

use std::collections::BTreeMap;
use std::io::IoSlice;
use std::sync::Arc;

use anyhow::{Context, bail, ensure};
use dfs_chunkserver::log_mirror::{files, survey};
use dfs_disk::{Disk, DiskFile, Open, read_file};
use dfs_master::core::offline;
use dfs_master::core::state::State;
use dfs_master::core::state::checkpoint::StateCheckpoint;
use dfs_master::wal::{self, ConfState, Identity, RecordNum};
use dfs_proto::control::{CopyReport, LogFile, MirrorGap, ReadLog};
use dfs_proto::ids::{LogIndex, NodeId, ServerNum};
use dfs_proto::listing::CopyAbout;
use dfs_sim_disk::SimDisk;

use super::master::{checkpoint, read_log};
use super::server::Server;
use super::world::{DISK_BYTES, World};
use super::{Shared, work};

/// The time limit for the mirrors to catch up in a cluster that has converged.
const LIMIT_US: u64 = 100_000_000;
const POLL_US: u64 = 200_000;
/// The unit in which a power cut loses data.
const SECTOR: usize = 512;

/// What the oracles have judged. A test uses it to see that they are not idle.
#[derive(Clone, Copy, Debug, Default, serde::Serialize)]
pub struct Mirroring {
    /// Reports of progress that were checked while the server ran, and after it was killed or lost power.
    pub checked_running: u64,
    pub checked_stopped: u64,
    /// Chosen servers that gave way to others.
    pub replaced: u64,
    pub deleted: u64,
    /// Mirrors that were begun beside one of another member of the group.
    pub changed_sources: u64,
    /// Mirrors whose recovered state was compared with the master's.
    pub recovered: u64,
}

impl std::ops::AddAssign for Mirroring {
    fn add_assign(&mut self, other: Mirroring) {
        self.checked_running += other.checked_running;
        self.checked_stopped += other.checked_stopped;
        self.replaced += other.replaced;
        self.deleted += other.deleted;
        self.changed_sources += other.changed_sources;
        self.recovered += other.recovered;
    }
}

/// The oracles' state.
#[derive(Debug, Default)]
pub struct Mirrors {
    /// The beginning of each master's files, as far as it has served them.
    served: BTreeMap<(NodeId, String), Vec<u8>>,
    chosen: Vec<ServerNum>,
    /// A server has deleted its last complete mirror since the oracles last ran.
    pub(super) was_deleted: bool,
    pub(super) judged: Mirroring,
}

/// One mirror's files, as they are on the device.
struct Copy {
    dir: String,
    about: CopyAbout,
    source: NodeId,
    /// By their paths in a master's directory.
    files: Vec<(String, Vec<u8>)>,
}

impl Mirrors {
    /// Checks and records the bytes with which `master` replies to a read.
    pub(super) fn serve(
        &mut self,
        master: NodeId,
        disk: &SimDisk,
        read: &ReadLog,
        bytes: &[u8],
    ) -> anyhow::Result<()> {
        let path = match read.file {
            LogFile::Segment(first) => wal::segment::path(RecordNum(first)),
            LogFile::Snapshot(index) => wal::checkpoint::path(index),
        };
        let mut synced = disk.read_synced(&path).unwrap_or_default();
        let offset = usize::try_from(read.offset)?;
        synced.truncate(offset + bytes.len());
        ensure!(synced.get(offset..) == Some(bytes), "master {master} serves unsynced bytes for {read:?}");
        let served = self.served.entry((master, path)).or_default();
        let common = served.len().min(synced.len());
        ensure!(
            served[..common] == synced[..common],
            "master {master} has changed bytes that it served: {read:?}"
        );
        served.extend_from_slice(&synced[common..]);
        Ok(())
    }

    /// Checks a server's mirrors against the bytes that were served, and against its report.
    pub(super) fn check(&self, disk: &SimDisk, report: &CopyReport) -> anyhow::Result<()> {
        let copies = copies(disk)?;
        copies.iter().try_for_each(|copy| self.compare(copy, true))?;
        if report.gap == Some(MirrorGap::Files) {
            return Ok(());
        }
        let whole = copies.iter().filter(|copy| copy.about.whole);
        let ends: Vec<_> = whole.map(|copy| copy.recover().map(|log| log.last().entry.index)).collect();
        let is_recoverable = ends.iter().flatten().any(|end| *end >= report.index);
        ensure!(is_recoverable, "its report is {report:?}, but its complete mirrors end at {ends:?}");
        Ok(())
    }

    /// Compares a mirror with its source's files. With `may_be_torn`, sectors may end in zeros instead.
    fn compare(&self, copy: &Copy, may_be_torn: bool) -> anyhow::Result<()> {
        for (path, ours) in &copy.files {
            let served = self.served.get(&(copy.source, path.clone())).map_or(&[][..], Vec::as_slice);
            let Some(theirs) = served.get(..ours.len()) else {
                bail!("{}/{path} is longer than what master {} has served", copy.dir, copy.source);
            };
            let is_torn = |(ours, theirs): (&[u8], &[u8])| {
                ours == theirs
                    || ours.iter().zip(theirs).skip_while(|(a, b)| a == b).all(|(ours, _)| *ours == 0)
            };
            let is_right = ours == theirs
                || (may_be_torn
                    && path.starts_with(wal::DIR)
                    && ours.chunks(SECTOR).zip(theirs.chunks(SECTOR)).all(is_torn));
            ensure!(is_right, "{}/{path} differs from the file of master {}", copy.dir, copy.source);
        }
        Ok(())
    }
}

fn copies(disk: &SimDisk) -> anyhow::Result<Vec<Copy>> {
    let read = |(dir, about): (String, CopyAbout)| {
        let source = match read_file(disk, &format!("{dir}/source.json"), usize::MAX) {
            Ok(text) => {
                serde_json::from_value(serde_json::from_slice::<serde_json::Value>(&text)?["master"].take())?
            }
            Err(_) => NodeId(1),
        };
        let files = files(disk, &dir)?.into_iter().map(|file| {
            let name = file.name.as_str();
            (name[dir.len() + 1..].to_owned(), disk.read_synced(name).unwrap_or_default())
        });
        Ok(Copy { files: files.collect(), dir, about, source })
    };
    survey(disk)?.into_iter().map(read).collect()
}

/// Returns whether a disk has a mirror that has been complete.
pub(super) fn has_complete(disk: &SimDisk) -> bool {
    survey(disk).is_ok_and(|found| found.iter().any(|(_, about)| about.whole))
}

impl Copy {
    /// Puts the files into a new directory and recovers its log, as `dfs recover --from-servers` does.
    fn recover(&self) -> anyhow::Result<wal::Recovered<SimDisk>> {
        let disk = SimDisk::new(0, DISK_BYTES);
        wal::prepare(&disk)?;
        for (path, bytes) in &self.files {
            disk.open(path, Open::New)?.write_at(&[IoSlice::new(bytes)], 0)?;
        }
        let (cluster, facts) = (self.about.cluster, self.about.facts);
        let (generation, chunk_size, goal, created) =
            (facts.made_in, facts.chunk_size, facts.goal, facts.created);
        let identity = Identity { cluster, generation, chunk_size, goal, created };
        Ok(wal::files::recover_mirror(&disk, identity)?)
    }

    /// Returns the state at `index`. A member's log may continue with records that are not committed.
    fn state_at(&self, index: LogIndex) -> anyhow::Result<State> {
        let (_, mut recovered) = read_log(self.recover()?)?;
        recovered.entries.retain(|entry| entry.index <= index);
        Ok(offline::replay(recovered)?)
    }
}

impl World {
    /// Counts the replacements among the chosen servers.
    pub(super) fn track_mirrors(&mut self) {
        let Some(chosen) = self.masters.state().map(|state| state.servers.log_mirrors()) else { return };
        let mirrors = &mut self.fabric.mirrors;
        if mirrors.chosen != chosen {
            mirrors.judged.replaced +=
                mirrors.chosen.iter().filter(|old| !chosen.contains(old)).count() as u64;
            mirrors.chosen = chosen.to_vec();
        }
    }

    /// Checks that enough complete mirrors remain, if a server has just deleted its own.
    pub(super) fn mirror_deleted_early(&mut self) -> Option<(&'static str, String)> {
        if !std::mem::take(&mut self.fabric.mirrors.was_deleted) {
            return None;
        }
        self.fabric.mirrors.judged.deleted += 1;
        let left = self.servers.iter().filter(|server| has_complete(server.disk())).count();
        let wanted = self.master_config.log_mirrors;
        // The master cannot know that a restored disk has lost its mirror.
        (left < wanted && !self.shape.restores)
            .then(|| ("mirror", format!("a complete mirror was deleted, which leaves {left} of {wanted}")))
    }

    /// Returns the mirrors, if the chosen servers have the master's whole log and the others have nothing.
    fn final_copies(&self) -> anyhow::Result<Vec<Copy>> {
        let state = self.masters.state().context("no master has the newest state")?;
        let mut chosen = Vec::new();
        for server in &self.servers {
            let (node, report) = (server.node(), server.mirror_report(&self.fabric));
            if server.server_num().is_some_and(|num| state.servers.is_log_mirror(num)) {
                let is_current =
                    |it: &CopyReport| it.index >= state.applied && it.gap != Some(MirrorGap::Files);
                ensure!(
                    report.as_ref().is_some_and(is_current),
                    "{node:?} reports {report:?} at {}",
                    state.applied
                );
                chosen.push(server);
            } else {
                ensure!(survey(server.disk())?.is_empty(), "{node:?} is not chosen, but keeps its mirror");
            }
        }
        let wanted = self.master_config.log_mirrors.min(self.servers.len());
        ensure!(chosen.len() == wanted, "{} servers are chosen instead of {wanted}", chosen.len());
        let current = |server: &Server| {
            let copy = copies(server.disk())?.into_iter().max_by_key(|copy| copy.about.serial);
            let copy = copy.with_context(|| format!("{:?} has no mirror", server.node()))?;
            self.fabric.mirrors.compare(&copy, false).with_context(|| format!("{:?}", server.node()))?;
            Ok(copy)
        };
        chosen.into_iter().map(current).collect()
    }

    fn compare_states(&mut self, copies: &[Copy]) -> anyhow::Result<()> {
        let state = self.masters.state().context("no master has the newest state")?;
        let blocks = |state: State| checkpoint::blocks(&StateCheckpoint::new(state, ConfState::default()));
        let expected = blocks(state.clone());
        for copy in copies {
            let mut recovered = copy.state_at(state.applied)?;
            ensure!(
                recovered.applied <= state.applied,
                "a mirror has a checkpoint beyond the master's state"
            );
            // Only a running master counts the entries that are not commands.
            recovered.applied = state.applied;
            let found = blocks(recovered);
            let section = found.iter().zip(&expected).find(|(a, b)| a != b).map(|(a, _)| a.0);
            ensure!(found == expected, "a mirror recovers to another state, first in section {section:?}");
            self.fabric.mirrors.judged.recovered += 1;
        }
        Ok(())
    }
}

/// Waits for the mirrors to catch up, and compares the state in each with the master's.
pub(super) async fn verify(shared: &Arc<Shared>) {
    let mut pending = String::new();
    let compared = work::within(shared, LIMIT_US, async {
        loop {
            match shared.act(|world| world.final_copies().map(|copies| world.compare_states(&copies))) {
                Ok(compared) => return compared,
                Err(why) => pending = format!("{why:#}"),
            }
            shared.sleep_us(POLL_US).await;
        }
    });
    let what = match compared.await {
        Ok(Ok(())) => return,
        Ok(Err(why)) => format!("{why:#}"),
        Err(late) => format!("the mirrors are not in order after {late} us: {pending}"),
    };
    shared.act(|world| world.violate("mirror", what));
}
