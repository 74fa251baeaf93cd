//! Measures the utilisation of the link, the disks and the processor, for heartbeats and reply headers.

mod capacity;
#[cfg(test)]
mod cost;
mod link;
pub(crate) mod probe;
mod share;
mod sockets;
mod waits;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU16, AtomicU64, Ordering};
use std::time::Duration;

use dfs_admin::{Count, OpTimes};
use dfs_proto::control::ServerLoad;
use dfs_proto::header::Load;
use dfs_proto::request::Op;
use dfs_proto::units::Micros;
use parking_lot::Mutex;

pub(crate) use share::ReadId;
pub(crate) use waits::{SlowReads, Waits};

use self::capacity::{LinkCapacity, Queueing, ReadCapacity, UNTIL_LEARNED};
use self::link::NetworkLink;
use self::sockets::Activity;
use crate::clock;

/// Requests in flight at which the server counts as saturated. More would only wait for one another.
const QUEUE_FULL: u64 = 64;
/// Requests in flight per disk at which a server with many disks counts as saturated.
const QUEUE_FULL_PER_DISK: u64 = 8;
/// Buckets of the service time histogram, one per power of two of microseconds.
const BUCKETS: usize = 32;

/// Below this traffic, the network link counts as idle and is not probed.
const IDLE_BYTES_PER_S: u64 = 100_000;
/// A utilisation this high is reported as known, even if it is only a lower bound.
const FULL_PERMILLE: u16 = 900;
/// Below this utilisation, a link has capacity for both forwarded writes and reads.
const CONTENDED_PERMILLE: u16 = 600;
/// Probes kept per period, in case heartbeats stop.
const PROBES_MAX: usize = 64;
/// A shorter period gives unreliable rates, so no capacity is learned from it.
const PERIOD_MIN_US: u64 = 200_000;

/// Load counters, updated as requests start and finish.
#[derive(Debug, Default)]
pub(crate) struct LoadMeter {
    in_flight: AtomicU64,
    disks: AtomicU64,
    requests: AtomicU64,
    bytes_in: AtomicU64,
    /// Bytes that sockets have accepted. Bytes still queued for a socket do not count.
    sent: Arc<AtomicU64>,
    times: [AtomicU64; BUCKETS],
    /// Request latencies since the process started.
    ops: OpTimes,
    totals: Totals,
    pub(crate) link: NetworkLink,
    /// Reads since the last sample, and their bytes.
    reads: AtomicU64,
    read_bytes: AtomicU64,
    /// In the last period, the link was busy or its utilisation was unknown.
    contended: AtomicBool,
    /// The utilisation in the last sample.
    utilisation: AtomicU16,
    /// Bytes per second, or 0 while unknown.
    capacity: AtomicU64,
    samples: Mutex<Samples>,
}

/// Byte totals since the process started: of traffic up to the last sample, and of backfills up to now.
#[derive(Debug, Default)]
struct Totals {
    bytes_in: Count,
    bytes_out: Count,
    copied: Count,
}

/// State that carries over between samples, and across reconnections to the master.
#[derive(Debug, Default)]
struct Samples {
    last: At,
    link: LinkCapacity,
    reads: ReadCapacity,
    /// Queueing delays towards the master in this period.
    probes_us: Vec<u64>,
}

/// The time of a sample, and the cumulative times at that moment.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct At {
    pub(crate) now: Micros,
    /// Processor time of this process.
    pub(crate) cpu: Micros,
    /// Mean time for which a network thread has had work, including time spent waiting for a processor.
    pub(crate) worker_busy: Micros,
}

impl At {
    pub(crate) fn measure(now: Micros) -> At {
        At { now, cpu: clock::cpu(), worker_busy: clock::worker_busy() }
    }
}

/// External inputs for the period since the last sample.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Environment {
    pub(crate) cores: u64,
    /// Microseconds in which requests waited for the busiest disk.
    pub(crate) worst_disk_us: u64,
}

impl LoadMeter {
    /// Creates a meter that starts at `at`. Without a configured capacity, it learns one.
    #[must_use]
    pub(crate) fn new(capacity_bytes_per_s: Option<u64>, at: At) -> LoadMeter {
        let samples =
            Samples { last: at, link: LinkCapacity::new(capacity_bytes_per_s), ..Samples::default() };
        let capacity = AtomicU64::new(capacity_bytes_per_s.unwrap_or(0));
        LoadMeter { capacity, samples: Mutex::new(samples), ..LoadMeter::default() }
    }

