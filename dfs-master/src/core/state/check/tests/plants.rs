//! The table of inconsistencies that are injected into the logged state.

use std::sync::Arc;

use dfs_proto::admin::{FindingKind, Goal};
use dfs_proto::ids::{ChunkVersion, ConfigNum, Ino, LogIndex, OpenNum, ServerNum, SessionId, SizeEpoch};
use dfs_proto::meta::FileKind;
use dfs_proto::units::{ChunkIndex, ChunkSize};

use super::{Sample, chunk, findings, sample, server};
use crate::core::state::State;
use crate::core::state::chunks::{ChunkMeta, ChunkSlot, ChunkState, Layout, Members};
use crate::core::state::dir_grants::DirEntry;
use crate::core::state::namespace::{Directory, Payload};
use crate::core::state::ops::{Boundary, Intent};
use crate::core::state::servers::Server;
use crate::core::state::tombstones::Tombstone;

struct Injection {
    what: &'static str,
    inject: fn(&mut Sample),
    kind: FindingKind,
    /// Strings that the finding's object and description must contain.
    expected: &'static [&'static str],
}

fn entry(sample: &mut Sample, dir: Ino, change: impl FnOnce(&mut Directory)) {
    sample.state.ns.entries_mut(dir, change);
}

fn meta(sample: &mut Sample, counter: u64, change: impl FnOnce(&mut ChunkMeta)) {
    let mut meta = sample.state.chunks.get(chunk(counter)).unwrap();
    change(&mut meta);
    sample.state.chunks.inject(chunk(counter), &meta);
}

fn goal(goal: u8) -> Goal {
    Goal { goal: Some(goal), max: None }
}

fn tombstone() -> Tombstone {
    let servers = Box::new([ServerNum(1)]);
    Tombstone { index: LogIndex(3), sec: 0, version: ChunkVersion(1), servers, done: false }
}

