//! The table of inconsistencies that are injected into the logged state.

use std::sync::Arc;

use dfs_proto::admin::{FindingKind, Goal};
use dfs_proto::ids::{ChunkVersion, ConfigNum, Ino, LogIndex, OpenNum, ServerNum, SessionId, SizeEpoch};
use dfs_proto::meta::FileKind;
use dfs_proto::units::{ChunkIndex, ChunkSize};

use super::{Sample, chunk, findings, sample, server};
use crate::core::state::State;
use crate::core::state::chunks::{ChunkMeta, ChunkState, Layout, Members, Pointer};
use crate::core::state::namespace::{Directory, Payload};
use crate::core::state::ops::{Boundary, Intent};
use crate::core::state::servers::Server;
use crate::core::state::tombstones::Tombstone;

struct Plant {
    what: &'static str,
    plant: fn(&mut Sample),
    kind: FindingKind,
    /// Strings that the finding's object and description must contain.
    says: &'static [&'static str],
}

fn entry(sample: &mut Sample, dir: Ino, change: impl FnOnce(&mut Directory)) {
    sample.state.ns.entries_mut(dir, change);
}

fn meta(sample: &mut Sample, counter: u64, change: impl FnOnce(&mut ChunkMeta)) {
    let mut meta = sample.state.chunks.get(chunk(counter)).unwrap();
    change(&mut meta);
    sample.state.chunks.plant(chunk(counter), &meta);
}

fn goal(goal: u8) -> Goal {
    Goal { goal: Some(goal), max: None }
}

fn tombstone() -> Tombstone {
    let servers = Box::new([ServerNum(1)]);
    Tombstone { index: LogIndex(3), sec: 0, version: ChunkVersion(1), servers, done: false }
}

