//! Asks the master how much data only snapshots hold.

use std::time::Duration;

use dfs_manage::retry;
use dfs_proto::ids::Ino;
use dfs_proto::protect::{COUNTED_INOS_MAX, CountSnapshots};

use crate::clock::Deadline;
use crate::connect::Connection;
use crate::output::{bytes, span, warn};

/// An older count is not used without a warning.
const AGE_MAX_MS: u64 = 10_000;
/// A report waits this long for a newer count.
const WAIT: Duration = Duration::from_secs(2);

/// Has the master recount the data that snapshots hold, and returns the bytes at or below each inode.
///
/// A failure only leaves the bytes unknown, because the rest of a report is still useful. A master of 0.5.0 has no count.
pub(crate) fn count(conn: &Connection, inos: &[Ino]) -> Vec<Option<u64>> {
    let call = |inos: &[Ino]| conn.call(&CountSnapshots { inos: inos.to_vec(), removed: Vec::new() }).ok();
    let (mut pages, deadline) = (inos.chunks(COUNTED_INOS_MAX), Deadline::after(WAIT));
    let first = pages.next().unwrap_or_default();
    let mut held = loop {
        let Some(space) = call(first) else { return vec![None; inos.len()] };
        match space.age_ms {
            Some(..=AGE_MAX_MS) => {}
            _ if !deadline.passed() => {
                std::thread::sleep(retry::PAUSE);
                continue;
            }
            Some(age) => warn(&format!(
                "dfs: the data in snapshots was counted {} ago; the master is counting again",
                span(age)
            )),
            None => warn("dfs: the master is still counting the data in snapshots; repeat the command later"),
        }
        break space.held;
    };
    pages.for_each(|page| held.extend(call(page).map_or(vec![None; page.len()], |space| space.held)));
    held
}

/// Formats a figure of the count for a table.
pub(crate) fn cell(held: Option<u64>) -> String {
    held.map_or_else(|| "?".to_owned(), bytes)
}
