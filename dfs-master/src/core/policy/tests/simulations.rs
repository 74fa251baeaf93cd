//! Simulates the policy over time. `cargo test -p dfs-master --lib policy::tests::simulations -- --nocapture` prints
//! the results.

use super::model::*;
use super::*;
use crate::core::placement::Rng;

/// The capacity of a 1 Gbit/s server: 1,907 units per second.
const LINK: f64 = 125e6 / UNIT;

/// Builds a cluster with 1,000 files that are read in a Zipf distribution, at a mean utilisation of `busy`.
fn zipf_cluster(
    servers: Vec<ServerView>,
    sharing: Sharing,
    runs_policy: bool,
    seed: u64,
    busy: f64,
) -> Cluster {
    let mut cluster = Cluster { sharing, runs_policy, ..Cluster::new(servers, Thresholds::default()) };
    cluster.fill(1000, 2, seed);
    let all: f64 = cluster.servers.iter().map(|view| view.capacity_bytes_per_s as f64 / UNIT).sum();
    for (item, share) in cluster.items.iter_mut().zip(zipf(1000, 1.1)) {
        item.requested = share * all * busy;
    }
    cluster
}

#[test]
fn policy_halves_utilisation_spread_under_zipf_load() {
    for seed in 1..=3 {
        let run = |runs_policy| {
            let mut cluster = zipf_cluster(servers(12), Sharing::Equal, runs_policy, seed, 0.55);
            cluster.run(45);
            let settled = cluster.changes();
            cluster.run(15);
            assert_eq!(cluster.changes(), settled, "converges");
            (cluster.spread(), cluster.served, cluster.surplus(), cluster.copied >> 20)
        };
        let (fixed, policy) = (run(false), run(true));
        println!(
            "zipf, seed {seed}: spread, served, surplus replicas, MiB: static {fixed:.2?}, policy {policy:.2?}"
        );
        assert!(policy.0 <= fixed.0 / 2.0);
        assert!(policy.1 > 0.99);
    }
}

#[test]
fn unequal_servers_are_loaded_by_capacity() {
    let mut uneven = servers(12);
    for server in &mut uneven {
        server.capacity_bytes_per_s =
            [62_500_000, 125_000_000, 250_000_000][usize::from(server.server.0) % 3];
    }
    let run = |runs_policy| {
        let mut cluster = zipf_cluster(uneven.clone(), Sharing::BySpeed, runs_policy, 7, 0.5);
        cluster.run(60);
        (cluster.spread(), cluster.served, cluster.surplus())
    };
    let (fixed, policy) = (run(false), run(true));
    println!("unequal servers: spread, served, surplus replicas: static {fixed:.2?}, policy {policy:.2?}");
    assert!(policy.0 <= fixed.0 / 2.0 && policy.1 > 0.99);
}

#[test]
fn one_slow_server_gets_no_copies() {
    let mut slow = servers(8);
    slow[4].capacity_bytes_per_s = 12_500_000;
    let mut cluster = zipf_cluster(slow, Sharing::BySpeed, true, 3, 0.5);
    let on_it =
        |cluster: &Cluster| cluster.items.iter().filter(|item| item.view.replicas.contains(&num(5))).count();
    let before = on_it(&cluster);
    cluster.run(120);
    println!("one slow server: {} chunks before and after, {} replicas elsewhere", before, cluster.surplus());
    assert!(cluster.surplus() > 0 && on_it(&cluster) == before);
}

/// Returns the seconds from a crowd's first read until the chunk has `replicas` replicas.
fn raised_after(copying: Copying, links: f64, replicas: usize) -> u64 {
    let mut cluster = Cluster::new(servers(20), Thresholds::default());
    cluster.copying = copying;
    cluster.fill(200, 2, 5);
    cluster.run(30);
    cluster.items[9].requested = links * LINK;
    let began = cluster.now;
    while cluster.items[9].view.replicas.len() < replicas && cluster.now < began + 60 {
        cluster.second();
    }
    cluster.now - began
}

/// Measures the gain from copying one chunk in parallel.
#[test]
fn sequential_copies_are_nearly_as_fast_as_tree() {
    for (links, replicas, worse) in [(4.0, 4, 1), (8.0, 8, 3), (16.0, 16, 8)] {
        let [each, tree] =
            [Copying::Each, Copying::Tree].map(|copying| raised_after(copying, links, replicas));
        println!(
            "a crowd of {links} links: {replicas} replicas after {each} s one by one, after {tree} s in a tree"
        );
        assert!(each <= tree + worse, "{links} links: {each} s, {tree} s");
    }
}