const NAMES: &[Plant] = &[
    Plant {
        what: "an entry without an inode",
        plant: |s| {
            let dir = s.dir;
            entry(s, dir, |d| d.insert(b"nobody", Ino(3000), FileKind::File));
        },
        kind: FindingKind::Names,
        says: &["/dir", "nobody", "inode 3000", "does not exist"],
    },
    Plant {
        what: "an inode without an entry",
        plant: |s| {
            let sub = s.sub;
            entry(s, sub, |d| d.remove(b"small"));
        },
        kind: FindingKind::Names,
        says: &["has 0 names, but its link count is 1"],
    },
    Plant {
        what: "an entry of another kind",
        plant: |s| {
            let (sub, small) = (s.sub, s.small);
            entry(s, sub, |d| d.replace(b"small", small, FileKind::Fifo));
        },
        kind: FindingKind::Names,
        says: &["small", "has type Fifo", "is File"],
    },
    Plant {
        what: "a link count too high",
        plant: |s| s.state.ns.update(s.linked, |inode| inode.nlink = 3),
        kind: FindingKind::Names,
        says: &["has 2 names, but its link count is 3"],
    },
    Plant {
        what: "a directory's links do not count its directories",
        plant: |s| s.state.ns.update(s.dir, |inode| inode.nlink = 2),
        kind: FindingKind::Names,
        says: &["/dir", "1 subdirectories imply 3 links, but its link count is 2"],
    },
    Plant {
        what: "a directory's parent is another one",
        plant: |s| s.state.ns.update(s.sub, |inode| inode.parent = Ino::ROOT),
        kind: FindingKind::Names,
        says: &["sub", "whose parent is inode 1"],
    },
    Plant {
        what: "a directory with two names",
        plant: |s| {
            let sub = s.sub;
            entry(s, Ino::ROOT, |d| d.insert(b"twice", sub, FileKind::Dir));
        },
        kind: FindingKind::Names,
        says: &["a directory with 2 names, not 1"],
    },
    Plant {
        what: "two directories that lie in each other",
        plant: |s| {
            let (dir, sub) = (s.dir, s.sub);
            entry(s, Ino::ROOT, |d| d.remove(b"dir"));
            entry(s, sub, |d| d.insert(b"dir", dir, FileKind::Dir));
            s.state.ns.update(dir, |inode| inode.parent = sub);
            s.state.ns.update(sub, |inode| inode.nlink = 3);
            s.state.ns.update(Ino::ROOT, |inode| inode.nlink = 2);
        },
        kind: FindingKind::Names,
        says: &["a directory that is its own ancestor"],
    },
    Plant {
        what: "a way up that ends",
        plant: |s| {
            let dir = s.dir;
            entry(s, Ino::ROOT, |d| d.remove(b"dir"));
            s.state.ns.update(dir, |inode| inode.parent = Ino(3000));
        },
        kind: FindingKind::Names,
        says: &["the path to the root ends at inode 3000"],
    },
    Plant {
        what: "entries of what is no directory",
        plant: |s| {
            let big = s.big;
            entry(s, big, |d| d.insert(b"in a file", Ino(3000), FileKind::File));
        },
        kind: FindingKind::Names,
        says: &["has entries but is not a directory"],
    },
    Plant {
        what: "entries of nobody",
        plant: |s| entry(s, Ino(3000), |d| d.insert(b"lost", Ino(3001), FileKind::File)),
        kind: FindingKind::Names,
        says: &["inode 3000", "has entries but does not exist"],
    },
    Plant {
        what: "a nameless inode that is no orphan",
        plant: |s| {
            s.state.ns.orphans.remove(s.orphan.0);
        },
        kind: FindingKind::Names,
        says: &["has no links but is not an orphan"],
    },
    Plant {
        what: "an orphan with a name",
        plant: |s| {
            s.state.ns.orphans.insert(s.small.0, ());
        },
        kind: FindingKind::Names,
        says: &["an orphan with a nonzero link count"],
    },
    Plant {
        what: "an orphan that does not exist",
        plant: |s| {
            s.state.ns.orphans.insert(3000, ());
        },
        kind: FindingKind::Names,
        says: &["inode 3000", "an orphan that does not exist"],
    },
    Plant {
        what: "a symlink without a target",
        plant: |s| {
            s.state.ns.symlinks.remove(s.symlink.0);
        },
        kind: FindingKind::Names,
        says: &["a symlink without a target"],
    },
    Plant {
        what: "a symlink of another length",
        plant: |s| s.state.ns.update(s.symlink, |inode| inode.size = 3),
        kind: FindingKind::Names,
        says: &["a symlink whose target is not 3 bytes long"],
    },
    Plant {
        what: "attributes that an inode does not know of",
        plant: |s| {
            s.state.ns.xattrs.insert(s.small.0, Default::default());
        },
        kind: FindingKind::Names,
        says: &["extended attributes are missing or unexpected"],
    },
    Plant {
        what: "a goal of nobody",
        plant: |s| s.state.ns.goals.set(Ino(3000), goal(2)),
        kind: FindingKind::File,
        says: &["inode 3000", "has a goal but does not exist"],
    },
    Plant {
        what: "a goal of a link",
        plant: |s| s.state.ns.goals.set(s.symlink, goal(2)),
        kind: FindingKind::File,
        says: &["has a goal, and is Symlink"],
    },
    Plant {
        what: "a goal that can't be",
        plant: |s| s.state.ns.goals.set(s.small, goal(0)),
        kind: FindingKind::File,
        says: &["/dir/sub/small", "has an invalid goal"],
    },
    Plant {
        what: "a goal that was not counted",
        plant: |s| s.state.ns.goals.plant(s.dir, goal(1)),
        kind: FindingKind::Counter,
        says: &["goals", "counter [0, 0,", "counted [0, 1,"],
    },
    Plant {
        what: "no root",
        plant: |s| s.state.ns.inodes.remove(Ino::ROOT),
        kind: FindingKind::Names,
        says: &["has no root directory"],
    },
];

