//! Draws the records of a sequence. Each follows the leader's protocol, but many are refused.

use dfs_master::core::state::command::{BlockCount, Command, FinalizedChunk, NewChunk, Unshare};
use dfs_master::core::state::ops::*;
use dfs_master::core::state::protect::{NewSnapshot, ProtectCommand};
use dfs_proto::ids::{ChunkId, Ino, OpenNum, ServerNum};
use dfs_proto::meta::{FileKind, Name, RenameMode, SetTime, SetxattrMode};
use dfs_proto::protect::{Limit, SnapshotKind, Subject, Undelete};
use dfs_proto::units::ChunkIndex;

use super::machine::{Machine, OWNERS};
use super::tree::{self, NAMES};
use crate::support::{CHUNK, by_path, root, setattr};

const SNAPSHOTS_MAX: usize = 5;
const DIGEST: u128 = 7;

impl Machine {
    fn pick<T>(&mut self, choices: impl IntoIterator<Item = T>) -> Option<T> {
        let mut choices = Vec::from_iter(choices);
        let at = usize::try_from(self.rng.below(choices.len().max(1) as u64)).unwrap();
        (!choices.is_empty()).then(|| choices.swap_remove(at))
    }

    pub(super) fn any_of(&mut self, kind: FileKind) -> Option<Ino> {
        let inos: Vec<Ino> =
            self.live.values().filter(|it| it.attr.kind == kind).map(|it| it.attr.ino).collect();
        self.pick(inos)
    }

    /// Picks an inode. Some have no name, as if they were still open.
    fn any_inode(&mut self, kind: Option<FileKind>) -> Option<Ino> {
        let all =
            self.live.keys().copied().chain(self.trashed().take(2)).chain(self.state.ns.orphans().take(2));
        let fits = |ino: &Ino| kind.is_none_or(|kind| self.state.ns.getattr(*ino).unwrap().kind == kind);
        let inos: Vec<Ino> = all.filter(fits).collect();
        self.pick(inos)
    }

    fn any_place(&mut self) -> Option<(Ino, Name)> {
        Some((self.any_of(FileKind::Dir)?, self.pick(NAMES)?.as_bytes().into()))
    }

    fn any_entry(&mut self) -> Option<(Ino, Name, Ino)> {
        let of = |(dir, item): (&Ino, &tree::Item)| {
            item.entries.iter().map(|(name, ino)| (*dir, name.clone(), *ino)).collect::<Vec<_>>()
        };
        let entries: Vec<_> = self.live.iter().flat_map(of).collect();
        self.pick(entries)
    }

    fn ns(&mut self, command: NsCommand) -> Option<()> {
        self.apply(Command::Ns(command)).then_some(())
    }

    fn protect(&mut self, command: ProtectCommand) -> Option<()> {
        self.apply(Command::Protect(command)).then_some(())
    }

    /// Makes one random change. Nothing happens if it finds no object.
    pub(super) fn step(&mut self) {
        match self.rng.below(64) {
            0..8 => self.create(),
            8..12 => self.bind(),
            12..16 => self.link(),
            16 | 17 => self.publish(),
            18..25 => self.rename(),
            25..30 => self.remove(),
            30..34 => self.change_attributes(),
            34..41 => self.write(),
            41..44 => self.truncate(),
            44 => self.share(),
            45..49 => self.take_snapshot(),
            49..51 => self.delete_snapshot(),
            51 | 52 => self.protect(ProtectCommand::Sweep),
            53..56 => self.undelete_or_purge(),
            56..59 => self.copy(),
            59 => self.free(),
            60 => self.set_quota(),
            61 | 62 => self.set_retention(),
            _ => {
                self.reload();
                Some(())
            }
        };
    }

    fn create(&mut self) -> Option<()> {
        let ((parent, name), now, by, mode) = (self.any_place()?, self.now(), root(), 0o777.into());
        let command = match self.rng.below(12) {
            0..5 => NsCommand::Mkdir(Mkdir { parent, name, mode, now, by }),
            5 => NsCommand::Symlink(Symlink { parent, target: name.clone(), name, now, by }),
            6 => NsCommand::CreateUnnamed(CreateUnnamed { parent, mode, now, by }),
            _ => NsCommand::Create(Create { parent, name, mode, now, by }),
        };
        self.ns(command)
    }

