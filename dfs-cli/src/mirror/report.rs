//! Prints the results of `dfs mirror`, and returns its exit codes.

use std::process::ExitCode;
use std::time::Duration;

use dfs_mirror::{Activity, Copied, Promotion, Report, Status, Verification};
use dfs_proto::words::duration_in_words;

use crate::output::{Pairs, Tone, bytes, counted, date, json_or, print_json, say, shown, span, warn};

pub(super) fn run(report: &Report) {
    for Copied { snapshot, entries, bytes_read, elapsed_ms, .. } in &report.copied {
        let entries = counted(*entries, "entry", "entries");
        say!("Copied {snapshot}: {entries} visited, {} read, in {}.", bytes(*bytes_read), span(*elapsed_ms));
    }
    if report.copied.is_empty() {
        say!("The last copy, {}, is up to date: the source has no newer snapshot.", report.snapshot);
    }
    if !report.deleted.is_empty() {
        let count = counted(report.deleted.len() as u64, "old copy", "old copies");
        say!("Deleted {count}: {}.", report.deleted.join(", "));
    }
}

pub(super) fn status(
    json: bool,
    target: &str,
    status: Status,
    max_age: Duration,
) -> anyhow::Result<ExitCode> {
    let Status { source, activity, copies, last, age_s } = status;
    let is_recent = age_s.is_some_and(|age_s| Duration::from_secs(age_s) <= max_age);
    let (word, activity) = match activity {
        Activity::Running { pid, host } => ("running", format!("running, as process {pid} on {host}")),
        Activity::Idle => ("idle", "idle".to_owned()),
        Activity::Diverged => ("diverged", "stopped: another writer has changed the target".to_owned()),
        Activity::Unfinished(name) => {
            ("unfinished", format!("the copy of {name} is unfinished; the next run continues it"))
        }
    };
    if json {
        let last = last
            .map(|it| serde_json::json!({ "name": it.name, "taken": date(it.taken.sec), "age_s": age_s }));
        print_json(&serde_json::json!({
            "source": source.address,
            "source_cluster": source.id.cluster,
            "state": word,
            "last": last,
            "copies": copies,
            "recent": is_recent,
        }))?;
    } else {
        let described = last.zip(age_s).map_or("none".to_owned(), |(last, age_s)| {
            let age = span(age_s.max(1).saturating_mul(1000));
            format!("{}, taken {} ({age} ago)", last.name, date(last.taken.sec))
        });
        let mut page = Pairs::default();
        page.plain("source", source.address);
        page.toned("last copy", described, if is_recent { Tone::Good } else { Tone::Bad });
        page.plain("copies", copies);
        page.plain("state", activity);
        page.print();
    }
    match age_s {
        _ if is_recent => return Ok(ExitCode::SUCCESS),
        None => warn(&format!("dfs: {target} has no complete copy")),
        Some(_) => warn(&format!(
            "dfs: the last copy is older than {}; check the runs, and the snapshot schedule at the source",
            duration_in_words(max_age)
        )),
    }
    Ok(ExitCode::FAILURE)
}

pub(super) fn verification(
    json: bool,
    result: Verification,
    metadata_only: bool,
) -> anyhow::Result<ExitCode> {
    let Verification { snapshot: name, listed, count, entries, bytes_read } = result;
    let code = if count == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE };
    if json {
        let listed = listed
            .iter()
            .map(|(path, what)| serde_json::json!({ "path": path.to_string_lossy(), "difference": what }));
        print_json(&serde_json::json!({
            "snapshot": name,
            "equal": count == 0,
            "entries": entries,
            "bytes_read": bytes_read,
            "difference_count": count,
            "differences": Vec::from_iter(listed),
        }))?;
        return Ok(code);
    }
    listed.iter().for_each(|(path, what)| say!("{}: {what}", shown(path)));
    let data = if metadata_only {
        "compared, without their data".to_owned()
    } else {
        format!("and {} compared", bytes(bytes_read))
    };
    if count == 0 {
        say!("The copy {name} equals the source: {} {data}.", counted(entries, "entry", "entries"));
    } else {
        let count = counted(count, "difference", "differences");
        say!("The copy {name} has {count}. `dfs mirror run --repair` makes a new, correct one.");
    }
    Ok(code)
}

pub(super) fn promotion(json: bool, target: &str, result: Promotion) -> anyhow::Result<ExitCode> {
    let Promotion { contents, saved } = result;
    let taken = date(contents.taken.sec);
    let value = serde_json::json!({ "snapshot": contents.name, "taken": taken, "saved": saved });
    let line = format!("{target} is no longer a mirror. Its last copy is {}, taken {taken}.", contents.name);
    json_or(json, &value, || say!("{line}")).map(|()| ExitCode::SUCCESS)
}
