//! Tests the mirror against a fake master, with power cuts, full and failing disks, corruption and diverged logs.

use std::collections::BTreeMap;

use dfs_disk::{Disk, DiskFile, Open, read_file};
use dfs_proto::checksum::crc32c;
use dfs_proto::control::{
    ClusterFacts, LOG_TAIL, ListedSegment, ListedSnapshot, LogBytes, LogFile, LogListing, LogSource,
    MirrorGap, MirrorOrder, ReadLog,
};
use dfs_proto::ids::{ClusterId, Generation, LogIndex, NodeId, Term};
use dfs_proto::units::{ChunkSize, Micros};
use dfs_sim_disk::{Call, SimDisk};

use super::mirror_set::{MirrorError, MirrorSet, Next};
use super::verify::Pass;
use super::{MirrorStatus, is_file, name, survey};

mod group;

const CLUSTER: ClusterId = ClusterId(77);

#[derive(Clone)]
struct Master {
    generation: u16,
    checkpoints: BTreeMap<u64, Vec<u8>>,
    segments: BTreeMap<u64, Vec<u8>>,
    durable: u64,
    /// Makes the bytes of different masters differ.
    salt: u8,
    /// Its id, if it belongs to a group.
    member: Option<u64>,
}

impl Master {
    fn new(salt: u8) -> Master {
        let mut master = Master {
            generation: 1,
            checkpoints: BTreeMap::new(),
            segments: BTreeMap::new(),
            durable: 0,
            salt,
            member: None,
        };
        master.segments.insert(1, Vec::new());
        master.append(100);
        master
    }

    /// Appends a record of `len` bytes to the log.
    fn append(&mut self, len: usize) {
        self.durable += 1;
        let seed = self.durable * 31 + u64::from(self.salt) * 7;
        let bytes = (0..len as u64).map(|at| ((at * 13 + seed) % 255 + 1).to_le_bytes()[0]);
        self.segments.last_entry().unwrap().get_mut().extend(bytes);
    }

    fn roll(&mut self) {
        self.segments.insert(self.durable + 1, Vec::new());
        self.append(64);
    }

    /// Writes a checkpoint. Keeps the last two, and the log from the older one on.
    fn checkpoint(&mut self, len: usize) {
        self.checkpoints.insert(self.durable, vec![self.salt; len]);
        while self.checkpoints.len() > 2 {
            self.checkpoints.pop_first();
        }
        let oldest = *self.checkpoints.first_key_value().unwrap().0;
        if self.checkpoints.len() == 2 {
            let keep = self.segments.range(..=oldest).next_back().map_or(0, |(first, _)| *first);
            self.segments.retain(|first, _| *first >= keep);
        }
    }

    fn listing(&self) -> LogListing {
        let checkpoints = self.checkpoints.iter();
        let segments = self.segments.iter();
        LogListing {
            generation: Generation(self.generation),
            about: ClusterFacts {
                made_in: Generation(1),
                chunk_size: ChunkSize::DEFAULT,
                goal: 2,
                created: 5,
            },
            snapshots: checkpoints
                .map(|(index, bytes)| ListedSnapshot { index: LogIndex(*index), len: bytes.len() as u64 })
                .collect(),
            segments: segments
                .map(|(first, bytes)| ListedSegment { first: *first, len: bytes.len() as u64 })
                .collect(),
            durable: LogIndex(self.durable),
            source: self.member.map(|id| LogSource {
                id: NodeId(id),
                term: Term(1),
                gapless_after: LogIndex(0),
            }),
        }
    }

    fn read(&self, read: &ReadLog) -> (LogBytes, Vec<u8>) {
        let bytes = match read.file {
            LogFile::Snapshot(index) => &self.checkpoints[&index.0],
            LogFile::Segment(first) => &self.segments[&first],
        };
        let at = usize::try_from(read.offset).unwrap();
        let tail = usize::try_from(read.offset.min(LOG_TAIL)).unwrap();
        if read.before.is_some_and(|before| crc32c(&bytes[at - tail..at]) != before) {
            return (LogBytes { same: false, crc: crc32c(&[]) }, Vec::new());
        }
        let part = bytes[at..bytes.len().min(at + read.len as usize)].to_vec();
        (LogBytes { same: true, crc: crc32c(&part) }, part)
    }
}

