//! The simulator: seeds that must pass on every commit, and the determinism of a run.

use dfs_tests::sim::coding::Conversions;
use dfs_tests::sim::crowd::Crowd;
use dfs_tests::sim::leases::Reached;
use dfs_tests::sim::mirrors::Mirroring;
use dfs_tests::sim::protection::Judged;
use dfs_tests::sim::{self, Options};

/// Seeds of an unoptimised build; `scripts/test-long.sh` runs more with `simulate`.
const SEEDS: u64 = 50;

#[test]
fn same_seed_gives_the_same_run() {
    for seed in 1..=4 {
        let runs = [0, 1].map(|_| sim::run(seed, &Options::default()));
        assert_eq!(runs[0].hash, runs[1].hash, "seed {seed}");
        assert_eq!(runs[0].events, runs[1].events, "seed {seed}");
    }
}

/// Asserts that the oracles of snapshots have judged something, with further seeds if necessary.
fn assert_protection_was_judged(mut judged: Judged) {
    // Few runs restore a snapshot.
    for seed in SEEDS + 1..300 {
        if judged.restores > 0 {
            break;
        }
        let outcome = sim::run(seed, &Options { snapshots: true, ..Options::default() });
        assert!(outcome.violations.is_empty(), "--seed {seed} --snapshots\n{:#?}", outcome.violations);
        judged += outcome.judged;
    }
    assert!(
        judged.snapshots > 0 && judged.clones > 0 && judged.restores > 0,
        "an oracle was idle: {judged:?}"
    );
    assert!(judged.degraded_changes > 0, "no seed changed a file during a lasting fault");
}

/// Asserts that the rare states of leases and grants were reached, with further seeds if necessary.
fn assert_grant_states_were_reached(mut reached: Reached) {
    // Few runs interrupt a tree at the right moment.
    for seed in SEEDS + 1..300 {
        if reached.resolved_sizes > 0 && reached.lost_suffixes > 0 && reached.evictions > 0 {
            break;
        }
        let outcome = sim::run(seed, &Options { trees: true, ..Options::default() });
        assert!(outcome.violations.is_empty(), "--seed {seed} --trees\n{:#?}", outcome.violations);
        reached += outcome.reached;
    }
    let Reached { batches, recalls, resolved_sizes, trees, lost_suffixes, .. } = reached;
    assert!(
        ![batches, recalls, resolved_sizes, trees, lost_suffixes].contains(&0),
        "a state of directory grants was not reached: {reached:?}"
    );
    assert!(
        ![reached.busy_replies, reached.permission_checks, reached.evictions].contains(&0),
        "a state of busy directories was not reached: {reached:?}"
    );
    let Reached { staged_batches, carried_releases, announcements, .. } = reached;
    assert!(
        ![staged_batches, carried_releases, announcements].contains(&0),
        "a request that files share was not sent: {reached:?}"
    );
    let Reached { reservations, full_quotas, regained_grants, followed_writes, .. } = reached;
    assert!(
        ![reservations, full_quotas, regained_grants, followed_writes].contains(&0),
        "a state of shared directories or files was not reached: {reached:?}"
    );
    let has_turns = |it: &Reached| ![it.passed_turns, it.turns_after_failover, it.lost_turns].contains(&0);
    for seed in SEEDS + 1..300 {
        if has_turns(&reached) {
            break;
        }
        let outcome = sim::run(seed, &Options { sharing: true, ..Options::default() });
        assert!(outcome.violations.is_empty(), "--seed {seed} --sharing\n{:#?}", outcome.violations);
        reached += outcome.reached;
    }
    assert!(has_turns(&reached), "a state of appenders was not reached: {reached:?}");
}

#[test]
fn seeds_violate_no_guarantee() {
    let (mut calls_after_reopen, mut parallel_copies, mut failovers, mut revoked_calls) = (0, 0, 0, 0);
    let mut audited = 0;
    let (mut judged, mut reached) = (Judged::default(), Reached::default());
    let (mut conversions, mut mirroring, mut large_paths) =
        (Conversions::default(), Mirroring::default(), [false; 5]);
    let (mut unpackings, mut beats_during_inventory, mut handovers, mut takeovers) = (0, 0, 0, 0);
    let (mut disk_moves, mut queues_sent, mut corrupt_seeds) = (0, 0, 0);
    for seed in 1..=SEEDS {
        let outcome = sim::run(seed, &Options::default());
        let replay = format!("cargo run --release -p dfs-tests --bin simulate -- --seed {seed}");
        assert!(outcome.violations.is_empty(), "{replay}\n{:#?}", outcome.violations);
        calls_after_reopen += outcome.calls_after_reopen;
        judged += outcome.judged;
        conversions += outcome.conversions;
        reached += outcome.reached;
        mirroring += outcome.mirroring;
        large_paths = std::array::from_fn(|path| large_paths[path] || outcome.large_paths[path]);
        handovers += outcome.successors.handovers;
        takeovers += outcome.successors.takeovers;
        queues_sent += outcome.successors.queues_sent;
        unpackings += outcome.unpackings;
        disk_moves += outcome.disk_moves;
        corrupt_seeds += outcome.corrupt_seeds;
        beats_during_inventory += outcome.beats_during_inventory;
        failovers += outcome.failovers;
        revoked_calls += outcome.revoked_calls;
        audited += outcome.audited;
        parallel_copies += outcome.parallel_copies;
    }
    // Few runs reopen a file, and nearly all of them have an outage.
    let mut outages = (SEEDS + 1..2_000).filter(|seed| seed % 11 == 6);
    assert!(
        calls_after_reopen > 0
            || outages.any(|seed| sim::run(seed, &Options::default()).calls_after_reopen > 0),
        "no seed used a reopened file"
    );
    assert_protection_was_judged(judged);
    assert_grant_states_were_reached(reached);
    let Conversions { encoded, decoded, replaced, raised, power_cuts } = conversions;
    assert!(
        ![encoded, decoded, replaced, raised, power_cuts].contains(&0),
        "a conversion was not reached: {conversions:?}"
    );
    let Mirroring { checked_running, checked_stopped, replaced, deleted, changed_sources, recovered } =
        mirroring;
    assert!(
        ![checked_running, checked_stopped, replaced, deleted, changed_sources, recovered].contains(&0),
        "a state of log mirrors was not reached: {mirroring:?}"
    );
    assert_eq!(large_paths, [true; 5], "a path for large clusters was not taken");
    assert!(handovers > 0, "no seed restarted a client");
    assert!(takeovers > 0, "no seed replaced a crashed client");
    assert!(queues_sent > 0, "no seed sent the queue of a crashed client");
    assert!(disk_moves > 0, "no seed moved a replica between two disks");
    assert!(corrupt_seeds > 0, "no backfill started from a corrupt replica");
    assert!(unpackings > 0, "no seed changed a packed replica");
    assert!(beats_during_inventory > 0, "no seed had a heartbeat during an inventory");
    assert!(failovers > 0, "no seed changed its leader");
    assert!(audited > 0, "no seed checked an audit log");
    assert!(revoked_calls > 0, "no seed had a request from a revoked client");
    assert!(parallel_copies > 0, "no seed had several learners of one chunk");
}

