//! Cuts the power at each operation of a workload of appends, syncs, new segments, checkpoints and prunes, and again at
//! each operation of the recovery. Synced data must always survive.

use dfs_master::wal::{
    CheckpointStore, ConfState, EntryId, IdentityError, LogWriter, NodeId, Options, RecoverError, Section,
    init, recover,
};
use dfs_proto::ids::{LogIndex, Term};
use dfs_sim_disk::{Call, Rng, SimDisk};

use crate::support::{
    CONFIG, entries, entry, fresh, hard_state, identity, load, open_writer, payload, replayed,
};

/// The progress that the log had acknowledged to the workload before the failure.
#[derive(Clone, Copy, Debug, Default)]
struct Acked {
    initialised: bool,
    term: u64,
    durable_term: u64,
    written: u64,
    durable: u64,
    checkpoint: u64,
}

const SECTION: Section = Section { id: 3, version: 1 };

/// Runs until the end or the first error.
fn work(disk: &SimDisk, seed: u64, acked: &mut Acked) -> Option<()> {
    let mut rng = Rng::new(seed);
    if !acked.initialised {
        init(disk, &identity(), CONFIG).ok()?;
        acked.initialised = true;
    }
    let recovered = recover(disk, Options::default()).ok()?;
    let store = CheckpointStore::new(disk.clone(), recovered.identity());
    let mut next = recovered.last().entry.index.0 + 1;
    let term = recovered.hard_state().term.0 + 1;
    let mut writer = recovered.into_writer(CONFIG).ok()?;
    writer.append(&[hard_state(term)]).ok()?;
    acked.term = term;
    sync(&mut writer, acked)?;
    for round in 0..30 {
        let batch = 1 + rng.below(8);
        writer.append(&entries(next..=next + batch - 1, term)).ok()?;
        next += batch;
        acked.written = next - 1;
        if rng.below(3) == 0 {
            sync(&mut writer, acked)?;
        }
        if rng.below(4) == 0
            && let Some(plan) = writer.wants_spare()
        {
            writer.give_spare(plan.run().ok()?);
        }
        if rng.below(6) == 0 {
            writer.note_idle().ok()?;
        }
        if round % 9 == 8 {
            checkpoint(&store, &mut writer, acked, next - 1 - rng.below(3).min(next - 2))?;
        }
    }
    sync(&mut writer, acked)
}

fn sync(writer: &mut LogWriter<SimDisk>, acked: &mut Acked) -> Option<()> {
    acked.durable = writer.sync().ok()?.entry.index.0;
    acked.durable_term = acked.term;
    Some(())
}

/// Writes a checkpoint of the entries up to `index`, some of which may not be durable yet.
fn checkpoint(
    store: &CheckpointStore<SimDisk>,
    writer: &mut LogWriter<SimDisk>,
    acked: &mut Acked,
    index: u64,
) -> Option<()> {
    if index <= acked.checkpoint {
        return Some(());
    }
    let id = EntryId { index: LogIndex(index), term: Term(acked.term) };
    let mut out = store.begin(id, ConfState::of(&[NodeId(1)]), vec![SECTION]).ok()?;
    out.block(SECTION.id, &payload(index, acked.term)).ok()?;
    out.block(SECTION.id, &index.to_le_bytes()).ok()?;
    out.finish().ok()?;
    acked.checkpoint = index;
    if let Some(older) = store.prune(id.index).ok()? {
        writer.prune(older).run().ok()?;
    }
    Some(())
}

/// Recovers, and compares the result with the acknowledged progress. Returns `None` if the disk stopped meanwhile.
fn check(disk: &SimDisk, acked: &Acked, at_least: u64) -> Option<Vec<(u64, u64)>> {
    let recovered = match recover(disk, Options::default()) {
        Ok(recovered) => recovered,
        Err(RecoverError::Identity(IdentityError::Missing)) if !acked.initialised => return Some(Vec::new()),
        Err(_) if disk.stopped() => return None,
        Err(error) => panic!("{error}\n{acked:?}"),
    };
    let last = recovered.last().entry.index.0;
    assert!(last >= at_least, "entries up to {last}, acknowledged {acked:?}");
    assert!(recovered.base().index.0 >= acked.checkpoint, "{acked:?}");
    let hard = recovered.hard_state();
    assert!(hard.term.0 >= acked.durable_term && hard.commit.0 <= last);
    assert!(hard.term.0 == 0 || hard.vote == Some(NodeId(1)) || hard.term == recovered.base().term);
    let blocks = load(&recovered).unwrap();
    if let [state, index] = &blocks[..] {
        let base = recovered.base();
        assert_eq!(
            (state, &index[..]),
            (&payload(base.index.0, base.term.0), &base.index.0.to_le_bytes()[..])
        );
    }
    let found = replayed(&recovered);
    let expected: Vec<u64> = (recovered.base().index.0 + 1..=last).collect();
    assert_eq!(found.iter().map(|(index, _)| *index).collect::<Vec<u64>>(), expected);
    Some(found)
}

