//! `dfs events`: prints the master's event log.

use std::time::{Duration, UNIX_EPOCH};

use dfs_proto::admin::{ClusterEvent, EVENT_KINDS, EVENTS_MAX, EventList, Events, Severity};
use dfs_proto::words::printable;

use crate::connect::Target;
use crate::output::{Tone, colour, date, escape_json, paint, print_json};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
const DEFAULT_COUNT: usize = 50;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Show the newest N events (default: 50, or all with --since). The master keeps 1000
    #[arg(short, long, value_name = "N")]
    number: Option<usize>,
    /// Show only events newer than this, such as 90s or 1h30m
    #[arg(long, value_name = "TIME", value_parser = crate::values::age)]
    since: Option<Duration>,
    /// Show only events whose kind starts with this, such as server, repair or command
    #[arg(long, value_name = "PREFIX")]
    kind: Option<String>,
    /// Keep printing new events. With --json, print one object per line
    #[arg(short, long)]
    follow: bool,
}

pub(crate) fn run(target: &Target, args: &Args) -> anyhow::Result<()> {
    let all = fetch(target)?;
    let kind = args.kind.as_deref().unwrap_or_default().to_ascii_lowercase().replace('_', "-");
    // A newer master can log kinds that this build does not list.
    let logged = all.iter().map(|event| event.kind.as_str());
    anyhow::ensure!(
        EVENT_KINDS.into_iter().chain(logged).any(|known| known.starts_with(&kind)),
        "no event kind starts with {kind:?}; the kinds are {}",
        EVENT_KINDS.join(", ")
    );
    let now = UNIX_EPOCH.elapsed().unwrap_or_default();
    let oldest = args.since.map(|since| now.saturating_sub(since)).unwrap_or_default();
    let is_wanted = |event: &ClusterEvent| {
        Duration::from_millis(event.time_ms) >= oldest && event.kind.starts_with(&kind)
    };
    let mut events: Vec<_> = all.iter().filter(|event| is_wanted(event)).cloned().collect();
    let count = args.number.unwrap_or(if args.since.is_some() { usize::MAX } else { DEFAULT_COUNT });
    events.drain(..events.len().saturating_sub(count));
    if target.json && !args.follow {
        return print_json(&EventList { events });
    }
    events.iter().try_for_each(|event| print(target, event))?;
    if args.follow { follow(target, all, is_wanted) } else { Ok(()) }
}

fn fetch(target: &Target) -> anyhow::Result<Vec<ClusterEvent>> {
    Ok(target.call(&Events { most: EVENTS_MAX }, None)?.events)
}

/// Polls until interrupted. It compares whole lists, because a crash or a restore can roll the log back.
fn follow(
    target: &Target,
    mut seen: Vec<ClusterEvent>,
    is_wanted: impl Fn(&ClusterEvent) -> bool,
) -> anyhow::Result<()> {
    let mut is_connected = true;
    loop {
        std::thread::sleep(POLL_INTERVAL);
        match fetch(target) {
            Ok(events) => {
                for event in events.iter().filter(|event| is_wanted(event) && !seen.contains(event)) {
                    print(target, event)?;
                }
                (seen, is_connected) = (events, true);
            }
            Err(error) if error.is::<crate::connect::Refused>() => return Err(error),
            Err(error) if is_connected => {
                eprintln!("dfs: {}; retrying", printable(&error.to_string()));
                is_connected = false;
            }
            Err(_) => {}
        }
    }
}

fn print(target: &Target, event: &ClusterEvent) -> anyhow::Result<()> {
    if target.json {
        println!("{}", escape_json(&serde_json::to_string(event)?));
        return Ok(());
    }
    let time = date(i64::try_from(event.time_ms / 1000).unwrap_or(i64::MAX));
    let (severity, tone) = match event.severity {
        Severity::Info => ("info", Tone::Plain),
        Severity::Warning => ("warning", Tone::Bad),
        Severity::Error => ("error", Tone::Bad),
    };
    let caller = event.caller.as_ref().map(|caller| format!(" [by {caller}]")).unwrap_or_default();
    let line = format!("{time}  {severity:<7}  {:<16}  {}{caller}", event.kind, event.message);
    println!("{}", paint(&printable(&line), tone, colour()));
    Ok(())
}
