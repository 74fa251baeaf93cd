//! Kills the process or cuts the power at every operation of deletions, compactions and moves out of a pack.
//!
//! Afterwards each replica is in a state that it had since its last sync, and no deleted one is back.

use std::collections::BTreeMap;

use dfs_chunkserver::store::{Store, StoreConfig, StoreError};
use dfs_proto::ids::Seq;
use dfs_sim_disk::{Rng, SimDisk};

use super::support::*;

const LIMIT: usize = 8192;

fn packing() -> StoreConfig {
    StoreConfig { pack_limit: 8192, pack_size: 32 << 10, ..config(64 << 10, 4) }
}

/// The states of a replica since its last sync. `None` is absent.
#[derive(Default)]
struct History {
    states: Vec<Option<Vec<u8>>>,
    /// The first state that a kill may leave.
    acked: usize,
}

type Histories = BTreeMap<u64, History>;

fn step(store: &Store<SimDisk>, rng: &mut Rng, histories: &mut Histories) -> Result<(), StoreError> {
    let n = rng.below(8);
    let history = histories.entry(n).or_insert_with(|| History { states: vec![None], acked: 0 });
    let current = history.states.last().unwrap().clone();
    let synced = match current {
        // A replica that has left its pack keeps its contents: torn writes to own files have their own test.
        Some(bytes) if bytes.len() > LIMIT || rng.coin() => {
            history.states.push(None);
            if rng.coin() {
                store.trash(id(n), 1)?
            } else {
                store.discard(id(n))?
            }
            history.acked += 1;
            rng.coin() && store.sync_removal(id(n)).map(|()| true)?
        }
        Some(bytes) if history.states.len() == 1 && rng.coin() => {
            let mut grown = bytes;
            grown.resize(LIMIT, 0);
            grown.push(0);
            history.states.push(Some(grown));
            write(store, id(n), 8192, &[0])?;
            history.acked += 1;
            store.sync(id(n), Seq(1)).map(|()| true)?
        }
        _ => {
            let len = current
                .as_ref()
                .map_or([100, LIMIT - 1, LIMIT][usize::try_from(rng.below(3)).unwrap()], Vec::len);
            // Even replicas hold only twins of zeros, which a torn record resembles.
            let version = rng.bits();
            let content = if n.is_multiple_of(2) { Content::ZeroSeeded } else { Content::any(version) };
            let bytes = content.bytes(version % 31, 0, len);
            history.states.push(Some(bytes.clone()));
            if current.is_none() {
                store.create(header(id(n)))?;
            }
            write(store, id(n), 0, &bytes)?;
            history.acked += 1;
            rng.coin() && store.sync(id(n), Seq(1)).map(|()| true)?
        }
    };
    if synced {
        *history = History { states: history.states.split_off(history.acked), acked: 0 };
    }
    Ok(())
}

/// Returns the number of compactions and moves, or `None` if the disk stopped.
fn run(disk: &SimDisk, seed: u64, histories: &mut Histories) -> Option<(u64, u64)> {
    let (store, _) = Store::open(disk.clone(), EXPECT, packing()).ok()?;
    let mut rng = Rng::new(seed);
    for round in 0..45 {
        step(&store, &mut rng, histories).ok()?;
        store.maintain(round).ok()?;
    }
    (!disk.stopped()).then(|| (store.metrics().compactions, store.metrics().unpacked))
}

/// Checks the disk, and returns its state as the histories for the next process.
fn check(disk: &SimDisk, histories: &Histories, power: bool, what: &str) -> Histories {
    let (store, _) = open(disk, packing());
    let padded = |bytes: &Vec<u8>| {
        [&bytes[..LIMIT.min(bytes.len())], &vec![0; LIMIT.saturating_sub(bytes.len())]].concat()
    };
    let found = histories.iter().map(|(n, history)| {
        let found = store.contains(id(*n)).then(|| read_whole(&store, id(*n), 8192).unwrap());
        let allowed = &history.states[if power { 0 } else { history.acked }..];
        let state = allowed.iter().rev().find(|state| state.as_ref().map(padded) == found);
        let mut state =
            state.unwrap_or_else(|| panic!("{what}: chunk {n} is in a state that it may not have")).clone();
        if let (Some(bytes), Ok(false)) = (&mut state, store.stored(id(*n)).map(|stored| stored.packed)) {
            bytes.resize(LIMIT + 1, 0);
        }
        (*n, History { states: vec![state], acked: 0 })
    });
    found.collect()
}

#[test]
fn packs_and_compaction_survive_a_crash_at_every_operation() {
    let (mut compactions, mut moves) = (0, 0);
    for seed in 0..2 {
        let empty = sim(seed);
        for stop in 0.. {
            let (disk, mut histories) = (empty.fork(seed), Histories::new());
            disk.crash_process();
            disk.stop_after(stop);
            let finished = run(&disk, seed, &mut histories);
            for cut in 0..2 {
                let (after, what) =
                    (disk.fork(stop << 8 | cut), format!("seed {seed}, stop {stop}, cut {cut}"));
                if cut == 0 {
                    after.crash_process()
                } else {
                    after.power_cut()
                }
                let mut next = check(&after, &histories, cut > 0, &what);
                // The state that a start found is durable, and the next process builds on it.
                after.stop_after(Rng::new(stop ^ cut).below(60));
                run(&after, stop, &mut next);
                after.power_cut();
                check(&after, &next, true, &format!("{what}, second crash"));
            }
            if let Some(counts) = finished {
                (compactions, moves) = (compactions + counts.0, moves + counts.1);
                break;
            }
        }
    }
    assert!(compactions > 1 && moves > 0, "{compactions} compactions and {moves} moves");
}
