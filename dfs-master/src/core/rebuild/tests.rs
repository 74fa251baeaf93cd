//! Tests that rebuild a namespace from replica headers.

use dfs_proto::admin::Goal;
use dfs_proto::checksum::Digest;
use dfs_proto::coding::{FragmentOf, Shape};
use dfs_proto::ids::{ChunkVersion, ConfigNum, DiskId, OpenNum, Seq, SizeEpoch};
use dfs_proto::listing::{ListedFile, Text};
use dfs_proto::note::NotedGoals;
use dfs_proto::units::ChunkIndex;

use super::*;
use crate::core::state::checkpoint::CheckpointDecoder;

const CHUNK: u32 = 64 << 10;
const NOW: Timespec = Timespec { sec: 1000, nsec: 0 };

fn chunk_id(counter: u64) -> ChunkId {
    ChunkId::new(Generation(1), counter)
}

/// Returns one server with a single disk for each list of replicas.
fn disks(replicas: &[Vec<ListedReplica>]) -> Vec<Disk> {
    let disk = |(at, replicas): (usize, &Vec<ListedReplica>)| Disk {
        disk: ListedDisk {
            path: format!("/d{at}"),
            cluster: ClusterId(7),
            server: ServerId(100 + at as u128),
            disk: DiskId(200 + at as u128),
            generation: Generation(1),
            max_term: Term(3),
            max_index: LogIndex(500),
            starts: 4,
        },
        replicas: replicas.clone(),
        unfit: Vec::new(),
        damaged_slots: 0,
    };
    replicas.iter().enumerate().map(disk).collect()
}

/// Returns a finalized replica with an accurate back-reference.
fn replica(counter: u64, ino: u64, index: u64, path: &str, size: u64) -> ListedReplica {
    let size_here = size.saturating_sub(index * u64::from(CHUNK)).min(u64::from(CHUNK));
    ListedReplica {
        chunk: chunk_id(counter),
        version: ChunkVersion(1),
        config: ConfigNum(1),
        open_num: OpenNum(1),
        size_epoch: SizeEpoch(0),
        seq_synced: Seq(1),
        ino: Ino(ino),
        index: ChunkIndex(index),
        extent: u32::try_from(size_here).unwrap(),
        members: 2,
        learner: false,
        failed: false,
        digest: Some(Digest(u128::from(counter))),
        modified: Timespec { sec: 10, nsec: 0 },
        file: Some(ListedFile {
            fragment: None,
            path: Text::of(path.as_bytes().to_vec()),
            size,
            epoch: SizeEpoch(0),
            chunk_size: ChunkSize::try_from(CHUNK).unwrap(),
            goals: NotedGoals::default(),
        }),
    }
}

fn open(replica: ListedReplica) -> ListedReplica {
    ListedReplica { digest: None, ..replica }
}

/// Sets the size and size epoch in the replica's back-reference.
fn with_backref(mut replica: ListedReplica, size: u64, epoch: u32) -> ListedReplica {
    if let Some(file) = &mut replica.file {
        (file.size, file.epoch) = (size, SizeEpoch(epoch));
    }
    replica
}

/// The result of a rebuild, with the state read back from its checkpoint blocks.
struct RebuildResult {
    report: Report,
    state: State,
}

impl RebuildResult {
    fn of(disks: &[Disk]) -> RebuildResult {
        let rebuilt = rebuild(disks, Options::default(), NOW).unwrap();
        let mut reader = CheckpointDecoder::new(&rebuilt.checkpoint.sections()).unwrap();
        rebuilt.checkpoint.write(&mut |section, block| reader.block(section, block)).unwrap();
        let state = reader.finish().unwrap().into_state();
        state.check().unwrap();
        RebuildResult { report: rebuilt.report, state }
    }

    fn ino(&self, path: &str) -> Option<Ino> {
        let mut parts = path.split('/').skip(1);
        parts.try_fold(Ino::ROOT, |at, part| Some(self.state.ns.child(at, part.as_bytes())?.0))
    }

