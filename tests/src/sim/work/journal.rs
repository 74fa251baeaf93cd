//! A program that writes numbered records to the files of its own directory, for the oracle in [`crate::model::cut`].
//!
//! It works in rounds: open the files, take some steps, fsync. It also holds other programs' files open, which makes their
//! writers write through. After a failure it starts over in a new directory.

use std::collections::BTreeMap;

use dfs_client::{Error, FileHandle, Result, SetAttrs};
use dfs_proto::ids::Ino;
use dfs_proto::meta::RenameMode;

use super::{BOTH, Program, READ, ROOT};
use crate::model::cut::{Contents, Files};
use crate::model::stamp::{SECTOR, fill};
use crate::sim::protection::{JOURNAL_FILE, Journal, Quotas};

const SECTOR_U64: u64 = SECTOR as u64;
/// Slots below this are names in the program's directory. This one is a name in the root, outside the journals.
const OUTSIDE: u64 = 3;
/// Files cross a chunk boundary only if chunks have at most this many sectors. Longer files are slow to read.
const REACH_SECTORS: u64 = 512;

#[derive(Debug)]
struct File {
    ino: Ino,
    contents: Contents,
    /// An index into [`Writer::handles`].
    handle: Option<usize>,
}

#[derive(Debug)]
struct Writer {
    program: Program,
    name: String,
    dir: Ino,
    files: BTreeMap<u64, File>,
    /// All files that this round has opened, including those that it removed since.
    handles: Vec<FileHandle>,
}

pub(super) async fn run(mut program: Program) {
    let mut number = 0;
    while !program.is_quiet() {
        number += 1;
        let name = format!("{}-{}-{number}", program.actor.client, program.actor.stream);
        if let Some(dir) = make_directory(&program, &name).await {
            let mut writer = Writer { program, name, dir, files: BTreeMap::new(), handles: Vec::new() };
            while !writer.program.is_quiet() && writer.round().await {}
            writer.abandon().await;
            program = writer.program;
        }
        program.shared.clone().sleep_us(program.below(200_000)).await;
    }
}

async fn make_directory(program: &Program, name: &str) -> Option<Ino> {
    let (parent, tails_lost) = program.shared.act(|world| (world.protection.journals_dir, world.tails_lost));
    let dir = program.client.mkdir(parent?, name.as_bytes(), 0o755, ROOT).await.ok()?.ino;
    program.client.fsyncdir(&program.client.opendir(dir)).await.ok()?;
    program.shared.act(|world| {
        let journal = Journal::new(program.actor.client, dir);
        (world.tails_lost == tails_lost).then(|| world.protection.journals.insert(name.to_owned(), journal))
    })?;
    Some(dir)
}

impl Writer {
    fn journal<R>(&self, act: impl FnOnce(&mut Journal) -> R) -> Option<R> {
        self.program.shared.act(|world| world.protection.journals.get_mut(&self.name).map(act))
    }

    fn entry(&self, slot: u64) -> (Ino, String) {
        match slot {
            OUTSIDE => (Ino::ROOT, format!("outside-{}", self.name)),
            _ => (self.dir, format!("f{slot}")),
        }
    }

    /// Returns whether the round is confirmed.
    async fn round(&mut self) -> bool {
        let began = self.program.shared.act(|world| world.history.tick());
        let session = self.program.client.session();
        let losses = self.program.client.lost_queues();
        let foreign = self.open_foreign().await;
        let done = self.steps().await;
        for handle in self.handles.drain(..).chain(foreign) {
            self.program.release(handle);
        }
        self.files.values_mut().for_each(|file| file.handle = None);
        let (quotas, may_have_lost) = self.program.shared.act(|world| {
            world.note([100, self.dir.0, 0], || format!("journal {} ends a round: {done:?}", self.name));
            (world.shape.protection.quotas, world.history.may_have_lost_since(began, world.min_write()))
        });
        // The master may have lost a step with its log's tail.
        let is_undone = may_have_lost && matches!(done, Err(Error::Exists));
        if !is_undone && (done != Err(Error::Quota) || quotas != Quotas::Tight) {
            self.program.judge("journal step", &done, Some(session));
        }
        let is_confirmed = done.is_ok() && !may_have_lost && self.program.client.lost_queues() == losses;
        if is_confirmed {
            self.journal(|journal| journal.track.confirm());
        }
        is_confirmed
    }

    async fn open_foreign(&mut self) -> Option<FileHandle> {
        let (which, access) = (self.program.rng.bits(), if self.program.rng.coin() { READ } else { BOTH });
        let ino = self.program.shared.act(|world| {
            let journals = world.protection.journals.values();
            let others = journals.filter(|journal| journal.client != self.program.actor.client);
            let files: Vec<Ino> = others.filter_map(|journal| journal.last_written).collect();
            files.get(usize::try_from(which % (files.len() as u64 + 1)).ok()?).copied()
        })?;
        self.program.client.open(ino, access, false, ROOT).await.ok()
    }

    async fn steps(&mut self) -> Result<()> {
        for _ in 0..=self.program.below(16) {
            if self.program.is_quiet() {
                break;
            }
            self.step().await?;
            self.program.pause().await;
        }
        for handle in &self.handles {
            self.program.client.fsync(handle, false).await?;
        }
        self.program.client.fsyncdir(&self.program.client.opendir(self.dir)).await
    }

    async fn step(&mut self) -> Result<()> {
        let slot = self.program.below(OUTSIDE + 1);
        match self.program.below(16) {
            _ if !self.files.contains_key(&slot) => self.create(slot).await?,
            0 => self.unlink(slot).await?,
            1 | 2 => self.rename(slot).await?,
            3 | 4 => self.truncate(slot).await?,
            _ => self.write(slot).await?,
        }
        self.program.shared.act(|world| {
            world.operations += 1;
            let now = world.history.tick();
            world.note([102, self.dir.0, now.0], || format!("journal {} returns at {}", self.name, now.0));
            world.protection.journals.get_mut(&self.name).map(|journal| journal.track.returned(now))
        });
        Ok(())
    }