    /// Stages a file, and binds any file without a name. That one may be older than a snapshot, or deleted, or in the trash.
    fn bind(&mut self) -> Option<()> {
        let (parent, mode) = (self.any_of(FileKind::Dir)?, 0o600.into());
        let staged = self.state.ns.next_ino();
        self.ns(NsCommand::CreateUnnamed(CreateUnnamed { parent, mode, now: self.now(), by: root() }))?;
        match self.rng.below(6) {
            0 => self.take_snapshot()?,
            1 => _ = self.allocate(staged, ChunkIndex(0)),
            _ => {}
        }
        let nameless: Vec<Ino> = self.state.ns.orphans().chain(self.trashed().take(1)).collect();
        let ino = if self.rng.coin() { staged } else { self.pick(nameless)? };
        let (parent, name) = self.any_place()?;
        let kind = self.pick([FileKind::File, FileKind::Dir, FileKind::Dir, FileKind::Symlink])?;
        let target = (kind == FileKind::Symlink).then(|| name.clone());
        self.ns(NsCommand::Bind(Bind {
            ino,
            parent,
            name,
            kind,
            mode: 0o777,
            target,
            now: self.now(),
            by: root(),
        }))
    }

    fn link(&mut self) -> Option<()> {
        let (ino, (parent, name)) = (self.any_inode(Some(FileKind::File))?, self.any_place()?);
        let link = Link { ino, parent, name, now: self.now(), by: root() };
        self.ns(if self.state.ns.is_orphan(ino) {
            NsCommand::LinkUnnamed(link)
        } else {
            NsCommand::Link(link)
        })
    }

    /// Publishes a file without a name, which has data if it was deleted earlier. Most replace an entry.
    fn publish(&mut self) -> Option<()> {
        let (parent, name) = match self.any_entry() {
            Some((parent, name, _)) if self.rng.below(4) > 0 => (parent, name),
            _ => self.any_place()?,
        };
        let stage =
            Stage { parent, name: Some(name.clone()), mode: 0o777.into(), now: self.now(), by: root() };
        self.ns(NsCommand::Stage(stage))?;
        let ns = &self.state.ns;
        let files: Vec<_> = ns
            .orphans()
            .map(|ino| ns.getattr(ino).unwrap())
            .filter(|attr| attr.kind == FileKind::File)
            .collect();
        let (file, condition, now) = (self.pick(files)?, Condition::Any, self.now());
        let (ino, size, xattr) = (file.ino, file.size, Some(("user.tag".into(), name.clone())));
        self.ns(NsCommand::Publish(Box::new(Publish {
            ino,
            parent,
            name,
            condition,
            size,
            mtime: None,
            xattr,
            now,
            by: root(),
        })))
    }

    fn rename(&mut self) -> Option<()> {
        let ((parent, name, _), (new_parent, new_name)) = (self.any_entry()?, self.any_place()?);
        let mode = if self.rng.below(5) == 0 { RenameMode::Exchange } else { RenameMode::Replace };
        let rename = Rename { parent, name, new_parent, new_name, mode, now: self.now(), by: root() };
        let whiteout = self.rng.below(12) == 0;
        self.ns(if whiteout { NsCommand::RenameWhiteout(rename) } else { NsCommand::Rename(rename) })
    }

    fn remove(&mut self) -> Option<()> {
        let ((parent, name, ino), now, by) = (self.any_entry()?, self.now(), root());
        self.ns(match self.live[&ino].attr.kind {
            FileKind::Dir => NsCommand::Rmdir(Rmdir { parent, name, now, by }),
            _ => NsCommand::Unlink(Unlink { parent, name, now, by }),
        })
    }

    fn change_attributes(&mut self) -> Option<()> {
        let (ino, now, by, name) = (self.any_inode(None)?, self.now(), root(), Name::from(&b"user.a"[..]));
        let (value, mode) = (now.sec.to_le_bytes().to_vec().into(), SetxattrMode::Any);
        let unchanged = Setattr { now, ..setattr(ino, root()) };
        let command = match self.rng.below(6) {
            0 => NsCommand::Setxattr(Setxattr { ino, name, value, mode, now, by }),
            1 => NsCommand::Removexattr(Removexattr { ino, name, now, by }),
            2 => NsCommand::Setattr(Setattr { mode: self.pick([0o2777, 0o755]), ..unchanged }),
            3 => {
                NsCommand::Commit(Commit { atime: Some(SetTime::Now), mtime: None, ..self.commit(ino, None) })
            }
            _ => NsCommand::Setattr(Setattr { uid: self.pick(OWNERS), gid: self.pick(OWNERS), ..unchanged }),
        };
        self.ns(command)
    }

    fn commit(&self, ino: Ino, size_at_least: Option<u64>) -> Commit {
        let (size_epoch, now) = (self.state.ns.getattr(ino).unwrap().size_epoch, self.now());
        Commit {
            ino,
            size_epoch,
            size_at_least,
            mtime: Some(SetTime::Now),
            atime: None,
            clear_privileges: false,
            now,
        }
    }