    fn size(&self, path: &str) -> u64 {
        self.state.ns.getattr(self.ino(path).unwrap_or_else(|| panic!("no {path}"))).unwrap().size
    }

    /// Returns the index and id counter of each chunk of the file.
    fn chunks(&self, path: &str) -> Vec<(u64, u64)> {
        let found = self.state.ns.chunks(self.ino(path).unwrap(), ChunkIndex(0), u64::MAX).unwrap();
        found.into_iter().map(|(index, chunk)| (index.0, chunk.counter())).collect()
    }
}

#[test]
fn files_keep_their_paths_and_get_root_only_modes() {
    let all = vec![
        replica(1, 5, 0, "/a/b/one", 10),
        replica(2, 6, 0, "/a/two", 100_000),
        replica(3, 6, 1, "/a/two", 100_000),
    ];
    let rebuilt = RebuildResult::of(&disks(&[all.clone(), all]));
    assert_eq!((rebuilt.ino("/a/b/one"), rebuilt.ino("/a/two")), (Some(Ino(5)), Some(Ino(6))));
    assert_eq!((rebuilt.size("/a/b/one"), rebuilt.size("/a/two")), (10, 100_000));
    assert_eq!(rebuilt.chunks("/a/two"), [(0, 2), (1, 3)]);
    for (path, mode) in [("/a", 0o700), ("/a/b", 0o700), ("/a/two", 0o600)] {
        let attr = rebuilt.state.ns.getattr(rebuilt.ino(path).unwrap()).unwrap();
        assert_eq!((attr.mode, attr.uid, attr.gid), (mode, 0, 0), "{path}");
    }
    assert_eq!(rebuilt.state.ns.getattr(Ino::ROOT).unwrap().mode, 0o700);
    assert!(rebuilt.state.ns.next_ino() > Ino(6));
    let cluster = rebuilt.state.cluster.unwrap();
    assert_eq!((cluster.generation, cluster.goal, cluster.ids_below), (Generation(2), 2, 4));
    assert_eq!(rebuilt.state.applied, LogIndex(501));
    let meta = rebuilt.state.chunks.get(chunk_id(2)).unwrap();
    assert!(!meta.open && meta.digest == 2 && meta.layout.replicas().len() == 2, "{meta:?}");
    assert_eq!(rebuilt.report.remarks, []);
    assert_eq!((rebuilt.report.files, rebuilt.report.bytes, rebuilt.report.chunks), (2, 100_010, 3));
}

#[test]
fn explicit_goals_are_restored_and_do_not_set_cluster_goal() {
    let goal = |goal| Goal { goal: Some(goal), max: None };
    let with = |mut replica: ListedReplica, at: i64, file: Goal, dir: Goal| {
        replica.modified.sec = at;
        if let Some(backref) = &mut replica.file {
            backref.goals = NotedGoals { file, dir };
        }
        replica
    };
    let all = vec![
        with(replica(1, 5, 0, "/a/one", 10), 10, goal(3), goal(3)),
        with(replica(2, 6, 0, "/a/two", 10), 20, Goal { max: Some(9), ..goal(3) }, goal(4)),
        with(replica(3, 7, 0, "/b/c/three", 10), 10, Goal::default(), Goal::default()),
        // The path is partial, so the directory that this goal belongs to is unknown.
        with(replica(4, 8, 0, "a/four", 10), 30, goal(3), goal(5)),
    ];
    let all: Vec<ListedReplica> = all
        .into_iter()
        .map(|replica| ListedReplica { members: if replica.ino == Ino(7) { 2 } else { 3 }, ..replica })
        .collect();
    let rebuilt = RebuildResult::of(&disks(&[all.clone(), all]));
    assert_eq!(rebuilt.state.cluster.unwrap().goal, 2, "three of four have another");
    let goals = ["/a/one", "/a/two", "/a", "/b/c/three", "/b/c", "/b"]
        .map(|path| rebuilt.state.ns.goals.get(rebuilt.ino(path).unwrap()));
    let none = Goal::default();
    assert_eq!(goals, [goal(3), Goal { max: Some(9), ..goal(3) }, goal(4), none, none, none]);
    assert_eq!(rebuilt.state.ns.goals.len(), 4);
}

