//! Parses sizes, rates, durations and percentages, for flags, configuration files and mount options.
//!
//! Each parser takes the unit of a bare number, because released options differ in that.

use std::time::Duration;

use bytesize::ByteSize;
use jiff::civil::date;
use jiff::{Span, Unit};

/// A value that cannot be parsed. The message includes an example.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{text:?} is {problem}; use a value such as {examples}")]
pub struct BadValue {
    text: String,
    problem: &'static str,
    examples: &'static str,
}

const BITS_OR_BYTES: &str = "ambiguous: b can mean bits or bytes";
const TOO_LARGE: &str = "too large";

/// Returns whether the text is `auto`, in any case.
#[must_use]
pub fn is_auto(text: &str) -> bool {
    text.trim().eq_ignore_ascii_case("auto")
}

/// Parses a size in bytes. `64M` and `64MiB` are binary and `64MB` is decimal, as in coreutils.
///
/// # Errors
/// If the text is malformed, ambiguous or too large.
pub fn size(text: &str, bare_unit: u64) -> Result<u64, BadValue> {
    let (number, unit) = split(text);
    let is_prefix = unit.len() == 1 && !unit.eq_ignore_ascii_case("b");
    let unit = if is_prefix { format!("{unit}iB") } else { unit.to_owned() };
    bytes(number, &unit, bare_unit, "not a size").map_err(|problem| BadValue {
        text: text.to_owned(),
        problem,
        examples: "64MiB or 1.5G",
    })
}

/// Parses a rate in bytes per second: `125MB/s`, `1GiB/s`, `10Gbit` or `10Gbps`.
///
/// # Errors
/// If the text is malformed, ambiguous or too large.
pub fn rate(text: &str, bare_unit: u64) -> Result<u64, BadValue> {
    const MALFORMED: &str = "not a rate";
    let (number, full_unit) = split(text);
    let unit = full_unit.strip_suffix("/s").unwrap_or(full_unit);
    let lower = unit.to_ascii_lowercase();
    let bits = lower.strip_suffix("bit").or(lower.strip_suffix("bits")).or(unit.strip_suffix("bps"));
    let parsed = match bits {
        Some(prefix) => bytes(number, &format!("{prefix}B"), bare_unit, MALFORMED).map(|bits| bits / 8),
        None if full_unit == "/s" => Err(MALFORMED),
        None if ["k", "m", "g", "t"].contains(&lower.as_str()) => Err("ambiguous: it can mean bits or bytes"),
        None => bytes(number, unit, bare_unit, MALFORMED),
    };
    parsed.map_err(|problem| BadValue { text: text.to_owned(), problem, examples: "125MB/s or 10Gbit" })
}

/// Parses a duration: `500ms`, `90s`, `1h30m` or `1.5d`. Without `bare_unit`, a unit is required.
///
/// # Errors
/// If the text is malformed, ambiguous or over `u64::MAX` milliseconds.
pub fn duration(text: &str, bare_unit: Option<Duration>) -> Result<Duration, BadValue> {
    const MALFORMED: &str = "not a duration";
    let parsed = match (split(text), bare_unit) {
        ((number, ""), Some(unit)) => {
            scaled(number, u64::try_from(unit.as_millis()).unwrap_or(u64::MAX), MALFORMED)
                .map(Duration::from_millis)
        }
        ((number, ""), None) if !number.is_empty() => Err("missing a unit"),
        _ => sum_of_terms(text, MALFORMED),
    };
    parsed
        .and_then(|time| u64::try_from(time.as_millis()).map(|_| time).map_err(|_| TOO_LARGE))
        .map_err(|problem| BadValue { text: text.to_owned(), problem, examples: "90s or 1h30m" })
}

/// Parses `20%`, `2.5%` or `20`, and returns permille.
///
/// # Errors
/// If the text is malformed or ambiguous. The caller checks the range.
pub fn percent(text: &str) -> Result<u64, BadValue> {
    const MALFORMED: &str = "not a percentage";
    let parsed = match split(text) {
        (number, "") if number.contains('.') => Err("ambiguous: it can mean a fraction or a percentage"),
        (number, "" | "%") => scaled(number, 10, MALFORMED),
        _ => Err(MALFORMED),
    };
    parsed.map_err(|problem| BadValue { text: text.to_owned(), problem, examples: "20%" })
}

