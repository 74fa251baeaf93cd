//! Flag parsers: `dfs_proto::values` with each flag's range and its unit for bare numbers.

use std::time::Duration;

use anyhow::{Context, ensure};
pub(crate) use dfs_daemon::master_options::advertised;
pub(crate) use dfs_manage::storage::age as duration;
use dfs_proto::security::CREDENTIAL_NAME_MAX;
use dfs_proto::values::{self, BadValue};

/// Parses a duration that must have a unit.
pub(crate) fn age(text: &str) -> Result<Duration, BadValue> {
    values::duration(text, None)
}

/// Parses a duration. A bare number is seconds.
pub(crate) fn seconds(text: &str) -> Result<Duration, BadValue> {
    values::duration(text, Some(Duration::from_secs(1)))
}

/// Parses a duration. A bare number is milliseconds.
pub(crate) fn milliseconds(text: &str) -> Result<Duration, BadValue> {
    values::duration(text, Some(Duration::from_millis(1)))
}

/// Parses a refresh interval. Servers report once a second, so a shorter one would show nothing new.
pub(crate) fn interval(text: &str) -> anyhow::Result<Duration> {
    let interval = seconds(text)?;
    let range = Duration::from_secs(1)..=Duration::from_hours(1);
    ensure!(range.contains(&interval), "use an interval from 1s to 1h, such as 5s");
    Ok(interval)
}

/// Parses a count with an optional decimal suffix: `5M` is 5,000,000.
pub(crate) fn count(text: &str) -> anyhow::Result<u64> {
    let text = text.trim();
    let suffix = text.trim_start_matches(|c: char| c.is_ascii_digit() || c == '.').to_ascii_uppercase();
    let is_valid = ["", "K", "M", "G"].contains(&suffix.as_str());
    let count = values::size(&format!("{}B", text.to_ascii_uppercase()), 1).ok().filter(|_| is_valid);
    count.with_context(|| format!("{text:?} is not a count; use a value such as 20000, 20k or 5M"))
}

/// Parses the name of a credential or token.
pub(crate) fn credential_name(text: &str) -> anyhow::Result<String> {
    let name = text.trim();
    ensure!(
        (1..=CREDENTIAL_NAME_MAX).contains(&name.len()) && !name.contains(char::is_control),
        "a name has 1 to {CREDENTIAL_NAME_MAX} bytes, and no control characters"
    );
    Ok(name.to_owned())
}

/// Converts an age such as `2h` for `journalctl --since`. Dates and journalctl's own words pass through.
pub(crate) fn journal_time(text: &str) -> Result<String, BadValue> {
    let words = ["now", "today", "yesterday", "tomorrow", "epoch", "ago", "left"];
    let is_native = text.contains(['-', '+', ':', '@']) || words.iter().any(|word| text.contains(word));
    if is_native {
        return Ok(text.to_owned());
    }
    age(text).map(|age| format!("-{}s", age.as_secs()))
}

/// A limit, or `none`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Bound(pub(crate) Option<u64>);

pub(crate) fn bound(text: &str, parse: impl Fn(&str) -> anyhow::Result<u64>) -> anyhow::Result<Bound> {
    Ok(Bound(if text.eq_ignore_ascii_case("none") { None } else { Some(parse(text)?) }))
}