fn mirrors(disks: &[&SimDisk]) -> MirrorSet<SimDisk> {
    MirrorSet::open(disks.iter().map(|disk| (*disk).clone()).collect(), CLUSTER)
}

/// Fetches until the mirror is up to date, for at most `steps` steps.
fn follow(mirrors: &mut MirrorSet<SimDisk>, master: &Master, steps: usize) -> Result<usize, MirrorError> {
    let listing = master.listing();
    for step in 0..steps {
        let Next::Read(read) = mirrors.next(&listing)?.1 else { return Ok(step) };
        let (reply, bytes) = master.read(&read);
        mirrors.take(&listing, reply, &bytes)?;
    }
    Ok(steps)
}

fn file(disk: &SimDisk, path: &str) -> Vec<u8> {
    read_file(disk, path, 64 << 20).unwrap()
}

/// Asserts that the mirror in `dir` has exactly the master's files.
fn assert_is(disk: &SimDisk, dir: &str, master: &Master) {
    let names = |sub: &str| -> Vec<String> {
        disk.list(&format!("{dir}/{sub}")).unwrap().into_iter().map(|entry| entry.name).collect()
    };
    let segments: Vec<String> = master.segments.keys().map(|first| format!("{first:016x}.seg")).collect();
    let checkpoints: Vec<String> =
        master.checkpoints.keys().map(|index| format!("{index:016x}.snap")).collect();
    assert_eq!((names("log"), names("snapshot")), (segments, checkpoints));
    for (first, bytes) in &master.segments {
        assert!(file(disk, &format!("{dir}/log/{first:016x}.seg")) == *bytes, "segment {first}");
    }
    for (index, bytes) in &master.checkpoints {
        assert!(file(disk, &format!("{dir}/snapshot/{index:016x}.snap")) == *bytes, "snapshot {index}");
    }
}

fn dirs(disk: &SimDisk) -> Vec<(String, u16, bool)> {
    let of = |(dir, about): (String, dfs_proto::listing::CopyAbout)| (dir, about.generation.0, about.whole);
    survey(disk).unwrap().into_iter().map(of).collect()
}

const A: &str = "master-copy/a";
const B: &str = "master-copy/b";

#[test]
fn mirror_keeps_two_checkpoints_and_the_log_since_the_older() {
    let disk = SimDisk::new(1, 64 << 20);
    let mut master = Master::new(1);
    let mut mirrors = mirrors(&[&disk]);
    for round in 0..6 {
        (0..5).for_each(|n| master.append(700 * (n + 1)));
        if round % 2 == 0 {
            master.roll();
        }
        follow(&mut mirrors, &master, 99).unwrap();
        assert_is(&disk, A, &master);
        // The checkpoint is longer than one piece.
        master.checkpoint((2 << 20) + round);
        follow(&mut mirrors, &master, 99).unwrap();
        assert_is(&disk, A, &master);
    }
    assert_eq!(master.checkpoints.len(), 2);
    // Nothing is fetched twice.
    assert_eq!(follow(&mut mirrors, &master, 9).unwrap(), 0);
    // The mirror falls behind until the master has none of its files. It then fetches the newest checkpoint before the
    // log.
    master.roll();
    master.checkpoint(100);
    master.roll();
    master.checkpoint(100);
    assert_eq!(follow(&mut mirrors, &master, 1).unwrap(), 1);
    let newest = format!("{:016x}.snap", master.durable);
    assert!(disk.list(&format!("{A}/snapshot")).unwrap().iter().any(|entry| entry.name == newest));
    follow(&mut mirrors, &master, 99).unwrap();
    assert_is(&disk, A, &master);
    assert_eq!(dirs(&disk), [(A.to_owned(), 1, true)]);
}

