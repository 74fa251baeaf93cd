//! Power cuts while chunks are converted between three replicas and a 2+2 stripe. Rounds alternate the direction.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, ensure};
use serde_json::Value;

use super::USABLE_LIMIT;
use super::rig::{Rig, VERIFIER};
use crate::model::FileNum;
use crate::model::stamp::{SECTOR, Stamp, fill};
use crate::real::clock;
use crate::real::look::with_timeout;
use crate::real::nodes::Who;

const WRITER: Who = Who::Mount(0);
const DIR: &str = "cold";
const FILES: u32 = 8;
/// One sector more than the smallest chunk that is coded, so that its data fragments differ in length.
const SECTORS: u64 = (4 << 20) / SECTOR as u64 + 1;
/// Either direction creates at least three chunk files for each file. A cut follows one of the first so many.
const CUT_WITHIN: u64 = 2 * FILES as u64;
/// Covers an election, a chunk scan and the retry of an interrupted job.
const CONVERSION_LIMIT: Duration = Duration::from_secs(120);

fn path_of(mount: &Path, num: u32) -> PathBuf {
    mount.join(DIR).join(num.to_string())
}

/// Adds the chunk files below `dir`.
fn add_chunk_files(dir: &Path, found: &mut BTreeSet<PathBuf>) -> io::Result<()> {
    for entry in std::fs::read_dir(dir)? {
        let path = entry?.path();
        if path.extension().is_some_and(|extension| extension == "chunk") {
            found.insert(path);
        } else if path.is_dir() {
            add_chunk_files(&path, found)?;
        }
    }
    Ok(())
}

impl Rig {
    /// Starts a conversion and cuts the power during it. The files must stay intact, and the conversion must finish.
    pub(super) fn conversion_round(&mut self) -> anyhow::Result<()> {
        let stamp = self.cold.map_or_else(|| self.write_cold_files(), Ok)?;
        let (encodes, hosts) = (self.report.cuts.is_multiple_of(2), self.choose_hosts()?);
        self.report.of_leader += u64::from(self.takes_the_leader(&hosts)?);
        let (before, wanted) = (self.chunk_files()?, 1 + self.rng.below(CUT_WITHIN));
        let dir = self.nodes.at(WRITER).join(DIR).display().to_string();
        let layout: &[&str] = if encodes { &["2+2", "--cold-after", "0"] } else { &["off"] };
        self.nodes.dfs(WRITER, &[&["goal", "set", &dir, "--recursive", "--cold"], layout].concat())?;
        let begun = clock::poll(CONVERSION_LIMIT, || {
            Ok((self.chunk_files()?.difference(&before).count() as u64 >= wanted).then_some(()))
        })?;
        begun.context("the conversion does not begin")?;
        self.cut(&hosts)?;
        let at_cut = self.chunk_files()?;

        let began = self.start_all()?;
        let usable = self.probe(began)?;
        self.report.usable_max = self.report.usable_max.max(usable);
        self.read_cold_files(stamp).context("after the cut")?;
        self.wait_for_layout(encodes)?;
        self.report.in_conversion += u64::from(!self.chunk_files()?.is_subset(&at_cut));
        self.read_cold_files(stamp).context("after the conversion")?;
        self.nodes.wait_for_masters(VERIFIER)
    }

    fn chunk_files(&self) -> io::Result<BTreeSet<PathBuf>> {
        let mut found = BTreeSet::new();
        for server in 0..self.nodes.shape().servers {
            add_chunk_files(&self.nodes.at(Who::Server(server)).join("disk/chunks"), &mut found)?;
        }
        Ok(found)
    }

    fn write_cold_files(&mut self) -> anyhow::Result<Stamp> {
        let (mount, stamp) = (self.nodes.at(WRITER), self.shared.record().history.stamp());
        with_timeout("the cold files are written", USABLE_LIMIT, move || {
            std::fs::create_dir(mount.join(DIR))?;
            (0..FILES).try_for_each(|num| {
                let mut file = File::create_new(path_of(&mount, num))?;
                file.write_all(&fill(stamp, FileNum(num), 0, SECTORS))?;
                Ok(file.sync_all()?)
            })
        })?;
        self.report.synced += u64::from(FILES);
        self.cold = Some(stamp);
        Ok(stamp)
    }

    /// Reads the files through a new mount, which has nothing cached.
    fn read_cold_files(&mut self, stamp: Stamp) -> anyhow::Result<()> {
        let began = clock::now();
        self.nodes.start(VERIFIER)?;
        let mount = self.nodes.at(VERIFIER);
        with_timeout("the cold files are read", USABLE_LIMIT, move || {
            (0..FILES).try_for_each(|num| {
                let bytes = std::fs::read(path_of(&mount, num)).with_context(|| format!("{DIR}/{num}"))?;
                ensure!(bytes == fill(stamp, FileNum(num), 0, SECTORS), "{DIR}/{num} has changed");
                Ok(())
            })
        })?;
        self.report.readable_max = self.report.readable_max.max(clock::now().saturating_sub(began));
        self.report.judged_bytes += u64::from(FILES) * SECTORS * SECTOR as u64;
        self.nodes.unmount(VERIFIER)
    }

    /// Waits until every chunk has the layout with its full redundancy, and the disks have no other pieces.
    fn wait_for_layout(&self, is_coded: bool) -> anyhow::Result<()> {
        let pieces = if is_coded { 4 } else { 3 };
        let is_converted = |chunk: &Value| match &chunk["stripe"] {
            Value::Null => !is_coded && chunk["members"].as_array().is_some_and(|all| all.len() == pieces),
            stripe => is_coded && stripe["redundancy"] == 2,
        };
        let check = || {
            let files = self.chunk_files()?;
            ensure!(files.len() == pieces * FILES as usize, "the disks have {files:#?}");
            for num in 0..FILES {
                let path = path_of(&self.nodes.at(WRITER), num).display().to_string();
                let shown = self.nodes.tool(WRITER, &["file", "show", &path])?;
                ensure!(is_converted(&shown["chunks"][0]), "{shown}");
            }
            self.nodes.dfs(WRITER, &["fsck"]).map(drop)
        };
        let finished = clock::poll(CONVERSION_LIMIT, || Ok(check().ok()))?;
        finished.map_or_else(check, Ok).context("the conversion does not finish")
    }
}
