//! Races two calls on one file, so that the master's replies to both reach the clients together.
//!
//! The masters are paused while the first and then the second call begins. The clients are then paused while the masters reply.

mod cases;

use std::collections::VecDeque;
use std::sync::Barrier;
use std::thread::{self, Scope, ScopedJoinHandle};
use std::time::Duration;

use dfs_sim_disk::Rng;
use dfs_tests::real::clock;
use rustix::process::Signal;

use self::cases::{Action, BASES, Case, DirState, FileState, Trial};
use crate::check::{Kind, Verdict, Violation};
use crate::process::Site;
use crate::rig::{Fault, Rig, WORK_LIMIT, apart};
use crate::settings;

/// The most cases that share a pause.
const BATCH: usize = 12;
/// The most cases on one cluster. Their descriptors must fit the usual limit of 1,024.
const PREPARED_MAX: usize = 480;
/// Outlasts the metadata leases, and the 10 s for which the master withholds a recalled directory.
const COOLING: Duration = Duration::from_secs(11);
/// How many failures are printed with their histories.
const HISTORIES_SHOWN: usize = 5;
const FAULTS: [Fault; 5] = [
    Fault::BrokenConnections,
    Fault::KilledLeader,
    Fault::BrokenConnections,
    Fault::KilledServer,
    Fault::BrokenConnections,
];

#[test]
fn every_call_races_every_other() {
    apart(|| run_sample(settings::seed(), 96, &[]));
}

#[test]
fn every_call_races_every_other_across_faults() {
    apart(|| run_sample(!settings::seed(), 24, &FAULTS));
}

/// The reply to a queued change must not make the client ignore the size that an open brings with its grant.
#[test]
fn open_beside_a_queued_change_learns_the_current_size() {
    let (mut cases, mut rng) = (VecDeque::new(), Rng::new(1));
    for (open, base) in [(Action::Append, 0), (Action::Read, BASES[1])] {
        for change in [Action::Rename, Action::Chmod, Action::Utime, Action::Unlink] {
            let case = Case::new(FileState::Outdated, DirState::Granted, [open, change], false, &mut rng);
            cases.extend([[0, 1, 2], [1, 2, 0], [2, 0, 1]].map(|mounts| Case { mounts, base, ..case }));
        }
    }
    apart(|| run(cases, None, &[]));
}

/// Runs the first `short` cases of a seed, or as many as fit into a long run.
fn run_sample(seed: u64, short: usize, faults: &[Fault]) {
    let (deadline, mut rng) = (settings::deadline(), Rng::new(seed));
    loop {
        let all = Case::all(&mut rng).into_iter().filter(|case| settings::is_selected(&case.to_string()));
        let cases: VecDeque<Case> = all.take(if deadline.is_some() { usize::MAX } else { short }).collect();
        assert!(!cases.is_empty(), "DFS_HISTORY_ONLY matches no case");
        run(cases, deadline, faults);
        if deadline.is_none_or(|deadline| clock::now() > deadline) {
            return;
        }
    }
}

/// Runs cases on one cluster after another, until a deadline. Each batch gets the next of the faults.
fn run(mut cases: VecDeque<Case>, deadline: Option<Duration>, faults: &[Fault]) {
    let (total, mut batches) = (cases.len(), 0);
    loop {
        let mut rig = Rig::up();
        let left = deadline.map_or(WORK_LIMIT, |deadline| deadline.saturating_sub(clock::now()));
        let mut trials = prepare(&rig.site, &mut cases, left.min(WORK_LIMIT) / 5);
        thread::sleep(COOLING);
        let until = deadline.unwrap_or(Duration::MAX).min(clock::now() + WORK_LIMIT);
        let mut failures = Vec::new();
        while !trials.is_empty() {
            let fault = faults.get(batches % faults.len().max(1)).copied();
            // Each fault strikes in turn while the requests wait, and while the replies wait.
            failures.extend(race(&mut rig, next_batch(&mut trials), fault, batches % 2 == 0));
            batches += 1;
            if clock::now() > until {
                break;
            }
        }
        trials.drain(..).rev().for_each(|trial| cases.push_front(trial.case));
        println!("{} of {total} cases raced in {batches} pauses", total - cases.len());
        report(&failures);
        if cases.is_empty() || deadline.is_some_and(|deadline| clock::now() > deadline) {
            return;
        }
    }
}