    /// Sets the interface's speed as the first estimate of the link's capacity.
    pub(crate) fn set_nominal_rate(&self, bytes_per_s: Option<u64>) {
        self.samples.lock().link.nominal = bytes_per_s;
    }

    fn wants_probe(&self) -> bool {
        self.sent.load(Ordering::Relaxed) >= IDLE_BYTES_PER_S
    }

    fn probed(&self, delay_us: u64) {
        let probes = &mut self.samples.lock().probes_us;
        if probes.len() < PROBES_MAX {
            probes.push(delay_us);
        }
    }

    /// Returns the counter of bytes that this server sends.
    #[must_use]
    pub(crate) fn sent(&self) -> Arc<AtomicU64> {
        Arc::clone(&self.sent)
    }

    /// Records the start of a request.
    pub(crate) fn begin(&self, bytes: usize) {
        self.in_flight.fetch_add(1, Ordering::Relaxed);
        self.requests.fetch_add(1, Ordering::Relaxed);
        self.bytes_in.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    /// Records the end of a request, with its latency and outcome.
    pub(crate) fn end(&self, op: Op, took: Micros, ok: bool) {
        self.in_flight.fetch_sub(1, Ordering::Relaxed);
        // Count only the latency that applications wait for. Slow backfills and syncs are harmless.
        if matches!(op, Op::Read | Op::Write) {
            self.times[bucket(took)].fetch_add(1, Ordering::Relaxed);
        }
        self.ops.record(op, took.0, ok);
    }

    /// Records backfill data that is about to be sent. `priority_sources` is set if reads yield to it.
    pub(crate) fn backfill_queued(&self, now: Micros, bytes: usize, priority_sources: Option<usize>) {
        if let Some(sources) = priority_sources {
            self.link.backfill_queued(now, sources);
        }
        self.totals.copied.add(bytes as u64);
    }

    /// Records a write that is about to be forwarded.
    pub(crate) fn write_queued(&self, now: impl FnOnce() -> Micros) {
        if self.contended.load(Ordering::Relaxed) {
            self.link.write_queued(now());
        }
    }

    /// Returns the request latencies since the process started.
    pub(crate) fn ops(&self) -> &OpTimes {
        &self.ops
    }

    /// Returns the bytes received, sent, and sent for backfills.
    pub(crate) fn moved(&self) -> (u64, u64, u64) {
        // A sample moves bytes from these counters to the totals. Reading meanwhile would count them twice or not at all.
        let _no_sample = self.samples.lock();
        let waiting = (self.bytes_in.load(Ordering::Relaxed), self.sent.load(Ordering::Relaxed));
        let Totals { bytes_in, bytes_out, copied } = &self.totals;
        (bytes_in.get() + waiting.0, bytes_out.get() + waiting.1, copied.get())
    }

    /// Returns the number of requests in flight.
    pub(crate) fn in_flight(&self) -> u64 {
        self.in_flight.load(Ordering::Relaxed)
    }

    /// Returns the last sample's utilisation in permille, and the capacity, which is 0 if unknown.
    pub(crate) fn last_sample(&self) -> (u16, u64) {
        (self.utilisation.load(Ordering::Relaxed), self.capacity.load(Ordering::Relaxed))
    }

    /// Records a read reply and returns how long to hold it for backfills.
    #[must_use]
    pub(crate) fn read_queued(&self, now: Micros, conn_id: u64, bytes: usize) -> Option<Duration> {
        self.reads.fetch_add(1, Ordering::Relaxed);
        self.read_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        self.link.read_delay(now, conn_id, bytes, self.capacity.load(Ordering::Relaxed))
    }

    pub(crate) fn set_disks(&self, disks: usize) {
        self.disks.store(disks as u64, Ordering::Relaxed);
    }

    fn queue_full(&self) -> u64 {
        QUEUE_FULL.max(QUEUE_FULL_PER_DISK * self.disks.load(Ordering::Relaxed))
    }

    /// Returns the load fields for a reply header.
    #[must_use]
    pub(crate) fn header(&self) -> Load {
        let queue = self.in_flight.load(Ordering::Relaxed);
        let queued = permille(queue, self.queue_full());
        Load {
            utilisation: self.utilisation.load(Ordering::Relaxed).max(queued),
            queue: u16::try_from(queue).unwrap_or(u16::MAX),
        }
    }

    /// Returns the load since the previous sample.
    pub(crate) fn sample(&self, at: At, environment: Environment) -> ServerLoad {
        self.summarize(at, environment, &self.link.sample())
    }

    fn summarize(&self, at: At, environment: Environment, network: &Activity) -> ServerLoad {
        let samples = &mut *self.samples.lock();
        let last = std::mem::replace(&mut samples.last, at);
        let us = at.now.0.saturating_sub(last.now.0).max(1);
        let per_s = |count: u64| count.saturating_mul(1_000_000) / us;
        let take = |count: &AtomicU64| count.swap(0, Ordering::Relaxed);
        let (bytes_in, bytes_out, requests) = (take(&self.bytes_in), take(&self.sent), take(&self.requests));
        self.totals.bytes_in.add(bytes_in);
        self.totals.bytes_out.add(bytes_out);

        // A configured capacity also applies to local clients.
        let moved = if samples.link.is_configured() {
            bytes_in.max(bytes_out)
        } else {
            network.bytes_in.max(network.bytes_out)
        };
        let (link, congested) = samples.observe_link(network, per_s(moved), us);
        let process =
            permille(at.cpu.0.saturating_sub(last.cpu.0), us.saturating_mul(environment.cores.max(1)));
        let workers = permille(at.worker_busy.0.saturating_sub(last.worker_busy.0), us);
        let machine = process.max(workers).max(permille(environment.worst_disk_us, us));
        let queue = self.in_flight.load(Ordering::Relaxed);
        let utilisation = machine.max(link.unwrap_or(0)).max(permille(queue, self.queue_full()));
        let capacity = samples.link.bytes_per_s();
        self.utilisation.store(utilisation, Ordering::Relaxed);
        self.capacity.store(capacity.unwrap_or(0), Ordering::Relaxed);
        self.contended.store(link.is_none_or(|link| link >= CONTENDED_PERMILLE), Ordering::Relaxed);

        let cost = |requests: u64, bytes: u64| per_s(requests * 1000 + bytes * 1000 / (64 << 10));
        let read_cost = cost(take(&self.reads), take(&self.read_bytes));
        let other_cost = cost(requests, bytes_in + bytes_out).saturating_sub(read_cost);
        let counts: Vec<u64> = self.times.iter().map(take).collect();
        let saturation = if congested { 1000 } else { machine };
        ServerLoad {
            utilisation_permille: utilisation,
            queue: u16::try_from(queue).unwrap_or(u16::MAX),
            bytes_in_per_s: per_s(bytes_in),
            bytes_out_per_s: per_s(bytes_out),
            requests_per_s: per_s(requests),
            service_p50_us: percentile(&counts, 50),
            service_p99_us: percentile(&counts, 99),
            client_requests_per_s: per_s(counts.iter().sum()),
            capacity_bytes_per_s: capacity.unwrap_or(UNTIL_LEARNED),
            capacity_learned: samples.link.is_learned(),
            capacity_assumed: capacity.is_none(),
            utilisation_unknown: (link.is_none() || congested) && utilisation < FULL_PERMILLE,
            congested,
            read_capacity_milli: samples.reads.observe(read_cost, other_cost, saturation),
        }
    }
}

impl Samples {
    /// Returns the link's utilisation in a period of `us`, if it is known, and whether the link may be congested.
    fn observe_link(&mut self, network: &Activity, bytes_per_s: u64, us: u64) -> (Option<u16>, bool) {
        let mut probes = std::mem::take(&mut self.probes_us);
        if us < PERIOD_MIN_US {
            return (Some(0), false);
        }
        // The lower quartile shows a standing queue and ignores bursts.
        probes.sort_unstable();
        let queueing = Queueing::of(network, probes.get(probes.len() / 4).copied().unwrap_or(0), us);
        log::trace!("link: {queueing:?}, {network:?}, probe delays {probes:?}");
        let utilisation =
            self.link.observe(bytes_per_s, queueing).or((bytes_per_s < IDLE_BYTES_PER_S).then_some(0));
        let is_trusted = self.link.is_configured() || self.link.is_learned();
        (utilisation, queueing == Queueing::Unlocated && !is_trusted)
    }
}

fn permille(part: u64, whole: u64) -> u16 {
    u16::try_from(part.saturating_mul(1000) / whole.max(1)).unwrap_or(u16::MAX).min(1000)
}

fn bucket(took: Micros) -> usize {
    usize::try_from(u64::BITS - took.0.leading_zeros()).unwrap_or(0).min(BUCKETS - 1)
}

/// Returns the upper edge of the histogram bucket that holds the percentile, or 0 without samples.
fn percentile(counts: &[u64], percent: u64) -> u32 {
    let wanted = (counts.iter().sum::<u64>() * percent).div_ceil(100);
    let mut seen = 0;
    for (at, count) in counts.iter().enumerate() {
        seen += count;
        if wanted > 0 && seen >= wanted {
            return u32::try_from((1u64 << at) - 1).unwrap_or(u32::MAX);
        }
    }
    0
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: u64 = 1_000_000;
    const QUIET: Environment = Environment { cores: 2, worst_disk_us: 0 };

    fn at(now: u64, cpu: u64) -> At {
        At { now: Micros(now), cpu: Micros(cpu), worker_busy: Micros(0) }
    }

    #[test]
    fn sample_covers_the_period_since_the_previous_one() {
        let meter = LoadMeter::new(Some(1_000_000), at(0, 0));
        for _ in 0..10 {
            meter.begin(50_000);
            meter.end(Op::Read, Micros(100), true);
        }
        meter.begin(0);
        let load = meter.sample(at(SECOND, 200_000), QUIET);
        assert_eq!((load.bytes_in_per_s, load.requests_per_s, load.queue), (500_000, 11, 1));
        assert_eq!((load.utilisation_permille, load.service_p50_us), (500, 127));
        let idle = meter.sample(at(2 * SECOND, 200_000), QUIET);
        assert_eq!((idle.bytes_in_per_s, idle.requests_per_s, idle.service_p99_us), (0, 0, 0));
    }

    #[test]
    fn queue_that_saturates_grows_beyond_eight_disks() {
        let meter = LoadMeter::new(None, at(0, 0));
        (0..36).for_each(|_| meter.begin(0));
        let utilisations = [1, 8, 9, 36].map(|disks| {
            meter.set_disks(disks);
            meter.header().utilisation
        });
        assert_eq!(utilisations, [562, 562, 500, 125]);
    }

    /// Returns a second in which eight connections queued while sending 5 MB.
    fn queued(meter: &LoadMeter, second: u64, probe_us: u64) -> ServerLoad {
        let network = Activity {
            bytes_in: 0,
            bytes_out: 5_000_000,
            active: 8,
            queued: 8,
            queued_us: 8 * SECOND,
            delay_us: 50_000,
        };
        meter.probed(probe_us);
        meter.summarize(at(second * SECOND, 0), QUIET, &network)
    }

    #[test]
    fn saturated_link_is_reported_and_learned() {
        let meter = LoadMeter::new(None, at(0, 0));
        assert_eq!(queued(&meter, 1, 45_000).utilisation_permille, 1000);
        let load = queued(&meter, 2, 45_000);
        assert_eq!((load.capacity_bytes_per_s, load.capacity_learned), (5_000_000, true));
        assert!(!load.utilisation_unknown && !load.congested);
    }

    #[test]
    fn unlocated_queueing_is_reported_as_unknown() {
        let meter = LoadMeter::new(None, at(0, 0));
        for second in 1..5 {
            let load = queued(&meter, second, 0);
            assert!(load.utilisation_unknown && load.congested && load.capacity_assumed, "{load:?}");
        }
        assert!(
            !meter.sample(at(5 * SECOND, 0), QUIET).utilisation_unknown,
            "an idle link is known to be idle"
        );
    }

    #[test]
    fn threads_that_wait_for_a_processor_are_busy() {
        let meter = LoadMeter::new(None, at(0, 0));
        let starved = At { worker_busy: Micros(950_000), ..at(SECOND, 100_000) };
        assert_eq!(meter.sample(starved, QUIET).utilisation_permille, 950);
    }

    #[test]
    fn disk_wait_time_counts_as_utilisation() {
        let meter = LoadMeter::new(None, at(0, 0));
        let disk = Environment { worst_disk_us: 700_000, ..QUIET };
        assert_eq!(meter.sample(at(SECOND, 0), disk).utilisation_permille, 700);
    }
}
