//! Builds the rebuilt master's state. It contains only the files: no sessions, tombstones or server registrations.

use std::collections::BTreeMap;
use std::sync::Arc;

use dfs_proto::admin::{Cold, Goal, Settings};
use dfs_proto::ids::{Ino, ServerId, ServerNum};
use dfs_proto::meta::FileKind;
use dfs_proto::units::Timespec;

use super::choose::Chunk;
use super::files::{File, Files};
use super::names::Path;
use super::{Disk, Frame, RebuildError};
use crate::core::state::State;
use crate::core::state::chunks::{ChunkMeta, Layout, Members};
use crate::core::state::namespace::{INO_END, Inode, Namespace, RootSpec};
use crate::core::state::servers::{Server, ServerInfo};
use crate::core::state::sessions::session_base;

/// The original permissions are unknown, so only root gets access. No user may gain access through a rebuild.
const DIR_MODE: u16 = 0o700;
const FILE_MODE: u16 = 0o600;
/// New inode numbers start this far above the highest one in any header. Directories, links and empty files may have
/// had higher numbers, and applications may remember them.
const INO_GAP: u64 = 1 << 20;

pub(super) fn build(
    frame: &Frame,
    files: &Files<'_>,
    names: &[Path],
    servers: &BTreeMap<ServerId, ServerNum>,
    disks: &[Disk],
) -> Result<State, RebuildError> {
    let mut state = State::empty();
    state.applied = frame.at.index;
    state.cluster = Some(frame.cluster);
    state.sessions.restore_last(session_base(frame.cluster.generation));
    for (id, num) in servers {
        state.servers.restore(server(*id, *num, disks));
    }
    state.servers.restore_epoch(1);
    let root = RootSpec { uid: 0, gid: 0, mode: DIR_MODE, now: frame.now };
    let ns = Namespace::new(frame.cluster.chunk_size, root);
    let mut tree = Tree { ns, dirs: BTreeMap::new(), dir_goals: BTreeMap::new(), frame };
    tree.ns.next_ino = files.last.0.max(Ino::ROOT.0).saturating_add(INO_GAP);
    for (file, path) in files.list.iter().zip(names) {
        tree.add(file, path)?;
        for chunk in &file.chunks {
            state.chunks.insert(chunk.id, &meta_of(chunk));
        }
    }
    for (dir, (_, goal)) in tree.dir_goals {
        tree.ns.goals.set(dir, goal);
    }
    tree.ns.recount();
    state.ns = tree.ns;
    for chunk in files.list.iter().flat_map(|file| &file.chunks).filter(|chunk| chunk.is_older) {
        state.report_older(chunk.id);
    }
    Ok(state)
}

/// Returns a placeholder entry for a server, which its next registration replaces.
fn server(id: ServerId, num: ServerNum, disks: &[Disk]) -> Server {
    let starts = disks.iter().filter(|disk| disk.disk.server == id).map(|disk| disk.disk.starts).max();
    let hb_ctr = starts.unwrap_or_default();
    let info = ServerInfo { id, hb_ctr, name: id.to_string(), ..ServerInfo::default() };
    Server { num, info, reconciled: false, draining: false }
}

fn meta_of(chunk: &Chunk<'_>) -> ChunkMeta {
    ChunkMeta {
        version: chunk.version,
        config: chunk.config,
        open_num: chunk.open_num,
        layout: Layout::new(Members::of(&chunk.members), chunk.stripe.clone().map(Arc::new)),
        open: chunk.digest.is_none(),
        // A replica file exists, and an fsync of its data may have been acknowledged.
        synced: true,
        written: true,
        digest: chunk.digest.unwrap_or_default().0,
        ..ChunkMeta::new(chunk.ino, chunk.index, Members::default())
    }
}

struct Tree<'a> {
    ns: Namespace,
    dirs: BTreeMap<Path, Ino>,
    /// Each directory's goal, according to its most recently written file.
    dir_goals: BTreeMap<Ino, (Timespec, Goal)>,
    frame: &'a Frame,
}

impl Tree<'_> {
    fn add(&mut self, file: &File<'_>, path: &Path) -> Result<(), RebuildError> {
        let Some((name, dir)) = path.split_last() else { return Ok(()) };
        let parent = self.dir(dir)?;
        let mut inode = Inode {
            mode: FILE_MODE,
            size: file.size,
            size_epoch: file.size_epoch,
            parent,
            ..Inode::new(FileKind::File).born(file.modified)
        };
        for chunk in &file.chunks {
            self.ns.put_chunk(file.ino, &mut inode, chunk.index, chunk.id);
        }
        self.ns.inodes.set(file.ino, &inode);
        self.ns.entries_mut(parent, |entries| entries.insert(name, file.ino, FileKind::File));
        self.ns.goals.set(file.ino, file.goals.file);
        // Headers do not record the settings. Without this one, the file's chunks would be converted back.
        let codes = file.chunks.iter().filter_map(|chunk| Some(chunk.stripe.as_ref()?.shape.code));
        if let Some(code) = codes.max_by_key(|code| code.parity) {
            let cold = Some(Cold { code, after_s: Cold::DEFAULT_AFTER_S, class: None });
            self.ns.set_settings(file.ino, Some(Arc::new(Settings { class: None, cold })));
            if file.goals.file.is_empty() && !code.protects_like(self.frame.cluster.goal.into()) {
                self.ns.goals.set(file.ino, Goal { goal: Some(code.parity + 1), max: None });
            }
        }
        // A file that was moved to another directory says nothing about that directory's goal.
        let was_in =
            file.path.and_then(|path| path.iter().rposition(|byte| *byte == b'/').map(|end| &path[..end]));
        let is_in: Vec<u8> = dir.iter().flat_map(|part| [b"/", &part[..]].concat()).collect();
        let recorded = (file.modified, file.goals.dir);
        if was_in == Some(&is_in[..]) && self.dir_goals.get(&parent).is_none_or(|(at, _)| *at <= recorded.0) {
            self.dir_goals.insert(parent, recorded);
        }
        Ok(())
    }

    /// Returns the directory at `path`, and creates it and its ancestors if necessary.
    fn dir(&mut self, path: &[Vec<u8>]) -> Result<Ino, RebuildError> {
        let Some((name, above)) = path.split_last() else { return Ok(Ino::ROOT) };
        if let Some(ino) = self.dirs.get(path) {
            return Ok(*ino);
        }
        let parent = self.dir(above)?;
        let ino = Ino(self.ns.next_ino);
        if ino.0 >= INO_END {
            return Err(RebuildError::Inodes(Ino(INO_END - 1)));
        }
        self.ns.next_ino += 1;
        let inode =
            Inode { mode: DIR_MODE, nlink: 2, parent, ..Inode::new(FileKind::Dir).born(self.frame.now) };
        self.ns.inodes.set(ino, &inode);
        self.ns.entries_mut(parent, |entries| entries.insert(name, ino, FileKind::Dir));
        self.ns.update(parent, |dir| dir.nlink += 1);
        self.ns.directory_count += 1;
        self.dirs.insert(path.to_vec(), ino);
        Ok(ino)
    }
}