#[test]
fn flash_crowd_is_served_within_seconds() {
    let mut cluster = Cluster::new(servers(20), Thresholds::default());
    cluster.fill(200, 2, 5);
    cluster.run(30);
    cluster.items[9].requested = 16.0 * LINK;
    let limits = cluster.thresholds.limits(&cluster.servers);
    let (mut hot, mut decided, mut first, mut all, began) = (None, None, None, None, cluster.now);
    for _ in 0..60 {
        cluster.second();
        let item = &cluster.items[9];
        let after = cluster.now - began;
        if item.view.read.exceeds(limits.max, item.view.replicas.len()) {
            hot.get_or_insert(after);
        }
        if !item.changes.is_empty() {
            decided.get_or_insert((after, item.view.under_way));
            if item.view.under_way.is_none() {
                first.get_or_insert((after, item.view.replicas.len()));
            }
        }
        if item.view.replicas.len() == 16 {
            all.get_or_insert(after);
        }
    }
    println!(
        "flash crowd: hot after {hot:?} s, decided {decided:?}, copied {first:?}, all 16 replicas after {all:?} s"
    );
    assert!(first.unwrap().0 <= 10 + hot.unwrap(), "from heat to the last copy");
    assert!(all.unwrap() <= 20 + hot.unwrap() && cluster.served > 0.99);
    let (_, first) = decided.unwrap();
    assert!(matches!(first, Some(UnderWay::Raise { to_come: 8.. })), "{first:?}: straight to the target");
    cluster.items[9].requested = 0.0;
    let cooled = cluster.now;
    let mut last = 0;
    for _ in 0..800 {
        cluster.second();
        if cluster.surplus() > 0 {
            last = cluster.now - cooled;
        }
    }
    println!("flash crowd: back at the goal {last} s after the last read");
    // A decayed rate of a link or more takes a minute to fade, and the delay has a resolution of a tenth.
    assert!((600..=750).contains(&last), "{last}");
    let free: u64 = cluster.servers.iter().map(|view| view.free_bytes).sum();
    assert_eq!(free, 20 * (500 << 30), "and the space with it");
}

#[test]
fn single_replica_scales_to_four_clients() {
    let thresholds = Thresholds { max_replicas: 4, ..Thresholds::default() };
    let mut cluster = Cluster::new(servers(6), thresholds);
    cluster.fill(1, 1, 11);
    // Each client takes a link's worth.
    cluster.items[0].requested = 4.0 * LINK;
    let mut enough = None;
    for _ in 0..30 {
        cluster.second();
        if cluster.served >= 0.9 {
            enough.get_or_insert(cluster.now);
        }
    }
    println!(
        "one hot chunk with one copy, 4 clients: 90 % served after {enough:?} s, {} replicas",
        cluster.replicas()
    );
    assert!(enough.unwrap() <= 15);
}

#[test]
fn diurnal_replicas_come_and_go_once_a_day() {
    const DAY: u64 = 1_800;
    let thresholds = Thresholds { lower_after_ms: 120_000, ..Thresholds::default() };
    let mut cluster = Cluster::new(servers(10), thresholds);
    cluster.fill(40, 2, 13);
    let shares = zipf(40, 1.1);
    let (mut most, mut nights, mut days) = (0, Vec::new(), Vec::new());
    for second in 0..3 * DAY {
        let phase = (second % DAY) as f64 / DAY as f64 * std::f64::consts::TAU;
        let busy = (1.0 - phase.cos()) / 2.0;
        for (item, share) in cluster.items.iter_mut().zip(&shares) {
            item.requested = share * busy * 10.0 * LINK * 0.6;
        }
        cluster.second();
        most = most.max(cluster.surplus());
        if second % DAY == DAY / 2 {
            days.push(cluster.served);
        }
        if second % DAY == DAY - 1 {
            nights.push(cluster.surplus());
        }
    }
    let turns = cluster
        .items
        .iter()
        .map(|item| item.changes.windows(2).filter(|pair| pair[0].1 != pair[1].1).count());
    let turns = turns.max().unwrap_or(0);
    println!(
        "diurnal, 3 days: {most} surplus replicas by day, {nights:?} by night, served {days:.2?}, {} changes, at most \
         {turns} turns of a chunk, {} MiB",
        cluster.changes(),
        cluster.copied >> 20
    );
    assert!(most > 0 && nights == [0, 0, 0] && turns <= 5);
    assert!(days.iter().all(|served| *served > 0.99));
}

