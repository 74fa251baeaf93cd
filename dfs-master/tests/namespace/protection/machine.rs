//! Applies records to a state, and checks it against the models after each.

use std::collections::{BTreeMap, BTreeSet};

use dfs_master::core::state::State;
use dfs_master::core::state::checkpoint::{CheckpointDecoder, StateCheckpoint};
use dfs_master::core::state::command::{Command, CommandResult, Record};
use dfs_master::core::state::ops::{CopyStep, NsCommand};
use dfs_master::core::state::protect::ProtectCommand;
use dfs_master::core::state::servers::ServerInfo;
use dfs_master::wal::ConfState;
use dfs_proto::ids::{BootId, ChunkId, ClusterId, Generation, Ino, LogIndex, OsBootId, ServerId};
use dfs_proto::protect::{Cause, Limit, Subject};
use dfs_proto::status::Status;
use dfs_proto::units::{ChunkIndex, Timespec};
use dfs_sim_disk::Rng;

use super::tree::{self, Tree};
use super::usage::{self, Parents, Totals};
use crate::support::{CHUNK, at, fresh};

pub(super) const OWNERS: [u32; 3] = [0, 5, 6];

pub(super) struct Machine {
    seed: u64,
    pub(super) rng: Rng,
    pub(super) state: State,
    /// The same state, loaded from a checkpoint at some earlier record.
    loaded: State,
    pub(super) live: Tree,
    parents: Parents,
    totals: Totals,
    pub(super) quotas: BTreeMap<Subject, Limit>,
    pub(super) retention: BTreeMap<Ino, u64>,
    /// The deep copies by snapshot id.
    pub(super) snapshots: BTreeMap<u64, Tree>,
    log: Vec<String>,
}

impl Drop for Machine {
    fn drop(&mut self) {
        if std::thread::panicking() {
            println!("{}\nseed {}", self.log.join("\n"), self.seed);
        }
    }
}

fn take(state: &mut State, command: &Command) -> CommandResult {
    let index = LogIndex(state.applied.0 + 1);
    state
        .apply(index, &Record { origin: None, wall: at(index.0.cast_signed()), command: command.clone() })
        .result
}

fn empty_cluster() -> State {
    let mut state = State::empty();
    let (cluster, generation, chunk_size) = (ClusterId(1), Generation(1), fresh().chunk_size());
    take(&mut state, &Command::Genesis { cluster, generation, chunk_size, goal: 1 });
    take(&mut state, &Command::ReserveIds { below: 1 << 20 });
    let (name, tcp, version) = ("s".into(), "s:1".into(), "1".into());
    let (id, boot, os_boot, labels) = (ServerId(1), BootId(1), OsBootId(1), Vec::new());
    let server = ServerInfo { id, boot, os_boot, hb_ctr: 1, name, tcp, unix: None, labels, version };
    take(&mut state, &Command::RegisterServer(server));
    // The age of hard links is recorded only from the first record of version 7 on.
    take(&mut state, &Command::Protect(ProtectCommand::SetRetention { dir: Ino::ROOT, keep_s: None }));
    take(&mut state, &Command::Protect(ProtectCommand::KeepDataVersions));
    state
}

impl Machine {
    pub(super) fn new(seed: u64) -> Machine {
        let state = empty_cluster();
        let (live, parents) = (tree::copy(&state.ns, Ino::ROOT), Parents::default());
        let (totals, loaded) = (parents.recount(&live), state.clone());
        let (quotas, retention, snapshots, log) = Default::default();
        Machine {
            seed,
            rng: Rng::new(seed),
            state,
            loaded,
            live,
            parents,
            totals,
            quotas,
            retention,
            snapshots,
            log,
        }
    }

    pub(super) fn now(&self) -> Timespec {
        at(self.state.applied.0.cast_signed())
    }

    pub(super) fn reload(&mut self) {
        assert_eq!(self.loaded.hash(), self.state.hash(), "the loaded state has diverged");
        let image = StateCheckpoint::new(self.state.clone(), ConfState::default());
        let mut reader = CheckpointDecoder::new(&image.sections()).unwrap();
        image.write(&mut |section, block| reader.block(section, block)).unwrap();
        self.loaded = reader.finish().unwrap().into_state();
        assert_eq!(self.loaded.hash(), self.state.hash(), "a checkpoint changes the state");
        if self.rng.coin() {
            std::mem::swap(&mut self.state, &mut self.loaded);
        }
    }

