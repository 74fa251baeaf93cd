//! A short, seeded mutation run of every fuzz target. `scripts/fuzz.sh` runs the same targets under libFuzzer.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

mod targets;

use std::panic::catch_unwind;

use dfs_proto::request::Op;
use targets::{Rng, TARGETS, Target, memory, messages};

/// Values at which lengths, counts, varints and MessagePack markers change their meaning.
const EDGES: [&[u8]; 10] = [
    &[0],
    &[1],
    &[0x7f],
    &[0x80],
    &[0xff; 2],
    &[0xff, 0xff, 0xff, 0x03],
    &[0xff; 8],
    &[0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x01],
    &[0xdd, 0xff, 0xff, 0xff, 0xff],
    &[0xc6, 0x7f, 0xff, 0xff, 0xff],
];

fn mutate(input: &mut Vec<u8>, other: &[u8], rng: &mut Rng) {
    let at = rng.below(input.len() + 1);
    let until = |len: usize| (at + len).min(input.len());
    let edge = EDGES[rng.below(EDGES.len())];
    let (end, new) = match rng.below(8) {
        0..=2 => (until(1), input.get(at).map(|byte| byte ^ 1 << rng.below(8)).into_iter().collect()),
        3 | 4 => (until(edge.len()), edge.to_vec()),
        5 => (until(1), edge.to_vec()),
        6 => (until(1 << rng.below(10)), Vec::new()),
        _ => (at, other.iter().skip(rng.below(other.len() + 1)).take(1 << rng.below(8)).copied().collect()),
    };
    input.splice(at..end, new);
}

fn run(target: &Target, input: &[u8]) -> bool {
    catch_unwind(|| (target.run)(input)).unwrap_or_else(|_| {
        let hex: String = input.iter().map(|byte| format!("{byte:02x}")).collect();
        panic!("the target `{}` failed on this input: {hex}", target.name)
    })
}

fn exercise(target: &Target) {
    let (seeds, mut rng) = ((target.seeds)(), Rng(1));
    for (index, seed) in seeds.iter().enumerate() {
        assert!(run(target, seed), "{} refuses its seed {index}: {seed:02x?}", target.name);
    }
    let mutants = (0..target.test_runs).map(|index| {
        let mut input = seeds[index % seeds.len()].clone();
        for _ in 0..=rng.below(3) {
            mutate(&mut input, &seeds[rng.below(seeds.len())], &mut rng);
        }
        input
    });
    // A target that refused nearly everything would test only its checksum.
    let accepted = mutants.filter(|input| run(target, input)).count();
    assert!((target.test_runs / 50..target.test_runs).contains(&accepted), "{}: {accepted}", target.name);
}

#[test]
fn decoders_accept_their_seeds_and_survive_mutations() {
    let failed = TARGETS.iter().filter(|target| catch_unwind(|| exercise(target)).is_err());
    assert_eq!(failed.map(|target| target.name).collect::<Vec<_>>(), [""; 0]);
}

#[test]
fn every_operation_has_a_target() {
    let without_message_pack = [Op::Ping, Op::Read, Op::ReadHashes, Op::Write, Op::DataMap, Op::Forward];
    for op in Op::ALL.iter().filter(|op| !without_message_pack.contains(op)) {
        assert!(messages::CODECS.iter().any(|codec| codec.op == *op), "add {op:?} to messages::CODECS");
    }
}

/// Test threads have the same 2 MiB of stack as the daemons' threads.
#[test]
fn deep_nesting_is_refused_before_the_stack_overflows() {
    for level in [&b"\x91"[..], b"\x81\xa1x", b"\x81\x01"] {
        let nested = |depth| [b"\x81\xa1?", &level.repeat(depth)[..], b"\x01"].concat();
        let accepting = |meta: &[u8]| messages::CODECS.iter().filter(|codec| (codec.check)(meta)).count();
        assert_ne!(accepting(&nested(10)), 0);
        assert_eq!(accepting(&nested(100_000)), 0);
    }
}

#[test]
fn checkpoint_block_longer_than_its_file_is_not_allocated() {
    let target = TARGETS.iter().find(|target| target.name == "checkpoints").unwrap();
    let mut input = (target.seeds)().remove(0);
    let footer = input.len() - 48;
    input[footer..][..4].copy_from_slice(&(64_u32 << 20).to_le_bytes());
    assert!(!run(target, &input));
}

#[test]
fn segment_that_begins_at_the_last_index_is_refused() {
    let target = TARGETS.iter().find(|target| target.name == "log").unwrap();
    let mut input = (target.seeds)().remove(1);
    input[1 + 40..][..8].fill(0xff);
    assert!(!run(target, &input));
}

#[test]
fn checkpoint_that_lists_a_chunk_twice_is_refused() {
    let target = TARGETS.iter().find(|target| target.name == "state").unwrap();
    // Chunk 1 with one member, in a block of section 3.
    let block = [3, 17, 0, 1, 1, 1, 1, 0, 1, 1, 0, 0, 0, 0, 1, 2, 0, 0, 0, 0];
    let seed = (target.seeds)().remove(0);
    assert!(run(target, &[&seed[..], &block].concat()));
    assert!(!run(target, &[&seed[..], &block, &block].concat()));
}

#[test]
#[should_panic(expected = "over the limit of 1000")]
fn memory_check_notices_an_unused_allocation() {
    memory::bounded(1000, || drop(std::hint::black_box(vec![0_u8; 1001])));
}
