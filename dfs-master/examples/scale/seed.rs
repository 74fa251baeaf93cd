//! Writes the checkpoint that a benchmark starts from. The location of each seeded chunk is a function of its number, so
//! the simulated servers can list millions of replicas without storing them.

use std::path::Path;

use anyhow::ensure;
use dfs_disk::real::RealDisk;
use dfs_master::core::state::State;
use dfs_master::core::state::checkpoint::StateCheckpoint;
use dfs_master::core::state::command::{Command, CommandResult, NewChunk, Record};
use dfs_master::core::state::comparison::ComparisonCommand;
use dfs_master::core::state::namespace::Caller;
use dfs_master::core::state::ops::{self, NsCommand};
use dfs_master::core::state::protect::ProtectCommand;
use dfs_master::core::state::servers::ServerInfo;
use dfs_master::wal::{self, CheckpointStore, ConfState, EntryId, Identity, LogConfig, NodeId};
use dfs_proto::ids::{BootId, ChunkId, Ino, LogIndex, OsBootId, ServerId, ServerNum, SizeEpoch, Term};
use dfs_proto::meta::{Name, SetTime};
use dfs_proto::protect::TRASH_KEEP_DEFAULT_S;
use dfs_proto::units::Timespec;

const FILES_PER_DIR: u64 = 1_000;
pub(crate) const FILE_BYTES: u64 = 1 << 20;
/// The digest of every replica.
pub(crate) const DIGEST: u128 = u128::MAX / 3;
const FIRST_CHUNK: u64 = (1 << ChunkId::COUNTER_BITS) + 1;

/// The seeded cluster. Servers and files are numbered from 0, and each file has one chunk with three replicas.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Layout {
    pub(crate) servers: u64,
    pub(crate) files: u64,
}

pub(crate) fn chunk_of(file: u64) -> ChunkId {
    ChunkId(FIRST_CHUNK + file)
}

pub(crate) fn dir_of(file: u64) -> Ino {
    Ino(Ino::ROOT.0 + 1 + file / FILES_PER_DIR * (FILES_PER_DIR + 1))
}

pub(crate) fn ino_of(file: u64) -> Ino {
    Ino(dir_of(file).0 + 1 + file % FILES_PER_DIR)
}

pub(crate) fn name_of(file: u64) -> Name {
    format!("file{file:08}").into_bytes().into()
}

pub(crate) fn number_of(server: u64) -> ServerNum {
    ServerNum(u16::try_from(server + 1).expect("the option is bounded"))
}

impl Layout {
    pub(crate) fn rack_size(self) -> u64 {
        (self.servers / 6).min(40)
    }

    /// Returns the distances from a chunk's primary to its members, which are in three racks. In each round, every server
    /// is the primary of one chunk.
    fn distances(self, round: u64) -> [u64; 3] {
        let step =
            |factor: u64| self.rack_size() + round * factor % (self.servers / 3 - self.rack_size() + 1);
        [0, step(7_919), step(7_919) + step(104_729)]
    }

    pub(crate) fn holders(self, file: u64) -> [u64; 3] {
        self.distances(file / self.servers).map(|distance| (file + distance) % self.servers)
    }

    /// Returns the files of which a server holds a replica, roughly newest first.
    pub(crate) fn files_on(self, server: u64) -> impl Iterator<Item = u64> {
        let of_round = move |round| {
            let file = |distance| round * self.servers + (server + self.servers - distance) % self.servers;
            self.distances(round).map(file)
        };
        (0..self.files.div_ceil(self.servers)).rev().flat_map(of_round).filter(move |file| *file < self.files)
    }

    pub(crate) fn file_of(self, chunk: ChunkId) -> Option<u64> {
        chunk.0.checked_sub(FIRST_CHUNK).filter(|file| *file < self.files)
    }

    /// Describes a server in its start number `start`. Nothing listens at its address, and nothing dials it.
    pub(crate) fn server_info(self, server: u64, start: u64) -> ServerInfo {
        let unique = u128::from(server + 1) << 100;
        ServerInfo {
            id: ServerId(unique),
            boot: BootId((server + 1) << 40 | start),
            os_boot: OsBootId(unique),
            hb_ctr: start,
            name: format!("chunk{server}"),
            tcp: format!("127.1.{}.{}:0", server / 256, server % 256),
            unix: None,
            labels: vec![("rack".to_owned(), format!("rack{}", server / self.rack_size()))],
            version: env!("CARGO_PKG_VERSION").to_owned(),
        }
    }
}