const NAMES: &[Injection] = &[
    Injection {
        what: "an entry without an inode",
        inject: |s| {
            let dir = s.dir;
            entry(s, dir, |d| d.insert(b"nobody", Ino(3000), FileKind::File));
        },
        kind: FindingKind::Names,
        expected: &["/dir", "nobody", "inode 3000", "does not exist"],
    },
    Injection {
        what: "an inode without an entry",
        inject: |s| {
            let sub = s.sub;
            entry(s, sub, |d| d.remove(b"small"));
        },
        kind: FindingKind::Names,
        expected: &["has 0 names, but its link count is 1"],
    },
    Injection {
        what: "an entry of another kind",
        inject: |s| {
            let (sub, small) = (s.sub, s.small);
            entry(s, sub, |d| d.replace(b"small", small, FileKind::Fifo));
        },
        kind: FindingKind::Names,
        expected: &["small", "has type Fifo", "is File"],
    },
    Injection {
        what: "a link count too high",
        inject: |s| s.state.ns.update(s.linked, |inode| inode.nlink = 3),
        kind: FindingKind::Names,
        expected: &["has 2 names, but its link count is 3"],
    },
    Injection {
        what: "a directory's links do not count its directories",
        inject: |s| s.state.ns.update(s.dir, |inode| inode.nlink = 2),
        kind: FindingKind::Names,
        expected: &["/dir", "1 subdirectories imply 3 links, but its link count is 2"],
    },
    Injection {
        what: "a directory's parent is another one",
        inject: |s| s.state.ns.update(s.sub, |inode| inode.parent = Ino::ROOT),
        kind: FindingKind::Names,
        expected: &["sub", "whose parent is inode 1"],
    },
    Injection {
        what: "a directory with two names",
        inject: |s| {
            let sub = s.sub;
            entry(s, Ino::ROOT, |d| d.insert(b"twice", sub, FileKind::Dir));
        },
        kind: FindingKind::Names,
        expected: &["a directory with 2 names, not 1"],
    },
    Injection {
        what: "two directories that lie in each other",
        inject: |s| {
            let (dir, sub) = (s.dir, s.sub);
            entry(s, Ino::ROOT, |d| d.remove(b"dir"));
            entry(s, sub, |d| d.insert(b"dir", dir, FileKind::Dir));
            s.state.ns.update(dir, |inode| inode.parent = sub);
            s.state.ns.update(sub, |inode| inode.nlink = 3);
            s.state.ns.update(Ino::ROOT, |inode| inode.nlink = 2);
        },
        kind: FindingKind::Names,
        expected: &["a directory that is its own ancestor"],
    },
    Injection {
        what: "a way up that ends",
        inject: |s| {
            let dir = s.dir;
            entry(s, Ino::ROOT, |d| d.remove(b"dir"));
            s.state.ns.update(dir, |inode| inode.parent = Ino(3000));
        },
        kind: FindingKind::Names,
        expected: &["the path to the root ends at inode 3000"],
    },
    Injection {
        what: "entries of what is no directory",
        inject: |s| {
            let big = s.big;
            entry(s, big, |d| d.insert(b"in a file", Ino(3000), FileKind::File));
        },
        kind: FindingKind::Names,
        expected: &["has entries but is not a directory"],
    },
    Injection {
        what: "entries of nobody",
        inject: |s| entry(s, Ino(3000), |d| d.insert(b"lost", Ino(3001), FileKind::File)),
        kind: FindingKind::Names,
        expected: &["inode 3000", "has entries but does not exist"],
    },
    Injection {
        what: "a nameless inode that is no orphan",
        inject: |s| {
            s.state.ns.orphans.remove(s.orphan.0);
        },
        kind: FindingKind::Names,
        expected: &["has no links but is not an orphan"],
    },
    Injection {
        what: "an orphan with a name",
        inject: |s| {
            s.state.ns.orphans.insert(s.small.0, ());
        },
        kind: FindingKind::Names,
        expected: &["an orphan with a nonzero link count"],
    },
    Injection {
        what: "an orphan that does not exist",
        inject: |s| {
            s.state.ns.orphans.insert(3000, ());
        },
        kind: FindingKind::Names,
        expected: &["inode 3000", "an orphan that does not exist"],
    },
    Injection {
        what: "a symlink without a target",
        inject: |s| {
            s.state.ns.symlinks.remove(s.symlink.0);
        },
        kind: FindingKind::Names,
        expected: &["a symlink without a target"],
    },
    Injection {
        what: "a symlink of another length",
        inject: |s| s.state.ns.update(s.symlink, |inode| inode.size = 3),
        kind: FindingKind::Names,
        expected: &["a symlink whose target is not 3 bytes long"],
    },
    Injection {
        what: "attributes that an inode does not know of",
        inject: |s| {
            s.state.ns.xattrs.insert(s.small.0, Default::default());
        },
        kind: FindingKind::Names,
        expected: &["extended attributes are missing or unexpected"],
    },
    Injection {
        what: "a goal of nobody",
        inject: |s| s.state.ns.goals.set(Ino(3000), goal(2)),
        kind: FindingKind::File,
        expected: &["inode 3000", "has a goal but does not exist"],
    },
    Injection {
        what: "a goal of a link",
        inject: |s| s.state.ns.goals.set(s.symlink, goal(2)),
        kind: FindingKind::File,
        expected: &["has a goal, and is Symlink"],
    },
    Injection {
        what: "a goal that can't be",
        inject: |s| s.state.ns.goals.set(s.small, goal(0)),
        kind: FindingKind::File,
        expected: &["/dir/sub/small", "has an invalid goal"],
    },
    Injection {
        what: "a goal that was not counted",
        inject: |s| s.state.ns.goals.inject(s.dir, goal(1)),
        kind: FindingKind::Counter,
        expected: &["goals", "counter [0, 0,", "counted [0, 1,"],
    },
    Injection {
        what: "no root",
        inject: |s| s.state.ns.inodes.remove(Ino::ROOT),
        kind: FindingKind::Names,
        expected: &["has no root directory"],
    },
];

