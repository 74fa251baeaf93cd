//! Prints the commands' results. Control characters are escaped, and a failed write is an error instead of a panic.

use std::io::{self, Write};
use std::time::{Duration, UNIX_EPOCH};

use anyhow::Context;
use dfs_proto::words::printable;

/// The end of the year 9999, the last time that RFC 3339 can express.
const LAST_SECOND: u64 = 253_402_300_799;

/// Prints one line.
pub(super) fn say(line: &str) -> anyhow::Result<()> {
    writeln!(io::stdout(), "{}", printable(line)).context("cannot write to standard output")
}

/// Prints one line to standard error.
pub(super) fn note(line: &str) {
    drop(writeln!(io::stderr(), "dfs: {}", printable(line)));
}

pub(super) fn print_json(value: &impl serde::Serialize) -> anyhow::Result<()> {
    let json = serde_json::to_string_pretty(value)?;
    // JSON allows C1 controls and bidirectional overrides in strings, which a terminal would obey.
    let escape = |c: char| {
        let is_unsafe = c > '~' && printable(c.encode_utf8(&mut [0; 4])).starts_with('\\');
        if is_unsafe { format!("\\u{:04x}", u32::from(c)) } else { c.to_string() }
    };
    json.lines().try_for_each(|line| say(&line.chars().map(escape).collect::<String>()))
}

/// Prints aligned columns. Without `heads`, there is no heading.
pub(super) fn table(heads: &[&str], mut rows: Vec<Vec<String>>) -> anyhow::Result<()> {
    if !heads.is_empty() {
        rows.insert(0, heads.iter().map(ToString::to_string).collect());
    }
    let mut widths = Vec::new();
    for row in &mut rows {
        widths.resize(widths.len().max(row.len()), 0);
        for (cell, width) in row.iter_mut().zip(&mut widths) {
            *cell = printable(cell).into_owned();
            *width = cell.chars().count().max(*width);
        }
    }
    rows.iter().try_for_each(|row| {
        let cells: Vec<_> = row.iter().zip(&widths).map(|(cell, width)| format!("{cell:width$}")).collect();
        say(cells.join("  ").trim_end())
    })
}

/// Prints a label and a value per line.
pub(super) fn pairs(lines: impl IntoIterator<Item = (&'static str, String)>) -> anyhow::Result<()> {
    table(&[], lines.into_iter().map(|(label, value)| vec![label.to_owned(), value]).collect())
}

/// Formats seconds since 1970 as a time in UTC.
pub(super) fn date(seconds: u64) -> String {
    humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_secs(seconds.min(LAST_SECOND))).to_string()
}
