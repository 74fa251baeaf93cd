//! `simulate` runs seeds of the whole-cluster simulation. For a violation, it prints the command that reproduces it, a
//! description and the last events. The last line is a summary.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::Parser;
use dfs_tests::record;
use dfs_tests::sim::coding::Conversions;
use dfs_tests::sim::crowd::Crowd;
use dfs_tests::sim::leases::Reached;
use dfs_tests::sim::mirrors::Mirroring;
use dfs_tests::sim::protection::Judged;
use dfs_tests::sim::{self, Options, Outcome};
use serde_json::json;

/// Run seeds of the whole-cluster simulation
#[derive(Debug, Parser)]
#[command(name = "simulate", max_term_width = 100)]
struct Cli {
    /// The first seed
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Number of consecutive seeds
    #[arg(long, default_value_t = 1)]
    seeds: u64,
    /// Print every event as it happens
    #[arg(long)]
    verbose: bool,
    /// Continue after a violation
    #[arg(long)]
    keep_going: bool,
    /// Inject no faults
    #[arg(long)]
    calm: bool,
    /// Simulated milliseconds of chaos; the seed chooses when it is not given
    #[arg(long)]
    chaos_ms: Option<u64>,
    /// Number of masters; the seed chooses among 1, 3 and 5 when it is not given
    #[arg(long, value_parser = masters)]
    masters: Option<u16>,
    /// Run secure clusters only; about a quarter of the seeds do when it is not given
    #[arg(long)]
    secure: bool,
    /// Take snapshots in nearly all seeds; three in ten do when it is not given
    #[arg(long)]
    snapshots: bool,
    /// Build directory trees under grants in three seeds of four; about a third do when it is not given
    #[arg(long)]
    trees: bool,
    /// Work in a team's directory and follow logs in three seeds of four; about a fifth do when it is not given
    #[arg(long)]
    sharing: bool,
    /// Run only races of different calls on one file; a seventh of the seeds have some when it is not given
    #[arg(long)]
    races: bool,
    /// Whether woken tasks of clients are delayed behind others; seven seeds in eight do that when it is not given
    #[arg(long, value_name = "true|false")]
    reorder: Option<bool>,
    /// Whether cold chunks are erasure-coded; a fifth of the seeds do that when it is not given
    #[arg(long, value_name = "true|false")]
    coding: Option<bool>,
    /// Whether runs end with changes of protected files during a lasting fault; a quarter do when it is not given
    #[arg(long, value_name = "true|false")]
    degraded: Option<bool>,
    /// Whether programs write only blocks with equal checksums; three seeds in eight do when it is not given
    #[arg(long, value_name = "true|false")]
    twins: Option<bool>,
    /// Whether the master takes the paths for large clusters; half of the seeds do when it is not given
    #[arg(long, value_name = "true|false")]
    large: Option<bool>,
    /// Whether chunk servers have two disks, and move replicas between them; a quarter of the seeds do when it is not given
    #[arg(long, value_name = "true|false")]
    two_disks: Option<bool>,
    /// Whether clients have disk caches; a quarter of the seeds do when it is not given
    #[arg(long, value_name = "true|false")]
    caches: Option<bool>,
    /// Whether chunk servers mirror the log
    #[arg(long, value_name = "true|false", default_value_t = true, action = clap::ArgAction::Set)]
    log_mirrors: bool,
    /// Restore a disk from an older image instead of injecting the usual faults; few seeds do when it is not given
    #[arg(long, conflicts_with_all = ["trees", "coding"])]
    restore: bool,
    /// Restore a backup of the metadata instead of running the usual programs and faults
    #[arg(long)]
    restore_metadata: bool,
    /// Pause one client with its clock instead of running the usual programs and faults
    #[arg(long)]
    stall: bool,
    /// Run only a crowd that reads one file over rate-limited links. With --calm, print its share of the clients' links
    #[arg(long, value_name = "CLIENTS,SERVERS,MIB,MBIT", value_parser = crowd)]
    crowd: Option<Crowd>,
    /// Run each seed twice, and compare
    #[arg(long)]
    twice: bool,
    /// Events to print for a violation
    #[arg(long, default_value_t = 40)]
    last: usize,
    /// Append a line with the results to this file
    #[arg(long, value_name = "FILE")]
    report: Option<PathBuf>,
}

