//! Runs writers and readers freely on the three mounts, in short rounds that each have a new directory.

pub(crate) mod workloads;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use dfs_disk::sim::Rng;
use dfs_tests::real::{clock, threads};
use dfs_tests::stop::SetOnDrop;

use self::workloads::{Round, Workload};
use crate::check::Verdict;
use crate::history::History;
use crate::process::{Process, Site};
use crate::rig::{Fault, Rig, WORK_LIMIT, apart, join};
use crate::settings::{self, below};

const READERS: usize = 5;
const FAULTS: [Fault; 8] = [
    Fault::BrokenConnections,
    Fault::KilledLeader,
    Fault::PausedClient(0),
    Fault::KilledServer,
    Fault::PausedLeader,
    Fault::PausedClient(1),
    Fault::PausedServer,
    Fault::PausedClient(2),
];

#[test]
fn without_faults() {
    run(0, &[]);
}

#[test]
fn beside_a_busy_loop() {
    let is_done = AtomicBool::new(false);
    thread::scope(|scope| {
        let _stop = SetOnDrop(&is_done);
        scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) {
                std::hint::spin_loop();
            }
        });
        run(1, &[]);
    });
}

#[test]
fn across_faults() {
    run(2, &FAULTS);
}

/// Runs the workloads in turn. The short run ends when each workload and each of the first five faults has had its turn.
fn run(variant: u64, faults: &[Fault]) {
    let (deadline, mut rng) = (settings::deadline(), Rng::new(settings::seed() ^ (variant << 60)));
    let mut faults = faults.iter().copied().cycle().take(if deadline.is_some() { usize::MAX } else { 5 });
    loop {
        let (mut rig, is_done) = (Rig::up(), Arc::new(AtomicBool::new(false)));
        let until = deadline.map(|deadline| deadline.min(clock::now() + WORK_LIMIT));
        let (site, stop, seed) = (rig.site.clone(), Arc::clone(&is_done), rng.bits());
        let rounds =
            threads::spawn("rounds".into(), move || run_rounds(&site, seed, &stop)).expect("a thread");
        let stop = SetOnDrop(&is_done);
        while !rounds.is_finished() && until.is_none_or(|until| clock::now() < until) {
            thread::sleep(Duration::from_millis(100 + rng.below(if until.is_some() { 3000 } else { 300 })));
            let Some(fault) = faults.next() else {
                if until.is_none() {
                    break;
                }
                continue;
            };
            rig.begin(fault);
            // Some pauses outlast the election timeout and the cache lease, and none a session.
            thread::sleep(Duration::from_millis(rng.below(2500)));
            rig.end(fault);
        }
        drop(stop);
        if let Err(report) = join(rounds) {
            panic!("wrong history with seed {}: {report}", settings::seed());
        }
        if deadline.is_none_or(|deadline| clock::now() > deadline) {
            return;
        }
    }
}

fn run_rounds(site: &Site, seed: u64, is_done: &AtomicBool) -> Result<(), String> {
    let selected: Vec<_> = workloads::ALL.into_iter().filter(|it| settings::is_selected(it.name)).collect();
    assert!(!selected.is_empty(), "DFS_HISTORY_ONLY matches no workload");
    let (mut rng, mut counts) = (Rng::new(seed), BTreeMap::<_, usize>::new());
    for (nth, workload) in selected.iter().cycle().enumerate() {
        if nth >= selected.len() && is_done.load(Ordering::SeqCst) {
            break;
        }
        let (calls, verdict) = run_round(site, workload, &mut rng);
        verdict.map_err(|violation| format!("round {nth}, {}\n{violation}", workload.name))?;
        *counts.entry(workload.name).or_default() += calls;
    }
    println!("calls checked: {counts:?}");
    Ok(())
}

/// Runs one round, and returns the number of its calls with the verdict.
pub(crate) fn run_round(parent: &Site, workload: &'static Workload, rng: &mut Rng) -> (usize, Verdict) {
    let (parent, mut rng) = (parent.clone(), Rng::new(rng.bits()));
    apart(move || {
        parent.enter();
        // Grants are kept if all processes share a mount, and followers need the writers on one.
        let (home, spread, writers) = (below(&mut rng, 3), below(&mut rng, 3), 1 + below(&mut rng, 3));
        let site = parent.create(&format!("{}-{:x}", workload.name, rng.bits()), home);
        let (history, round) = (Arc::<History>::default(), Arc::new(Round::new(&mut rng)));
        let audit = |mount| (workload.audit)(&mut site.process(&history, mount, "auditor"));
        (workload.prepare)(&mut site.process(&history, home, "creator"));
        audit(home);
        let writing = Arc::new(AtomicUsize::new(writers));
        let start = |nth: usize| {
            let is_writer = nth < writers;
            let mount = if spread > usize::from(is_writer) { (home + nth) % 3 } else { home };
            let name = format!("{}{nth}", if is_writer { "writer" } else { "reader" });
            let (mut process, mut rng) = (site.process(&history, mount, &name), Rng::new(rng.bits()));
            let (round, writing) = (Arc::clone(&round), Arc::clone(&writing));
            // Its own descriptor table makes the thread a process to FUSE, and to POSIX locks.
            let work = move || {
                if is_writer {
                    (workload.write)(&round, &mut process, &mut rng);
                    writing.fetch_sub(1, Ordering::SeqCst);
                } else {
                    read_while_writing(workload, &mut process, &mut rng, &writing);
                }
                process.close();
            };
            threads::spawn(name, work).expect("a thread")
        };
        Vec::from_iter((0..writers + READERS).map(start)).into_iter().for_each(join);
        (0..3).for_each(audit);
        let calls = history.calls();
        (calls.len(), (workload.check)(&calls))
    })
}

fn read_while_writing(workload: &Workload, process: &mut Process, rng: &mut Rng, writing: &AtomicUsize) {
    /// Bounds the history while a fault holds up the writers.
    const STEPS_MAX: usize = 300;
    let mut reader = workloads::Reader::new(rng);
    // A late reader meets the writers' grants.
    workloads::nap(rng, 20_000);
    for _ in (0..STEPS_MAX).take_while(|_| writing.load(Ordering::SeqCst) > 0) {
        (workload.read)(&mut reader, process, rng);
        workloads::nap(rng, 1000);
    }
}
