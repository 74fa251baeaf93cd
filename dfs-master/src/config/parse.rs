//! Units and ranges of the master's options. The syntax is that of [`dfs_proto::values`].

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use dfs_proto::conn::{Endpoint, port};
use dfs_proto::control::LOG_MIRRORS_MAX;
use dfs_proto::values;

const MIB: u64 = 1 << 20;

fn milliseconds(text: &str, bare_unit: Duration) -> Result<u64> {
    let time = values::duration(text, Some(bare_unit))?;
    // Rounding down to zero would turn the delay off.
    ensure!(time.is_zero() || time.as_millis() > 0, "the resolution is 1ms; use a value such as 30s");
    Ok(u64::try_from(time.as_millis())?)
}

pub(super) fn delay_ms(text: &str) -> Result<u64> {
    milliseconds(text, Duration::from_secs(1))
}

/// Parses a size, and returns `advice` as the error if it is below `least`.
fn size_from(text: &str, least: u64, advice: &'static str) -> Result<u64> {
    Some(values::size(text, 1)?).filter(|bytes| *bytes >= least).context(advice)
}

pub(super) fn memory_limit(text: &str) -> Result<u64> {
    size_from(text, 64 * MIB, "use at least 64MiB, such as 16G")
}

pub(super) fn renew_after_ms(text: &str) -> Result<u64> {
    let ms = delay_ms(text)?;
    let has_unit = text.contains(char::is_alphabetic);
    ensure!(
        has_unit || ms >= 3_600_000,
        "{text} is ambiguous: it can mean days or seconds; add a unit, such as {text}d"
    );
    ensure!(ms >= 1000, "use at least 1s, such as 30d");
    Ok(ms)
}

pub(super) fn server_lease_ms(text: &str) -> Result<u64> {
    let ms = milliseconds(text, Duration::from_millis(1))?;
    ensure!((500..=60_000).contains(&ms), "{ms}ms is out of range; use 500ms to 60s, such as 6s");
    Ok(ms)
}

pub(super) fn election_timeout_ms(text: &str) -> Result<u64> {
    let ms = delay_ms(text)?;
    ensure!((750..=15_000).contains(&ms), "{ms}ms is out of range; use 750ms to 15s, such as 3s");
    Ok(ms)
}

pub(super) fn session_lease_ms(text: &str) -> Result<u64> {
    let ms = milliseconds(text, Duration::from_millis(1))?;
    ensure!((2000..=100_000).contains(&ms), "{ms}ms is out of range; use 2s to 100s, such as 30s");
    Ok(ms)
}

pub(super) fn snapshot_bytes(text: &str) -> Result<u64> {
    size_from(text, 4096, "use at least 4KiB, such as 64MiB")
}

pub(super) fn load_log_bytes(text: &str) -> Result<u64> {
    let bytes = values::size(text, MIB)?;
    ensure!(bytes == 0 || (MIB..=MIB << 20).contains(&bytes), "use 0, or 1MiB to 1TiB, such as 256MiB");
    Ok(bytes)
}

pub(super) fn audit_log_bytes(text: &str) -> Result<u64> {
    size_from(text, MIB, "use at least 1MiB, such as 10G")
}

pub(super) fn audit_keep(text: &str) -> Result<Duration> {
    let keep = values::duration(text, None)?;
    ensure!(keep >= Duration::from_secs(3600), "use at least 1h, such as 30d");
    Ok(keep)
}

pub(super) fn snapshot_records(text: &str) -> Result<u64> {
    text.parse().ok().filter(|count| *count >= 10).context("use an integer of at least 10, such as 400000")
}

pub(super) fn log_mirrors(text: &str) -> Result<usize> {
    let count = text.parse().ok().filter(|count| (1..=LOG_MIRRORS_MAX).contains(count));
    count.with_context(|| format!("use 1 to {LOG_MIRRORS_MAX} log mirrors, such as 5"))
}

/// Parses an address that other machines can dial.
pub(super) fn reachable(text: &str, default_port: u16) -> Result<Endpoint, String> {
    match Endpoint::parse(text, default_port).map_err(|error| error.to_string())? {
        endpoint if endpoint.is_wildcard() || endpoint.port().is_none() => {
            Err(format!("other machines cannot dial {endpoint}; give this machine's host name or IP address"))
        }
        endpoint => Ok(endpoint),
    }
}

pub(super) fn advertise(text: &str) -> Result<Endpoint, String> {
    reachable(text, port::MASTER)
}

pub(super) fn name(text: &str) -> Result<String, String> {
    match text.len() {
        1..=255 if !text.contains(char::is_control) => Ok(text.to_owned()),
        _ => Err("expected 1 to 255 bytes without control characters".to_owned()),
    }
}
