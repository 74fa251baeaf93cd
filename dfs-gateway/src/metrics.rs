//! Counts requests and bytes per interface.

use std::fmt;
use std::time::Duration;

use axum::http::{Method, StatusCode};
use dfs_admin::{Count, Histogram, Page};

use crate::config::Interface;

const METHODS: [&str; 6] = ["GET", "HEAD", "PUT", "POST", "DELETE", "other"];
const CLASSES: [&str; 4] = ["2xx", "3xx", "4xx", "5xx"];

#[derive(Debug, Default)]
pub(crate) struct Metrics {
    interfaces: [Traffic; Interface::ALL.len()],
    pub(crate) connections_opened: Count,
    pub(crate) connections_closed: Count,
    pub(crate) expired_uploads: Count,
    pub(crate) expired_objects: Count,
}

/// The metrics of one interface.
#[derive(Debug, Default)]
pub(crate) struct Traffic {
    latencies: [Histogram; METHODS.len()],
    responses: [Count; CLASSES.len()],
    pub(crate) received: Count,
    pub(crate) sent: Count,
}

impl Traffic {
    pub(crate) fn record(&self, method: &Method, status: StatusCode, latency: Duration) {
        let method = METHODS.iter().position(|name| method == name).unwrap_or(METHODS.len() - 1);
        self.latencies[method].took_us(u64::try_from(latency.as_micros()).unwrap_or(u64::MAX));
        self.responses[usize::from((status.as_u16() / 100).clamp(2, 5) - 2)].add(1);
    }
}

impl Metrics {
    pub(crate) fn of(&self, interface: Interface) -> &Traffic {
        &self.interfaces[interface as usize]
    }

    pub(crate) fn write(&self, page: &mut Page<'_>) -> fmt::Result {
        let all = || Interface::ALL.map(|which| (("interface", which.name().to_owned()), self.of(which)));
        let latencies = all().into_iter().flat_map(|(label, traffic)| {
            let rows = METHODS.iter().zip(&traffic.latencies).filter(|(_, times)| times.count() > 0);
            rows.map(move |(method, times)| (vec![label.clone(), ("method", (*method).to_owned())], times))
        });
        page.times("dfs_gateway_request_seconds", "Time from a request to its response headers", latencies)?;
        let responses = all().into_iter().flat_map(|(label, traffic)| {
            let rows = CLASSES.iter().zip(&traffic.responses);
            rows.map(move |(class, count)| {
                (vec![label.clone(), ("status", (*class).to_owned())], count.get())
            })
        });
        page.counters("dfs_gateway_responses", "Responses, by class of status", responses)?;
        let received = all().map(|(label, traffic)| (vec![label], traffic.received.get()));
        page.counters("dfs_gateway_received_bytes", "Bytes of request bodies", received)?;
        let sent = all().map(|(label, traffic)| (vec![label], traffic.sent.get()));
        page.counters("dfs_gateway_sent_bytes", "Bytes of response bodies", sent)?;
        let open = self.connections_opened.get().saturating_sub(self.connections_closed.get());
        page.gauge("dfs_gateway_connections", "Open client connections", dfs_admin::number(open))?;
        let expired = "Objects that this gateway deleted by a lifecycle rule";
        page.counter("dfs_gateway_expired_objects", expired, self.expired_objects.get())?;
        let expired =
            "Unfinished uploads that this gateway deleted after --upload-expiry or by a lifecycle rule";
        page.counter("dfs_gateway_expired_uploads", expired, self.expired_uploads.get())
    }
}
