//! Measures the erasure code's encoder and decoder on one core, for `docs/bench/erasure-coding.md`.

#![allow(clippy::unwrap_used, reason = "a benchmark may stop by panicking")]
#![allow(clippy::disallowed_methods, reason = "a measurement reads the clock")]

use std::hint::black_box;
use std::time::Instant;

use dfs_proto::coding::{self, Code};

const ROUNDS: u32 = 4096;
/// The input of one call: four ranges of 1 MiB.
const INPUT_GIB: f64 = 4.0 / 1024.0;

fn measure<T>(name: &str, call: impl Fn() -> T) {
    let began = Instant::now();
    for _ in 0..ROUNDS {
        black_box(call());
    }
    println!("{name}: {:.1} GiB/s", INPUT_GIB * f64::from(ROUNDS) / began.elapsed().as_secs_f64());
}

fn main() {
    let code = Code { data: 4, parity: 2 };
    let data: Vec<Vec<u8>> = (1..=4_u8)
        .map(|seed| (0..=255_u8).map(|at| at.wrapping_mul(seed)).cycle().take(1 << 20).collect())
        .collect();
    let data: Vec<&[u8]> = data.iter().map(Vec::as_slice).collect();
    let parity = [4, 5].map(|number| coding::encode(code, &data, number).unwrap());
    let pieces = [(2, data[2]), (3, data[3]), (4, &parity[0][..]), (5, &parity[1][..])];
    measure("encode 4+2", || coding::encode(code, black_box(&data), 5).unwrap());
    measure("decode 4+2", || coding::decode(code, black_box(&pieces), &[0]).unwrap());
}
