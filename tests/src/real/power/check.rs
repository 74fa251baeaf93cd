//! The checks after a power cut: the cluster is usable and has all synced data. They also set up the next round.

use std::fs::File;
use std::io::{Read, Write};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, ensure};

use super::USABLE_LIMIT;
use super::rig::{Rig, VERIFIER};
use crate::model::FileNum;
use crate::model::stamp::{SECTOR, Stamp, fill};
use crate::real::clock;
use crate::real::look::{VerifyOptions, verify, with_timeout};
use crate::real::nodes::Who;
use crate::real::work::path_of;

/// The sectors of an archive file, which is written once. That is twice the limit of a pack.
const ARCHIVED: u64 = 256;
/// The number of archive files that are read after each cut. All are read after the last one.
const SAMPLE: u64 = 12;
/// The directory of files written once.
const ARCHIVE: &str = "archive";

/// A client reports a loss only once, so a retry succeeds.
const ATTEMPTS: u32 = 3;

fn write_and_read(path: &Path) -> anyhow::Result<()> {
    let mut file = File::options().read(true).write(true).create_new(true).open(path)?;
    file.write_all(&[7; 4096])?;
    file.sync_all()?;
    drop(file);
    let mut back = Vec::new();
    File::open(path)?.read_to_end(&mut back)?;
    ensure!(back == [7; 4096], "it reads back as something else");
    Ok(std::fs::remove_file(path)?)
}

impl Rig {
    /// Returns the time from `began` until a write, an fsync and a read of a new file succeed. An attempt that starts
    /// before the client learns of a loss may fail with that loss.
    pub(super) fn probe(&mut self, began: Duration) -> anyhow::Result<Duration> {
        let (mount, cut) = (self.nodes.at(Who::Mount(0)), self.report.cuts);
        with_timeout("a new file is written, synced and read", USABLE_LIMIT, move || {
            for attempt in 1.. {
                match write_and_read(&mount.join(format!("probe-{cut}-{attempt}"))) {
                    Err(error) if attempt >= ATTEMPTS => return Err(error),
                    Err(_) => {}
                    Ok(()) => break,
                }
            }
            Ok(())
        })?;
        Ok(clock::now().saturating_sub(began))
    }

    /// Syncs every file through `mount`. A mount reports lost writes at the file's next fsync, which could otherwise fall
    /// into a later round in which no call may fail.
    pub(super) fn collect_loss_reports(&self, mount: Who) -> anyhow::Result<()> {
        let mount = self.nodes.at(mount);
        let paths: Vec<_> = self.all_files().iter().map(|file| path_of(&mount, file.num)).collect();
        with_timeout("every file is synced", USABLE_LIMIT, move || {
            for path in paths {
                let file = File::options().write(true).open(&path)?;
                let synced = file.sync_all().or_else(|_| file.sync_all());
                synced.with_context(|| format!("{}: a second fsync fails too", path.display()))?;
            }
            Ok(())
        })
    }

    /// Reads everything through a new mount and checks the round. Returns how long the reading took.
    pub(super) fn verify(&mut self) -> anyhow::Result<Duration> {
        let began = clock::now();
        self.nodes.start(VERIFIER)?;
        let mount = self.nodes.at(VERIFIER);
        let files = self.all_files().iter().map(|file| file.num).collect();
        let min_write = if self.nodes.shape().replicas >= 3 { 2 } else { 1 };
        let disks =
            (0..self.nodes.shape().servers).map(|num| self.nodes.at(Who::Server(num)).join("disk")).collect();
        let options = VerifyOptions { verifier: VERIFIER, files, disks, min_write, limit: USABLE_LIMIT };
        let verified = verify(&self.shared, &self.nodes, &options)?;
        let took = clock::now().saturating_sub(began);
        verified.save_timeline(&self.dir())?;
        self.report.violations.extend(verified.violations);
        self.report.operations += verified.operations;
        self.report.synced += verified.synced;
        self.report.judged_bytes += verified.bytes;
        let last = self.report.cuts >= self.options.cuts;
        self.read_archive(&mount, last)?;
        if !last {
            self.write_archive(&mount)?;
        }
        self.nodes.unmount(VERIFIER)?;
        Ok(took)
    }

    fn write_archive(&mut self, mount: &Path) -> anyhow::Result<()> {
        let num = FileNum(1_000_000 + u32::try_from(self.archive.len())?);
        let stamp = self.shared.record().history.stamp();
        let dir = mount.join(ARCHIVE);
        with_timeout("a file is written and synced", USABLE_LIMIT, move || {
            std::fs::create_dir_all(&dir)?;
            let mut file = File::create_new(dir.join(num.0.to_string()))?;
            file.write_all(&fill(stamp, num, 0, ARCHIVED))?;
            file.sync_all()?;
            Ok(File::open(&dir)?.sync_all()?)
        })?;
        self.archive.push((num, stamp));
        Ok(())
    }

    fn read_archive(&mut self, mount: &Path, all: bool) -> anyhow::Result<()> {
        let mut these: Vec<(FileNum, Stamp)> = self.archive.clone();
        if !all {
            let count = these.len() as u64;
            let picks: Vec<u64> = (0..SAMPLE.min(count)).map(|_| self.rng.below(count)).collect();
            these = picks.iter().filter_map(|at| these.get(usize::try_from(*at).ok()?).copied()).collect();
        }
        self.report.judged_bytes += these.len() as u64 * ARCHIVED * SECTOR as u64;
        let dir = mount.join(ARCHIVE);
        with_timeout("files written once are read", USABLE_LIMIT, move || {
            for (num, stamp) in these {
                let path = dir.join(num.0.to_string());
                let mut bytes = Vec::new();
                let read = File::open(&path).and_then(|mut file| file.read_to_end(&mut bytes));
                read.with_context(|| path.display().to_string())?;
                ensure!(
                    bytes == fill(stamp, num, 0, ARCHIVED),
                    "{}: other bytes than were synced",
                    path.display()
                );
            }
            Ok(())
        })
    }
}
