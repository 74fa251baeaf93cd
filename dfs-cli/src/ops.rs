//! `dfs ops`: lists the operations in progress and the recent slow ones, with their peers and durations.

use std::time::Duration;

use dfs_manage::output::Columns;
use dfs_proto::admin::{DaemonOps, Flight, Ops, OpsReport, Side, WaitingRequest};

use crate::connect::Target;
use crate::output::{Table, Tone, json_or, micros, say, span};

/// Operations of this age or more are highlighted.
const LONG_US: u64 = 1_000_000;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Show only operations that have taken at least this long, such as 500ms or 2s. A bare number is milliseconds
    #[arg(long, value_name = "DURATION", default_value = "0", value_parser = crate::values::milliseconds)]
    min: Duration,
    /// Maximum number of operations per daemon, oldest first
    #[arg(short, long, value_name = "COUNT", default_value_t = 20)]
    number: u32,
}

pub(crate) fn run(target: &Target, args: &Args) -> anyhow::Result<()> {
    let min_us = u64::try_from(args.min.as_micros()).unwrap_or(u64::MAX);
    let report = target.connection(None)?.call(&Ops { min_us, most: args.number })?;
    json_or(target.json, &report, || show(&report))
}

fn show(report: &OpsReport) {
    let (mut count, mut current, mut slow) = (0_u64, Vec::new(), Vec::new());
    for DaemonOps { name, at } in &report.daemons {
        let Some(at) = at else {
            say!("{name} is not responding");
            continue;
        };
        count += at.count;
        current.extend(at.flights.iter().map(|flight| (name, flight)));
        slow.extend(at.slow.iter().map(|flight| (name, flight)));
    }
    let shown = current.len() as u64;
    say!("in progress: {count}{}", if shown < count { format!(" ({shown} shown)") } else { String::new() });
    if shown > 0 {
        let table = Table::of(&current).plain("DAEMON", |(name, _)| name);
        print(table.toned("AGE", |(_, it)| (micros(it.age_us), Tone::bad_if(it.age_us >= LONG_US))));
    }
    if !report.waiting.is_empty() {
        println!();
        show_waiting(&report.waiting);
    }
    println!();
    say!("recent operations slower than 1 s: {}", slow.len());
    if !slow.is_empty() {
        let table =
            Table::of(&slow).plain("DAEMON", |(name, _)| name).plain("DURATION", |(_, it)| micros(it.age_us));
        print(table.plain("ENDED", |(_, it)| format!("{} ago", span(it.ended_ms.unwrap_or_default()))));
    }
}

fn show_waiting(requests: &[WaitingRequest]) {
    say!("waiting at the master:");
    Table::of(requests)
        .plain("AGE", |it| micros(it.age_us))
        .plain("OPERATION", |it| &it.op)
        .plain("OBJECT", |it| it.ino.map(|ino| format!("inode {ino}")).unwrap_or_default())
        .plain("PEER", |it| &it.peer)
        .plain("REASON", |it| &it.reason)
        .plain("DEADLINE", |it| it.left_us.map(|us| format!("in {}", micros(us))).unwrap_or_default())
        .print();
}

/// Prints a table of operations, which ends with their objects, their peers, and the applications' requests that caused them.
fn print(table: Columns<(&String, &Flight)>) {
    table
        .plain("OPERATION", |(_, flight)| &flight.op)
        .plain("OBJECT", |(_, flight)| match (flight.ino, flight.chunk) {
            (Some(ino), Some(chunk)) => format!("inode {ino}, chunk {chunk}"),
            (Some(ino), None) => format!("inode {ino}"),
            (None, Some(chunk)) => format!("chunk {chunk}"),
            (None, None) => String::new(),
        })
        .plain("PEER", |(_, flight)| match flight.side {
            Side::Serves | Side::Program => format!("from {}", flight.peer),
            Side::Calls => format!("waiting for {}", flight.peer),
        })
        .plain("REQUEST", |(_, flight)| flight.request.as_deref().unwrap_or_default())
        .print();
}
