//! Prints the commands' results. Control characters are escaped, and a failed write is an error instead of a panic.

use std::io::{self, Write};

use anyhow::Context;
pub(super) use dfs_manage::output::date;
use dfs_manage::output::{Table, escape_json};
use dfs_proto::words::printable;

/// Prints one line.
pub(super) fn say(line: &str) -> anyhow::Result<()> {
    writeln!(io::stdout(), "{}", printable(line)).context("cannot write to standard output")
}

/// Prints one line to standard error.
pub(super) fn note(line: &str) {
    drop(writeln!(io::stderr(), "dfs: {}", printable(line)));
}

pub(super) fn print_json(value: &impl serde::Serialize) -> anyhow::Result<()> {
    escape_json(&serde_json::to_string_pretty(value)?).lines().try_for_each(say)
}

/// Prints `value` if `json` is set, and otherwise `line`.
pub(super) fn json_or(json: bool, value: serde_json::Value, line: &str) -> anyhow::Result<()> {
    if json { print_json(&value) } else { say(line) }
}

/// Prints aligned columns. Without `heads`, there is no heading.
pub(super) fn table(heads: &[&str], rows: Vec<Vec<String>>) -> anyhow::Result<()> {
    let mut table = if heads.is_empty() { Table::default() } else { Table::new(heads) };
    rows.into_iter().for_each(|row| table.plain_row(row));
    table.lines(false).try_for_each(|line| say(&line))
}

/// Prints a label and a value per line.
pub(super) fn pairs(lines: impl IntoIterator<Item = (&'static str, String)>) -> anyhow::Result<()> {
    table(&[], lines.into_iter().map(|(label, value)| vec![label.to_owned(), value]).collect())
}