#[test]
fn newer_file_keeps_contested_path() {
    let all = vec![replica(1, 5, 0, "/f", 1), replica(2, 9, 0, "/f", 2), replica(3, 7, 0, "/f.dfs-5", 3)];
    let rebuilt = RebuildResult::of(&disks(&[all]));
    assert_eq!(rebuilt.ino("/f"), Some(Ino(9)));
    assert_eq!(rebuilt.ino("/f.dfs-5"), Some(Ino(7)), "a real name wins over a generated one");
    assert_eq!(rebuilt.ino("/lost+found/ino-5/f"), Some(Ino(5)));
    assert_eq!(rebuilt.report.count(RemarkKind::Renamed), 1);
}

#[test]
fn directory_wins_name_conflict_with_file() {
    let all =
        vec![replica(1, 5, 0, "/a/f", 1), replica(2, 9, 0, "/a", 2), replica(3, 10, 0, "/lost+found", 3)];
    let rebuilt = RebuildResult::of(&disks(&[all]));
    assert_eq!((rebuilt.ino("/a/f"), rebuilt.ino("/a.dfs-9")), (Some(Ino(5)), Some(Ino(9))));
    assert_eq!(rebuilt.ino("/lost+found.dfs-10"), Some(Ino(10)));
}

#[test]
fn long_name_is_shortened_to_fit_suffix() {
    let path = format!("/{}", "n".repeat(255));
    let rebuilt = RebuildResult::of(&disks(&[vec![replica(1, 5, 0, &path, 1), replica(2, 9, 0, &path, 2)]]));
    assert_eq!(rebuilt.ino(&path), Some(Ino(9)));
    assert_eq!(rebuilt.ino(&format!("/{}.dfs-5", "n".repeat(249))), Some(Ino(5)));
}

#[test]
fn files_without_full_path_go_to_lost_and_found() {
    let mut without_backref = replica(4, 8, 0, "", 4);
    without_backref.file = None;
    let all = vec![
        replica(1, 5, 0, "", 1),
        replica(2, 6, 0, "nd/of/a/path", 2),
        replica(3, 7, 0, "/a/../b", 3),
        without_backref,
    ];
    let rebuilt = RebuildResult::of(&disks(&[all]));
    assert_eq!(rebuilt.ino("/lost+found/ino-5/file"), Some(Ino(5)));
    assert_eq!(rebuilt.ino("/lost+found/ino-6/nd/of/a/path"), Some(Ino(6)));
    assert_eq!(rebuilt.ino("/lost+found/ino-7/a/b"), Some(Ino(7)), "invalid components are dropped");
    assert_eq!(
        (rebuilt.ino("/lost+found/ino-8/file"), rebuilt.size("/lost+found/ino-8/file")),
        (Some(Ino(8)), 4)
    );
    assert_eq!(rebuilt.report.count(RemarkKind::LostAndFound), 4);
}

#[test]
fn newest_backref_determines_path() {
    let later =
        ListedReplica { modified: Timespec { sec: 11, nsec: 0 }, ..replica(2, 5, 1, "/new/f", 100_000) };
    let rebuilt = RebuildResult::of(&disks(&[vec![replica(1, 5, 0, "/old/f", 100_000), later]]));
    assert_eq!((rebuilt.ino("/new/f"), rebuilt.ino("/old")), (Some(Ino(5)), None));
}

#[test]
fn missing_chunk_becomes_reported_hole() {
    let size = 4 * u64::from(CHUNK);
    let all = vec![replica(1, 5, 0, "/f", size), replica(4, 5, 3, "/f", size)];
    let rebuilt = RebuildResult::of(&disks(&[all.clone(), all]));
    assert_eq!((rebuilt.size("/f"), rebuilt.chunks("/f")), (size, vec![(0, 1), (3, 4)]));
    let holes: Vec<_> = rebuilt.report.remarks.iter().filter(|one| one.kind == RemarkKind::Hole).collect();
    assert_eq!(holes.len(), 1);
    assert!(holes[0].what.contains("1 to 2"), "{holes:?}");
}