const FILES: &[Plant] = &[
    Plant {
        what: "a pointer to a chunk that is not there",
        plant: |s| s.state.ns.update(s.small, |inode| inode.payload = Payload::First(chunk(77))),
        kind: FindingKind::File,
        says: &["at index 0", "000100000000004d", "not in the map"],
    },
    Plant {
        what: "a pointer to a chunk that was deleted",
        plant: |s| s.state.ns.update(s.small, |inode| inode.payload = Payload::First(chunk(5))),
        kind: FindingKind::File,
        says: &["which was deleted (I18)"],
    },
    Plant {
        what: "a pointer to another file's chunk",
        plant: |s| s.state.ns.update(s.small, |inode| inode.payload = Payload::First(chunk(2))),
        kind: FindingKind::File,
        says: &["which belongs to inode"],
    },
    Plant {
        what: "a committed chunk beyond the size",
        plant: |s| s.state.ns.update(s.big, |inode| inode.size = 65_536),
        kind: FindingKind::File,
        says: &["/dir/big", "lies beyond the size of 65536 bytes"],
    },
    Plant {
        what: "a list of chunks that the inode does not know of",
        plant: |s| s.state.ns.update(s.big, |inode| inode.payload = Payload::Nothing),
        kind: FindingKind::File,
        says: &["has a chunk list but is marked as having none"],
    },
    Plant {
        what: "a list of chunks of nobody",
        plant: |s| {
            s.state.ns.chunk_lists.insert(3000, [(1, chunk(2))].into_iter().collect());
        },
        kind: FindingKind::File,
        says: &["has a chunk list but does not exist"],
    },
    Plant {
        what: "a truncation of a chunk that is not there",
        plant: |s| {
            let size_epoch = s.state.ns.getattr(s.small).unwrap().size_epoch;
            let boundary = Boundary { chunk: chunk(9), index: ChunkIndex(0), from: 5, size_epoch };
            s.state.ns.intents.insert(s.small, Intent { size: 5, boundary });
        },
        kind: FindingKind::File,
        says: &["is being truncated in chunk"],
    },
    Plant {
        what: "a truncation of another epoch",
        plant: |s| {
            let boundary =
                Boundary { chunk: chunk(1), index: ChunkIndex(0), from: 5, size_epoch: SizeEpoch(9) };
            s.state.ns.intents.insert(s.small, Intent { size: 5, boundary });
        },
        kind: FindingKind::File,
        says: &["is being truncated at epoch e9"],
    },
];