fn crowd(text: &str) -> Result<Crowd, &'static str> {
    let numbers: Vec<u16> = text.split(',').map(|number| number.parse().unwrap_or(0)).collect();
    let [clients @ (1..), servers @ (2..), mib @ (1..), mbit @ (1..)] = numbers[..] else {
        return Err("expected four numbers, such as 12,12,100,80");
    };
    Ok(Crowd {
        clients,
        servers,
        mib: mib.try_into().map_err(|_| "the file can have 255 MiB")?,
        mbit: mbit.into(),
    })
}

fn masters(text: &str) -> Result<u16, &'static str> {
    text.parse().ok().filter(|count| [1, 3, 5].contains(count)).ok_or("expected 1, 3 or 5")
}

/// The sums over all runs.
#[derive(Debug, Default)]
struct Sums {
    seeds: u64,
    faults: BTreeMap<&'static str, u64>,
    power_cuts: u64,
    operations: u64,
    events: u64,
    simulated_us: u64,
    copies: u64,
    copies_met: u64,
    failovers: u64,
    disk_moves: u64,
    cache_hits: u64,
    revoked_calls: u64,
    audited: u64,
    races: u64,
    judged: Judged,
    conversions: Conversions,
    reached: Reached,
    mirroring: Mirroring,
    /// The seeds that took each path for large clusters.
    large_paths: [u64; 5],
    /// Combines the traces of all seeds. A change that keeps behaviour keeps it.
    hash: u64,
    failed: Vec<u64>,
}

impl Sums {
    fn add(&mut self, outcome: &Outcome) {
        self.seeds += 1;
        self.cache_hits += outcome.cache_use.hits;
        self.disk_moves += outcome.disk_moves;
        outcome.faults.iter().for_each(|(class, count)| *self.faults.entry(class).or_default() += count);
        self.power_cuts += outcome.power_cuts;
        self.operations += outcome.operations;
        self.events += outcome.events;
        self.simulated_us += outcome.simulated_us;
        self.failovers += outcome.failovers;
        self.revoked_calls += outcome.revoked_calls;
        self.races += outcome.races;
        self.audited += outcome.audited;
        self.conversions += outcome.conversions;
        self.judged += outcome.judged;
        self.reached += outcome.reached;
        self.mirroring += outcome.mirroring;
        self.large_paths
            .iter_mut()
            .zip(outcome.large_paths)
            .for_each(|(sum, taken)| *sum += u64::from(taken));
        self.copies += outcome.copies;
        self.copies_met += outcome.copies_met;
        self.hash = self.hash.rotate_left(1) ^ outcome.hash;
        if !outcome.violations.is_empty() {
            self.failed.push(outcome.seed);
        }
    }

    fn to_json(&self, first: u64) -> serde_json::Value {
        json!({
            "first": first,
            "seeds": self.seeds,
            "faults": self.faults,
            "failovers": self.failovers,
            "disk_moves": self.disk_moves,
            "cache_hits": self.cache_hits,
            "revoked_calls": self.revoked_calls,
            "races": self.races,
            "audited": self.audited,
            "snapshots": self.judged.snapshots,
            "degraded_changes": self.judged.degraded_changes,
            "encoded": self.conversions.encoded,
            "decoded": self.conversions.decoded,
            "replaced_fragments": self.conversions.replaced,
            "batches": self.reached.batches,
            "dir_recalls": self.reached.recalls,
            "lost_queues": self.reached.lost_queues,
            "resolved_sizes": self.reached.resolved_sizes,
            "trees": self.reached.trees,
            "staged_batches": self.reached.staged_batches,
            "carried_releases": self.reached.carried_releases,
            "announcements": self.reached.announcements,
            "busy_replies": self.reached.busy_replies,
            "permission_checks": self.reached.permission_checks,
            "evictions": self.reached.evictions,
            "lost_suffixes": self.reached.lost_suffixes,
            "full_quotas": self.reached.full_quotas,
            "regained_grants": self.reached.regained_grants,
            "followed_writes": self.reached.followed_writes,
            "turns": [self.reached.passed_turns, self.reached.turns_after_failover, self.reached.lost_turns],
            "log_mirrors": self.mirroring,
            "large_paths": self.large_paths,
            "power_cuts": self.power_cuts,
            "operations": self.operations,
            "simulated_s": self.simulated_us / 1_000_000,
            "violations": self.failed.len(),
            "failed": self.failed,
        })
    }
}

