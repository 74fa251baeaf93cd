//! Flag parsers: `dfs_proto::values` with each flag's range and its unit for bare numbers.

use std::time::Duration;

use anyhow::{Context, ensure};
use dfs_proto::units::ChunkSize;
use dfs_proto::values::{self, BadValue};

/// Parses a duration. A bare number is seconds.
pub(crate) fn seconds(text: &str) -> Result<Duration, BadValue> {
    values::duration(text, Some(Duration::from_secs(1)))
}

/// Parses a duration. A bare number is milliseconds.
pub(crate) fn milliseconds(text: &str) -> Result<Duration, BadValue> {
    values::duration(text, Some(Duration::from_millis(1)))
}

/// Parses a policy delay and returns milliseconds. A bare number is seconds.
pub(crate) fn delay_ms(text: &str) -> anyhow::Result<u64> {
    let delay = seconds(text)?;
    ensure!(delay.subsec_nanos().is_multiple_of(1_000_000), "use whole milliseconds, such as 500ms or 90s");
    Ok(delay.as_millis().try_into()?)
}

/// Parses a refresh interval. Servers report once a second, so a shorter one would show nothing new.
pub(crate) fn interval(text: &str) -> anyhow::Result<Duration> {
    let interval = seconds(text)?;
    let range = Duration::from_secs(1)..=Duration::from_hours(1);
    ensure!(range.contains(&interval), "use an interval from 1s to 1h, such as 5s");
    Ok(interval)
}

/// Parses a chunk size and returns bytes.
pub(crate) fn chunk_size(text: &str) -> anyhow::Result<u32> {
    let bytes = values::size(text, 1)?;
    let valid = u32::try_from(bytes).ok().filter(|bytes| ChunkSize::try_from(*bytes).is_ok());
    valid.with_context(|| {
        format!("{bytes} bytes is not a power of two from 64KiB to 64MiB; use a value such as 16MiB")
    })
}

/// Converts an age such as `2h` for `journalctl --since`. Dates and journalctl's own words pass through.
pub(crate) fn journal_time(text: &str) -> Result<String, BadValue> {
    let is_native = text.contains(['-', '+', ':', '@'])
        || ["now", "today", "yesterday", "tomorrow", "epoch", "ago", "left"]
            .iter()
            .any(|word| text.contains(word));
    if is_native {
        return Ok(text.to_owned());
    }
    values::duration(text, None).map(|age| format!("-{}s", age.as_secs()))
}