#[test]
fn no_append_is_lost_when_calls_race_on_one_file() {
    let options = Options { races: true, reorder: Some(true), degraded: Some(false), ..Options::default() };
    let (mut races, mut delays, mut lost_replies) = (0, 0, 0);
    for seed in 1..=12 {
        let outcome = sim::run(seed, &options);
        assert!(
            outcome.violations.is_empty(),
            "simulate --races --reorder true --degraded false --seed {seed}: {:?}",
            outcome.violations
        );
        races += outcome.races;
        delays += outcome.delays;
        lost_replies += outcome.faults.get("lost reply").unwrap_or(&0);
    }
    assert!(
        races > 100 && delays > 0 && lost_replies > 0,
        "{races} races, {delays} delayed tasks, {lost_replies} lost replies"
    );
}

#[test]
fn client_that_was_paused_with_its_clock_serves_nothing_stale_and_writes_nothing() {
    for seed in 1..=24 {
        let outcome = sim::run(seed, &Options { stall: true, ..Options::default() });
        assert!(outcome.violations.is_empty(), "simulate --stall --seed {seed}: {:?}", outcome.violations);
    }
}

#[test]
fn disk_caches_serve_current_data_through_faults_and_rewrites() {
    let (mut hits, mut inherited_hits) = (0, 0);
    // About one seed in a hundred has a hit on an earlier client's data.
    for seed in 60..600 {
        if seed >= 72 && inherited_hits > 0 {
            break;
        }
        let outcome =
            sim::run(seed, &Options { caches: Some(true), degraded: Some(false), ..Options::default() });
        assert!(
            outcome.violations.is_empty(),
            "simulate --caches true --degraded false --seed {seed}: {:?}",
            outcome.violations
        );
        hits += outcome.cache_use.hits;
        inherited_hits += outcome.cache_use.inherited_hits;
    }
    assert!(
        hits > 100 && inherited_hits > 0,
        "{hits} hits, {inherited_hits} of them on an earlier client's data"
    );
}

#[test]
fn crowd_reads_current_data_through_faults_and_rewrites() {
    let options =
        Options { crowd: Some(Crowd { clients: 6, servers: 6, mib: 16, mbit: 40 }), ..Options::default() };
    let mut lane_reads = 0;
    for seed in 1..=6 {
        let outcome = sim::run(seed, &options);
        assert!(
            outcome.violations.is_empty(),
            "simulate --crowd 6,6,16,40 --seed {seed}: {:?}",
            outcome.violations
        );
        lane_reads += outcome.lane_reads;
    }
    assert!(lane_reads > 0, "no learner served a read");
}

#[test]
fn crowd_beyond_the_counted_readers_gets_lanes() {
    let crowd = Some(Crowd { clients: 70, servers: 12, mib: 32, mbit: 1000 });
    let outcome = sim::run(1, &Options { crowd, faults: false, ..Options::default() });
    assert!(
        outcome.violations.is_empty() && outcome.lane_reads > 200,
        "{} {:?}",
        outcome.lane_reads,
        outcome.violations
    );
}

/// Without lanes, the four servers that hold the two chunks would allow 0.23.
#[test]
fn crowd_on_a_file_of_two_chunks_uses_most_of_its_links() {
    let crowd = Crowd { clients: 12, servers: 12, mib: 100, mbit: 80 };
    let outcome = sim::run(1, &Options { crowd: Some(crowd), faults: false, ..Options::default() });
    let share = crowd.share(outcome.crowd_us);
    assert!(outcome.violations.is_empty() && share > 0.65, "{share} {:?}", outcome.violations);
}

#[test]
fn files_are_whole_after_a_restore_of_the_metadata() {
    let mut adoptions = [0; 4];
    for seed in 1..=8 {
        let outcome = sim::run(seed, &Options { restore_metadata: true, ..Options::default() });
        assert!(
            outcome.violations.is_empty(),
            "simulate --restore-metadata --seed {seed}: {:?}",
            outcome.violations
        );
        adoptions.iter_mut().zip(outcome.adoptions).for_each(|(sum, count)| *sum += count);
    }
    assert!(adoptions.iter().all(|count| *count > 0), "a kind of adoption did not occur: {adoptions:?}");
}