#[test]
fn chunk_without_usable_replica_is_lost_despite_older_chunk() {
    let old = replica(1, 5, 0, "/f", 10);
    let failed = ListedReplica { failed: true, ..replica(2, 5, 0, "/f", 10) };
    let learner = ListedReplica { learner: true, ..replica(2, 5, 0, "/f", 10) };
    let rest = replica(3, 5, 1, "/f", 100_000);
    let rebuilt = RebuildResult::of(&disks(&[vec![old, failed, rest], vec![learner]]));
    assert_eq!(rebuilt.chunks("/f"), [(1, 3)]);
    assert_eq!((rebuilt.report.count(RemarkKind::Lost), rebuilt.report.count(RemarkKind::Aside)), (1, 2));
    assert_eq!(rebuilt.report.count(RemarkKind::Left), 1);
}

#[test]
fn replicas_of_older_configurations_are_excluded() {
    let new = ListedReplica { config: ConfigNum(3), members: 1, ..open(replica(1, 5, 0, "/f", 10)) };
    // Fenced at a version that never became a configuration.
    let old = ListedReplica { version: ChunkVersion(9), ..open(replica(1, 5, 0, "/f", 4000)) };
    let rebuilt = RebuildResult::of(&disks(&[vec![old], vec![new]]));
    let meta = rebuilt.state.chunks.get(chunk_id(1)).unwrap();
    assert_eq!(meta.layout.replicas().as_slice(), [ServerNum(2)]);
    assert_eq!((meta.version, meta.config), (ChunkVersion(9), ConfigNum(3)), "the highest of any replica");
    assert!(meta.open && meta.open_num > OpenNum(1));
    assert_eq!(rebuilt.size("/f"), 10);
    assert_eq!((rebuilt.report.count(RemarkKind::Aside), rebuilt.report.count(RemarkKind::Missing)), (1, 0));
}

#[test]
fn newer_of_duplicate_replicas_on_a_server_wins() {
    let old = vec![replica(1, 5, 0, "/f", 10)];
    let new = ListedReplica { version: ChunkVersion(2), config: ConfigNum(2), ..replica(1, 5, 0, "/f", 20) };
    let new = vec![open(ListedReplica { members: 1, ..new })];
    for both in [[old.clone(), new.clone()], [new, old]] {
        let mut both = disks(&both);
        both[1].disk.server = both[0].disk.server;
        let rebuilt = RebuildResult::of(&both);
        let meta = rebuilt.state.chunks.get(chunk_id(1)).unwrap();
        assert_eq!((rebuilt.size("/f"), meta.layout.replicas().as_slice()), (20, &[ServerNum(1)][..]));
        assert_eq!(
            (rebuilt.report.count(RemarkKind::Aside), rebuilt.report.count(RemarkKind::Missing)),
            (1, 0)
        );
    }
}

#[test]
fn chunk_stays_open_unless_members_were_finalized_together() {
    for other in [
        open(replica(1, 5, 0, "/f", 10)),
        ListedReplica { digest: Some(Digest(99)), ..replica(1, 5, 0, "/f", 10) },
        ListedReplica { open_num: OpenNum(2), ..replica(1, 5, 0, "/f", 10) },
        ListedReplica { version: ChunkVersion(2), ..replica(1, 5, 0, "/f", 10) },
    ] {
        let rebuilt = RebuildResult::of(&disks(&[vec![replica(1, 5, 0, "/f", 10)], vec![other]]));
        let meta = rebuilt.state.chunks.get(chunk_id(1)).unwrap();
        assert!(meta.open && meta.digest == 0 && meta.layout.replicas().len() == 2, "{meta:?}");
    }
}

