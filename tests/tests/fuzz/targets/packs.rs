//! A pack's records and footer, as a starting server, a read and a compaction use them.
//!
//! An input is a byte of flags, the head of a record, and optionally the entries of a footer.

use std::sync::LazyLock;

use dfs_chunkserver::store::{Expect, Label, ReadMode, Store, StoreConfig, survey};
use dfs_disk::Disk;
use dfs_proto::checksum::crc32c;
use dfs_proto::ids::{ClusterId, DiskId, Generation, OsBootId, ServerId};
use dfs_sim_disk::SimDisk;

use super::memory::{MIB, bounded};
use super::{RAW, hex, length_at, put_crc, write_file};

/// The disk, pack and offset of the golden fixture.
const DISK: DiskId = DiskId(0xd1);
const PACK: u32 = 3;
const AT: usize = 64;

static EMPTY: LazyLock<SimDisk> = LazyLock::new(|| {
    let disk = SimDisk::new(0, 1 << 40);
    let label = Label { cluster: ClusterId(1), generation: Generation(1), disk: DISK, server: ServerId(1) };
    Store::init(&disk, &label).unwrap();
    disk.create_dir_all("packs").unwrap();
    // The fixture's data is in this pack.
    write_file(&disk, "packs/0000000000000002.pack", &[1; 8192]);
    disk
});

fn pack_of(flags: u8, input: &[u8]) -> Option<Vec<u8>> {
    let salt = [&DISK.0.to_le_bytes()[..], &PACK.to_le_bytes()].concat();
    let (head, entries) = input.split_at_checked(length_at(input, 12)? & 0xffff)?;
    let mut head = head.to_vec();
    if flags & RAW == 0 {
        let len = head.len();
        put_crc(&mut head, 4, &salt, 8..len)?;
    }
    let mut pack = [&[0; AT][..], &head, &head].concat();
    if !entries.is_empty() {
        let at = u32::try_from(pack.len()).ok()?;
        let mut trailer = [*b"DFSP", [0; 4], at.to_le_bytes(), crc32c(entries).0.to_le_bytes()].concat();
        put_crc(&mut trailer, 4, &salt, 8..16)?;
        pack.extend([entries, &trailer].concat());
    }
    Some(pack)
}

pub(super) fn run(input: &[u8]) -> bool {
    let Some(pack) = input.split_first().and_then(|(flags, rest)| pack_of(*flags, rest)) else {
        return false;
    };
    let disk = EMPTY.fork(0);
    write_file(&disk, &format!("packs/{PACK:016x}.pack"), &pack);
    bounded(4 * MIB, || {
        let surveyed = survey(disk.reopen()).unwrap().replicas;
        let expect = Expect { cluster: ClusterId(1), server: None, os_boot: OsBootId(1) };
        let config = StoreConfig { pack_size: 64 << 10, ..StoreConfig::default() };
        let (store, _) = Store::open(disk.reopen(), expect, config).unwrap();
        // The data matches no table, so these may fail. They must not panic.
        for id in store.ids() {
            drop((
                store.read(id, 0, 8192, ReadMode::MayBlock),
                store.scrub_head(id),
                store.scrub_blocks(id, 0),
            ));
        }
        (1..5).for_each(|now_s| drop(store.maintain(now_s)));
        assert!(surveyed.iter().all(|header| store.contains(header.chunk)));
        !surveyed.is_empty()
    })
}

pub(super) fn seeds() -> Vec<Vec<u8>> {
    let fixture = include_str!("../../../../dfs-chunkserver/tests/fixtures/pack-v2.hex");
    let parts: Vec<Vec<u8>> = fixture.lines().map(hex).collect();
    let entries = &parts[3][..parts[3].len() - 16];
    [0, RAW].map(|flags| [&[flags][..], &parts[0], entries].concat()).into()
}