    /// Records that a step begins, which `self.files` already reflects.
    fn begin(&self, what: std::fmt::Arguments<'_>) {
        let inside = self.files.range(..OUTSIDE);
        let after: Files = inside.map(|(slot, file)| (self.entry(*slot).1, file.contents.clone())).collect();
        self.program.shared.act(|world| {
            let now = world.history.tick();
            world.note([101, self.dir.0, now.0], || format!("journal {} at {}: {what}", self.name, now.0));
            world.protection.journals.get_mut(&self.name).map(|journal| journal.track.begin(now, after))
        });
    }

    fn file(&mut self, slot: u64) -> Result<&mut File> {
        self.files.get_mut(&slot).ok_or(Error::BadHandle)
    }

    /// Opens the file unless this round has, and returns its index in `self.handles`.
    async fn open(&mut self, slot: u64) -> Result<usize> {
        let File { ino, handle, .. } = *self.file(slot)?;
        if let Some(index) = handle {
            return Ok(index);
        }
        self.handles.push(self.program.client.open(ino, BOTH, false, ROOT).await?);
        let index = self.handles.len() - 1;
        Ok(*self.file(slot)?.handle.insert(index))
    }

    async fn create(&mut self, slot: u64) -> Result<()> {
        let (dir, name) = self.entry(slot);
        let handle = Some(self.handles.len());
        self.files.insert(slot, File { ino: Ino(0), contents: Contents::default(), handle });
        self.begin(format_args!("create {name}"));
        let created = self.program.client.create(dir, name.as_bytes(), 0o644, BOTH, true, false, ROOT);
        let (attr, handle) = created.await?;
        self.handles.push(handle);
        self.file(slot)?.ino = attr.ino;
        Ok(())
    }

    /// Removes a file from the model, and records the contents that the trash may now hold.
    fn discard(&mut self, slot: u64) {
        if let Some(File { ino, contents, .. }) = self.files.remove(&slot) {
            self.journal(|journal| journal.removed.insert(ino, contents));
        }
    }

    async fn unlink(&mut self, slot: u64) -> Result<()> {
        let (dir, name) = self.entry(slot);
        self.discard(slot);
        self.begin(format_args!("unlink {name}"));
        self.program.client.unlink(dir, name.as_bytes(), ROOT).await.map(drop)
    }

    async fn rename(&mut self, slot: u64) -> Result<()> {
        let target = (slot + 1 + self.program.below(OUTSIDE)) % (OUTSIDE + 1);
        let (from, to) = (self.entry(slot), self.entry(target));
        self.discard(target);
        let file = self.files.remove(&slot).ok_or(Error::BadHandle)?;
        self.files.insert(target, file);
        self.begin(format_args!("rename {} to {}", from.1, to.1));
        let (from, to) = ((from.0, from.1.as_bytes()), (to.0, to.1.as_bytes()));
        self.program.client.rename(from, to, RenameMode::Replace, ROOT).await.map(drop)
    }

    async fn truncate(&mut self, slot: u64) -> Result<()> {
        let index = self.open(slot).await?;
        let File { ino, contents: old, .. } = self.file(slot)?;
        let (ino, old) = (*ino, old.clone());
        let chunk = self.program.geometry.chunk_sectors();
        let sectors = match self.program.below(4) {
            0 => 0,
            1 if chunk <= REACH_SECTORS => chunk - self.program.below(3),
            _ => old.sectors.saturating_sub(self.program.below(3)),
        };
        if sectors == 0 {
            // The version in the trash has only the flushed data.
            if self.program.actor.stream.is_multiple_of(2) {
                self.program.client.flush(&self.handles[index]).await?;
                self.journal(|journal| journal.truncated.push(old));
            } else {
                self.journal(|journal| journal.truncates_unflushed = true);
            }
        }
        let contents = &mut self.file(slot)?.contents;
        contents.sectors = sectors;
        contents.records.split_off(&sectors);
        self.begin(format_args!("truncate {ino} to {sectors}"));
        let set = SetAttrs { size: Some(sectors * SECTOR_U64), ..SetAttrs::default() };
        self.program.client.setattr(ino, Some(&self.handles[index]), set, ROOT).await.map(drop)
    }

    async fn write(&mut self, slot: u64) -> Result<()> {
        let index = self.open(slot).await?;
        let (ino, end) = (self.handles[index].ino(), self.file(slot)?.contents.sectors);
        let (sector, append) = match self.program.below(4) {
            0 => (end, true),
            1 => (0, false),
            _ => (end.saturating_sub(self.program.below(4)), false),
        };
        let stamp = self.program.shared.act(|world| world.history.stamp());
        let contents = &mut self.file(slot)?.contents;
        contents.sectors = end.max(sector + 1);
        contents.records.insert(sector, stamp);
        self.journal(|journal| journal.last_written = Some(ino));
        self.begin(format_args!("write {stamp:?} to {ino} at {sector}, append {append}"));
        let record = fill(stamp, JOURNAL_FILE, sector, 1).into();
        self.program.client.write(&self.handles[index], sector * SECTOR_U64, record, append).await.map(drop)
    }

    /// Removes the files after a failure, so that a quota does not stay full. The steps are never confirmed.
    async fn abandon(&mut self) {
        self.journal(|journal| journal.last_written = None);
        for slot in 0..=OUTSIDE {
            if self.program.is_quiet() || self.unlink(slot).await.is_err_and(|error| error != Error::NotFound)
            {
                break;
            }
        }
    }
}
