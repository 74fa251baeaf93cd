//! `dfs mirror status`: shows a target's last copy, and fails if that is too old.

use std::process::ExitCode;
use std::time::Duration;

use dfs_proto::protect::MirrorPhase;
use dfs_proto::words::duration_in_words;

use super::driver::Driver;
use super::site::Site;
use super::{TargetArgs, lock};
use crate::clock;
use crate::connect::Target;
use crate::output::{Tone, date, pairs, print_json, span, warn};

pub(super) fn run(
    driver: &Driver,
    options: &Target,
    args: &TargetArgs,
    max_age: Duration,
) -> anyhow::Result<ExitCode> {
    let target = Site::target(driver, options, args, None)?;
    let (state, holder) = (target.required_state()?, lock::holder(&target)?);
    let mut copies = target.copies(&target.snapshots()?)?;
    copies.retain(|copy| copy.state.source.id == state.source.id);
    let last = copies.last().map(|copy| &copy.state.next);
    let age_s = last.map(|last| u64::try_from(clock::now().sec.saturating_sub(last.taken.sec)).unwrap_or(0));
    let is_recent = age_s.is_some_and(|age_s| Duration::from_secs(age_s) <= max_age);
    let is_complete = state.phase == MirrorPhase::Done || copies.iter().any(|copy| copy.completes(&state));
    let (word, activity) = match (&holder, &state.next.name) {
        (Some(it), _) => ("running", format!("running, as process {} on {}", it.pid, it.host)),
        _ if is_complete => ("idle", "idle".to_owned()),
        _ if state.phase == MirrorPhase::Diverged => {
            ("diverged", "stopped: another writer has changed the target".to_owned())
        }
        (None, name) => {
            ("unfinished", format!("the copy of {name} is unfinished; the next run continues it"))
        }
    };
    if options.json {
        let last = last
            .map(|it| serde_json::json!({ "name": it.name, "taken": date(it.taken.sec), "age_s": age_s }));
        print_json(&serde_json::json!({
            "source": state.source.address,
            "source_cluster": state.source.id.cluster,
            "state": word,
            "last": last,
            "copies": copies.len(),
            "recent": is_recent,
        }))?;
    } else {
        let described = last.zip(age_s).map_or("none".to_owned(), |(last, age_s)| {
            format!(
                "{}, taken {} ({} ago)",
                last.name,
                date(last.taken.sec),
                span(age_s.max(1).saturating_mul(1000))
            )
        });
        pairs(&[
            ("source", state.source.address.clone(), Tone::Plain),
            ("last copy", described, if is_recent { Tone::Good } else { Tone::Bad }),
            ("copies", copies.len().to_string(), Tone::Plain),
            ("state", activity, Tone::Plain),
        ]);
    }
    match age_s {
        _ if is_recent => return Ok(ExitCode::SUCCESS),
        None => warn(&format!("dfs: {} has no complete copy", target.name)),
        Some(_) => warn(&format!(
            "dfs: the last copy is older than {}; check the runs, and the snapshot schedule at the source",
            duration_in_words(max_age)
        )),
    }
    Ok(ExitCode::FAILURE)
}
