//! Tests the store on a simulated disk.

use dfs_cache::{Limits, Priority, Reader, Writer};
use dfs_disk::{Disk, DiskFile, Open};
use dfs_proto::chunk::Range;
use dfs_proto::ids::ContentId;
use dfs_sim_disk::{Call, Rng, SimDisk};
use proptest::prelude::*;

const MIB: u32 = 1 << 20;
const PIECE: u32 = 16 << 10;

struct Store {
    reader: Reader<SimDisk>,
    writer: Writer<SimDisk>,
}

fn disk() -> SimDisk {
    SimDisk::new(1, 1 << 30)
}

fn open(disk: &SimDisk, bytes: u32) -> Store {
    open_with(disk, Limits { bytes: bytes.into(), memory: 64 << 20 })
}

fn open_with(disk: &SimDisk, limits: Limits) -> Store {
    disk.crash_process();
    let (reader, writer) = dfs_cache::open(disk.reopen(), limits, || {}).expect("the store opens");
    Store { reader, writer }
}

/// Returns bytes that differ between contents and between offsets.
fn bytes_of(content: u32, offset: u32, len: u32) -> Vec<u8> {
    (offset..offset + len).map(|at| ((at ^ content << 21).wrapping_mul(0x9e37_79b1) >> 24) as u8).collect()
}

fn size_of_files(disk: &SimDisk) -> u64 {
    disk.list("").expect("the disk lists").iter().map(|file| file.len).sum()
}

impl Store {
    fn put(&mut self, content: u32, offset: u32, len: u32, priority: Priority) -> bool {
        let data = bytes_of(content, offset, len);
        self.writer.insert(ContentId(content.into()), offset, &data, priority).expect("the disk works")
    }

    /// Returns whether the range is a hit, whose bytes it checks.
    fn hits(&self, content: u32, offset: u32, len: u32) -> bool {
        let hit = self.reader.find(ContentId(content.into()), Range { offset, len });
        let Some(bytes) = hit.and_then(|hit| self.reader.read(&hit).ok()?) else { return false };
        assert!(bytes == bytes_of(content, offset, len), "wrong bytes of {content} at {offset}+{len}");
        true
    }

    /// Reads one piece of each content as a client does. Returns the percentage of hits.
    fn scan(&mut self, contents: std::ops::Range<u32>) -> usize {
        let mut read = |content: &u32| {
            let is_hit = self.hits(*content, 0, PIECE);
            if !is_hit {
                self.put(*content, 0, PIECE, Priority::Miss);
            }
            is_hit
        };
        100 * contents.clone().filter(&mut read).count() / contents.len()
    }
}

#[test]
fn ranges_are_served_across_records_and_blocks_but_not_across_gaps() {
    let mut store = open(&disk(), 16 * MIB);
    assert!(store.put(1, 100, 9000, Priority::Miss) && store.put(1, 20_000, 1, Priority::Miss));
    for (offset, len) in [(100, 9000), (100, 1), (4195, 2), (4196, 4096), (9099, 1), (20_000, 1)] {
        assert!(store.hits(1, offset, len), "{offset}+{len}");
    }
    assert!(
        !store.hits(1, 99, 2)
            && !store.hits(1, 9099, 2)
            && !store.hits(1, 100, 19_901)
            && !store.hits(2, 100, 1)
    );
    let before = store.reader.usage().bytes;
    assert!(store.put(1, 0, MIB, Priority::Miss) && store.hits(1, 0, MIB));
    assert!(store.reader.usage().bytes - before < u64::from(MIB), "only the gaps are stored");
    assert!(!store.put(2, 0, MIB + 1, Priority::Always), "longer than a record");
}

#[test]
fn format_matches_its_golden_bytes() {
    let disk = disk();
    open(&disk, 16 * MIB).put(7, 4096, 3, Priority::Miss);
    let hex = |name: &str| -> String {
        let bytes = dfs_disk::read_file(&disk, name, 100).unwrap();
        bytes.iter().map(|byte| format!("{byte:02x}")).collect()
    };
    assert_eq!(
        [hex("0000000000000000.data"), hex("0000000000000000.index")],
        [
            "5a893b9ba4a56609f2902e",
            "070000000000000000000000000000000010000003000000000000007a189c5757e20cd1"
        ]
    );
}