#[test]
fn missing_replicas_are_reported() {
    let rebuilt = RebuildResult::of(&disks(&[vec![replica(1, 5, 0, "/f", 10)]]));
    assert_eq!(rebuilt.report.count(RemarkKind::Missing), 1);
    assert_eq!(rebuilt.report.goal, 2, "as the configuration says");
}

#[test]
fn truncated_chunks_do_not_reappear() {
    let size = 3 * u64::from(CHUNK);
    // The file was rewritten after a truncation to zero, and its former chunks still await deletion.
    let old: Vec<_> = (0..3).map(|index| replica(1 + index, 5, index, "/f", size)).collect();
    let new = ListedReplica { size_epoch: SizeEpoch(1), extent: 7, ..open(replica(9, 5, 0, "/f", 0)) };
    let rebuilt = RebuildResult::of(&disks(&[[old.clone(), vec![with_backref(new, 0, 1)]].concat()]));
    assert_eq!((rebuilt.size("/f"), rebuilt.chunks("/f")), (7, vec![(0, 9)]));
    assert_eq!(rebuilt.report.count(RemarkKind::Left), 3);
    // Truncated within the second chunk: that one was zeroed, the first is unchanged, and the third is dropped.
    let mut truncated = old;
    truncated[1] = with_backref(
        ListedReplica { size_epoch: SizeEpoch(1), extent: 5, ..truncated[1].clone() },
        u64::from(CHUNK) + 5,
        1,
    );
    let rebuilt = RebuildResult::of(&disks(&[truncated.clone()]));
    assert_eq!((rebuilt.size("/f"), rebuilt.chunks("/f")), (u64::from(CHUNK) + 5, vec![(0, 1), (1, 2)]));
    // A file that has grown since keeps all its chunks.
    truncated[1] = with_backref(truncated[1].clone(), size, 1);
    let rebuilt = RebuildResult::of(&disks(&[truncated]));
    assert_eq!((rebuilt.size("/f"), rebuilt.chunks("/f").len()), (size, 3));
}

#[test]
fn file_size_is_restored_exactly() {
    // A backfilled member knows the end only to the block.
    let backfilled = ListedReplica { extent: 4096, ..replica(1, 5, 0, "/f", 10) };
    let rebuilt = RebuildResult::of(&disks(&[vec![backfilled.clone()], vec![backfilled.clone()]]));
    assert_eq!(rebuilt.size("/f"), 10, "the size recorded at finalization");
    let rebuilt =
        RebuildResult::of(&disks(&[vec![open(backfilled)], vec![open(replica(1, 5, 0, "/f", 10))]]));
    assert_eq!(rebuilt.size("/f"), 10, "the other member's");
    // The chunk was written after its back-reference.
    let grown = ListedReplica { extent: 5000, ..open(replica(1, 5, 0, "/f", 10)) };
    assert_eq!(RebuildResult::of(&disks(&[vec![grown]])).size("/f"), 5000);
    // The file ends with a hole.
    let sparse = with_backref(replica(1, 5, 0, "/f", 10), 1 << 40, 0);
    assert_eq!(RebuildResult::of(&disks(&[vec![sparse]])).size("/f"), 1 << 40);
}

#[test]
fn invalid_headers_are_skipped() {
    let mut all =
        vec![replica(1, 0, 0, "/a", 1), replica(2, 1, 0, "/b", 1), replica(3, u64::MAX, 0, "/c", 1)];
    all.push(ListedReplica { index: ChunkIndex(u64::MAX), ..replica(4, 5, 0, "/d", 1) });
    all.push(ListedReplica { extent: CHUNK + 1, ..replica(5, 6, 0, "/e", 1) });
    all.push(ListedReplica { extent: 0, ..with_backref(replica(6, 7, 0, "/g", 0), 0, 0) });
    let rebuilt = RebuildResult::of(&disks(&[all]));
    assert_eq!((rebuilt.report.files, rebuilt.report.count(RemarkKind::Unfit)), (0, 5));
    assert_eq!(rebuilt.report.count(RemarkKind::Left), 1, "without a byte it is no file's chunk");
}

