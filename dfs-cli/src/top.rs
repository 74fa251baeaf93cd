//! `dfs top`: shows the current traffic of the cluster, of each server, and of the busiest users and chunks.

mod activity;

use std::time::Duration;

use dfs_proto::admin::{ClusterReport, ClusterStatus, Heat, HeatReport, ServerList, ServerReport, Traffic};

use dfs_proto::users::{ActivityReport, GroupBy, ShowActivity};

use crate::connect::{Connection, Target};
use crate::heat;
use crate::master::health::is_up;
use crate::output::{Table, Tone, bytes, escape_json, micros, on_terminal, say, utilisation};

/// A server above this utilisation is highlighted.
const BUSY_PERMILLE: u16 = 800;
/// The users in the overview.
const USERS: u32 = 5;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Refresh interval, from 1s to 1h. A bare number is seconds
    #[arg(short, long, value_name = "DURATION", default_value = "1s", value_parser = crate::values::interval)]
    delay: Duration,
    /// Exit after this many updates (default: unlimited on a terminal, otherwise 1)
    #[arg(short, long)]
    number: Option<u64>,
    /// Number of chunks to show
    #[arg(short, long, default_value_t = 10)]
    chunks: u32,
    /// Show only the busiest users, clients or jobs. A job is a Slurm job, a pod or a systemd unit
    #[arg(long, value_enum, ignore_case = true, conflicts_with = "chunks")]
    by: Option<activity::By>,
    /// Number of rows to show with --by
    #[arg(long, default_value_t = 20, requires = "by")]
    rows: u32,
}

/// The data of one update.
struct Update {
    status: ClusterReport,
    servers: Vec<ServerReport>,
    heat: HeatReport,
    users: ActivityReport,
}

pub(crate) fn run(target: &Target, args: &Args) -> anyhow::Result<()> {
    let watched = on_terminal() && !target.json;
    let updates = args.number.unwrap_or(if watched { u64::MAX } else { 1 });
    for at in 0..updates {
        if at > 0 {
            std::thread::sleep(args.delay);
        }
        // Each update has its own connection, so the command survives a master's restart between two.
        let conn = target.connection(None)?;
        let begin = || match () {
            () if watched => print!("\x1b[H\x1b[2J"),
            () if at > 0 => println!(),
            () => {}
        };
        if let Some(by) = args.by {
            let report = conn.call_protect(&ShowActivity { by: by.into(), most: args.rows })?;
            if target.json {
                println!("{}", escape_json(&serde_json::to_string(&report)?));
            } else {
                begin();
                activity::print(&report);
            }
            continue;
        }
        let update = fetch(&conn, args.chunks)?;
        if target.json {
            let Update { status, servers, heat, users } = &update;
            let shown = serde_json::json!({ "status": status, "servers": servers, "heat": heat.shown(), "users": users });
            println!("{}", escape_json(&shown.to_string()));
        } else {
            begin();
            show(&update);
        }
    }
    Ok(())
}

fn fetch(conn: &Connection, chunks: u32) -> anyhow::Result<Update> {
    let status = conn.call(&ClusterStatus {})?;
    let mut servers = conn.call(&ServerList {})?.servers;
    servers.retain(|server| !server.is_gone());
    servers.sort_by_key(|server| (server.up, std::cmp::Reverse(server.utilisation_permille)));
    let heat = conn.call(&Heat { ino: None, most: chunks })?;
    let users = conn.call_protect(&ShowActivity { by: GroupBy::User, most: USERS })?;
    Ok(Update { status, servers, heat, users })
}

fn show(update: &Update) {
    say!("{}", headline(update));
    println!();
    let mut table =
        Table::new(&["SERVER", "BUSY", "IN", "OUT", "REQUESTS", "P50 LATENCY", "P99 LATENCY", "QUEUE"]);
    update.servers.iter().for_each(|server| table.row(row(server)));
    table.print();
    println!();
    activity::print(&update.users);
    println!();
    heat::print(&update.heat);
}

fn row(server: &ServerReport) -> Vec<(String, Tone)> {
    if !server.up {
        let (state, tone) = if server.waiting { ("waiting", Tone::Plain) } else { ("down", Tone::Bad) };
        return vec![(server.name.clone(), Tone::Plain), (state.to_owned(), tone)];
    }
    let Traffic { bytes_in_per_s, bytes_out_per_s, requests_per_s, service_p50_us, service_p99_us } =
        server.traffic;
    let busy = Tone::bad_if(server.utilisation_permille > BUSY_PERMILLE);
    vec![
        (server.name.clone(), Tone::Plain),
        (utilisation(server.utilisation_permille, server.utilisation_unknown), busy),
        (rate(bytes_in_per_s), Tone::Plain),
        (rate(bytes_out_per_s), Tone::Plain),
        (format!("{requests_per_s}/s"), Tone::Plain),
        (latency(service_p50_us), Tone::Plain),
        (latency(service_p99_us), Tone::Plain),
        (server.queue.to_string(), Tone::Plain),
    ]
}

/// Returns the total traffic and the cluster's problems.
fn headline(update: &Update) -> String {
    let up = || update.servers.iter().filter(|server| server.up);
    let sum = |of: fn(&Traffic) -> u64| up().map(|server| of(&server.traffic)).fold(0, u64::saturating_add);
    let mut words = vec![
        format!("in {}", rate(sum(|t| t.bytes_in_per_s))),
        format!("out {}", rate(sum(|t| t.bytes_out_per_s))),
        format!("{} requests/s", sum(|t| t.requests_per_s)),
        format!("{} of {} servers up", up().count(), update.servers.len()),
        format!("{} clients", update.status.sessions),
    ];
    if let Some(group) = &update.status.group {
        let up = group.masters.iter().filter(|master| is_up(master)).count();
        words.push(format!("{up} of {} masters up", group.masters.len()));
    }
    let counts = [
        (update.status.chunks_below_goal, "chunks below goal"),
        (update.status.chunks_recovering, "recovering"),
        (update.status.chunks_unavailable, "unavailable"),
    ];
    words
        .extend(counts.iter().filter(|(count, _)| *count > 0).map(|(count, what)| format!("{count} {what}")));
    words.extend(update.status.hold.iter().map(|why| format!("ON HOLD: {why}")));
    words.join(", ")
}

fn rate(per_s: u64) -> String {
    format!("{}/s", bytes(per_s))
}

/// Formats a latency. Zero means that there were no requests.
fn latency(us: u32) -> String {
    if us == 0 { "-".to_owned() } else { micros(us.into()) }
}