#[test]
fn mirror_resumes_after_any_power_cut_and_keeps_reported_progress() {
    let mut master = Master::new(1);
    master.append(3000);
    let before = SimDisk::new(3, 64 << 20);
    follow(&mut mirrors(&[&before]), &master, 99).unwrap();
    let older = master.clone();
    master.append(5000);
    master.roll();
    master.checkpoint(9000);
    let last = {
        let disk = before.fork(4);
        let from = disk.ops();
        follow(&mut mirrors(&[&disk]), &master, 99).unwrap();
        disk.ops() - from
    };
    assert!(last > 10, "{last}");
    for stop in 0..last {
        let disk = before.fork(100 + stop);
        disk.stop_after(stop);
        assert!(follow(&mut mirrors(&[&disk]), &master, 99).is_err(), "stop {stop}");
        disk.power_cut();
        let disk = disk.reopen();
        // The log of the earlier complete mirror is intact.
        let kept = file(&disk, &format!("{A}/log/{:016x}.seg", 1));
        assert!(kept.starts_with(&older.segments[&1]), "stop {stop}");
        follow(&mut mirrors(&[&disk]), &master, 99).unwrap();
        assert_is(&disk, A, &master);
        assert_eq!(dirs(&disk).len(), 1, "stop {stop}: a torn tail must not start a new mirror");
    }
}

#[test]
fn files_of_a_deleted_mirror_do_not_return_after_a_power_cut() {
    for seed in 0..16 {
        let disk = SimDisk::new(seed, 64 << 20);
        follow(&mut mirrors(&[&disk]), &Master::new(1), 99).unwrap();
        assert_is(&disk, A, &Master::new(1));
        super::slot::clear(&disk, A).unwrap();
        disk.power_cut();
        let disk = disk.reopen();
        for sub in ["log", "snapshot"] {
            assert!(disk.list(&format!("{A}/{sub}")).unwrap().is_empty(), "seed {seed}: {sub}");
        }
    }
}

#[test]
fn zeroed_tail_is_repaired_but_a_different_tail_starts_a_new_mirror() {
    for torn in [true, false] {
        let disk = SimDisk::new(1, 64 << 20);
        let mut master = Master::new(1);
        master.append(9000);
        follow(&mut mirrors(&[&disk]), &master, 99).unwrap();
        let path = format!("{A}/log/{:016x}.seg", 1);
        let opened = disk.open(&path, Open::Existing).unwrap();
        let fill = if torn { 0 } else { 0xff };
        opened.write_at(&[std::io::IoSlice::new(&[fill; 4096])], 4096).unwrap();
        master.append(10);
        follow(&mut mirrors(&[&disk]), &master, 99).unwrap();
        if torn {
            assert_is(&disk, A, &master);
        } else {
            assert_is(&disk, B, &master);
            assert_eq!(file(&disk, &path)[4096], 0xff, "a corrupt or diverged mirror is kept for inspection");
        }
    }
}

#[test]
fn old_generation_is_kept_until_the_new_mirror_has_two_checkpoints() {
    let disk = SimDisk::new(1, 64 << 20);
    let mut old = Master::new(1);
    old.append(6000);
    old.checkpoint(500);
    let mut set = mirrors(&[&disk]);
    follow(&mut set, &old, 99).unwrap();
    // The master's log is rolled back, and the rollback is accepted.
    let mut new = Master { generation: 2, ..Master::new(1) };
    new.checkpoint(300);
    new.append(100);
    new.checkpoint(300);
    new.append(100);
    follow(&mut set, &new, 99).unwrap();
    assert_is(&disk, A, &old);
    assert_is(&disk, B, &new);
    // One new checkpoint is not enough to remove the old mirror.
    new.append(1);
    new.checkpoint(300);
    follow(&mut set, &new, 99).unwrap();
    assert_eq!(dirs(&disk), [(A.to_owned(), 1, true), (B.to_owned(), 2, true)]);
    // A restart changes nothing.
    let mut set = mirrors(&[&disk]);
    new.append(1);
    new.checkpoint(300);
    follow(&mut set, &new, 99).unwrap();
    assert_eq!(dirs(&disk), [(B.to_owned(), 2, true)]);
    assert_is(&disk, B, &new);
    assert!(disk.list(&format!("{A}/log")).unwrap().is_empty());
}

