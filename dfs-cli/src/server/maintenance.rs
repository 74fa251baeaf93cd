//! `dfs server maintenance`: starts and ends a planned outage of a server.

use std::time::Duration;

use anyhow::Context;
use dfs_manage::progress::Progress;
use dfs_proto::admin::{MaintainServer, ServerList, ServerReport};
use dfs_proto::words::printable;

use super::{POLL_INTERVAL, find};
use crate::clock::Deadline;
use crate::connect::Target;
use crate::output::span;

/// After this time, the remaining primaries are reported instead of awaited.
const HAND_OVER: Duration = Duration::from_secs(30);
/// After this many of the master's scans of all chunks, the latest one began after the request.
const PASSES: u64 = 2;

pub(super) fn begin(
    target: &Target,
    server: &ServerReport,
    how_long: Duration,
    force: bool,
) -> anyhow::Result<()> {
    let for_ms = u64::try_from(how_long.as_millis()).unwrap_or(u64::MAX);
    let notes = send(target, server, Some(for_ms), force)?;
    println!(
        "{} is in maintenance for {}: its {} replicas are not re-replicated, and it receives no new ones",
        printable(&server.name),
        span(for_ms),
        server.replicas
    );
    notes.iter().for_each(|note| println!("{}", printable(note)));
    if server.up { hand_over(target, server) } else { Ok(()) }
}

pub(super) fn end(target: &Target, server: &ServerReport) -> anyhow::Result<()> {
    send(target, server, None, false)?;
    println!("{} is no longer in maintenance", printable(&server.name));
    if !server.up {
        println!("it is down: its chunks will be re-replicated unless it returns soon");
    }
    Ok(())
}

fn send(
    target: &Target,
    server: &ServerReport,
    for_ms: Option<u64>,
    force: bool,
) -> anyhow::Result<Vec<String>> {
    let verb = if for_ms.is_some() { "start" } else { "end" };
    let request = MaintainServer { server: server.addr.num, for_ms, force };
    target.order(&request).with_context(|| format!("cannot {verb} maintenance of {}", server.name))
}

/// Waits until the server is no longer the primary of any open chunk.
fn hand_over(target: &Target, server: &ServerReport) -> anyhow::Result<()> {
    let _shown = Progress::show("moving primaries to other servers");
    let (limit, mut first) = (Deadline::after(HAND_OVER), None);
    let conn = target.connection(None)?;
    loop {
        let reconnects = conn.reconnects();
        let reports = conn.call(&ServerList {})?;
        // Each leader counts its own passes.
        first = first.filter(|_| conn.reconnects() == reconnects);
        let passed = reports.passes.saturating_sub(*first.get_or_insert(reports.passes));
        let leads = find(&reports, &server.addr.num.to_string())?.stake.map_or(0, |stake| stake.leads);
        if passed >= PASSES && leads == 0 {
            println!("it can be stopped now");
            return Ok(());
        }
        if limit.passed() {
            println!("it is still the primary of {leads} open chunks; stopping it now delays their writers");
            return Ok(());
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}