const FILES: &[Injection] = &[
    Injection {
        what: "a pointer to a chunk that is not there",
        inject: |s| s.state.ns.update(s.small, |inode| inode.payload = Payload::First(chunk(77))),
        kind: FindingKind::File,
        expected: &["at index 0", "000100000000004d", "not in the map"],
    },
    Injection {
        what: "a pointer to a chunk that was deleted",
        inject: |s| s.state.ns.update(s.small, |inode| inode.payload = Payload::First(chunk(5))),
        kind: FindingKind::File,
        expected: &["which was deleted (I18)"],
    },
    Injection {
        what: "a pointer to another file's chunk",
        inject: |s| s.state.ns.update(s.small, |inode| inode.payload = Payload::First(chunk(2))),
        kind: FindingKind::File,
        expected: &["which belongs to inode"],
    },
    Injection {
        what: "a committed chunk beyond the size",
        inject: |s| s.state.ns.update(s.big, |inode| inode.size = 65_536),
        kind: FindingKind::File,
        expected: &["/dir/big", "lies beyond the size of 65536 bytes"],
    },
    Injection {
        what: "a list of chunks that the inode does not know of",
        inject: |s| s.state.ns.update(s.big, |inode| inode.payload = Payload::Nothing),
        kind: FindingKind::File,
        expected: &["has a chunk list but is marked as having none"],
    },
    Injection {
        what: "a list of chunks of nobody",
        inject: |s| {
            s.state.ns.chunk_lists.insert(3000, [(1, chunk(2))].into_iter().collect());
        },
        kind: FindingKind::File,
        expected: &["has a chunk list but does not exist"],
    },
    Injection {
        what: "a truncation of a chunk that is not there",
        inject: |s| {
            let size_epoch = s.state.ns.getattr(s.small).unwrap().size_epoch;
            let boundary = Boundary { chunk: chunk(9), index: ChunkIndex(0), from: 5, size_epoch };
            s.state.ns.intents.insert(s.small, Intent { size: 5, boundary });
        },
        kind: FindingKind::File,
        expected: &["is being truncated in chunk"],
    },
    Injection {
        what: "a truncation of another epoch",
        inject: |s| {
            let boundary =
                Boundary { chunk: chunk(1), index: ChunkIndex(0), from: 5, size_epoch: SizeEpoch(9) };
            s.state.ns.intents.insert(s.small, Intent { size: 5, boundary });
        },
        kind: FindingKind::File,
        expected: &["is being truncated at epoch e9"],
    },
];

