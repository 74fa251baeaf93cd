//! Runs writers and readers freely on the three mounts, in short rounds that each have a new directory.

pub(crate) mod workloads;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use dfs_sim_disk::Rng;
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
/// The most time for which the short run has a busy loop, however slow the machine is.
const SHORT_BUSY: Duration = Duration::from_secs(10);

#[test]
fn without_faults() {
    run(0, &[], false);
}

#[test]
fn beside_a_busy_loop() {
    run(1, &[], true);
}

#[test]
fn across_faults() {
    run(2, &FAULTS, false);
}

/// Runs the workloads in turn. The short run ends when each workload and each of the first five faults has had its turn.
fn run(variant: u64, faults: &[Fault], is_busy: bool) {
    let (deadline, mut rng) = (settings::deadline(), Rng::new(settings::seed() ^ (variant << 60)));
    let mut faults = faults.iter().copied().cycle().take(if deadline.is_some() { usize::MAX } else { 5 });
    let mut rounds = 0;
    while rounds < selected().len() || deadline.is_some_and(|deadline| clock::now() < deadline) {
        let (mut rig, is_done) = (Rig::up(), Arc::new(AtomicBool::new(false)));
        let until = deadline.map(|deadline| deadline.min(clock::now() + WORK_LIMIT));
        let (site, stop, seed) = (rig.site.clone(), Arc::clone(&is_done), rng.bits());
        let work = threads::spawn("rounds".into(), move || run_rounds(&site, rounds, seed, &stop));
        let work = work.expect("a thread");
        thread::scope(|scope| {
            let _stop = SetOnDrop(&is_done);
            let busy_until = until.unwrap_or(clock::now() + SHORT_BUSY);
            let work = &work;
            scope.spawn(move || while is_busy && !work.is_finished() && clock::now() < busy_until {});
            while !work.is_finished() && until.is_none_or(|until| clock::now() < until) {
                thread::sleep(Duration::from_millis(
                    100 + rng.below(if until.is_some() { 3000 } else { 300 }),
                ));
                if let Some(fault) = faults.next() {
                    rig.begin(fault);
                    // Some pauses outlast the election timeout and the cache lease, and none a session.
                    thread::sleep(Duration::from_millis(rng.below(2500)));
                    rig.end(fault);
                } else if until.is_none() {
                    break;
                }
            }
        });
        rounds = join(work)
            .unwrap_or_else(|report| panic!("wrong history with seed {}: {report}", settings::seed()));
    }
}

fn selected() -> Vec<&'static Workload> {
    let selected: Vec<_> = workloads::ALL.into_iter().filter(|it| settings::is_selected(it.name)).collect();
    assert!(!selected.is_empty(), "DFS_HISTORY_ONLY matches no workload");
    selected
}

/// Runs rounds on one cluster, from the number `nth` on. Returns the number of the next.
fn run_rounds(site: &Site, mut nth: usize, seed: u64, is_done: &AtomicBool) -> Result<usize, String> {
    let (selected, until) = (selected(), clock::now() + WORK_LIMIT);
    let (mut rng, mut totals) = (Rng::new(seed), BTreeMap::<_, (usize, Duration)>::new());
    while clock::now() < until && (nth < selected.len() || !is_done.load(Ordering::SeqCst)) {
        let (workload, began) = (selected[nth % selected.len()], clock::now());
        let (calls, verdict) = run_round(site, workload, &mut rng);
        verdict.map_err(|violation| format!("round {nth}, {}\n{violation}", workload.name))?;
        let total = totals.entry(workload.name).or_default();
        *total = (total.0 + calls, total.1 + (clock::now() - began));
        nth += 1;
    }
    println!("calls checked, and the time of their rounds: {totals:.1?}");
    Ok(nth)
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
