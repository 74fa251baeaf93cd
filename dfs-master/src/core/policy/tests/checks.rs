//! Tests the operator's settings and their effective values.

use super::*;

#[test]
fn defaults_match_design() {
    let thresholds = Thresholds::default();
    thresholds.check().unwrap();
    let limits = thresholds.limits(&servers(5));
    // A quarter of 125 MB/s, in requests of 1 MiB that cost 17 units each.
    assert_eq!((limits.max.to_string(), limits.min.to_string()), ("506/s".to_owned(), "168/s".to_owned()));
    assert_eq!((limits.max_replicas, limits.raise_after_ms, limits.lower_after_ms), (16, 3_000, 600_000));
    assert_eq!(limits.budget_bytes_per_s, 125_000_000);
    assert_eq!(thresholds.limits(&[]).max, CostRate(u64::MAX), "nothing is hot without servers");
}

#[test]
fn auto_uses_median_of_servers_that_are_up() {
    let mut view = servers(5);
    view[0].capacity_bytes_per_s = 1 << 40;
    view[1].capacity_bytes_per_s = 1 << 10;
    assert_eq!(Thresholds::default().limits(&view).max.to_string(), "506/s");
    view[2].condition = Condition::Down;
    view[3].condition = Condition::Down;
    view[4].condition = Condition::Down;
    assert_eq!(Thresholds::default().limits(&view).max.0, 4);
}

/// Otherwise a hot chunk on two saturated servers of a new cluster would wait until all others had been saturated too.
#[test]
fn known_capacity_overrides_assumed_capacities() {
    let mut view = servers(6);
    view.iter_mut().for_each(|server| {
        (server.capacity_bytes_per_s, server.capacity_assumed) = (1_250_000_000, true);
    });
    assert_eq!(Thresholds::default().limits(&view).max.to_string(), "5066/s", "no capacity is known");
    (view[1].capacity_bytes_per_s, view[1].capacity_assumed) = (125_000_000, false);
    let limits = Thresholds::default().limits(&view);
    assert_eq!(limits.max.to_string(), "506/s");
    assert_eq!(limits.budget_bytes_per_s, 6 * 125_000_000 / 5);
}

#[test]
fn contradictory_settings_are_refused_with_reason() {
    let message = |thresholds: Thresholds| thresholds.check().unwrap_err().to_string();
    assert!(message(thresholds(300, 101)).contains("101 is above a third of the max threshold 300"));
    assert!(
        message(Thresholds { max: Threshold::BytesPerSecond(1 << 30), ..thresholds(300, 100) })
            .contains("different units")
    );
    thresholds(300, 100).check().unwrap();
    assert!(message(thresholds(0, 0)).contains("max threshold is 0"));
    let with = Thresholds::default();
    assert_eq!(message(Thresholds { max_replicas: 17, ..with }), "max replicas must be from 1 to 16, not 17");
    assert!(
        message(Thresholds { lower_after_ms: 3_000, ..with }).contains("must be shorter than --lower-after")
    );
    assert!(message(Thresholds { budget: CopyBudget::PerSecond(0), ..with }).contains("budget cannot be 0"));
    assert!(message(Thresholds { surplus_permille: 1001, ..with }).contains("at most 100%"));
}

#[test]
fn auto_max_yields_to_an_explicit_min() {
    let min = Threshold::PerSecond(CostRate::per_second(400));
    let limits = Thresholds { min, ..Thresholds::default() }.limits(&servers(5));
    assert_eq!((limits.min.0, limits.max.0), (400_000, 1_200_000));
}

#[test]
fn auto_follows_the_slowest_holder() {
    let profile = Profile { holder_capacity: Some(CostRate::per_second(200)), ..Profile::default() };
    assert_eq!(Thresholds::default().limits(&servers(5)).for_chunk(profile).max, CostRate::per_second(50));
    assert_eq!(
        Thresholds::default().limits(&servers(5)).basis(profile),
        "a quarter of the 12.3 MB/s at which such reads saturate the chunk's slowest server"
    );
    assert_eq!(limits(300, 100).for_chunk(profile).max, CostRate::per_second(300));
}

/// Two hot chunks do not both go to the server that is idle.
#[test]
fn each_decision_accounts_for_earlier_ones() {
    let mut view = View { servers: servers(4), budget_bytes: 1 << 40, ..View::default() };
    view.servers[0].utilisation_permille = 900;
    view.servers[3].utilisation_permille = 0;
    let limits = thresholds(300, 100).limits(&view.servers);
    for id in 1..=2 {
        let mut hot = ChunkView { goal: 1, ..chunk(id, 400, &[1]) };
        for at in 0..=3 {
            hot.memory = observe(hot.memory, &hot, &limits, secs(at));
        }
        view.chunks.push(hot);
    }
    let outcome = decide(&view, &thresholds(300, 100), secs(3));
    let targets = |decision: &Decision| match &decision.kind {
        Kind::Raise { copies } => copies.iter().map(|step| step.target.0).collect::<Vec<_>>(),
        Kind::Lower { .. } => Vec::new(),
    };
    assert_eq!(outcome.decisions.iter().map(targets).collect::<Vec<_>>(), [vec![4], vec![2]]);
}

/// A full disk frees only as much as it needs, from the coldest chunks.
#[test]
fn full_disk_frees_only_needed_space() {
    let mut view = View { servers: servers(4), ..View::default() };
    view.servers[2].free_bytes = view.servers[2].total_bytes / 20 - (100 << 20);
    view.chunks = (1..=5).map(|id| chunk(id, id * 10, &[1, 2, 3])).collect();
    let outcome = decide(&view, &thresholds(300, 100), secs(9));
    let lowered: Vec<(u64, &Kind)> =
        outcome.decisions.iter().map(|decision| (decision.chunk.0, &decision.kind)).collect();
    let from = Kind::Lower { server: num(3) };
    assert_eq!(lowered, [(1, &from), (2, &from)]);
    view.servers[2].freeing_bytes = 100 << 20;
    assert!(decide(&view, &thresholds(300, 100), secs(9)).decisions.is_empty(), "the space is being freed");
}