const CHUNKS: &[Plant] = &[
    Plant {
        what: "a count of pointers too high",
        plant: |s| meta(s, 1, |meta| meta.others = vec![Pointer { ino: Ino(2), index: ChunkIndex(9) }]),
        kind: FindingKind::Chunk,
        says: &["1 references, but its reference count is 2 (I18)"],
    },
    Plant {
        what: "a chunk that nobody points to",
        plant: |s| s.state.ns.update(s.small, |inode| inode.payload = Payload::Nothing),
        kind: FindingKind::Chunk,
        says: &["chunk 0001000000000001", "no file points to it"],
    },
    Plant {
        what: "a tombstone of a chunk in use",
        plant: |s| s.state.tombstones.insert(chunk(1), tombstone()),
        kind: FindingKind::Tombstone,
        says: &["chunk 0001000000000001", "has a tombstone, and is in the map"],
    },
    Plant {
        what: "the same member twice",
        plant: |s| {
            meta(s, 1, |meta| meta.layout = Layout::replicated(Members::of(&[ServerNum(1), ServerNum(1)])))
        },
        kind: FindingKind::Chunk,
        says: &["lists s1 twice"],
    },
    Plant {
        what: "a member that never registered",
        plant: |s| {
            meta(s, 1, |meta| meta.layout = Layout::replicated(Members::of(&[ServerNum(1), ServerNum(9)])))
        },
        kind: FindingKind::Chunk,
        says: &["is on s9, which never registered"],
    },
    Plant {
        what: "no members",
        plant: |s| meta(s, 1, |meta| meta.layout = Layout::replicated(Members::default())),
        kind: FindingKind::Chunk,
        says: &["has no replicas"],
    },
    Plant {
        what: "a learner that is a member",
        plant: |s| meta(s, 1, |meta| meta.learners = vec![ServerNum(2)]),
        kind: FindingKind::Chunk,
        says: &["backfill to s2, which is already listed"],
    },
    Plant {
        what: "a learner during a recovery",
        plant: |s| {
            meta(s, 1, |meta| {
                meta.state = ChunkState::Recovering(ChunkVersion(2));
                meta.learners = vec![ServerNum(3)];
            });
        },
        kind: FindingKind::Chunk,
        says: &["has a backfill during recovery (I16)"],
    },
    Plant {
        what: "a primary that leaves",
        plant: |s| meta(s, 1, |meta| meta.leaving = Some(ServerNum(1))),
        kind: FindingKind::Chunk,
        says: &["is removing s1, which is not a secondary"],
    },
    Plant {
        what: "a member that leaves during a recovery",
        plant: |s| {
            meta(s, 1, |meta| {
                meta.state = ChunkState::Recovering(ChunkVersion(2));
                meta.leaving = Some(ServerNum(2));
            });
        },
        kind: FindingKind::Chunk,
        says: &["is removing s2 while another change is in progress (I16)"],
    },
    Plant {
        what: "a fence at the version",
        plant: |s| meta(s, 1, |meta| meta.state = ChunkState::Recovering(ChunkVersion(1))),
        kind: FindingKind::Chunk,
        says: &["fenced at v1, not above its version v1"],
    },
    Plant {
        what: "losses of a version to come",
        plant: |s| meta(s, 1, |meta| meta.lossy = ChunkVersion(4)),
        kind: FindingKind::Chunk,
        says: &["lost writes at v4, above its version v1"],
    },
    Plant {
        what: "a configuration 0",
        plant: |s| meta(s, 1, |meta| meta.config = ConfigNum(0)),
        kind: FindingKind::Chunk,
        says: &["is zero"],
    },
    Plant {
        what: "an opening 0",
        plant: |s| meta(s, 1, |meta| meta.open_num = OpenNum(0)),
        kind: FindingKind::Chunk,
        says: &["o0 (I2)"],
    },
    Plant {
        what: "synced without being written",
        plant: |s| meta(s, 1, |meta| meta.written = false),
        kind: FindingKind::Chunk,
        says: &["was synced, and never written"],
    },
];

const CLOSED: &[Plant] = &[
    Plant {
        what: "an open chunk with a digest",
        plant: |s| meta(s, 1, |meta| meta.digest = 7),
        kind: FindingKind::Chunk,
        says: &["is open for writing but has a digest"],
    },
    Plant {
        what: "a recovery of a closed chunk",
        plant: |s| {
            meta(s, 1, |meta| {
                (meta.open, meta.digest) = (false, 7);
                meta.state = ChunkState::Recovering(ChunkVersion(2));
            });
        },
        kind: FindingKind::Chunk,
        says: &["is finalized but in recovery"],
    },
];