fn main() -> ExitCode {
    let cli = Cli::parse();
    if cli.verbose {
        env_logger::Builder::from_env(env_logger::Env::default().default_filter_or("warn")).init();
    }
    let options = Options {
        faults: !cli.calm,
        text: cli.verbose,
        echo: cli.verbose,
        chaos_ms: cli.chaos_ms,
        masters: cli.masters,
        secure: cli.secure,
        snapshots: cli.snapshots,
        trees: cli.trees,
        sharing: cli.sharing,
        races: cli.races,
        reorder: cli.reorder,
        coding: cli.coding,
        degraded: cli.degraded,
        twins: cli.twins,
        large: cli.large,
        two_disks: cli.two_disks,
        caches: cli.caches,
        log_mirrors: cli.log_mirrors,
        restore: cli.restore,
        restore_metadata: cli.restore_metadata,
        stall: cli.stall,
        crowd: cli.crowd,
    };
    let started = tokio::time::Instant::now();
    let mut sums = Sums::default();
    for seed in cli.seed..cli.seed.saturating_add(cli.seeds) {
        let outcome = sim::run(seed, &options);
        sums.add(&outcome);
        if let Some(crowd) = cli.crowd.filter(|_| cli.calm && outcome.violations.is_empty()) {
            let (ms, share, reads) =
                (outcome.crowd_us / 1000, crowd.share(outcome.crowd_us), outcome.lane_reads);
            println!("seed {seed}: {ms} ms, {share:.3} of the clients' links, {reads} reads of lanes");
        }
        if cli.twice {
            compare(&options, &outcome);
        }
        if !outcome.violations.is_empty() {
            explain(&cli, &options, &outcome);
            if !cli.keep_going {
                break;
            }
        }
    }
    print_summary(&sums, started.elapsed().as_secs_f64().max(0.001));
    #[cfg(dfs_planted)]
    if let Some(mistake) = dfs_proto::planted::active() {
        println!("planted {mistake:?}: reached {} times", dfs_proto::planted::reached());
    }
    if let Err(error) = record::add(cli.report.as_deref(), "simulate", &sums.to_json(cli.seed)) {
        eprintln!("simulate: {error:#}");
        return ExitCode::from(2);
    }
    if sums.failed.is_empty() {
        return ExitCode::SUCCESS;
    }
    println!("failed seeds: {:?}", sums.failed);
    ExitCode::FAILURE
}

fn print_summary(sums: &Sums, took: f64) {
    let Reached { batches, recalls, lost_queues, resolved_sizes, trees, lost_suffixes, .. } = sums.reached;
    let Reached { reservations, full_quotas, regained_grants, followed_writes, .. } = sums.reached;
    let Reached { passed_turns, turns_after_failover, lost_turns, .. } = sums.reached;
    let Conversions { encoded, decoded, replaced, raised, power_cuts } = sums.conversions;
    println!(
        "seeds {} faults {} power-cuts {} operations {} events {} simulated-s {} raises {} reads-meanwhile {} \
         failovers {} disk-moves {} cache-hits {} revoked-calls {} snapshots {} clones {} restores {} degraded-changes {} races {} \
         batches {batches} dir-recalls {recalls} lost-queues {lost_queues} resolved-sizes {resolved_sizes} \
         trees {trees} lost-suffixes {lost_suffixes} reservations {reservations} full-quotas {full_quotas} \
         passed-turns {passed_turns} turns-after-failover {turns_after_failover} lost-turns {lost_turns} \
         regained-grants {regained_grants} followed-writes {followed_writes} encoded {encoded} decoded {decoded} replaced-fragments {replaced} \
         coded-raises {raised} conversion-power-cuts {power_cuts} hash {:016x} violations {} seeds/s {:.1}",
        sums.seeds,
        sums.faults.values().sum::<u64>(),
        sums.power_cuts,
        sums.operations,
        sums.events,
        sums.simulated_us / 1_000_000,
        sums.copies,
        sums.copies_met,
        sums.failovers,
        sums.disk_moves,
        sums.cache_hits,
        sums.revoked_calls,
        sums.judged.snapshots,
        sums.judged.clones,
        sums.judged.restores,
        sums.judged.degraded_changes,
        sums.races,
        sums.hash,
        sums.failed.len(),
        std::time::Duration::from_secs(sums.seeds).as_secs_f64() / took,
    );
}