#[test]
fn sequential_scan_raises_nothing() {
    // Readers go through all chunks, one after the other, as fast as one server gives them.
    for link in [12_500_000, 125_000_000, 1_250_000_000_u64] {
        let mut view = servers(8);
        view.iter_mut().for_each(|server| server.capacity_bytes_per_s = link);
        let mut cluster = Cluster::new(view, Thresholds::default());
        cluster.fill(400, 2, 17);
        // 64 MiB in requests of 1 MiB.
        let (mut at, mut left) = (0, 1088.0_f64);
        for _ in 0..200 {
            let mut capacity = link as f64 / UNIT;
            cluster.items.iter_mut().for_each(|item| item.requested = 0.0);
            while capacity > 0.0 {
                let part = left.min(capacity);
                cluster.items[at].requested += part;
                (capacity, left) = (capacity - part, left - part);
                if left <= 0.0 {
                    (at, left) = ((at + 1) % 400, 1088.0);
                }
            }
            cluster.second();
        }
        println!("scan at {} MB/s: {} changes", link / 1_000_000, cluster.changes());
        assert_eq!(cluster.changes(), 0);
    }
}

#[test]
fn one_hit_wonders_raise_nothing() {
    // A few clients read a different whole chunk each second, on servers that are already busy.
    let mut cluster = Cluster::new(servers(8), Thresholds::default());
    cluster.fill(600, 2, 19);
    let mut rng = Rng(23);
    for _ in 0..300 {
        for (at, item) in cluster.items.iter_mut().enumerate() {
            item.requested = if at < 200 { 50.0 } else { 0.0 };
        }
        let wonder = 200 + rng.below(400);
        cluster.items[wonder].requested = 4.0 * 1088.0;
        cluster.second();
    }
    println!("one-hit wonders: {} changes", cluster.changes());
    assert_eq!(cluster.changes(), 0);
}

#[test]
fn flapping_load_causes_no_reversal_within_cooldown() {
    // Loads rise just when replicas are removed and stop just when they are added. Disks are periodically short of
    // space.
    let thresholds = Thresholds {
        lower_after_ms: 10_000,
        cooldown_ms: 120_000,
        budget: CopyBudget::PerSecond(20_000_000),
        ..thresholds(60, 20)
    };
    let mut cluster = Cluster::new(servers(8), thresholds);
    cluster.fill(60, 2, 29);
    const SECONDS: u64 = 3_000;
    for second in 0..SECONDS {
        for item in &mut cluster.items {
            let up = item.view.replicas.len() == item.view.goal;
            item.requested = if up { 200.0 } else { 0.0 };
        }
        let short = (second / 50) % 3 == 0;
        for server in cluster.servers.iter_mut().filter(|server| server.server.0 <= 2) {
            // Simulates another user of the disk.
            server.total_bytes = if short { 20_000 << 30 } else { 1000 << 30 };
        }
        cluster.second();
    }
    let allowed = 20_000_000 * SECONDS;
    println!(
        "flapping: {} changes, {:?} s between turns at least, {} MB copied of {} MB allowed",
        cluster.changes(),
        cluster.least_between_turns(),
        cluster.copied / 1_000_000,
        allowed / 1_000_000
    );
    assert!(cluster.changes() > 100);
    assert!(cluster.least_between_turns().unwrap() >= 120);
    assert!(cluster.copied as f64 <= allowed as f64 * 1.05);
}

#[test]
fn budget_is_respected_and_used() {
    // The demand for copies exceeds the budget.
    let budget = CopyBudget::PerSecond(10_000_000);
    let mut cluster = Cluster::new(servers(16), Thresholds { budget, ..thresholds(50, 16) });
    cluster.fill(100, 2, 31);
    for item in &mut cluster.items {
        (item.requested, item.view.bytes) = (220.0, 32 << 20);
    }
    const SECONDS: u64 = 800;
    cluster.run(SECONDS);
    let allowed = 10_000_000 * SECONDS;
    println!("budget: {} MB copied of {} MB allowed", cluster.copied / 1_000_000, allowed / 1_000_000);
    assert!(cluster.copied as f64 <= allowed as f64 * 1.05);
    assert!(cluster.copied as f64 >= allowed as f64 * 0.9);
}

#[test]
fn full_cluster_removes_all_surplus_replicas() {
    let mut cluster = zipf_cluster(servers(12), Sharing::Equal, true, 1, 0.55);
    cluster.run(60);
    assert!(cluster.surplus() > 5);
    // All disks are short from now on.
    cluster.servers.iter_mut().for_each(|server| server.free_bytes = server.total_bytes / 1000 * 49);
    cluster.run(60);
    println!("full disks: {} surplus replicas left", cluster.surplus());
    assert_eq!(cluster.surplus(), 0);
}