/// Adds up terms such as `1.5d` and `30 min`. jiff gets only their units, because it refuses a fraction of a day.
fn sum_of_terms(mut text: &str, malformed: &'static str) -> Result<Duration, &'static str> {
    let mut sum = Duration::ZERO;
    loop {
        let (number, rest) = split(text);
        text = rest.trim_start_matches(char::is_alphabetic);
        let unit = &rest[..rest.len() - text.len()];
        if unit == "M" {
            return Err("ambiguous: M can mean minutes or months");
        }
        // From this date, a month has 31 days and a year 365.
        let seconds = |one: Span| one.total((Unit::Second, date(2001, 1, 1)));
        let unit_s = format!("1{}", unit.to_lowercase()).parse().and_then(seconds).map_err(|_| malformed)?;
        let term = Duration::try_from_secs_f64(number.parse::<f64>().map_err(|_| malformed)? * unit_s);
        sum = term.ok().and_then(|term| sum.checked_add(term)).ok_or(TOO_LARGE)?;
        if text.is_empty() {
            return Ok(sum);
        }
    }
}

/// Splits the leading number from its unit.
fn split(text: &str) -> (&str, &str) {
    let text = text.trim();
    let text = text.strip_prefix('+').unwrap_or(text);
    let (number, unit) =
        text.split_at(text.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(text.len()));
    (number, unit.trim_start())
}

fn bytes(number: &str, unit: &str, bare_unit: u64, malformed: &'static str) -> Result<u64, &'static str> {
    if unit.is_empty() {
        return scaled(number, bare_unit, malformed);
    }
    let factor = format!("1 {unit}").parse::<ByteSize>().map_err(|_| malformed)?;
    if unit.ends_with('b') && unit.contains(char::is_uppercase) {
        return Err(BITS_OR_BYTES);
    }
    scaled(number, factor.as_u64(), malformed)
}

/// Multiplies a decimal number by `factor` in integers, so that formatted values parse back exactly.
fn scaled(number: &str, factor: u64, malformed: &'static str) -> Result<u64, &'static str> {
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let digits: u128 = format!("{whole}{fraction}").parse().map_err(|_| malformed)?;
    let divisor =
        u32::try_from(fraction.len()).ok().and_then(|places| 10_u128.checked_pow(places)).ok_or(malformed)?;
    let product = digits.checked_mul(factor.into()).ok_or(TOO_LARGE)?;
    if product % divisor != 0 && (factor == 1 || product < divisor) {
        return Err("finer than this option's smallest unit");
    }
    u64::try_from(product / divisor).map_err(|_| TOO_LARGE)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes() {
        for (text, bytes) in [
            ("64M", 64 << 20),
            ("64 MiB", 64 << 20),
            ("64mb", 64_000_000),
            ("1.5G", 3 << 29),
            ("7B", 7),
            ("3", 3072),
        ] {
            assert_eq!(size(text, 1024), Ok(bytes), "{text}");
        }
        for text in ["", "M", "-1M", "1,5G", "1.2.3M", "64Mb", "1.5", "99999999T", "1h"] {
            assert!(size(text, 1).unwrap_err().to_string().contains("such as 64MiB"), "{text}");
        }
    }

    #[test]
    fn rates() {
        for text in ["125", "125MB/s", "125 MB", "1Gbit", "1gbit/s", "1000Mbps"] {
            assert_eq!(rate(text, 1_000_000), Ok(125_000_000), "{text}");
        }
        for text in ["10G", "10Gb/s"] {
            assert!(rate(text, 1).unwrap_err().to_string().contains("ambiguous"), "{text}");
        }
    }

    #[test]
    fn durations() {
        let second = Some(Duration::from_secs(1));
        for text in ["5400", "5400s", "1h30m", "1h 30min", "1.5h", "1.5H"] {
            assert_eq!(duration(text, second), Ok(Duration::from_mins(90)), "{text}");
        }
        for (text, ms) in
            [("1.5d", 129_600_000), ("2 weeks", 1_209_600_000), ("1y 1ms", 31_536_000_001), ("700ms", 700)]
        {
            assert_eq!(duration(text, None), Ok(Duration::from_millis(ms)), "{text}");
        }
        for text in ["", "30", "5M", "1h30", "1,5h", "1h ago", "-1s", "soon", "99999999999999999999d"] {
            assert!(duration(text, None).unwrap_err().to_string().contains("such as 90s"), "{text}");
        }
    }

    #[test]
    fn percentages() {
        assert_eq!(
            ["20", "20 %", "2.5%", "0.2", "x"].map(|text| percent(text).ok()),
            [Some(200), Some(200), Some(25), None, None]
        );
    }
}
