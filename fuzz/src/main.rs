//! The libFuzzer driver of all targets. One binary serves them all, so the instrumented code is linked once.
//!
//! `DFS_FUZZ_TARGET` names the target; without it, the program lists the names. If `DFS_FUZZ_CORPUS` names a directory,
//! the target's seeds are written there first.

#![no_main]

#[path = "../../tests/tests/fuzz"]
#[allow(dead_code, reason = "some fields serve only the test suite")]
mod shared {
    pub(crate) mod targets;
}

use std::path::Path;
use std::sync::LazyLock;
use std::{env, fs, process};

use shared::targets::{TARGETS, Target};

static TARGET: LazyLock<&Target> = LazyLock::new(|| {
    let Ok(name) = env::var("DFS_FUZZ_TARGET") else {
        TARGETS.iter().for_each(|target| println!("{}", target.name));
        process::exit(0);
    };
    TARGETS.iter().find(|target| target.name == name).unwrap_or_else(|| {
        eprintln!("there is no target {name:?}; run without DFS_FUZZ_TARGET for a list");
        process::exit(2);
    })
});

fn write_seeds(target: &Target) {
    let Some(corpus) = env::var_os("DFS_FUZZ_CORPUS") else { return };
    for (index, seed) in (target.seeds)().iter().enumerate() {
        let path = Path::new(&corpus).join(format!("seed-{index}"));
        fs::write(&path, seed).unwrap_or_else(|error| panic!("cannot write {}: {error}", path.display()));
    }
}

libfuzzer_sys::fuzz_target!(init: write_seeds(&TARGET), |input: &[u8]| {
    (TARGET.run)(input);
});