    pub(super) fn apply_unchecked(&mut self, command: &Command) -> Result<(), Status> {
        self.log.push(format!("{command:?}"));
        let answer = take(&mut self.state, command);
        assert_eq!(take(&mut self.loaded, command), answer, "the loaded state answers differently");
        let result = if let CommandResult::Failed(status) = answer { Err(status) } else { Ok(()) };
        self.log.push(format!("    {result:?}, next inode {}", self.state.ns.next_ino()));
        result
    }

    /// Applies a record and runs all checks. Returns whether it succeeded.
    pub(super) fn apply(&mut self, command: Command) -> bool {
        let first_entry = self.state.ns.trash().clock().next_id;
        let result = self.apply_unchecked(&command);
        let live = tree::copy(&self.state.ns, Ino::ROOT);
        if let Err(status) = result {
            assert_eq!(live, self.live, "a refused record changed the tree");
            if status == Status::Quota {
                self.check_refusal(&command);
            }
        }
        self.check_trash(&command, &live, first_entry);
        let old = std::mem::replace(&mut self.live, live);
        self.check_usage(&command, &old);
        self.check_snapshots();
        self.check_chunks();
        self.state.check().unwrap();
        result.is_ok()
    }

    /// Checks that a command refused with `Quota` would have exceeded one.
    fn check_refusal(&self, command: &Command) {
        if matches!(command, Command::Ns(NsCommand::Stage(_))) {
            // It is refused early, for the inode that its publish would add.
            return;
        }
        let (mut state, mut parents) = (self.state.clone(), self.parents.clone());
        for subject in self.quotas.keys().copied() {
            take(
                &mut state,
                &Command::Protect(ProtectCommand::SetQuota { subject, limit: Limit::default() }),
            );
        }
        take(&mut state, command);
        let live = tree::copy(&state.ns, Ino::ROOT);
        parents.follow(&live);
        let exceeded = usage::exceeded(&self.quotas, &self.totals, &parents.recount(&live));
        assert!(exceeded.is_some(), "refused within {:?}, using {:?}", self.quotas, self.totals);
    }

    fn check_usage(&mut self, command: &Command, old: &Tree) {
        self.parents.follow(&self.live);
        let before = std::mem::replace(&mut self.totals, self.parents.recount(&self.live));
        let dirs = self.live.keys().copied().map(Subject::Directory);
        for subject in dirs.chain(OWNERS.map(Subject::User)).chain(OWNERS.map(Subject::Group)) {
            let used = self.state.ns.used_by(subject);
            let counted = self.totals.get(&subject).copied().unwrap_or_default();
            assert_eq!([used.inodes, used.length, used.bytes], counted, "{subject:?}");
        }
        let is_limited = match command {
            // When a hard link goes, its charge moves even above a limit.
            Command::Ns(NsCommand::Rename(op)) => {
                let mut entries = old.get(&op.new_parent).into_iter().flat_map(|dir| &dir.entries);
                !entries.any(|(name, ino)| *name == op.new_name && old[ino].attr.nlink > 1)
            }
            Command::Ns(NsCommand::Publish(op)) => {
                let mut entries = old.get(&op.parent).into_iter().flat_map(|dir| &dir.entries);
                !entries.any(|(name, ino)| *name == op.name && old[ino].attr.nlink > 1)
            }
            // Quotas do not limit the extension of a file, which makes its former last chunk count in full.
            Command::Ns(NsCommand::Share(op)) => old[&op.ino].attr.size >= op.index.0 * CHUNK,
            Command::Ns(command) => matches!(
                command,
                NsCommand::Create(_)
                    | NsCommand::Bind(_)
                    | NsCommand::Mkdir(_)
                    | NsCommand::Symlink(_)
                    | NsCommand::Link(_)
                    | NsCommand::LinkUnnamed(_)
                    | NsCommand::Setattr(_)
            ),
            Command::Protect(ProtectCommand::Copy { steps, .. }) => {
                matches!(steps[..], [CopyStep::Create { .. }])
            }
            other => matches!(other, Command::Protect(ProtectCommand::Undelete { .. })),
        };
        let exceeded = usage::exceeded(&self.quotas, &before, &self.totals).filter(|_| is_limited);
        assert_eq!(exceeded, None, "{:?}, from {before:?} to {:?}", self.quotas, self.totals);
    }

