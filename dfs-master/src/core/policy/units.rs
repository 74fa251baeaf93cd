//! Parses thresholds and converts between their units.
//!
//! The policy computes in cost per second. A threshold in bytes or requests per second is converted for each chunk, using
//! that chunk's mean request size.

use std::fmt;
use std::str::FromStr;

use dfs_proto::values;
use serde::{Deserialize, Serialize};

use super::{BYTES_PER_UNIT, CostRate};

/// A bound on the read load of one replica. The master's log stores it, so new variants go last.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Threshold {
    Auto,
    PerSecond(CostRate),
    BytesPerSecond(u64),
    RequestsPerSecond(u64),
}

/// The rate at which copies for load may move data.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum CopyBudget {
    /// A fifth of the capacity of all servers.
    Auto,
    /// Bytes per second.
    PerSecond(u64),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Unit {
    #[default]
    Cost,
    Bytes,
    Requests,
}

/// The mean size of a chunk's read requests, in bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(transparent)]
pub struct RequestSize(pub u32);

/// The size of a sequential reader's requests.
impl Default for RequestSize {
    fn default() -> RequestSize {
        RequestSize(1 << 20)
    }
}

fn scaled(value: u64, times: u64, over: u64) -> u64 {
    let over = u128::from(over.max(1));
    u64::try_from((u128::from(value) * u128::from(times) + over / 2) / over).unwrap_or(u64::MAX)
}

impl RequestSize {
    /// Derives the size from a cost rate and the request rate that it includes.
    #[must_use]
    pub fn of(cost: CostRate, requests_milli: u64) -> RequestSize {
        let bytes = scaled(cost.0.saturating_sub(requests_milli), BYTES_PER_UNIT, requests_milli);
        RequestSize(u32::try_from(bytes.max(1)).unwrap_or(u32::MAX))
    }

    #[must_use]
    pub fn bytes_per_s(self, cost: CostRate) -> u64 {
        scaled(cost.0, BYTES_PER_UNIT * u64::from(self.0), 1000 * self.weight())
    }

    #[must_use]
    pub fn requests_milli(self, cost: CostRate) -> u64 {
        scaled(cost.0, BYTES_PER_UNIT, self.weight())
    }

    /// Returns one request's cost, expressed in bytes.
    fn weight(self) -> u64 {
        BYTES_PER_UNIT + u64::from(self.0)
    }
}

impl Threshold {
    /// Returns the equivalent cost rate for requests of `size`, or `None` for `auto`.
    #[must_use]
    pub fn cost(self, size: RequestSize) -> Option<CostRate> {
        let milli = match self {
            Threshold::Auto => return None,
            Threshold::PerSecond(cost) => cost.0,
            Threshold::BytesPerSecond(bytes) => {
                scaled(bytes, 1000 * size.weight(), BYTES_PER_UNIT * u64::from(size.0))
            }
            Threshold::RequestsPerSecond(requests) => scaled(requests, 1000 * size.weight(), BYTES_PER_UNIT),
        };
        Some(CostRate(milli))
    }

    /// Returns the unit and the amount, or `None` for `auto`. A cost is in thousandths.
    pub(super) fn parts(self) -> Option<(Unit, u64)> {
        match self {
            Threshold::Auto => None,
            Threshold::PerSecond(cost) => Some((Unit::Cost, cost.0)),
            Threshold::BytesPerSecond(bytes) => Some((Unit::Bytes, bytes)),
            Threshold::RequestsPerSecond(requests) => Some((Unit::Requests, requests)),
        }
    }
}

/// Formats one chunk's loads and thresholds in one unit.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Scale {
    pub unit: Unit,
    pub size: RequestSize,
}

impl Scale {
    #[must_use]
    pub fn format(self, cost: CostRate) -> String {
        let (milli, unit) = match self.unit {
            Unit::Cost => (cost.0, "units/s"),
            Unit::Bytes => (scaled(self.size.bytes_per_s(cost), 1, 1000), "MB/s"),
            Unit::Requests => (self.size.requests_milli(cost), "req/s"),
        };
        // Three significant digits, or all whole ones.
        let step = 10_u64.pow(milli.max(1).ilog10().saturating_sub(2).min(3));
        format!("{} {unit}", scaled(milli, 1, step).saturating_mul(step) as f64 / 1000.0)
    }
}