#[test]
fn every_changed_byte_is_a_miss_and_can_be_stored_again() {
    let disk = disk();
    open(&disk, 16 * MIB).put(1, 0, 4100, Priority::Miss);
    for file in disk.list("").unwrap().into_iter().filter(|file| file.len > 0) {
        for at in (0..file.len).filter(|at| *at < 40 || *at > 4100) {
            let copy = disk.fork(at);
            let (handle, mut byte) = (copy.open(&file.name, Open::Existing).unwrap(), [0]);
            handle.read_at(&mut byte, at).unwrap();
            handle.write_at(&[std::io::IoSlice::new(&[byte[0] ^ 1])], at).unwrap();
            let mut store = open(&copy, 16 * MIB);
            assert!(!store.hits(1, 0, 4100), "{} at {at}", file.name);
            assert!(store.put(1, 0, 4100, Priority::Miss) && open(&copy, 16 * MIB).hits(1, 0, 4100));
        }
    }
}

#[test]
fn data_of_another_key_is_a_miss() {
    let disk = disk();
    (1..=2).for_each(|content| assert!(open(&disk, 16 * MIB).put(content, 0, PIECE, Priority::Miss)));
    disk.rename("0000000000000001.data", "0000000000000000.data").unwrap();
    let store = open(&disk, 16 * MIB);
    assert!(!store.hits(1, 0, PIECE) && !store.hits(2, 0, PIECE));
}

#[test]
fn scans_of_twice_the_size_keep_hitting_and_a_new_data_set_moves_in() {
    let mut store = open(&disk(), 16 * MIB);
    let hits: Vec<usize> = (0..5).map(|_| store.scan(0..2048)).collect();
    assert!(hits[1..].iter().all(|percent| *percent >= 40), "{hits:?}");
    let hits: Vec<usize> = (0..4).map(|_| store.scan(5000..5700)).collect();
    assert!(hits[3] >= 90, "{hits:?}");
}

#[test]
fn shuffled_large_files_of_twice_the_size_keep_hitting() {
    let (mut store, mut rng) = (open(&disk(), 8 * MIB), Rng::new(1));
    let mut files: Vec<u32> = (0..16).collect();
    for pass in 0..6 {
        files.sort_by_cached_key(|_| rng.bits());
        let hits =
            files.iter().map(|file| store.scan(file * 64..file * 64 + 64)).sum::<usize>() / files.len();
        assert!(pass == 0 || hits >= 38, "{hits} % in pass {pass}");
    }
}

#[test]
fn zeros_take_no_space_and_survive_a_restart() {
    let (disk, range) = (disk(), Range { offset: 10, len: 5000 });
    let mut store = open(&disk, 2 * MIB);
    for content in 0..10 {
        assert!(store.writer.insert(ContentId(content), 0, &vec![0; MIB as usize], Priority::Miss).unwrap());
    }
    assert_eq!(size_of_files(&disk), 10 * 36);
    store.writer.evict(ContentId(1), range).unwrap();
    let Store { reader, mut writer } = open(&disk, 2 * MIB);
    writer.trim().unwrap();
    assert_eq!(reader.read(&reader.find(ContentId(0), range).unwrap()).unwrap().unwrap(), vec![0; 5000]);
    assert!(reader.find(ContentId(1), range).is_none());
}

#[test]
fn store_stays_within_its_size_and_memory_also_after_they_shrink() {
    let disk = disk();
    let mut store = open(&disk, 4 * MIB);
    for content in 0..600 {
        assert!(store.put(content, 0, PIECE, Priority::Always));
        assert!(size_of_files(&disk) <= u64::from(4 * MIB));
    }
    assert!(size_of_files(&disk) > u64::from(3 * MIB));
    assert!(open(&disk, 2 * MIB).hits(599, 0, PIECE) && size_of_files(&disk) <= u64::from(2 * MIB));
    let mut store = open_with(&disk, Limits { bytes: 1 << 29, memory: 128 * 100 });
    (1000..1300).for_each(|content| assert!(store.put(content, 0, 10, Priority::Always)));
    assert_eq!(store.reader.usage().records, 100);
}