const REST: &[Plant] = &[
    Plant {
        what: "a given-up replica of a server that never registered",
        plant: |s| s.state.given_up = Arc::new([(chunk(1), vec![ServerNum(9)])].into_iter().collect()),
        kind: FindingKind::Chunk,
        says: &["chunk 0001000000000001", "was discarded on s9, which never registered"],
    },
    Plant {
        what: "a given-up chunk that nothing names",
        plant: |s| s.state.given_up = Arc::new([(chunk(70), vec![ServerNum(1)])].into_iter().collect()),
        kind: FindingKind::Chunk,
        says: &["was discarded but has neither a file nor a tombstone"],
    },
    Plant {
        what: "a chunk id that was never given out",
        plant: |s| {
            let index = ChunkIndex(1);
            let meta = ChunkMeta::new(s.big, index, Members::of(&[ServerNum(1), ServerNum(2)]));
            s.state.chunks.insert(chunk(5000), &meta);
            let list = s.state.ns.chunk_lists.get_mut(s.big.0).unwrap();
            list.insert(index.0, chunk(5000));
        },
        kind: FindingKind::Id,
        says: &["its id was never allocated"],
    },
    Plant {
        what: "a tombstone of a record to come",
        plant: |s| s.state.tombstones.insert(chunk(6), Tombstone { index: LogIndex(999), ..tombstone() }),
        kind: FindingKind::Tombstone,
        says: &["refers to record 999, but the log ends"],
    },
    Plant {
        what: "a tombstone for a server that never registered",
        plant: |s| {
            let servers = Box::new([ServerNum(9)]);
            s.state.tombstones.insert(chunk(6), Tombstone { servers, ..tombstone() });
        },
        kind: FindingKind::Tombstone,
        says: &["names s9, which never registered"],
    },
    Plant {
        what: "a tombstone outside the ids given out",
        plant: |s| s.state.tombstones.insert(chunk(5000), tombstone()),
        kind: FindingKind::Id,
        says: &["its tombstone's id was never allocated"],
    },
    Plant {
        what: "an inode number that is still to be given",
        plant: |s| s.state.ns.next_ino = s.small.0,
        kind: FindingKind::Id,
        says: &["its number is not below"],
    },
    Plant {
        what: "a session number that is still to be given",
        plant: |s| s.state.sessions.restore_last(SessionId(0)),
        kind: FindingKind::Id,
        says: &["session 1", "above the last one allocated"],
    },
    Plant {
        what: "two servers of one identity",
        plant: |s| {
            s.state.servers.restore(Server {
                num: ServerNum(4),
                info: server(1),
                settled: false,
                draining: false,
            })
        },
        kind: FindingKind::Id,
        says: &["server s1", "is not found by its identity"],
    },
    Plant {
        what: "two chunk sizes",
        plant: |s| s.state.ns.chunk_size = ChunkSize::DEFAULT,
        kind: FindingKind::Id,
        says: &["has two chunk sizes"],
    },
    Plant {
        what: "a count of directories",
        plant: |s| s.state.ns.directory_count = 9,
        kind: FindingKind::Counter,
        says: &["directories", "counter 9, counted 3"],
    },
    Plant {
        what: "a count of a server's replicas",
        plant: |s| s.state.chunks.plant_count(ServerNum(2), 7),
        kind: FindingKind::Counter,
        says: &["replicas on s2", "counter 7, counted 2"],
    },
    Plant {
        what: "a count of replicas of nobody",
        plant: |s| s.state.chunks.plant_count(ServerNum(9), 1),
        kind: FindingKind::Counter,
        says: &["replicas on s9", "counter 1, counted 0"],
    },
    Plant {
        what: "records of a cluster that was never initialized",
        plant: |s| s.state = State { cluster: None, ..s.state.clone() },
        kind: FindingKind::Id,
        says: &["was never initialized"],
    },
    Plant {
        what: "a log that came to another state before",
        plant: |s| s.state.trail.plant(LogIndex(10_000)),
        kind: FindingKind::Counter,
        says: &["the log", "state hash mismatch at record 10000"],
    },
];

#[test]
fn every_plant_is_found() {
    let mut planted = 0;
    for plant in [NAMES, FILES, CHUNKS, CLOSED, REST].into_iter().flatten() {
        let mut sample = sample();
        (plant.plant)(&mut sample);
        let found = findings(&sample.state, 1 << 20);
        let hit = found.iter().find(|finding| {
            let line = format!("{} {}", finding.object, finding.what);
            finding.kind == plant.kind && plant.says.iter().all(|word| line.contains(word))
        });
        assert!(hit.is_some(), "{}: not found in {found:#?}", plant.what);
        assert_eq!(found, findings(&sample.state, 1), "{}: in small steps", plant.what);
        assert!(sample.state.check().is_err(), "{}", plant.what);
        planted += 1;
    }
    assert!(planted >= 50, "{planted}");
}
