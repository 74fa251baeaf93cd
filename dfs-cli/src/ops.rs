//! `dfs ops`: lists the operations in progress and the recent slow ones, with their peers and durations.

use std::time::Duration;

use dfs_proto::admin::{DaemonOps, Flight, Ops, OpsReport, Side, WaitingRequest};

use crate::connect::Target;
use crate::output::{Table, Tone, micros, print_json, say, span};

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
    if target.json {
        print_json(&report)?;
    } else {
        show(&report);
    }
    Ok(())
}

fn show(report: &OpsReport) {
    let mut now = Table::new(&["DAEMON", "AGE", "OPERATION", "OBJECT", "PEER", "REQUEST"]);
    let mut late = Table::new(&["DAEMON", "DURATION", "ENDED", "OPERATION", "OBJECT", "PEER", "REQUEST"]);
    let (mut count, mut shown, mut slow) = (0, 0, 0);
    for DaemonOps { name, at } in &report.daemons {
        let Some(at) = at else {
            say!("{name} is not responding");
            continue;
        };
        count += at.count;
        for flight in &at.flights {
            shown += 1;
            let tone = if flight.age_us >= LONG_US { Tone::Bad } else { Tone::Plain };
            let since = (micros(flight.age_us), tone);
            now.row([plain(name.clone()), since].into_iter().chain(cells(flight)).collect());
        }
        for flight in &at.slow {
            slow += 1;
            let ended = format!("{} ago", span(flight.ended_ms.unwrap_or_default()));
            let head = [plain(name.clone()), plain(micros(flight.age_us)), plain(ended)];
            late.row(head.into_iter().chain(cells(flight)).collect());
        }
    }
    say!("in progress: {count}{}", if shown < count { format!(" ({shown} shown)") } else { String::new() });
    if shown > 0 {
        now.print();
    }
    if !report.waiting.is_empty() {
        println!();
        show_waiting(&report.waiting);
    }
    println!();
    say!("recent operations slower than 1 s: {slow}");
    if slow > 0 {
        late.print();
    }
}

fn show_waiting(requests: &[WaitingRequest]) {
    let mut table = Table::new(&["AGE", "OPERATION", "OBJECT", "PEER", "REASON", "DEADLINE"]);
    for WaitingRequest { op, ino, peer, reason, age_us, left_us } in requests {
        let object = ino.map(|ino| format!("inode {ino}")).unwrap_or_default();
        let deadline = left_us.map(|left_us| format!("in {}", micros(left_us))).unwrap_or_default();
        let row = [micros(*age_us), op.clone(), object, peer.clone(), reason.clone(), deadline];
        table.row(row.into_iter().map(plain).collect());
    }
    say!("waiting at the master:");
    table.print();
}

fn plain(text: String) -> (String, Tone) {
    (text, Tone::Plain)
}

/// Returns the cells for the operation, its object, its peer, and the application's request that caused it.
fn cells(flight: &Flight) -> [(String, Tone); 4] {
    let on = match (flight.ino, flight.chunk) {
        (Some(ino), Some(chunk)) => format!("inode {ino}, chunk {chunk}"),
        (Some(ino), None) => format!("inode {ino}"),
        (None, Some(chunk)) => format!("chunk {chunk}"),
        (None, None) => String::new(),
    };
    let with = match flight.side {
        Side::Serves | Side::Program => format!("from {}", flight.peer),
        Side::Calls => format!("waiting for {}", flight.peer),
    };
    [plain(flight.op.clone()), plain(on), plain(with), plain(flight.request.clone().unwrap_or_default())]
}