#[test]
fn tenth_of_the_disk_stays_free_when_others_fill_it() {
    let disk = SimDisk::new(1, u64::from(10 * MIB));
    let mut store = open(&disk, 100 * MIB);
    (0..700).for_each(|content| assert!(store.put(content, 0, PIECE, Priority::Always)));
    assert!((MIB..2 * MIB + MIB / 2).contains(&u32::try_from(disk.space().unwrap().free).unwrap()));
    let other = disk.open("other", Open::New).unwrap();
    for at in 0..19 {
        other.write_at(&[std::io::IoSlice::new(&vec![1; 1 << 19])], at << 19).unwrap();
        store.writer.trim().unwrap();
        assert!(disk.space().unwrap().free >= u64::from(MIB) || store.reader.usage().bytes == 0);
    }
    assert!(store.writer.capacity() == 0 && !store.put(0, 0, 1, Priority::Always));
    assert!(disk.exists("other").unwrap());
}

#[test]
fn eviction_lasts_and_frees_empty_segments() {
    let disk = disk();
    let mut store = open(&disk, 16 * MIB);
    (1..=2).for_each(|content| assert!(store.put(content, 0, PIECE, Priority::Miss)));
    store.writer.evict(ContentId(1), Range { offset: 5, len: 1 }).unwrap();
    assert!(store.reader.find(ContentId(1), Range { offset: 0, len: 1 }).is_none());
    let mut store = open(&disk, 16 * MIB);
    assert!(
        store.reader.find(ContentId(1), Range { offset: 0, len: 1 }).is_none() && store.hits(2, 0, PIECE)
    );
    store.writer.evict(ContentId(2), Range { offset: 0, len: PIECE }).unwrap();
    assert_eq!((size_of_files(&disk), store.reader.usage().bytes), (0, 0));
}

#[test]
fn deleted_files_and_a_second_process_are_reported() {
    let disk = disk();
    let mut store = open(&disk, 16 * MIB);
    let second = dfs_cache::open(disk.reopen(), Limits { bytes: 0, memory: 0 }, || {});
    assert_eq!(second.err().map(|error| error.kind()), Some(std::io::ErrorKind::WouldBlock));
    store.put(1, 0, PIECE, Priority::Miss);
    disk.remove("0000000000000000.data").unwrap();
    assert_eq!(store.writer.trim().unwrap_err().kind(), std::io::ErrorKind::NotFound);
    assert!(!store.hits(1, 0, PIECE) && store.put(1, 0, PIECE, Priority::Miss) && store.hits(1, 0, PIECE));
}

#[test]
fn segment_that_cannot_be_read_or_deleted_does_not_stop_the_others() {
    let disk = disk();
    open(&disk, 2 * MIB).put(0, 0, PIECE, Priority::Miss);
    let mut store = open(&disk, 2 * MIB);
    [Call::Read, Call::Change].into_iter().for_each(|call| disk.fail(call, "0000000000000000."));
    store.writer.trim().unwrap();
    assert!(!store.hits(0, 0, PIECE));
    let mut insert = |content: &u32| {
        store
            .writer
            .insert(ContentId((*content).into()), 0, &bytes_of(*content, 0, PIECE), Priority::Always)
            .is_err()
    };
    assert_eq!((1..300).filter(&mut insert).count(), 1);
    assert!(store.hits(299, 0, PIECE));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn hits_are_right_after_any_changes_and_power_cuts(
        seed: u64,
        steps in prop::collection::vec((0..12_u8, 0..3_u32, 0..30_000_u32, 1..12_000_u32), 1..60),
    ) {
        let disk = SimDisk::new(seed, 1 << 30);
        let mut store = open(&disk, 150_000);
        for (kind, content, offset, len) in steps {
            match kind {
                0 => {
                    disk.sync_dir("").unwrap();
                    disk.power_cut();
                    store = open(&disk, 150_000);
                }
                1 => store = open(&disk, 150_000),
                2 => store.writer.evict(ContentId(content.into()), Range { offset, len }).unwrap(),
                3..7 => _ = store.put(content, offset, len, if kind == 3 { Priority::Miss } else { Priority::Always }),
                _ => _ = store.hits(content, offset, len / 8 + 1),
            }
            prop_assert!(size_of_files(&disk) <= store.reader.usage().bytes && store.reader.usage().bytes <= 150_000);
        }
    }
}