#[test]
fn shorter_or_diverged_log_gets_a_new_mirror_and_leaves_the_old_intact() {
    let mut good = Master::new(1);
    good.append(6000);
    good.append(6000);
    let mut shorter = Master::new(1);
    shorter.append(6000);
    // A different log that is no shorter.
    let mut other = Master::new(2);
    other.append(6000);
    other.append(6000);
    other.append(100);
    for (wrong, restarted) in
        [(shorter.clone(), false), (shorter, true), (other.clone(), false), (other, true)]
    {
        let disk = SimDisk::new(1, 64 << 20);
        let mut set = mirrors(&[&disk]);
        follow(&mut set, &good, 99).unwrap();
        if restarted {
            set = mirrors(&[&disk]);
        }
        follow(&mut set, &wrong, 99).unwrap();
        assert_is(&disk, A, &good);
        assert_is(&disk, B, &wrong);
        // The right log returns. Its new mirror replaces that of the wrong log, so there are still two.
        follow(&mut set, &good, 99).unwrap();
        assert_is(&disk, A, &good);
        assert_eq!(dirs(&disk).len(), 2);
    }
}

#[test]
fn successive_wrong_logs_do_not_displace_the_right_mirror() {
    for checkpoints in [0, 2] {
        let disk = SimDisk::new(1, 64 << 20);
        let mut right = Master::new(1);
        let mut set = mirrors(&[&disk]);
        follow(&mut set, &right, 99).unwrap();
        for _ in 0..checkpoints {
            right.append(6000);
            right.checkpoint(300);
            follow(&mut set, &right, 99).unwrap();
        }
        for generation in 2..5 {
            let mut wrong = Master { generation, ..Master::new(7) };
            wrong.checkpoint(200);
            follow(&mut set, &wrong, 99).unwrap();
            assert_is(&disk, A, &right);
            assert_is(&disk, B, &wrong);
            set = mirrors(&[&disk]);
        }
    }
}

#[test]
fn checkpoint_fetch_completes_while_the_master_writes_newer_ones() {
    let disk = SimDisk::new(1, 1 << 30);
    let mut master = Master::new(1);
    let mut set = mirrors(&[&disk]);
    follow(&mut set, &master, 99).unwrap();
    for round in 0..20 {
        master.append(500);
        master.roll();
        // The checkpoint has six pieces and the log comes first, so no round can fetch all of it.
        master.checkpoint((5 << 20) + 1 + round);
        assert_eq!(follow(&mut set, &master, 6).unwrap(), 6);
        let here = |sub: &str, ends: &str| {
            let files = disk.list(&format!("{A}/{sub}")).unwrap();
            files.iter().filter(|entry| entry.name.ends_with(ends)).count()
        };
        let (checkpoints, segments) = (here("snapshot", ".snap"), here("log", ".seg"));
        assert!(round == 0 || checkpoints > 0, "round {round}");
        assert!(checkpoints <= 3 && segments <= 8, "round {round}: {checkpoints} and {segments} are kept");
    }
    follow(&mut set, &master, 99).unwrap();
    assert_is(&disk, A, &master);
    assert_eq!(dirs(&disk), [(A.to_owned(), 1, true)]);
}

#[test]
fn mirroring_stops_at_the_reserve_and_resumes_with_free_space() {
    let disk = SimDisk::new(1, 20 << 20);
    let mut master = Master::new(1);
    let mut set = mirrors(&[&disk]);
    follow(&mut set, &master, 99).unwrap();
    master.append(18 << 20);
    follow(&mut set, &master, 99).unwrap();
    master.roll();
    master.append((2 << 20) - 100);
    assert!(matches!(follow(&mut set, &master, 99), Err(MirrorError::Full(_))));
    let space = disk.space().unwrap();
    assert!(space.free >= space.total / 20, "the reserve stays free: {space:?}");
    disk.set_capacity(64 << 20);
    set.reopen();
    follow(&mut set, &master, 99).unwrap();
    assert_is(&disk, A, &master);
    // Another disk has space. The mirror moves there, and the old one is kept for now.
    disk.set_capacity(24 << 20);
    master.append(3 << 20);
    let larger = SimDisk::new(2, 64 << 20);
    let mut set = mirrors(&[&disk, &larger]);
    follow(&mut set, &master, 99).unwrap();
    assert_is(&larger, A, &master);
    assert_eq!(dirs(&disk).len(), 1);
}