    fn allocate(&mut self, ino: Ino, index: ChunkIndex) -> Option<ChunkId> {
        let id = ChunkId(1 << ChunkId::COUNTER_BITS | self.state.applied.0);
        let chunk = NewChunk { id, members: vec![ServerNum(1)] };
        self.apply(Command::Allocate { ino, index, chunk }).then_some(id)
    }

    /// Makes a chunk writable, by a copy if it cannot be reopened. Usually commits a write to it.
    fn write(&mut self) -> Option<()> {
        let (ino, index) = (self.any_inode(Some(FileKind::File))?, ChunkIndex(self.rng.below(3)));
        if let Some(chunk) = self.state.ns.chunk_at(ino, index).unwrap() {
            let open_num = OpenNum(self.state.chunks.get(chunk)?.open_num.0 + 1);
            self.apply(Command::Reopen { chunk, open_num });
            let meta = self.state.chunks.get(chunk)?;
            if !meta.open {
                let own = self.allocate(ino, index.spare()).unwrap();
                assert!(self.apply(Command::Unshare(Unshare { ino, index, own, digest: meta.digest })));
            }
        } else {
            self.allocate(ino, index)?;
        }
        let size = Some(index.0 * CHUNK + 1 + self.rng.below(CHUNK));
        (self.rng.below(6) > 0).then(|| self.ns(NsCommand::Commit(self.commit(ino, size))))?
    }

    fn truncate(&mut self) -> Option<()> {
        let ino = self.any_inode(Some(FileKind::File))?;
        let (size, now, by) =
            (self.pick([0, 0, 5_000, CHUNK, CHUNK + 5_000, 3 * CHUNK])?, self.now(), by_path(root()));
        if self.ns(NsCommand::Truncate(Truncate { ino, size, now, by: by.clone() })).is_some() {
            return Some(());
        }
        let intent = NsCommand::TruncateIntent(TruncateIntent { ino, size, now, by });
        // Reads show the new size between the two records, and usage the old one.
        self.apply_unchecked(&Command::Ns(intent)).ok()?;
        let size_epoch = self.state.ns.getattr(ino).unwrap().size_epoch;
        self.ns(NsCommand::TruncateFinal(TruncateFinal { ino, size_epoch, now }))
    }

    /// Finalizes the open chunks, except for those beyond the end of their files.
    fn finalize_chunks(&mut self) {
        let open: Vec<_> = self.state.chunks.iter_from(ChunkId(0)).filter(|(_, meta)| meta.open).collect();
        for (chunk, meta) in open {
            if meta.index.0 * CHUNK >= self.state.ns.getattr(meta.ino).unwrap().size {
                continue;
            }
            let (version, open_num) = (meta.version, meta.open_num);
            if self.rng.coin() {
                self.apply(Command::CountBlocks { chunks: vec![BlockCount { chunk, open_num, blocks: 1 }] });
            }
            self.apply(Command::FinalizeChunks {
                chunks: vec![FinalizedChunk { chunk, version, open_num, digest: DIGEST }],
            });
        }
    }

    fn share(&mut self) -> Option<()> {
        self.finalize_chunks();
        let (from, ino) = (self.any_of(FileKind::File)?, self.any_of(FileKind::File)?);
        let (index, chunk) = self.pick(self.live[&from].chunks.clone()).filter(|_| from != ino)?;
        let (size_epoch, now) = (self.live[&ino].attr.size_epoch, self.now());
        let size_at_least = self.live[&from].attr.size.min((index.0 + 1) * CHUNK);
        self.ns(NsCommand::Share(Share {
            ino,
            index,
            size_epoch,
            size_at_least,
            from,
            from_index: index,
            chunk,
            now,
        }))
    }

    fn take_snapshot(&mut self) -> Option<()> {
        if self.snapshots.len() >= SNAPSHOTS_MAX {
            self.delete_snapshot();
        }
        let token = self.state.applied.0;
        let (root, name, kind) = match self.rng.below(6) {
            0 => (
                self.pick(Vec::from_iter(self.live.keys().copied()))?,
                Name::default(),
                SnapshotKind::Temporary,
            ),
            _ => (self.any_of(FileKind::Dir)?, token.to_string().into_bytes().into(), SnapshotKind::Manual),
        };
        self.snapshot_of(root, name, kind);
        Some(())
    }

    /// Takes a snapshot, and returns its id.
    pub(super) fn snapshot_of(&mut self, root: Ino, name: Name, kind: SnapshotKind) -> u64 {
        self.finalize_chunks();
        let (token, copy) = (self.state.applied.0, tree::copy(&self.state.ns, root));
        self.protect(ProtectCommand::CreateSnapshot(NewSnapshot {
            root,
            name,
            kind,
            token,
            writable: Vec::new(),
            unresponsive: Vec::new(),
            creator: 0,
        }))
        .unwrap();
        let id = self.state.ns.snapshots().with_token(root, token).unwrap().id;
        self.snapshots.insert(id, copy);
        id
    }

