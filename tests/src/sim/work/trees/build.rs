//! A program that builds and removes trees in bursts, as `tar` and `rm` do.

use bytes::Bytes;
use dfs_client::{Error, FileHandle, Queueing, Result, SetAttrs};
use dfs_proto::ids::Ino;
use dfs_proto::meta::{FileKind, RenameMode, SetTime};
use dfs_proto::units::Timespec;

use super::{SET_NSEC, Site, TOP, mishap, visit};
use crate::model::FileNum;
use crate::model::stamp::{SECTOR, fill};
use crate::model::tree::{Barrier, Change, Key, Node, Observer, Tree};
use crate::sim::protection::operator::snapshot_root;
use crate::sim::work::{BOTH, Program, ROOT};

const TREE_FILE: FileNum = FileNum(2_000);
/// The file names in each directory. Few make renames replace files.
const NAMES: u64 = 6;
/// Files cross a chunk boundary only if chunks have at most this size. Longer files are slow to read.
const REACH_BYTES: u64 = 256 << 10;
/// Longer than a visitor keeps renewing unused directory leases, and the last renewal lasts.
const LONG_REST_US: u64 = 4_800_000;

/// A mode bit that makes a chmod synchronous.
const STICKY: u16 = 0o1000;

struct Builder<'a> {
    program: &'a mut Program,
    site: usize,
    top: Ino,
    tails_lost: u64,
    /// A fault is due at the next write.
    awaits_write: bool,
}

pub(in crate::sim::work) async fn run(mut program: Program) {
    let has_snapshots = program.shared.act(|world| world.shape.protection.snapshots);
    let (mut number, makes_files) = (0, !has_snapshots || program.below(3) > 0);
    while !program.is_quiet() {
        number += 1;
        let name = format!("tree-{}-{number}", program.actor.client);
        if let Some(mut builder) = Builder::start(&mut program, name).await {
            let session = builder.program.client.session();
            let built = if makes_files { builder.build().await } else { builder.change_modes().await };
            let is_undone = builder.has_lost_tail();
            program
                .shared
                .act(|world| world.note([110, number, 0], || format!("tree {number} ends: {built:?}")));
            if !is_undone {
                program.judge("step in a tree", &built, Some(session));
            }
        }
        program.shared.clone().sleep_us(program.below(500_000)).await;
    }
}

fn set_mtime(sec: i64) -> SetAttrs {
    SetAttrs { mtime: Some(SetTime::At(Timespec { sec, nsec: SET_NSEC })), ..SetAttrs::default() }
}