#[test]
fn mirror_moves_off_a_failed_disk() {
    let (bad, good) = (SimDisk::new(1, 64 << 20), SimDisk::new(2, 32 << 20));
    let mut master = Master::new(1);
    let mut set = mirrors(&[&bad, &good]);
    follow(&mut set, &master, 99).unwrap();
    bad.fail(Call::Write, "master-copy");
    master.append(10);
    let failed = follow(&mut set, &master, 99);
    assert!(matches!(failed, Err(MirrorError::Io { disk_index: 0, .. })), "{failed:?}");
    set.abandon_disk(0);
    follow(&mut set, &master, 99).unwrap();
    assert_is(&good, A, &master);
    set.abandon_disk(1);
    assert!(matches!(follow(&mut set, &master, 99), Err(MirrorError::NoDisk)));
}

#[test]
fn data_corrupted_in_transit_or_on_disk_is_rejected() {
    let disk = SimDisk::new(1, 64 << 20);
    let mut master = Master::new(1);
    let mut set = mirrors(&[&disk]);
    follow(&mut set, &master, 99).unwrap();
    master.append(50);
    let listing = master.listing();
    let Next::Read(read) = set.next(&listing).unwrap().1 else { panic!("nothing to read") };
    let (reply, mut bytes) = master.read(&read);
    bytes[3] ^= 1;
    assert!(matches!(set.take(&listing, reply, &bytes), Err(MirrorError::Transit)));
    follow(&mut set, &master, 99).unwrap();
    // A checkpoint is corrupted on disk while it is being fetched.
    master.checkpoint(3 << 20);
    follow(&mut set, &master, 2).unwrap();
    assert!(disk.flip_bit(&format!("{A}/snapshot/arriving.tmp"), 12_345, 3));
    assert!(matches!(follow(&mut set, &master, 99), Err(MirrorError::ReadBack { .. })));
    assert!(!disk.list(&format!("{A}/snapshot")).unwrap().iter().any(|entry| entry.name.ends_with(".snap")));
    set.reopen();
    follow(&mut set, &master, 99).unwrap();
    assert_is(&disk, A, &master);
}

#[test]
fn copy_json_has_a_stable_format_and_its_corruption_is_detected() {
    let disk = SimDisk::new(1, 64 << 20);
    follow(&mut mirrors(&[&disk]), &Master::new(1), 99).unwrap();
    let path = format!("{A}/copy.json");
    let golden = include_str!("../../tests/fixtures/copy-v1.json");
    assert_eq!(String::from_utf8(file(&disk, &path)).unwrap(), golden);
    for at in 0..golden.len() as u64 {
        assert!(disk.flip_bit(&path, at, 1));
        assert!(survey(&disk).is_err(), "byte {at}");
        assert!(disk.flip_bit(&path, at, 1));
    }
    survey(&disk).unwrap();
}

/// Verifies all pieces. Returns their number, and whether the mirror was replaced.
fn verify_all(mirrors: &mut MirrorSet<SimDisk>, master: &Master) -> (u64, bool) {
    let listing = master.listing();
    let mut pass = Pass::new(1_000, Micros(0));
    let mut verified = 0;
    while let (Some(piece), pieces) = mirrors.next_to_verify(&pass, &listing) {
        let (reply, bytes) = master.read(&piece);
        assert!(reply.same);
        verified += 1;
        if mirrors.verify(&piece, &bytes, &listing).unwrap() {
            return (verified, true);
        }
        pass.mark_verified(&piece, pieces, Micros(verified));
        assert!(verified <= pieces, "a piece was verified twice");
    }
    (verified, false)
}