    fn delete_snapshot(&mut self) -> Option<()> {
        let id = self.pick(Vec::from_iter(self.snapshots.keys().copied()))?;
        self.snapshots.remove(&id);
        self.protect(ProtectCommand::DeleteSnapshots { ids: vec![id] })
    }

    fn undelete_or_purge(&mut self) -> Option<()> {
        let entries: Vec<_> = self.state.ns.trash().iter_from(0).map(|(id, entry)| (id, entry.ino)).collect();
        let ((id, ino), (parent, name)) = (self.pick(entries)?, self.any_place()?);
        if self.rng.below(4) == 0 {
            return self.protect(ProtectCommand::Purge { ids: vec![id] });
        }
        let is_free = self.state.ns.child(parent, &name).is_none();
        let entries = vec![Undelete { id, ino, parent, name: name.clone() }];
        self.protect(ProtectCommand::Undelete { entries, by: root() }).unwrap();
        let is_restored = self.state.ns.trash().get(id).is_none();
        assert!(is_restored == is_free || (is_free && !self.quotas.is_empty()));
        assert!(!is_restored || self.live[&parent].entries.contains(&(name, ino)));
        Some(())
    }

    /// Takes one step of a clone or a restore.
    fn copy(&mut self) -> Option<()> {
        let id = self.pick(Vec::from_iter(self.snapshots.keys().copied()))?;
        let source = self.pick(Vec::from_iter(self.snapshots[&id].values().cloned()))?;
        let from = self.state.ns.snapshots().get(id)?.number_of(source.attr.ino);
        let ((parent, name), (dir, entry, ino)) = (self.any_place()?, self.any_entry()?);
        let step = match self.rng.below(6) {
            0 => CopyStep::Remove { parent: dir, name: entry, ino },
            1 => CopyStep::Link { of: (dir, entry), parent, name },
            2 if source.attr.kind == FileKind::Dir => CopyStep::Finish { from, dir, owner: None },
            _ => CopyStep::Create { from, parent, name, owner: None },
        };
        let new = self.state.ns.next_ino();
        self.protect(ProtectCommand::Copy { steps: vec![step], uid: 0 })?;
        let copy = self.live.get(&new).filter(|copy| copy.attr.kind != FileKind::Dir)?;
        let contents = |it: &tree::Item| {
            (
                it.attr.size,
                it.attr.blocks,
                it.attr.mode,
                it.xattrs.clone(),
                it.target.clone(),
                it.chunks.clone(),
            )
        };
        assert_eq!(contents(copy), contents(&source));
        Some(())
    }

    fn free(&mut self) -> Option<()> {
        let inos = self.state.ns.orphans().chain(self.trashed()).collect();
        self.apply(Command::FreeInodes(FreeInodes { inos })).then_some(())
    }

    /// Sets a limit near the current usage, or removes it.
    fn set_quota(&mut self) -> Option<()> {
        let (dir, owner) = (self.any_of(FileKind::Dir)?, self.pick(OWNERS)?);
        let subject = self.pick([
            Subject::Directory(dir),
            Subject::Directory(dir),
            Subject::User(owner),
            Subject::Group(owner),
        ])?;
        let used = self.state.ns.used_by(subject);
        let (bytes, inodes) = (used.bytes + self.rng.below(2) * CHUNK, used.inodes + self.rng.below(6));
        let limit =
            Limit { bytes: self.rng.coin().then_some(bytes), inodes: self.rng.coin().then_some(inodes) };
        self.quotas.insert(subject, limit);
        self.protect(ProtectCommand::SetQuota { subject, limit })
    }

    fn set_retention(&mut self) -> Option<()> {
        let dir = if self.retention.is_empty() { Ino::ROOT } else { self.any_of(FileKind::Dir)? };
        let keep_s = self.pick([None, Some(0), Some(60), Some(60), Some(60)])?;
        match keep_s {
            Some(keep_s) => self.retention.insert(dir, keep_s),
            None => self.retention.remove(&dir),
        };
        self.protect(ProtectCommand::SetRetention { dir, keep_s })
    }

    /// Deletes all snapshots and the trash, and checks that only the live tree is left.
    pub(super) fn delete_everything(&mut self) {
        while self.delete_snapshot().is_some() {}
        let ids = self.state.ns.trash().iter_from(0).map(|(id, _)| id).collect();
        self.protect(ProtectCommand::Purge { ids }).unwrap();
        self.free().unwrap();
        while self.state.ns.needs_sweep() {
            self.protect(ProtectCommand::Sweep).unwrap();
        }
        self.reload();
        assert_eq!(
            (self.state.ns.saved_versions(), self.state.ns.counts().inodes),
            (0, self.live.len() as u64)
        );
    }
}
