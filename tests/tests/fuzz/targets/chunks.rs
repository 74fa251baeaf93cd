//! The headers and checksum table of a chunk file, as a starting server and `dfs-chunkserver headers` read them.
//!
//! An input is a byte of flags with the number of data blocks, and three sectors: both header slots and the table.

use std::sync::LazyLock;

use dfs_chunkserver::store::{
    Durability, Expect, Header, HeaderChange, Label, ReadMode, Store, StoreConfig, chunk_file, survey,
};
use dfs_proto::ids::{ChunkId, ClusterId, DiskId, Generation, OsBootId, ServerId};
use dfs_sim_disk::SimDisk;

use super::memory::{KIB, MIB, bounded};
use super::{RAW, hex, put_crc, write_file};

/// The ids of the golden fixtures.
const CLUSTER: ClusterId = ClusterId(0xff);
const CHUNK: ChunkId = ChunkId(0x0001_0000_0000_002a);
const SECTOR: usize = 512;
const BLOCK: usize = 4 * KIB;
const DATA_AT: usize = 128 * KIB;

static EMPTY: LazyLock<SimDisk> = LazyLock::new(|| {
    let disk = SimDisk::new(0, 1 << 40);
    let label = Label { cluster: CLUSTER, generation: Generation(1), disk: DiskId(1), server: ServerId(1) };
    Store::init(&disk, &label).unwrap();
    disk
});

pub(super) fn run(input: &[u8]) -> bool {
    let Some((flags, sectors)) = input.split_first() else { return false };
    let mut file = vec![0; DATA_AT + usize::from(flags & 7) * BLOCK];
    for (sector, block) in sectors.chunks(SECTOR).zip(file.chunks_mut(BLOCK)).take(3) {
        block[..sector.len()].copy_from_slice(sector);
        if flags & RAW == 0 && sector.iter().any(|byte| *byte != 0) {
            put_crc(block, SECTOR - 4, &[], 0..SECTOR - 4);
        }
    }
    let disk = EMPTY.fork(0);
    write_file(&disk, &chunk_file(CHUNK), &file);
    bounded(4 * MIB, || {
        let is_valid = header_on(&disk).is_some();
        if is_valid && let Some(written) = use_chunk(&disk) {
            let read = header_on(&disk).expect("the header that the store wrote is valid");
            // A survey derives the extent of an open chunk from its table.
            assert_eq!(Header { extent: written.extent, ..read }, written);
        }
        is_valid
    })
}

fn header_on(disk: &SimDisk) -> Option<Header> {
    survey(disk.reopen()).unwrap().replicas.pop()
}

/// Reads the chunk, changes its header, and returns the header that was written.
fn use_chunk(disk: &SimDisk) -> Option<Header> {
    let expect = Expect { cluster: CLUSTER, server: None, os_boot: OsBootId(1) };
    let (store, opened) = Store::open(disk.reopen(), expect, StoreConfig::default()).unwrap();
    // The data matches no table, so these may fail. They must not panic.
    drop((store.read(CHUNK, 0, 8192, ReadMode::MayBlock), store.verify(CHUNK), store.data_map(CHUNK)));
    let change = HeaderChange { members: Some(opened.replicas[0].members ^ 1), ..HeaderChange::default() };
    store.set_header(CHUNK, &change, Durability::Synced).ok()
}

pub(super) fn seeds() -> Vec<Vec<u8>> {
    let header = hex(include_str!("../../../../dfs-chunkserver/tests/fixtures/header-v1.hex"));
    let table = hex(include_str!("../../../../dfs-chunkserver/tests/fixtures/table-sector-v1.hex"));
    vec![
        [&[4][..], &header, &[0; SECTOR], &table].concat(),
        [&[0][..], &header, &header].concat(),
        [&[RAW | 1][..], &header].concat(),
    ]
}