    /// Checks the entries that a record made, and recounts the trash. `self.live` is still the tree before the record.
    fn check_trash(&self, command: &Command, new: &Tree, first_entry: u64) {
        let ns = &self.state.ns;
        let names =
            |tree: &Tree, ino| tree.values().flat_map(|dir| &dir.entries).filter(|it| it.1 == ino).count();
        let is_kept = |dir: Ino| {
            let keep_s =
                [dir].into_iter().chain(self.parents.above(dir)).find_map(|dir| self.retention.get(&dir));
            keep_s.is_some_and(|keep_s| *keep_s > 0)
        };
        let removed = self.live.keys().copied().find(|ino| names(new, *ino) < names(&self.live, *ino));
        let expected = match command {
            Command::Ns(NsCommand::Unlink(op)) if is_kept(op.parent) => removed.zip(Some(Cause::Deleted)),
            Command::Ns(NsCommand::Rmdir(op)) if is_kept(op.parent) => removed.zip(Some(Cause::Deleted)),
            Command::Ns(NsCommand::Rename(op) | NsCommand::RenameWhiteout(op)) if is_kept(op.new_parent) => {
                removed.zip(Some(Cause::Replaced))
            }
            Command::Ns(NsCommand::Publish(op)) if is_kept(op.parent) => removed.zip(Some(Cause::Replaced)),
            Command::Protect(ProtectCommand::Copy { .. }) => removed.zip(Some(Cause::SnapshotRestore)),
            Command::Ns(NsCommand::Truncate(op))
                if self.parents.above(op.ino).next().is_some_and(is_kept) =>
            {
                let is_emptied = self.live[&op.ino].attr.size > 0 && new[&op.ino].attr.size == 0;
                is_emptied.then_some((op.ino, Cause::Truncated))
            }
            _ => None,
        };
        let contents = |item: tree::Item| {
            let attr = item.attr;
            (
                attr.kind,
                attr.mode,
                attr.uid,
                attr.gid,
                attr.size,
                attr.mtime,
                item.xattrs,
                item.target,
                item.chunks,
            )
        };
        let made =
            ns.trash().iter_from(first_entry).map(|(_, it)| (contents(tree::item(ns, it.ino)), it.cause));
        let expected = expected.map(|(ino, cause)| (contents(self.live[&ino].clone()), cause));
        assert_eq!(made.collect::<Vec<_>>(), Vec::from_iter(expected));
        let nameless: BTreeSet<Ino> = self.trashed().filter(|ino| !new.contains_key(ino)).collect();
        let bytes = nameless.iter().map(|ino| usage::size_of(&ns.getattr(*ino).unwrap())[2]).sum();
        assert_eq!(
            (ns.trash_usage().trash_inodes, ns.trash_usage().trash_bytes),
            (nameless.len() as u64, bytes)
        );
    }

    pub(super) fn trashed(&self) -> impl Iterator<Item = Ino> {
        self.state.ns.trash().iter_from(0).map(|(_, entry)| entry.ino)
    }

    fn check_snapshots(&self) {
        let ns = &self.state.ns;
        for (id, expected) in &self.snapshots {
            let snapshot = ns.snapshots().get(*id).unwrap();
            let found = tree::copy(ns, snapshot.ino());
            for ino in (1..ns.next_ino().0).map(Ino) {
                assert_eq!(found.get(&ino), expected.get(&ino), "inode {ino} in snapshot {id}");
                let is_served = ns.getattr(snapshot.number_of(ino)).is_ok();
                assert_eq!(is_served, expected.contains_key(&ino), "inode {ino} by number in snapshot {id}");
            }
        }
    }

    fn check_chunks(&self) {
        let (ns, chunks) = (&self.state.ns, &self.state.chunks);
        let held = self.snapshots.values().flat_map(Tree::values).flat_map(|item| &item.chunks);
        let mut needed: BTreeSet<ChunkId> = held.map(|(_, chunk)| *chunk).collect();
        for chunk in &needed {
            let meta = chunks.get(*chunk).unwrap_or_else(|| panic!("a snapshot has lost {chunk}"));
            assert!(!meta.open && self.state.is_immutable(*chunk, &meta), "{chunk} is writable: {meta:?}");
        }
        for ino in self.live.keys().copied().chain(self.trashed()).chain(ns.orphans()) {
            let slots = ns.chunks(ino, ChunkIndex(0), u64::MAX).unwrap_or_default();
            needed.extend(slots.into_iter().map(|(_, chunk)| chunk));
        }
        let stored = chunks.iter_from(ChunkId(0)).filter(|(_, meta)| !meta.index.is_spare());
        let stored: BTreeSet<ChunkId> = stored.map(|(chunk, _)| chunk).collect();
        assert!(
            stored.is_superset(&needed) && (stored == needed || ns.needs_sweep()),
            "{stored:?} for {needed:?}"
        );
    }
}