const CHUNKS: &[Injection] = &[
    Injection {
        what: "a count of pointers too high",
        inject: |s| meta(s, 1, |meta| meta.others = vec![ChunkSlot { ino: Ino(2), index: ChunkIndex(9) }]),
        kind: FindingKind::Chunk,
        expected: &["1 references, but its reference count is 2 (I18)"],
    },
    Injection {
        what: "a chunk that nobody points to",
        inject: |s| s.state.ns.update(s.small, |inode| inode.payload = Payload::Nothing),
        kind: FindingKind::Chunk,
        expected: &["chunk 0001000000000001", "no file points to it"],
    },
    Injection {
        what: "a tombstone of a chunk in use",
        inject: |s| s.state.tombstones.insert(chunk(1), tombstone()),
        kind: FindingKind::Tombstone,
        expected: &["chunk 0001000000000001", "has a tombstone, and is in the map"],
    },
    Injection {
        what: "the same member twice",
        inject: |s| {
            meta(s, 1, |meta| meta.layout = Layout::replicated(Members::of(&[ServerNum(1), ServerNum(1)])))
        },
        kind: FindingKind::Chunk,
        expected: &["lists s1 twice"],
    },
    Injection {
        what: "a member that never registered",
        inject: |s| {
            meta(s, 1, |meta| meta.layout = Layout::replicated(Members::of(&[ServerNum(1), ServerNum(9)])))
        },
        kind: FindingKind::Chunk,
        expected: &["is on s9, which never registered"],
    },
    Injection {
        what: "no members",
        inject: |s| meta(s, 1, |meta| meta.layout = Layout::replicated(Members::default())),
        kind: FindingKind::Chunk,
        expected: &["has no replicas"],
    },
    Injection {
        what: "a learner that is a member",
        inject: |s| meta(s, 1, |meta| meta.learners = vec![ServerNum(2)]),
        kind: FindingKind::Chunk,
        expected: &["backfill to s2, which is already listed"],
    },
    Injection {
        what: "a learner during a recovery",
        inject: |s| {
            meta(s, 1, |meta| {
                meta.state = ChunkState::Recovering(ChunkVersion(2));
                meta.learners = vec![ServerNum(3)];
            });
        },
        kind: FindingKind::Chunk,
        expected: &["has a backfill during recovery (I16)"],
    },
    Injection {
        what: "a primary that leaves",
        inject: |s| meta(s, 1, |meta| meta.leaving = Some(ServerNum(1))),
        kind: FindingKind::Chunk,
        expected: &["is removing s1, which is not a secondary"],
    },
    Injection {
        what: "a member that leaves during a recovery",
        inject: |s| {
            meta(s, 1, |meta| {
                meta.state = ChunkState::Recovering(ChunkVersion(2));
                meta.leaving = Some(ServerNum(2));
            });
        },
        kind: FindingKind::Chunk,
        expected: &["is removing s2 while another change is in progress (I16)"],
    },
    Injection {
        what: "a fence at the version",
        inject: |s| meta(s, 1, |meta| meta.state = ChunkState::Recovering(ChunkVersion(1))),
        kind: FindingKind::Chunk,
        expected: &["fenced at v1, not above its version v1"],
    },
    Injection {
        what: "losses of a version to come",
        inject: |s| meta(s, 1, |meta| meta.lossy = ChunkVersion(4)),
        kind: FindingKind::Chunk,
        expected: &["lost writes at v4, above its version v1"],
    },
    Injection {
        what: "a configuration 0",
        inject: |s| meta(s, 1, |meta| meta.config = ConfigNum(0)),
        kind: FindingKind::Chunk,
        expected: &["is zero"],
    },
    Injection {
        what: "an opening 0",
        inject: |s| meta(s, 1, |meta| meta.open_num = OpenNum(0)),
        kind: FindingKind::Chunk,
        expected: &["o0 (I2)"],
    },
    Injection {
        what: "synced without being written",
        inject: |s| meta(s, 1, |meta| meta.written = false),
        kind: FindingKind::Chunk,
        expected: &["was synced, and never written"],
    },
];

const FINALIZED: &[Injection] = &[
    Injection {
        what: "an open chunk with a digest",
        inject: |s| meta(s, 1, |meta| meta.digest = 7),
        kind: FindingKind::Chunk,
        expected: &["is open for writing but has a digest"],
    },
    Injection {
        what: "a recovery of a closed chunk",
        inject: |s| {
            meta(s, 1, |meta| {
                (meta.open, meta.digest) = (false, 7);
                meta.state = ChunkState::Recovering(ChunkVersion(2));
            });
        },
        kind: FindingKind::Chunk,
        expected: &["is finalized but in recovery"],
    },
];