/// Prints the violations, and reruns the seed to show the events that led to them.
fn explain(cli: &Cli, options: &Options, outcome: &Outcome) {
    println!("seed {}: {} violations", outcome.seed, outcome.violations.len());
    println!("  cargo run --release -p dfs-tests --bin simulate -- --seed {}{}", outcome.seed, flags(cli));
    for violation in outcome.violations.iter().take(5) {
        println!("  {violation}");
    }
    if cli.verbose || cli.last == 0 {
        return;
    }
    let again = sim::run(outcome.seed, &Options { text: true, ..options.clone() });
    if again.hash != outcome.hash {
        println!("  the run did not repeat: {:016x}, then {:016x}", outcome.hash, again.hash);
    }
    for line in &again.tail[again.tail.len().saturating_sub(cli.last)..] {
        println!("    {line}");
    }
}

/// Reruns a seed, and prints where two runs diverge if they do.
fn compare(options: &Options, outcome: &Outcome) {
    if sim::run(outcome.seed, options).hash == outcome.hash {
        return;
    }
    println!("seed {}: two runs differ", outcome.seed);
    let text = Options { text: true, ..options.clone() };
    let (a, b) = (sim::run(outcome.seed, &text).tail, sim::run(outcome.seed, &text).tail);
    if let Some(at) = a.iter().zip(&b).position(|(a, b)| a != b) {
        for line in at.saturating_sub(5)..(at + 3).min(a.len()).min(b.len()) {
            println!("    {}\n    {}\n", a[line], b[line]);
        }
    }
}

fn flags(cli: &Cli) -> String {
    let calm = if cli.calm { " --calm" } else { "" };
    let chaos = cli.chaos_ms.map(|ms| format!(" --chaos-ms {ms}")).unwrap_or_default();
    let masters = cli.masters.map(|count| format!(" --masters {count}")).unwrap_or_default();
    let secure = if cli.secure { " --secure" } else { "" };
    let snapshots = if cli.snapshots { " --snapshots" } else { "" };
    let trees = if cli.trees { " --trees" } else { "" };
    let sharing = if cli.sharing { " --sharing" } else { "" };
    let races = if cli.races { " --races" } else { "" };
    let reorder = cli.reorder.map(|wanted| format!(" --reorder {wanted}")).unwrap_or_default();
    let degraded = cli.degraded.map(|wanted| format!(" --degraded {wanted}")).unwrap_or_default();
    let coding = cli.coding.map(|wanted| format!(" --coding {wanted}")).unwrap_or_default();
    let twins = cli.twins.map(|wanted| format!(" --twins {wanted}")).unwrap_or_default();
    let large = cli.large.map(|wanted| format!(" --large {wanted}")).unwrap_or_default();
    let disks = cli.two_disks.map(|wanted| format!(" --two-disks {wanted}")).unwrap_or_default();
    let caches = cli.caches.map(|wanted| format!(" --caches {wanted}")).unwrap_or_default();
    let mirrors = if cli.log_mirrors { "" } else { " --log-mirrors false" };
    let restore = if cli.restore { " --restore" } else { "" };
    let restore = if cli.restore_metadata { " --restore-metadata" } else { restore };
    let stall = if cli.stall { " --stall" } else { "" };
    format!(
        "{calm}{chaos}{masters}{secure}{snapshots}{trees}{sharing}{races}{reorder}{coding}{degraded}{twins}{large}{disks}{caches}{mirrors}{restore}{stall}"
    )
}