/// Cuts the power at each operation of a recovery of a copy of `disk`.
fn cut_recoveries(disk: &SimDisk, acked: &Acked, at_least: u64) {
    for ops in 0.. {
        let copy = disk.fork(ops);
        copy.stop_after(ops);
        let done = recover(&copy, Options::default()).ok().and_then(|r| r.into_writer(CONFIG).ok()).is_some();
        let stopped = copy.stopped();
        copy.power_cut();
        check(&copy, acked, at_least).unwrap();
        if done || !stopped {
            return;
        }
    }
}

/// Recovers the unsynced data that a killed process left in the page cache, and cuts the power before any further sync.
fn restart_and_cut(disk: &SimDisk, acked: &Acked) {
    let Ok(recovered) = recover(disk, Options::default()) else { return };
    let last = recovered.last().entry.index.0;
    let mut writer = recovered.into_writer(CONFIG).unwrap();
    writer.append(&[hard_state(acked.term + 5)]).unwrap();
    drop(writer);
    disk.power_cut();
    check(disk, acked, last).unwrap();
}

fn run(seed: u64, nested: bool) {
    let mut acked = Acked::default();
    let intact = SimDisk::new(seed, 16 << 20);
    work(&intact, seed, &mut acked).unwrap();
    assert!(acked.checkpoint > 0 && acked.durable > 60);
    for ops in 0..intact.ops() {
        let disk = SimDisk::new(seed.wrapping_mul(1_000_003) ^ ops, 16 << 20);
        let mut acked = Acked::default();
        disk.stop_after(ops);
        assert_eq!(work(&disk, seed, &mut acked), None);
        let killed = disk.fork(ops);
        killed.crash_process();
        check(&killed, &acked, acked.written).unwrap();
        restart_and_cut(&killed, &acked);
        disk.power_cut();
        if nested {
            cut_recoveries(&disk, &acked, acked.durable);
        }
        let found = check(&disk, &acked, acked.durable).unwrap();
        assert_eq!(check(&disk, &acked, acked.durable).unwrap(), found, "recovery is idempotent");
        // The log continues from there, through a second power cut.
        disk.stop_after(ops % 60);
        work(&disk, seed + 1, &mut acked).unwrap_or_default();
        disk.power_cut();
        check(&disk, &acked, acked.durable).unwrap();
    }
}

/// The kernel marks pages as clean after a failed write-back. The next process reads them, but its sync does not write
/// them.
#[test]
fn records_recovered_after_a_failed_sync_are_made_durable() {
    let mut found_all = 0;
    for seed in 0..300 {
        let disk = fresh(seed);
        let mut writer = open_writer(&disk);
        writer.append(&entries(1..=10, 1)).unwrap();
        writer.sync().unwrap();
        let last = 11 + seed % 50;
        writer.append(&entries(11..=last, 1)).unwrap();
        disk.fail(Call::Sync, "log");
        writer.sync().unwrap_err();
        disk.heal();
        drop(writer);
        disk.crash_process();
        let recovered = recover(&disk, Options::default()).unwrap();
        let found = replayed(&recovered).len() as u64;
        found_all += u64::from(found == last);
        let mut writer = recovered.into_writer(CONFIG).unwrap();
        writer.append(&[entry(found + 1, 1)]).unwrap();
        writer.sync().unwrap();
        drop(writer);
        disk.power_cut();
        let again = recover(&disk, Options::default()).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
        assert_eq!(replayed(&again).len() as u64, found + 1, "seed {seed}");
    }
    assert!(found_all > 20, "{found_all}");
}

#[test]
fn synced_data_survives_a_power_cut_at_every_operation() {
    for seed in 0..12 {
        run(seed, false);
    }
}

#[test]
fn synced_data_survives_a_second_power_cut_during_recovery() {
    for seed in 100..103 {
        run(seed, true);
    }
}
