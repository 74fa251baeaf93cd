//! Limits the rate of TLS handshakes per source, because each costs the listener public-key operations.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::LazyLock;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// One source may start 200 handshakes per second.
const INTERVAL: Duration = Duration::from_millis(5);
/// The handshakes that one source may start at once, as the clients behind a NAT do after a failover.
const BURST: u32 = 1_000;
/// The most sources tracked. A full table drops those whose allowance has refilled, and is cleared if half still remain.
const SOURCES_MAX: usize = 16_384;

/// Per source, the time at which its allowance is full again.
#[derive(Default)]
struct Limiter(HashMap<IpAddr, Instant>);

impl Limiter {
    fn admit(&mut self, source: IpAddr, now: Instant) -> bool {
        // One machine can use a whole IPv6 subnet.
        let source = match source.to_canonical() {
            IpAddr::V6(address) => IpAddr::V6(Ipv6Addr::from_bits(address.to_bits() >> 64 << 64)),
            v4 @ IpAddr::V4(_) => v4,
        };
        if self.0.len() >= SOURCES_MAX {
            self.0.retain(|_, full_at| *full_at > now);
            if self.0.len() >= SOURCES_MAX / 2 {
                self.0.clear();
            }
        }
        let full_at = self.0.entry(source).or_insert(now);
        let next = (*full_at).max(now) + INTERVAL;
        let is_within = next <= now + INTERVAL * BURST;
        if is_within {
            *full_at = next;
        }
        is_within
    }
}

/// Counts a handshake, and returns whether it is within the limit.
pub(crate) fn admit(source: IpAddr) -> bool {
    static LIMITER: LazyLock<Mutex<Limiter>> = LazyLock::new(Mutex::default);
    LIMITER.lock().admit(source, Instant::now())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn source_gets_its_burst_and_then_its_rate() {
        let (mut limiter, now) = (Limiter::default(), Instant::now());
        let [one, same_subnet, other] = ["fd00::1", "fd00::2", "192.0.2.1"].map(|ip| ip.parse().unwrap());
        assert!((0..BURST).all(|_| limiter.admit(one, now)));
        assert!(!limiter.admit(one, now) && !limiter.admit(same_subnet, now));
        assert!(limiter.admit(other, now));
        assert!(limiter.admit(one, now + INTERVAL) && !limiter.admit(one, now + INTERVAL));
    }

    #[test]
    fn table_is_bounded() {
        let (mut limiter, now) = (Limiter::default(), Instant::now());
        assert!((0..100_000).all(|ip| limiter.admit(IpAddr::V4(ip.into()), now)));
        assert!(limiter.0.len() <= SOURCES_MAX);
    }
}