#[test]
fn flipped_bit_in_any_file_rebuilds_the_mirror() {
    for which in 0..4 {
        let disk = SimDisk::new(3, 1 << 30);
        let mut master = Master::new(1);
        master.append(3 << 20);
        master.checkpoint(100_000);
        master.roll();
        master.append(5_000);
        master.checkpoint(2_000_000);
        let mut mirrors = mirrors(&[&disk]);
        follow(&mut mirrors, &master, 1000).unwrap();
        assert_eq!(verify_all(&mut mirrors, &master), (4 + 1 + 1 + 2, false));
        // The oldest and the newest segment and checkpoint.
        let files = [
            format!("log/{:016x}.seg", master.segments.first_key_value().unwrap().0),
            format!("log/{:016x}.seg", master.segments.last_key_value().unwrap().0),
            format!("snapshot/{:016x}.snap", master.checkpoints.first_key_value().unwrap().0),
            format!("snapshot/{:016x}.snap", master.checkpoints.last_key_value().unwrap().0),
        ];
        let path = format!("master-copy/a/{}", files[which]);
        let len = file(&disk, &path).len() as u64;
        assert!(disk.flip_bit(&path, len - 2, 3));
        assert!(verify_all(&mut mirrors, &master).1, "{path}");
        follow(&mut mirrors, &master, 1000).unwrap();
        assert_is(&disk, "master-copy/b", &master);
        assert_eq!(
            dirs(&disk).len(),
            2,
            "the corrupt mirror stays until the new one has its own checkpoints"
        );
        assert!(!verify_all(&mut mirrors, &master).1);
        for _ in 0..2 {
            master.append(50);
            master.checkpoint(1_000);
            follow(&mut mirrors, &master, 1000).unwrap();
        }
        assert_eq!(dirs(&disk), [("master-copy/b".to_owned(), 1, true)]);
        // The replacement is verified too.
        let last = format!("master-copy/b/log/{:016x}.seg", master.segments.keys().last().unwrap());
        assert!(disk.flip_bit(&last, 1, 1));
        assert!(verify_all(&mut mirrors, &master).1);
    }
}

#[test]
fn verification_is_spread_over_the_scrub_period_up_to_a_day() {
    let now = Micros(7_000_000);
    let mut pass = Pass::new(1_000_000, now);
    let piece =
        ReadLog { generation: Generation(1), file: LogFile::Segment(1), offset: 0, len: 1, before: None };
    assert!(!pass.is_due(now.plus_ms(899_000)) && pass.is_due(now.plus_ms(900_000)));
    pass.mark_verified(&piece, 9, now);
    assert!(!pass.is_due(now.plus_ms(99_000)) && pass.is_due(now.plus_ms(100_000)));
    // A scrub period of 14 days is capped at one day.
    let day = Pass::new(14 * 24 * 3600 * 1000, now);
    assert!(day.is_due(now.plus_ms(24 * 3600 * 1000)));
}

#[test]
fn only_log_and_checkpoint_files_are_served_to_tools() {
    let is = |path: &str| is_file(&name(path.to_owned()).unwrap());
    assert!(is("master-copy/a/log/00.seg") && is("master-copy/b/snapshot/00.snap"));
    for other in [
        "master-copy/a/copy.json",
        "master-copy/c/log/00.seg",
        "master-copy/a/log/x/y",
        "master-copy/a/log",
        "chunks/00/1.chunk",
        "label.json",
    ] {
        assert!(!is(other), "{other}");
    }
}

#[test]
fn mirror_is_reported_as_incomplete_unless_it_is_to_be_updated() {
    let status = MirrorStatus::default();
    status.with(|fields| fields.gap = None);
    assert_eq!(status.report(Micros(0)).gap, None);
    let orders = [MirrorOrder::Update, MirrorOrder::Keep, MirrorOrder::Delete, MirrorOrder::DeleteAll];
    let gaps = orders.map(|order| {
        status.order.send_replace(Some((order, Generation(1))));
        status.report(Micros(0)).gap
    });
    assert_eq!(gaps, [None, Some(MirrorGap::Files), Some(MirrorGap::Files), Some(MirrorGap::Files)]);
}