impl<'a> Builder<'a> {
    async fn start(program: &'a mut Program, name: String) -> Option<Builder<'a>> {
        let (began, tails_lost) = program.shared.act(|world| (world.history.tick(), world.tails_lost));
        let top = program.client.mkdir(Ino::ROOT, name.as_bytes(), 0o755, ROOT).await.ok()?.ino;
        program.client.fsyncdir(&program.client.opendir(Ino::ROOT)).await.ok()?;
        let (builder, model, dirs) = (program.actor.client, Tree::default(), [(TOP.to_owned(), top)].into());
        let site = Site { name, builder, model, began, tails_lost, dirs, ids: [].into(), is_resting: false };
        let site = program.shared.act(|world| {
            (world.tails_lost == tails_lost).then(|| world.sites.push(site))?;
            Some(world.sites.len() - 1)
        })?;
        Some(Builder { program, site, top, tails_lost, awaits_write: false })
    }

    fn site<R>(&self, act: impl FnOnce(&mut Site) -> R) -> R {
        self.program.shared.act(|world| act(&mut world.sites[self.site]))
    }

    fn has_lost_tail(&self) -> bool {
        self.program.shared.act(|world| world.tails_lost != self.tails_lost)
    }

    async fn build(&mut self) -> Result<()> {
        let (steps, rests_at) = (8 + self.program.below(40), self.program.below(100));
        let has_snapshots = self.program.shared.act(|world| world.shape.protection.snapshots);
        let mishap_at = self.program.below(steps + steps / 2);
        for step in 0..steps {
            if self.program.is_quiet() {
                break;
            }
            if step == rests_at {
                let us = if self.program.rng.coin() { LONG_REST_US } else { 100_000 };
                self.site(|site| site.is_resting = true);
                self.program.shared.sleep_us(us).await;
                self.site(|site| site.is_resting = false);
            }
            if step == mishap_at {
                self.awaits_write = self.program.rng.coin();
                if !self.awaits_write {
                    mishap::plan(self.program, false);
                }
            }
            self.step(step > steps * 2 / 3).await?;
            if has_snapshots && self.program.below(100) == 0 {
                snapshot_root(&self.program.shared).await;
            }
            if self.program.below(6) == 0 {
                self.program.shared.clone().sleep_us(self.program.below(12_000)).await;
            }
        }
        self.sync(None).await
    }

    /// Changes only directories. The client then holds no write grant, so only the recall makes a snapshot wait for its queue.
    async fn change_modes(&mut self) -> Result<()> {
        let key = |id: usize| (TOP.to_owned(), format!("d{id}"));
        for id in 0..4 {
            self.change(Change::Create(key(id), FileKind::Dir, 0o755), None).await?;
        }
        // The staged inodes are closed after a second.
        let held_at = if self.program.rng.coin() { 1 } else { 14 };
        for step in 0..held_at + 2 {
            if step == held_at {
                mishap::hold_queue(self.program);
            }
            self.change(Change::SetMode(3, 0o700 | step), Some(key(3))).await?;
            if step == held_at {
                snapshot_root(&self.program.shared).await;
            }
            self.program.shared.sleep_us(100_000).await;
        }
        self.sync(None).await
    }

    /// Makes a change that cannot be queued, and so must follow the queue.
    async fn change_directly(&mut self, key: Key, node: &Node) -> Result<()> {
        self.change(Change::SetMode(node.id, node.mode | STICKY), Some(key)).await?;
        if self.program.below(4) == 0 {
            mishap::crash(self.program);
        }
        Ok(())
    }

    async fn step(&mut self, is_removing: bool) -> Result<()> {
        let nodes: Vec<(Key, Node)> = self.site(|site| site.model.nodes().clone().into_iter().collect());
        let subdirs = nodes.iter().filter(|(_, node)| node.kind == FileKind::Dir).map(|(key, _)| &key.1[..]);
        let dirs: Vec<&str> = subdirs.chain([TOP]).collect();
        let dir = self.program.pick(&dirs).unwrap_or(TOP).to_owned();
        let target = (dir.clone(), format!("f{}", self.program.below(NAMES)));
        let is_free = !nodes.iter().any(|(key, _)| *key == target);
        let Some((key, node)) = self.program.pick(&nodes) else { return self.write_file(target).await };
        let (is_dir, number) = (node.kind == FileKind::Dir, self.site(|site| site.model.returned_steps()));
        let is_empty = !nodes.iter().any(|(other, _)| other.0 == key.1);
        let mode = 0o700 | u16::try_from(number % 64).unwrap_or(0);
        match self.program.below(if is_removing { 36 } else { 24 }) {
            0..8 if is_free => self.write_file(target).await,
            8 if is_free => self.change(Change::Create(target, FileKind::Symlink, 0o777), None).await,
            9..12 => {
                self.change(Change::Create((dir, format!("d{number}")), FileKind::Dir, 0o755), None).await
            }
            12..15 if !is_dir && key != target => self.change(Change::Rename(key, target), None).await,
            12 if is_dir && key.0 != TOP => {
                self.change(Change::Rename(key.clone(), (TOP.to_owned(), key.1)), None).await
            }
            15..17 if node.kind != FileKind::Symlink => {
                self.change(Change::SetMode(node.id, mode), Some(key)).await
            }
            17..19 if node.kind == FileKind::File => {
                self.change(Change::SetMtime(node.id, number.try_into().unwrap_or(0)), Some(key)).await
            }
            19 if self.program.below(4) == 0 => self.sync(None).await,
            20 | 21 if node.kind == FileKind::File && node.mode & STICKY == 0 => {
                self.change_directly(key, &node).await
            }
            22.. if is_empty => self.change(Change::Remove(key), None).await,
            _ => visit::look(self.program, self.site, key, Observer::Builder).await,
        }
    }

    /// Records the start of a step. The model allows none after the loss of a log tail, which no call need report.
    fn begin(&self, change: Change) -> Result<usize> {
        if self.has_lost_tail() {
            return Err(Error::Io);
        }
        Ok(self.program.shared.act(|world| {
            let (at, actor) = (world.history.tick(), self.program.actor);
            world.note([111, self.top.0, at.0], || format!("{actor:?} at {} in its tree: {change}", at.0));
            world.sites[self.site].model.begin(at, change)
        }))
    }

    /// Records a step's success. `waits` says whether it waits for the queue of a client that does not write behind.
    fn returned(&self, waits: bool) {
        let is_applied = match self.program.queueing {
            None | Some(Queueing::Off) => true,
            Some(Queueing::Changes) => waits,
            Some(_) => false,
        };
        self.returned_with(if is_applied { Barrier::Applied } else { Barrier::None });
    }

    fn returned_with(&self, barrier: Barrier) {
        let barrier = if self.has_lost_tail() { Barrier::None } else { barrier };
        self.program.shared.act(|world| {
            world.operations += 1;
            let at = world.history.tick();
            world.note([112, self.top.0, at.0], || {
                format!("the step in tree {} returns at {}", self.top, at.0)
            });
            world.sites[self.site].model.returned(at, barrier);
        });
    }

    fn entry<'k>(&self, (dir, name): &'k Key) -> (Ino, &'k [u8]) {
        (self.site(|site| site.dirs[dir]), name.as_bytes())
    }