fn report(failures: &[(Case, Violation)]) {
    failures.iter().take(HISTORIES_SHOWN).for_each(|(case, violation)| println!("\n{case}\n{violation}"));
    let lines = failures.iter().map(|(case, violation)| format!("\n{case}\n    {}", violation.summary));
    assert!(
        failures.is_empty(),
        "wrong histories with seed {}:{}",
        settings::seed(),
        String::from_iter(lines)
    );
}

fn spawn_user<'scope, T: Send + 'scope>(
    scope: &'scope Scope<'scope, '_>,
    site: &'scope Site,
    work: impl FnOnce() -> T + Send + 'scope,
) -> ScopedJoinHandle<'scope, T> {
    scope.spawn(|| {
        site.enter();
        work()
    })
}

/// Applies `work` to all items at once, as the workload's user.
fn in_parallel<T: Send, R: Send>(site: &Site, items: Vec<T>, work: impl Fn(T) -> R + Sync) -> Vec<R> {
    thread::scope(|scope| {
        let threads: Vec<_> = items.into_iter().map(|item| spawn_user(scope, site, || work(item))).collect();
        threads.into_iter().map(|thread| thread.join().expect("no panic in a case")).collect()
    })
}

/// Prepares at least one batch of cases, and more for this long.
fn prepare(site: &Site, cases: &mut VecDeque<Case>, time: Duration) -> Vec<Trial> {
    let (mut trials, until) = (Vec::new(), clock::now() + time);
    while !cases.is_empty() && trials.len() < PREPARED_MAX && (trials.is_empty() || clock::now() < until) {
        let next = (trials.len()..).zip(cases.drain(..BATCH.min(cases.len()))).collect();
        trials.extend(in_parallel(site, next, |(nth, case)| Trial::prepare(case, site, &nth.to_string())));
    }
    trials
}

/// Removes the trials that share the next pause. A client sends one batch of queued changes at a time, and its other changes
/// wait for that. A case with a queued change therefore has its mount to itself.
fn next_batch(trials: &mut Vec<Trial>) -> Vec<Trial> {
    let (queues, mut mounts) = (trials[0].case.queues(), Vec::new());
    let fits = |trial: &mut Trial| {
        let (case, mount) = (trial.case, trial.case.mounts[0]);
        let fits = case.queues() == queues && !(queues && mounts.contains(&mount));
        mounts.extend(fits.then_some(mount));
        fits
    };
    trials.extract_if(.., fits).take(BATCH).collect()
}

fn race(
    rig: &mut Rig,
    mut trials: Vec<Trial>,
    fault: Option<Fault>,
    is_early: bool,
) -> Vec<(Case, Violation)> {
    let site = &rig.site.clone();
    in_parallel(site, trials.iter_mut().collect(), Trial::arm);
    let starts = [(); 2].map(|()| Barrier::new(trials.len() + 1));
    thread::scope(|scope| {
        for (racer, start) in trials.iter_mut().flat_map(|trial| trial.racers.iter_mut().zip(&starts)) {
            spawn_user(scope, site, move || {
                start.wait();
                racer.race();
            });
        }
        rig.settle();
        rig.signal_masters(Signal::STOP);
        for start in &starts {
            start.wait();
            rig.settle();
        }
        rig.signal_clients(Signal::STOP);
        fault.filter(|_| is_early).inspect(|fault| rig.begin(*fault));
        rig.signal_masters(Signal::CONT);
        rig.settle();
        fault.filter(|_| !is_early).inspect(|fault| rig.begin(*fault));
        rig.signal_clients(Signal::CONT);
    });
    let verdicts = in_parallel(site, trials, |trial| (trial.case, trial.finish()));
    fault.inspect(|fault| rig.end(*fault));
    verdicts.into_iter().filter_map(|(case, verdict)| Some((case, verdict.err()?))).collect()
}

/// Races each pair of calls whose description contains `only` once, without pauses. Returns the kinds of the violations.
pub(crate) fn violations_without_a_cluster(site: &Site, only: &str) -> Vec<Kind> {
    let mut rng = Rng::new(1);
    let run = |(nth, actions): (usize, [Action; 2])| -> Verdict {
        let case =
            Case::new(settings::pick(&mut rng, FileState::ALL), DirState::Leased, actions, true, &mut rng);
        let mut trial = Trial::prepare(case, site, &nth.to_string());
        trial.arm();
        in_parallel(site, trial.racers.iter_mut().collect(), |racer| racer.race());
        trial.finish().inspect_err(|violation| println!("{case}\n{violation}"))
    };
    let selected = cases::pairs().filter(|actions| format!("{actions:?}").contains(only));
    selected.enumerate().map(run).filter_map(|verdict| Some(verdict.err()?.kind)).collect()
}