/// Replaces the log of a new master directory with a checkpoint of the layout.
pub(crate) fn write(dir: &Path, layout: Layout) -> anyhow::Result<()> {
    let disk = RealDisk::new(dir)?;
    let identity = Identity::load(&disk)?;
    std::fs::remove_file(dir.join(wal::IDENTITY))?;
    std::fs::remove_dir_all(dir.join("log"))?;
    wal::prepare(&disk)?;
    let state = build(&identity, layout)?;
    let at = EntryId { index: state.applied, term: Term(1) };
    let image = StateCheckpoint::new(state, ConfState::of(&[NodeId(1)]));
    let store = CheckpointStore::new(disk.clone(), &identity);
    let mut writer = store.begin(at, image.conf(), image.sections())?;
    image.write(&mut |section, block| writer.block(section, block))?;
    writer.finish()?;
    Ok(wal::complete(&disk, &identity, LogConfig::default(), at)?)
}

fn apply(state: &mut State, wall: Timespec, command: Command) -> anyhow::Result<()> {
    let record = Record { origin: None, wall, command };
    let result = state.apply(LogIndex(state.applied.0 + 1), &record).result;
    ensure!(!matches!(result, CommandResult::Failed(_)), "{record:?}: {result:?}");
    Ok(())
}

fn build(identity: &Identity, layout: Layout) -> anyhow::Result<State> {
    let Identity { cluster, generation, chunk_size, goal, created } = *identity;
    let (mut state, now) = (State::empty(), Timespec { sec: created - 100_000, nsec: 0 });
    let keep_s = Some(TRASH_KEEP_DEFAULT_S);
    for command in [
        Command::Genesis { cluster, generation, chunk_size, goal },
        Command::Protect(ProtectCommand::SetRetention { dir: Ino::ROOT, keep_s }),
        Command::Protect(ProtectCommand::KeepDataVersions),
        Command::ReserveIds { below: layout.files + 1 },
    ] {
        apply(&mut state, now, command)?;
    }
    // Otherwise the chunks would count as an earlier release's, which are not repaired before their first comparison.
    apply(&mut state, Timespec { sec: created, nsec: 0 }, Command::Comparison(ComparisonCommand::Begin))?;
    for server in 0..layout.servers {
        let info = layout.server_info(server, 1);
        let reconciled = Command::ServerReconciled { server: number_of(server), boot: info.boot };
        apply(&mut state, now, Command::RegisterServer(info))?;
        apply(&mut state, now, reconciled)?;
    }
    for file in 0..layout.files {
        let now = Timespec {
            sec: now.sec + i64::try_from(file / 1000)?,
            nsec: u32::try_from(file % 1000)? * 999_983,
        };
        add_file(&mut state, layout, file, now)?;
    }
    Ok(state)
}

/// Adds a file that was written a second after its creation, and is finalized.
fn add_file(state: &mut State, layout: Layout, file: u64, now: Timespec) -> anyhow::Result<()> {
    let by = Caller { uid: 0, gid: 1000, groups: None };
    if file.is_multiple_of(FILES_PER_DIR) {
        let name = format!("dir{:09}", file / FILES_PER_DIR).into_bytes().into();
        let mkdir = ops::Mkdir { parent: Ino::ROOT, name, mode: 0o755.into(), now, by: by.clone() };
        apply(state, now, Command::Ns(NsCommand::Mkdir(mkdir)))?;
    }
    let create = ops::Create { parent: dir_of(file), name: name_of(file), mode: 0o644.into(), now, by };
    let first = Some(NewChunk { id: chunk_of(file), members: layout.holders(file).map(number_of).to_vec() });
    apply(state, now, Command::Create { create, first })?;
    let commit = ops::Commit {
        ino: ino_of(file),
        size_epoch: SizeEpoch(0),
        size_at_least: Some(FILE_BYTES),
        mtime: Some(SetTime::Now),
        atime: None,
        clear_privileges: false,
        now: Timespec { sec: now.sec + 1, nsec: now.nsec / 2 },
    };
    apply(state, now, Command::Ns(NsCommand::Commit(commit)))?;
    state.chunks.update(chunk_of(file), |meta| {
        (meta.open, meta.written, meta.synced, meta.digest) = (false, true, true, DIGEST);
    });
    Ok(())
}