    /// Takes a step that needs no open file. `subject` is the entry whose attributes it changes.
    async fn change(&mut self, change: Change, subject: Option<Key>) -> Result<()> {
        let client = self.program.client.clone();
        let ino = match subject.map(|key| (self.site(|site| site.dirs.get(&key.1).copied()), key)) {
            Some((Some(dir), _)) => dir,
            Some((None, key)) => client.lookup(self.entry(&key).0, key.1.as_bytes(), ROOT).await?.ino,
            None => self.top,
        };
        self.begin(change.clone())?;
        match &change {
            Change::Create(key, FileKind::Dir, mode) => {
                let (dir, name) = self.entry(key);
                let made = client.mkdir(dir, name, *mode, ROOT).await?;
                self.site(|site| site.dirs.insert(key.1.clone(), made.ino));
            }
            Change::Create(key, ..) => {
                _ = client.symlink(self.entry(key).0, key.1.as_bytes(), b"target", ROOT).await?
            }
            Change::SetMode(_, mode) => {
                client
                    .setattr(ino, None, SetAttrs { mode: Some(*mode), ..SetAttrs::default() }, ROOT)
                    .await?;
            }
            Change::SetMtime(_, sec) => _ = client.setattr(ino, None, set_mtime(*sec), ROOT).await?,
            Change::Rename(from, to) => {
                client.rename(self.entry(from), self.entry(to), RenameMode::Replace, ROOT).await?;
            }
            Change::Remove(key) if self.site(|site| site.dirs.contains_key(&key.1)) => {
                client.rmdir(self.entry(key).0, key.1.as_bytes(), ROOT).await?;
            }
            Change::Remove(key) => _ = client.unlink(self.entry(key).0, key.1.as_bytes(), ROOT).await?,
            Change::Write(..) | Change::Sync => unreachable!("{change} has its own function"),
        }
        self.returned(matches!(change, Change::Rename(..)));
        Ok(())
    }

    /// Syncs a file, or else the top directory. Either waits for the queue, in all modes.
    async fn sync(&mut self, file: Option<&FileHandle>) -> Result<()> {
        let client = &self.program.client;
        self.begin(Change::Sync)?;
        match file {
            Some(file) => client.fsync(file, false).await?,
            None => client.fsyncdir(&client.opendir(self.top)).await?,
        }
        self.returned_with(if file.is_none() { Barrier::Durable } else { Barrier::Applied });
        Ok(())
    }

    fn draw_data(&mut self) -> Bytes {
        let chunk = u64::from(self.program.geometry.chunk_size.bytes());
        let len = match self.program.below(12) {
            0 if chunk <= REACH_BYTES => chunk + self.program.below(chunk + chunk / 4),
            1 => 4096 * (1 + self.program.below(3)),
            _ => 1 + self.program.below(9_000),
        };
        let stamp = self.program.shared.act(|world| world.history.stamp());
        let mut data = fill(stamp, TREE_FILE, 0, len.div_ceil(SECTOR as u64));
        data.truncate(usize::try_from(len).unwrap_or(0));
        if self.program.below(6) == 0 {
            data.fill(0);
        }
        data.into()
    }

    async fn write_file(&mut self, key: Key) -> Result<()> {
        let id = self.begin(Change::Create(key.clone(), FileKind::File, 0o644))?;
        let (dir, name) = self.entry(&key);
        let (attr, file) = self.program.client.create(dir, name, 0o644, BOTH, true, false, ROOT).await?;
        self.site(|site| site.ids.insert(attr.ino, id));
        self.returned(false);
        let written = self.write_and_close(id, &file).await;
        self.program.release(file);
        written
    }

    async fn write_and_close(&mut self, id: usize, file: &FileHandle) -> Result<()> {
        let client = self.program.client.clone();
        if self.program.below(8) == 0 {
            return client.flush(file).await;
        }
        if std::mem::take(&mut self.awaits_write) {
            mishap::plan(self.program, true);
        }
        let data = self.draw_data();
        let mtime = (self.program.below(3) == 0).then(|| id.try_into().unwrap_or(0));
        self.begin(Change::Write(id, data.clone(), mtime))?;
        client.write(file, 0, data, false).await?;
        if let Some(sec) = mtime {
            client.setattr(file.ino(), Some(file), set_mtime(sec), ROOT).await?;
        }
        match self.program.rng.coin().then(|| client.try_flush(file)).flatten() {
            Some(closed) => closed?,
            None => client.flush(file).await?,
        }
        self.returned(true);
        if self.program.below(12) == 0 { self.sync(Some(file)).await } else { Ok(()) }
    }
}
