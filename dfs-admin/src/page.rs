//! Encodes a scrape in Prometheus' text format. Families appear in the order in which the daemon writes them.

use std::fmt;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, NoLabelSet, prometheus_text};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::exemplar::Exemplar;
use prometheus_client::registry::Registry;

use crate::histogram::Histogram;

/// A function that writes a snapshot of a daemon's metrics.
pub type MetricsWriter = Box<dyn Fn(&mut Page<'_>) -> fmt::Result + Send + Sync>;

/// A label and its value, which may be any text.
type Label = (&'static str, String);

/// The output of a scrape. A name includes its unit, as in `dfs_master_log_sync_seconds`, and counters get the suffix
/// `_total`. A family without samples still shows its name and help.
#[derive(Debug)]
pub struct Page<'a>(DescriptorEncoder<'a>);

impl Page<'_> {
    /// Writes a gauge.
    ///
    /// # Errors
    /// If the text cannot be written.
    pub fn gauge(&mut self, name: &str, help: &str, value: f64) -> fmt::Result {
        self.0.encode_descriptor(name, help, None, MetricType::Gauge)?.encode_gauge(&value)
    }

    /// Writes one gauge for each set of labels.
    ///
    /// # Errors
    /// If the text cannot be written.
    pub fn gauges(
        &mut self,
        name: &str,
        help: &str,
        rows: impl IntoIterator<Item = (Vec<Label>, f64)>,
    ) -> fmt::Result {
        let mut family = self.0.encode_descriptor(name, help, None, MetricType::Gauge)?;
        for (labels, value) in rows {
            family.encode_family(&labels)?.encode_gauge(&value)?;
        }
        Ok(())
    }

    /// Writes a counter.
    ///
    /// # Errors
    /// If the text cannot be written.
    pub fn counter(&mut self, name: &str, help: &str, value: u64) -> fmt::Result {
        let mut one = self.0.encode_descriptor(name, help, None, MetricType::Counter)?;
        one.encode_counter(&value, None::<&Exemplar<NoLabelSet, f64>>)
    }

    /// Writes a counter of seconds, given in microseconds.
    ///
    /// # Errors
    /// If the text cannot be written.
    pub fn seconds(&mut self, name: &str, help: &str, us: u64) -> fmt::Result {
        let mut one = self.0.encode_descriptor(name, help, None, MetricType::Counter)?;
        one.encode_counter(&(number(us) / 1e6), None::<&Exemplar<NoLabelSet, f64>>)
    }

    /// Writes one counter for each set of labels.
    ///
    /// # Errors
    /// If the text cannot be written.
    pub fn counters(
        &mut self,
        name: &str,
        help: &str,
        rows: impl IntoIterator<Item = (Vec<Label>, u64)>,
    ) -> fmt::Result {
        let mut family = self.0.encode_descriptor(name, help, None, MetricType::Counter)?;
        for (labels, value) in rows {
            family.encode_family(&labels)?.encode_counter(&value, None::<&Exemplar<NoLabelSet, f64>>)?;
        }
        Ok(())
    }

    /// Writes one latency histogram for each set of labels.
    ///
    /// # Errors
    /// If the text cannot be written.
    pub fn times<'h>(
        &mut self,
        name: &str,
        help: &str,
        rows: impl IntoIterator<Item = (Vec<Label>, &'h Histogram)>,
    ) -> fmt::Result {
        let mut family = self.0.encode_descriptor(name, help, None, MetricType::Histogram)?;
        for (labels, times) in rows {
            let snapshot = times.snapshot();
            let mut one = family.encode_family(&labels)?;
            one.encode_histogram::<NoLabelSet>(snapshot.sum_s, snapshot.count, &snapshot.buckets, None)?;
        }
        Ok(())
    }
}

/// Converts an integer to a sample value.
#[must_use]
#[expect(
    clippy::cast_precision_loss,
    reason = "Prometheus has only floats; rounding beyond 2^53 is harmless"
)]
pub fn number(value: u64) -> f64 {
    value as f64
}

/// Converts a boolean to the sample value 1 or 0.
#[must_use]
pub fn state(is: bool) -> f64 {
    f64::from(u8::from(is))
}

struct Scrape(MetricsWriter);

impl fmt::Debug for Scrape {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Scrape")
    }
}

impl Collector for Scrape {
    fn encode(&self, encoder: DescriptorEncoder<'_>) -> fmt::Result {
        (self.0)(&mut Page(encoder))
    }
}

/// Returns the text of a scrape.
pub(crate) fn text(metrics: MetricsWriter) -> Result<String, fmt::Error> {
    let mut registry = Registry::default();
    registry.register_collector(Box::new(Scrape(metrics)));
    let mut text = String::new();
    prometheus_text::encode(&mut text, &registry)?;
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn families_use_the_prometheus_text_format() {
        let metrics: MetricsWriter = Box::new(|page| {
            page.gauge("dfs_x_bytes", "Of x", 1.5)?;
            let name = "a\"b\\c\nd".to_owned();
            page.counters("dfs_y_requests", "Of y", [(vec![("server", name)], 3)])?;
            let times = Histogram::new();
            times.took_us(20);
            page.times("dfs_z_seconds", "Of z", [(vec![("op", "read".to_owned())], &times)])?;
            page.gauges("dfs_none_servers", "Nothing", [])
        });
        let text = text(metrics).unwrap();
        let has = |line: &str| assert!(text.lines().any(|is| is == line), "{line}\n{text}");
        has("# HELP dfs_x_bytes Of x");
        has("# TYPE dfs_x_bytes gauge");
        has("dfs_x_bytes 1.5");
        has("# TYPE dfs_y_requests_total counter");
        has(r#"dfs_y_requests_total{server="a\"b\\c\nd"} 3"#);
        has(r#"dfs_z_seconds_bucket{op="read",le="3.2e-05"} 1"#);
        has(r#"dfs_z_seconds_bucket{op="read",le="+Inf"} 1"#);
        has(r#"dfs_z_seconds_count{op="read"} 1"#);
        has("# TYPE dfs_none_servers gauge");
    }
}