const REST: &[Injection] = &[
    Injection {
        what: "a directory grant of an ended session",
        inject: |s| s.state.dir_grants.restore(DirEntry::Grant(s.dir, SessionId(9))),
        kind: FindingKind::Session,
        expected: &["/dir", "is granted to session", "which does not exist"],
    },
    Injection {
        what: "a directory grant on an orphan",
        inject: |s| s.state.dir_grants.restore(DirEntry::Grant(s.orphan, s.state.sessions.last())),
        kind: FindingKind::Session,
        expected: &["is not a directory with a name"],
    },
    Injection {
        what: "a given-up replica of a server that never registered",
        inject: |s| {
            s.state.accepted_losses = Arc::new([(chunk(1), vec![ServerNum(9)])].into_iter().collect())
        },
        kind: FindingKind::Chunk,
        expected: &["chunk 0001000000000001", "was discarded on s9, which never registered"],
    },
    Injection {
        what: "a given-up chunk that nothing names",
        inject: |s| {
            s.state.accepted_losses = Arc::new([(chunk(70), vec![ServerNum(1)])].into_iter().collect())
        },
        kind: FindingKind::Chunk,
        expected: &["was discarded but has neither a file nor a tombstone"],
    },
    Injection {
        what: "a chunk id that was never given out",
        inject: |s| {
            let index = ChunkIndex(1);
            let meta = ChunkMeta::new(s.big, index, Members::of(&[ServerNum(1), ServerNum(2)]));
            s.state.chunks.insert(chunk(5000), &meta);
            let list = s.state.ns.chunk_lists.get_mut(s.big.0).unwrap();
            list.insert(index.0, chunk(5000));
        },
        kind: FindingKind::Id,
        expected: &["its id was never allocated"],
    },
    Injection {
        what: "a tombstone of a record to come",
        inject: |s| s.state.tombstones.insert(chunk(6), Tombstone { index: LogIndex(999), ..tombstone() }),
        kind: FindingKind::Tombstone,
        expected: &["refers to record 999, but the log ends"],
    },
    Injection {
        what: "a tombstone for a server that never registered",
        inject: |s| {
            let servers = Box::new([ServerNum(9)]);
            s.state.tombstones.insert(chunk(6), Tombstone { servers, ..tombstone() });
        },
        kind: FindingKind::Tombstone,
        expected: &["names s9, which never registered"],
    },
    Injection {
        what: "a tombstone outside the ids given out",
        inject: |s| s.state.tombstones.insert(chunk(5000), tombstone()),
        kind: FindingKind::Id,
        expected: &["its tombstone's id was never allocated"],
    },
    Injection {
        what: "an inode number that is still to be given",
        inject: |s| s.state.ns.next_ino = s.small.0,
        kind: FindingKind::Id,
        expected: &["its number is not below"],
    },
    Injection {
        what: "a session number that is still to be given",
        inject: |s| s.state.sessions.restore_last(SessionId(0)),
        kind: FindingKind::Id,
        expected: &["session 1", "above the last one allocated"],
    },
    Injection {
        what: "two servers of one identity",
        inject: |s| {
            s.state.servers.restore(Server {
                num: ServerNum(4),
                info: server(1),
                reconciled: false,
                draining: false,
            })
        },
        kind: FindingKind::Id,
        expected: &["server s1", "is not found by its identity"],
    },
    Injection {
        what: "two chunk sizes",
        inject: |s| s.state.ns.chunk_size = ChunkSize::DEFAULT,
        kind: FindingKind::Id,
        expected: &["has two chunk sizes"],
    },
    Injection {
        what: "a count of directories",
        inject: |s| s.state.ns.directory_count = 9,
        kind: FindingKind::Counter,
        expected: &["directories", "counter 9, counted 3"],
    },
    Injection {
        what: "a count of a server's replicas",
        inject: |s| s.state.chunks.inject_count(ServerNum(2), 7),
        kind: FindingKind::Counter,
        expected: &["replicas on s2", "counter 7, counted 2"],
    },
    Injection {
        what: "a count of replicas of nobody",
        inject: |s| s.state.chunks.inject_count(ServerNum(9), 1),
        kind: FindingKind::Counter,
        expected: &["replicas on s9", "counter 1, counted 0"],
    },
    Injection {
        what: "records of a cluster that was never initialized",
        inject: |s| s.state = State { cluster: None, ..s.state.clone() },
        kind: FindingKind::Id,
        expected: &["was never initialized"],
    },
    Injection {
        what: "a log that came to another state before",
        inject: |s| s.state.running_hash.inject(LogIndex(10_000)),
        kind: FindingKind::Counter,
        expected: &["the log", "state hash mismatch at record 10000"],
    },
];

#[test]
fn every_injected_inconsistency_is_found() {
    let mut injected = 0;
    for injection in [NAMES, FILES, CHUNKS, FINALIZED, REST].into_iter().flatten() {
        let mut sample = sample();
        (injection.inject)(&mut sample);
        let found = findings(&sample.state, 1 << 20);
        let hit = found.iter().find(|finding| {
            let line = format!("{} {}", finding.object, finding.what);
            finding.kind == injection.kind && injection.expected.iter().all(|word| line.contains(word))
        });
        assert!(hit.is_some(), "{}: not found in {found:#?}", injection.what);
        assert_eq!(found, findings(&sample.state, 1), "{}: in small steps", injection.what);
        assert!(sample.state.check().is_err(), "{}", injection.what);
        injected += 1;
    }
    assert!(injected >= 50, "{injected}");
}
