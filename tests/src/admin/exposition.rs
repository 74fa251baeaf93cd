//! Validates metrics in Prometheus' text format with `promtool check metrics`, and reads their samples.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{Seek, Write};
use std::process::Command;

use anyhow::{Context, ensure};

/// Where `scripts/test.sh rest` installs promtool. `PATH` is searched first.
const TOOLS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../target/tools/bin");

/// One line with a value.
#[derive(Clone, PartialEq, Debug)]
pub struct Sample {
    pub name: String,
    pub labels: BTreeMap<String, String>,
    pub value: f64,
}

/// A metric with all its samples.
#[derive(Clone, PartialEq, Debug)]
pub struct Family {
    pub kind: String,
    pub samples: Vec<Sample>,
}

impl Family {
    /// Returns the sum of the samples that have this name and at least these labels.
    #[must_use]
    pub fn sum(&self, name: &str, labels: &[(&str, &str)]) -> f64 {
        let is_selected = |sample: &&Sample| {
            let has = |(key, value): &(&str, &str)| sample.labels.get(*key).is_some_and(|own| own == value);
            sample.name == name && labels.iter().all(has)
        };
        self.samples.iter().filter(is_selected).map(|sample| sample.value).sum()
    }
}

/// Returns the families of a response by name.
///
/// # Errors
/// If promtool is missing or reports a problem.
pub fn parse(text: &str) -> anyhow::Result<BTreeMap<String, Family>> {
    check(text)?;
    let mut families: Vec<(String, Family)> = Vec::new();
    for line in text.lines() {
        if let Some((name, kind)) = line.strip_prefix("# TYPE ").and_then(|rest| rest.split_once(' ')) {
            families.push((name.to_owned(), Family { kind: kind.to_owned(), samples: Vec::new() }));
        } else if !line.starts_with('#') {
            let family = families.last_mut().filter(|(name, _)| line.starts_with(name));
            let (_, family) = family.with_context(|| format!("sample without a TYPE: {line}"))?;
            family.samples.push(sample(line).with_context(|| format!("invalid sample: {line}"))?);
        }
    }
    families.iter().try_for_each(|(_, family)| check_values(family))?;
    Ok(families.into_iter().collect())
}

/// Checks the properties that promtool ignores: unique series, no negative counts, and consistent histograms.
fn check_values(family: &Family) -> anyhow::Result<()> {
    let mut seen = BTreeSet::new();
    // The bound and the count of each series' latest bucket.
    let mut buckets = BTreeMap::new();
    for sample in &family.samples {
        ensure!(seen.insert((&sample.name, &sample.labels)), "duplicate series: {sample:?}");
        ensure!(family.kind == "gauge" || sample.value >= 0.0, "negative count: {sample:?}");
        let mut series = sample.labels.clone();
        if let Some(bound) = series.remove("le") {
            let bucket = (bound.parse::<f64>()?, sample.value);
            let previous = buckets.insert(series, bucket);
            ensure!(
                previous.is_none_or(|it| it.0 < bucket.0 && it.1 <= bucket.1),
                "bucket out of order: {sample:?}"
            );
        }
    }
    for count in family.samples.iter().filter(|it| family.kind == "histogram" && it.name.ends_with("_count"))
    {
        ensure!(
            buckets.get(&count.labels) == Some(&(f64::INFINITY, count.value)),
            "no equal +Inf bucket: {count:?}"
        );
    }
    Ok(())
}

/// Every released name passes promtool's lint. If a later promtool objects to one, exempt that name here: it must stay.
fn check(text: &str) -> anyhow::Result<()> {
    let mut input = tempfile::tempfile()?;
    input.write_all(text.as_bytes())?;
    input.rewind()?;
    let path = format!("{}:{TOOLS}", std::env::var("PATH")?);
    let output = Command::new("promtool").args(["check", "metrics"]).env("PATH", path).stdin(input).output();
    let output = output.context("cannot run promtool; `scripts/test.sh rest` installs it")?;
    ensure!(output.status.success(), "promtool: {}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}

/// Parses `NAME VALUE` or `NAME{LABEL="TEXT",...} VALUE`.
fn sample(line: &str) -> Option<Sample> {
    let (series, value) = line.rsplit_once(' ')?;
    let (name, mut rest) = series.split_once('{').unwrap_or((series, ""));
    let mut labels = BTreeMap::new();
    while let Some((label, quoted)) = rest.split_once("=\"") {
        let (mut text, mut chars) = (String::new(), quoted.chars());
        loop {
            match chars.next()? {
                '"' => break,
                '\\' => text.push(chars.next().map(|escaped| if escaped == 'n' { '\n' } else { escaped })?),
                other => text.push(other),
            }
        }
        labels.insert(label.trim_start_matches(',').to_owned(), text);
        rest = chars.as_str();
    }
    Some(Sample { name: name.to_owned(), labels, value: value.parse().ok()? })
}

#[cfg(test)]
mod tests {
    use super::*;

    const VALID: &str = "# HELP y_bytes_total Bytes\n# TYPE y_bytes_total counter\n\
        y_bytes_total{op=\"a\",n=\"q \\\"\\\\\\n\"} 7\n";

    #[test]
    fn samples_have_unescaped_labels() {
        let family = &parse(VALID).unwrap()["y_bytes_total"];
        assert_eq!(family.sum("y_bytes_total", &[("op", "a"), ("n", "q \"\\\n")]), 7.0);
    }

    #[test]
    fn inconsistent_values_fail() {
        let valid = "# HELP y_seconds Time\n# TYPE y_seconds histogram\ny_seconds_sum 3\ny_seconds_count 2\n\
            y_seconds_bucket{le=\"1\"} 1\ny_seconds_bucket{le=\"+Inf\"} 2\n";
        parse(valid).unwrap();
        for (good, bad) in
            [("} 1", "} 5"), ("count 2", "count 3"), ("+Inf", "9"), ("sum 3", "sum -3"), ("sum 3", "count 2")]
        {
            assert!(parse(&valid.replace(good, bad)).is_err(), "{bad}");
        }
    }

    #[test]
    fn syntax_errors_and_lint_findings_fail() {
        for (good, bad) in [("} 7", "} seven"), ("counter", "gauge"), ("_bytes", "_kilobytes")] {
            let error = parse(&VALID.replace(good, bad)).unwrap_err().to_string();
            assert!(error.starts_with("promtool: "), "{error}");
        }
    }
}