/// A value that cannot be parsed.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum BadThreshold {
    #[error(
        "invalid threshold {0:?}: use auto, a rate such as 50MB/s or 2000req/s, or a whole number of cost units"
    )]
    Threshold(String),
    #[error("invalid replication budget {0:?}: use auto or a rate such as 200MB/s")]
    Budget(String),
}

impl FromStr for Threshold {
    type Err = BadThreshold;

    fn from_str(text: &str) -> Result<Threshold, BadThreshold> {
        let lower = text.trim().to_ascii_lowercase();
        let number = |suffixes: &[&str]| {
            suffixes.iter().find_map(|unit| lower.strip_suffix(unit)?.trim().parse().ok())
        };
        if values::is_auto(text) {
            Ok(Threshold::Auto)
        } else if let Some(units) = number(&["", "units/s"]) {
            Ok(Threshold::PerSecond(CostRate::per_second(units)))
        } else if let Some(requests) = number(&["req/s", "requests/s", "rps", "iops"]) {
            Ok(Threshold::RequestsPerSecond(requests))
        } else {
            let bytes = values::rate(text, 1).ok().filter(|_| text.contains(char::is_alphabetic));
            bytes.map(Threshold::BytesPerSecond).ok_or_else(|| BadThreshold::Threshold(text.to_owned()))
        }
    }
}

/// Writes the text that parses to exactly this threshold.
impl fmt::Display for Threshold {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Threshold::Auto => f.write_str("auto"),
            Threshold::PerSecond(cost) => write!(f, "{}", cost.0 / 1000),
            Threshold::RequestsPerSecond(requests) => write!(f, "{requests}req/s"),
            Threshold::BytesPerSecond(bytes) => {
                let units = [(1_000_000, "MB"), (1 << 20, "MiB"), (1000, "kB"), (1 << 10, "KiB")];
                let (size, unit) =
                    units.into_iter().find(|(size, _)| bytes.is_multiple_of(*size)).unwrap_or((1, "B"));
                write!(f, "{}{unit}/s", bytes / size)
            }
        }
    }
}

impl FromStr for CopyBudget {
    type Err = BadThreshold;

    fn from_str(text: &str) -> Result<CopyBudget, BadThreshold> {
        if values::is_auto(text) {
            return Ok(CopyBudget::Auto);
        }
        values::rate(text, 1).map(CopyBudget::PerSecond).map_err(|_| BadThreshold::Budget(text.to_owned()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn thresholds_parse_and_round_trip() {
        for (text, canonical) in [
            ("AUTO", "auto"),
            ("250", "250"),
            ("50MB/s", "50MB/s"),
            (" 1.5 GB/s", "1500MB/s"),
            ("0.5mb/s", "500kB/s"),
            ("64MiB", "64MiB/s"),
            ("2000 requests/s", "2000req/s"),
            ("300IOPS", "300req/s"),
        ] {
            let threshold: Threshold = text.parse().unwrap();
            assert_eq!((threshold.to_string().as_str(), canonical.parse()), (canonical, Ok(threshold)));
        }
        for text in ["", "1e3", "1.5", "50/s", "-5MB/s", "50Mb/s", "MB/s", "much"] {
            assert!(text.parse::<Threshold>().unwrap_err().to_string().contains("such as 50MB/s"), "{text}");
        }
        assert_eq!(
            ["1000000", "1MB/s"].map(|text| text.parse().ok()),
            [Some(CopyBudget::PerSecond(1_000_000)); 2]
        );
    }

    #[test]
    fn conversion_depends_on_the_request_size() {
        // 1,000 requests per second of 4 KiB.
        let load = CostRate(1_062_500);
        let size = RequestSize::of(load, 1_000_000);
        assert_eq!(size, RequestSize(4096));
        assert_eq!(Threshold::RequestsPerSecond(1000).cost(size), Some(load));
        assert_eq!(Threshold::BytesPerSecond(4_096_000).cost(size), Some(load));
        let shown = [Unit::Cost, Unit::Bytes, Unit::Requests].map(|unit| Scale { unit, size }.format(load));
        assert_eq!(shown, ["1063 units/s", "4.1 MB/s", "1000 req/s"]);
    }
}
