//! Checkpoints: the file with its blocks, and the state in those blocks.

use std::convert::Infallible;

use dfs_master::core::state::checkpoint::{CheckpointDecoder, StateCheckpoint};
use dfs_master::wal::{Block, CheckpointMeta, CheckpointStore, Section, checkpoint};
use dfs_proto::ids::LogIndex;
use dfs_sim_disk::SimDisk;

use super::log::{IDENTITY, empty_directory};
use super::memory::{KIB, MIB, bounded};
use super::{RAW, hex, length_at, prefixed, put_crc, write_file};

/// The index of the golden checkpoint.
const INDEX: LogIndex = LogIndex(0x1234);
/// The length of the file header before its body, and of a block's header.
const HEAD_LEN: usize = 24;
const HEAD_SECTION: u16 = 1;
const NAMESPACE_SECTION: u16 = 2;

/// Sections and payloads.
type Blocks = Vec<(u16, Vec<u8>)>;

/// An input is a byte of flags, and a file.
pub(super) fn run_file(input: &[u8]) -> bool {
    let Some((flags, bytes)) = input.split_first() else { return false };
    let mut bytes = bytes.to_vec();
    if flags & RAW == 0 {
        seal(&mut bytes);
    }
    let disk = empty_directory();
    write_file(&disk, &checkpoint::path(INDEX), &bytes);
    let store = CheckpointStore::new(disk, &IDENTITY);
    let (has_ends, read) =
        bounded(128 * KIB + 16 * bytes.len(), || (store.check(INDEX).is_ok(), read_file(&store)));
    let Some((meta, blocks)) = read else { return false };
    assert!(has_ends, "the quick check refuses a valid file");
    let copy = CheckpointStore::new(empty_directory(), &IDENTITY);
    let mut writer = copy.begin(meta.id, meta.conf.clone(), meta.sections.clone()).unwrap();
    blocks.iter().for_each(|block| writer.block(block.section, &block.bytes).unwrap());
    writer.finish().unwrap();
    assert_eq!(read_file(&copy), Some((CheckpointMeta { generation: IDENTITY.generation, ..meta }, blocks)));
    true
}

fn read_file(store: &CheckpointStore<SimDisk>) -> Option<(CheckpointMeta, Vec<Block>)> {
    let mut reader = store.open(INDEX).ok()?;
    let blocks = std::iter::from_fn(|| reader.next_block().transpose()).collect::<Result<_, _>>().ok()?;
    Some((reader.meta().clone(), blocks))
}

/// Repairs the checksums of the header and the blocks, and the footer's chain of them.
fn seal(bytes: &mut [u8]) -> Option<()> {
    let (start, end) = (bytes.get(..12)?.to_vec(), HEAD_LEN + length_at(bytes, 16)?);
    let seed = put_crc(bytes, 12, &start, 16..end)?;
    let (mut rest, mut chain) = (&mut bytes[end..], [0; 4]);
    loop {
        if rest.len() == 2 * HEAD_LEN {
            rest[HEAD_LEN + 16..][..4].copy_from_slice(&chain);
        }
        let end = HEAD_LEN + length_at(rest, 0)?;
        let first = prefixed(&seed.to_le_bytes(), &rest[..4]);
        let crc = put_crc(rest, 4, &first, 8..end)?;
        chain = dfs_proto::checksum::crc32c_of_two(&chain, &crc.to_le_bytes()).0.to_le_bytes();
        rest = &mut rest[end..];
    }
}

pub(super) fn file_seeds() -> Vec<Vec<u8>> {
    let golden = hex(include_str!("../../../../dfs-master/tests/fixtures/snapshot.hex"));
    vec![prefixed(&[0], &golden), prefixed(&[RAW], &golden)]
}

/// An input is a list of blocks: a byte for the section, a 16-bit length, and the payload.
pub(super) fn run_state(input: &[u8]) -> bool {
    let (mut rest, mut blocks) = (input, Blocks::new());
    while let [section, low, high, after @ ..] = rest {
        let (payload, after) =
            after.split_at(usize::from(u16::from_le_bytes([*low, *high])).min(after.len()));
        blocks.push((u16::from(*section), payload.to_vec()));
        rest = after;
    }
    // An entry of a few bytes can take a page of a table.
    let Some(image) = bounded(MIB + 4 * KIB * input.len(), || load(&blocks)) else { return false };
    let written = save(&image);
    assert_eq!(save(&load(&written).expect("a state that was loaded can be saved and loaded")), written);
    true
}

fn load(blocks: &Blocks) -> Option<StateCheckpoint> {
    let required: Vec<Section> = (1..=7).map(|id| Section { id, version: 1 }).collect();
    let mut reader = CheckpointDecoder::new(&required).unwrap();
    blocks.iter().try_for_each(|(section, payload)| reader.block(*section, payload)).ok()?;
    reader.finish().ok()
}

fn save(image: &StateCheckpoint) -> Blocks {
    let mut blocks = Blocks::new();
    let Ok(()) = image.write(&mut |section, payload| {
        blocks.push((section, payload.to_vec()));
        Ok::<(), Infallible>(())
    });
    blocks
}

/// Returns a state from release 0.2.0, one with quotas, trash and snapshots, one with an upload, and the golden namespace with a minimal entry
/// of each other section.
pub(super) fn state_seeds() -> Vec<Vec<u8>> {
    let namespace = include_str!("../../../../dfs-master/tests/fixtures/namespace.v1").lines();
    let mut base: Blocks = namespace.map(|line| (NAMESPACE_SECTION, hex(line))).collect();
    base.push((HEAD_SECTION, vec![0; 6]));
    // Runs of 0 and of 1 are valid postcard for most types.
    let with_entry = |(section, byte): (u16, u8)| {
        let mut candidates = (1..100).map(|len| [base.clone(), vec![(section, vec![byte; len])]].concat());
        candidates.find(|blocks| load(blocks).is_some())
    };
    let small = (3..24).flat_map(|section| [(section, 0), (section, 1)]).filter_map(with_entry);
    let encode = |(section, payload): &(u16, Vec<u8>)| {
        let (section, len) = (u8::try_from(*section).unwrap(), u16::try_from(payload.len()).unwrap());
        [&[section][..], &len.to_le_bytes(), payload].concat()
    };
    let released = blocks_of(&hex(include_str!("checkpoint-0.2.0.hex")));
    let parse = |line: &str| {
        let (section, payload) = line.split_once(' ').unwrap();
        (section.parse().unwrap(), hex(payload))
    };
    let golden = [
        include_str!("../../../../dfs-master/tests/fixtures/checkpoint.v7"),
        include_str!("../../../../dfs-master/tests/fixtures/checkpoint-uploads.v11"),
        include_str!("../../../../dfs-master/tests/fixtures/checkpoint.v12"),
    ];
    small
        .chain([released])
        .chain(golden.map(|text| text.lines().map(parse).collect()))
        .map(|blocks| blocks.iter().flat_map(encode).collect())
        .collect()
}

fn blocks_of(file: &[u8]) -> Blocks {
    let (mut rest, mut blocks) = (&file[HEAD_LEN + length_at(file, 16).unwrap()..], Blocks::new());
    while rest.len() > 2 * HEAD_LEN {
        let (block, after) = rest.split_at(HEAD_LEN + length_at(rest, 0).unwrap());
        blocks.push((u16::from_le_bytes([block[16], block[17]]), block[HEAD_LEN..].to_vec()));
        rest = after;
    }
    blocks
}