#[test]
fn mismatched_disks_are_rejected() {
    let mut two = disks(&[Vec::new(), Vec::new()]);
    two[1].disk.cluster = ClusterId(8);
    assert!(matches!(rebuild(&two, Options::default(), NOW), Err(RebuildError::Clusters { .. })));
    let mut copy = disks(&[Vec::new(), Vec::new()]);
    copy[1].disk.disk = copy[0].disk.disk;
    assert!(matches!(rebuild(&copy, Options::default(), NOW), Err(RebuildError::SameDisk(..))));
    assert!(matches!(rebuild(&[], Options::default(), NOW), Err(RebuildError::NoDisks)));
    let empty = disks(&[Vec::new()]);
    assert!(matches!(rebuild(&empty, Options::default(), NOW), Err(RebuildError::NoChunkSize)));
    let options = Options { chunk_size: Some(ChunkSize::DEFAULT), goal: Some(3) };
    assert_eq!(rebuild(&empty, options, NOW).unwrap().report.files, 0);
}

/// Returns a replica of chunk 1. It has the same digest in every write epoch, as with records that contain their own CRC32C.
fn twin(epoch: u32) -> ListedReplica {
    ListedReplica { open_num: OpenNum(epoch), ..replica(1, 10, 0, "/f", 8192) }
}

/// Returns a fragment of a 2+1 stripe of [`twin`]. The digits of its id are the epoch and the number.
fn fragment(epoch: u32, number: u8) -> ListedReplica {
    let mut fragment = replica(u64::from(10 * epoch) + u64::from(number), 10, 0, "/f", 8192);
    let shape = Shape { code: "2+1".parse().unwrap(), blocks: 2 };
    let of = FragmentOf { chunk: chunk_id(1), open_num: OpenNum(epoch), digest: 1, shape, number };
    fragment.file.as_mut().unwrap().fragment = Some(Box::new(of));
    fragment
}

/// Rebuilds from one server for each piece. Returns the ids of the pieces that chunk 1 gets, and whether a remark doubts them.
fn chosen_pieces(pieces: &[ListedReplica]) -> (Vec<u64>, bool) {
    let servers: Vec<_> = pieces.iter().map(|piece| vec![piece.clone()]).collect();
    let RebuildResult { report, state } = RebuildResult::of(&disks(&servers));
    let ids = state.chunks.get(chunk_id(1)).map(|meta| {
        let fragments = meta.layout.fragments().map(|fragment| fragment.id.counter());
        meta.layout.replicas().iter().map(|_| 1).chain(fragments).collect()
    });
    let is_older = report.remarks.iter().any(|remark| remark.kind == RemarkKind::Older);
    assert_eq!(state.durability.lost_range(chunk_id(1)).is_some(), is_older, "reads of older data fail");
    (ids.unwrap_or_default(), is_older)
}

#[test]
fn latest_write_epoch_wins_among_equal_digests() {
    let old = [0, 1, 2].map(|number| fragment(1, number));
    let beside_old = |new: &[ListedReplica]| chosen_pieces(&[&old, new].concat());
    assert_eq!(beside_old(&[twin(1)]), (vec![10, 11, 12], false));
    assert_eq!(beside_old(&[twin(2)]), (vec![1], false));
    assert_eq!(beside_old(&[twin(2), fragment(2, 0)]), (vec![1], false));
    assert_eq!(beside_old(&[fragment(2, 0), fragment(2, 2)]), (vec![20, 22], false));
}

#[test]
fn earlier_write_epoch_never_stands_in_silently() {
    assert_eq!(chosen_pieces(&[twin(1), fragment(2, 0)]), (vec![], false));
    assert_eq!(chosen_pieces(&[fragment(1, 1), fragment(2, 0)]), (vec![], false));
    assert_eq!(chosen_pieces(&[fragment(1, 1), fragment(1, 2), twin(2), fragment(3, 0)]), (vec![], false));
    assert_eq!(chosen_pieces(&[fragment(1, 1), fragment(1, 2), fragment(2, 0)]), (vec![11, 12], true));
}
