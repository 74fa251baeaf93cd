//! The server's lease (L1), the stamp on read replies (R4), and a bound on the master's clock for capability expiry
//! (L7).
//!
//! The lease counts from when the heartbeat was *sent*, so this server stops serving before the master considers the
//! lease expired (I8).

use dfs_proto::chunk::{Given, Stamp};
use dfs_proto::control::{HeartbeatReply, Registered};
use dfs_proto::ids::Term;
use dfs_proto::planted;
use dfs_proto::units::{MasterMs, Micros};

/// Each clock drifts by at most one part in this many, which is the fault model's 1 %.
const DRIFT_PARTS: u64 = 100;

#[derive(Debug, Default)]
pub(crate) struct Lease {
    registered: Option<Registration>,
    grant: Option<Grant>,
}

#[derive(Clone, Copy, Debug)]
struct Registration {
    term: Term,
    lease_ms: u64,
    given_since: Given,
}

#[derive(Clone, Copy, Debug)]
struct Grant {
    /// When the granted heartbeat was sent, on the local clock.
    sent: Micros,
    until: Micros,
    stamp: Stamp,
}

impl Lease {
    /// Starts a registration. Voids any earlier grant, because its master may not know the current members.
    pub(super) fn register(&mut self, body: &Registered) {
        let given_since = Given { key: body.key.id, expires: body.given_since };
        self.registered = Some(Registration { term: body.term, lease_ms: body.lease_ms, given_since });
        self.grant = None;
    }

    /// Returns whether the capability was issued after this registration began.
    pub(crate) fn was_issued_since(&self, given: Given) -> bool {
        let since = self.registered.map(|registration| registration.given_since);
        since.is_some_and(|since| given.key.same_term(since.key) && given.expires > since.expires)
    }

    /// Applies a grant. A reply to an older heartbeat never shortens the lease.
    pub(super) fn granted(&mut self, reply: &HeartbeatReply) {
        let Some(registration) = self.registered else { return };
        if reply.term != registration.term || self.grant.is_some_and(|grant| grant.sent >= reply.t_send) {
            return;
        }
        self.grant = Some(Grant {
            sent: reply.t_send,
            until: reply.t_send.plus_ms(registration.lease_ms),
            stamp: Stamp::new(reply.term, reply.now),
        });
    }

    /// Ends the registration, so that its further replies are ignored. The current grant stays valid.
    pub(super) fn unregister(&mut self) {
        self.registered = None;
    }

    /// Releases the lease. A new one needs a new registration.
    pub(super) fn drop_grant(&mut self) {
        self.registered = None;
        self.grant = None;
    }

    /// Returns the stamp of the current grant, or `None` if the lease is not valid.
    pub(crate) fn stamp(&self, now: Micros) -> Option<Stamp> {
        self.grant.filter(|grant| now < grant.until || planted!(ServeWithoutLease)).map(|grant| grant.stamp)
    }

    pub(crate) fn is_valid(&self, now: Micros) -> bool {
        self.stamp(now).is_some()
    }

    /// Returns whether this server is registered with the master of `term`.
    pub(crate) fn is_registered_at(&self, term: Term) -> bool {
        self.registered.is_some_and(|registration| registration.term == term)
    }

    /// Returns whether the master's clock may have passed `expires`. The master read its clock after the heartbeat was
    /// sent, so its time is at most the stamp plus the time since sending.
    pub(crate) fn may_be_past(&self, expires: MasterMs, now: Micros) -> bool {
        let Some(grant) = self.grant else { return true };
        let since = now.ms_since(grant.sent);
        let bound =
            grant.stamp.granted.0.saturating_add(since).saturating_add(since.div_ceil(DRIFT_PARTS / 2));
        bound > expires.0
    }
}

#[cfg(test)]
mod tests {
    use dfs_proto::ids::{ClusterId, Generation, KeyId, LogIndex, ServerNum};
    use dfs_proto::key::{IssuedKey, KEY_TURN_BITS};
    use dfs_proto::units::ChunkSize;

    use super::*;

    fn reply(term: u64, t_send: u64, now: u64) -> HeartbeatReply {
        HeartbeatReply {
            t_send: Micros(t_send),
            granted: true,
            term: Term(term),
            now: MasterMs(now),
            durable: LogIndex(0),
            events: Vec::new(),
            key: None,
            mirror: dfs_proto::control::MirrorOrder::Update,
            mirror_list: None,
            disks: dfs_proto::control::DiskOrders::default(),
        }
    }

    fn registered() -> Registered {
        Registered {
            num: ServerNum(1),
            cluster: ClusterId(1),
            generation: Generation(1),
            term: Term(1),
            chunk_size: ChunkSize::DEFAULT,
            lease_ms: 6000,
            heartbeat_ms: 1000,
            key: IssuedKey::derive(&[1; 16], ServerNum(1), KeyId((1 << KEY_TURN_BITS) + 5)),
            given_since: MasterMs(40_000),
            continued: false,
        }
    }

    #[test]
    fn capability_issued_before_registration_is_recognized() {
        let mut lease = Lease::default();
        let given =
            |term: u32, expires| Given { key: KeyId(term << KEY_TURN_BITS), expires: MasterMs(expires) };
        assert!(!lease.was_issued_since(given(1, 50_000)));
        lease.register(&registered());
        assert!(lease.was_issued_since(given(1, 40_001)));
        assert!(!lease.was_issued_since(given(1, 40_000)));
        assert!(!lease.was_issued_since(given(0, 50_000)), "another master's clock");
    }

    #[test]
    fn lease_counts_from_heartbeat_send_time() {
        let mut lease = Lease::default();
        lease.granted(&reply(1, 0, 0));
        assert!(!lease.is_valid(Micros(0)), "no registration, no lease");
        lease.register(&registered());
        lease.granted(&reply(1, 1_000_000, 50));
        assert!(lease.is_valid(Micros(6_999_999)));
        assert!(!lease.is_valid(Micros(7_000_000)));
        lease.granted(&reply(1, 500_000, 40));
        assert!(lease.is_valid(Micros(6_999_999)), "a late reply shortens nothing");
        lease.granted(&reply(2, 5_000_000, 40));
        assert!(!lease.is_valid(Micros(7_000_000)), "another term's grant is not ours");
    }

    #[test]
    fn capability_expires_early_rather_than_late() {
        let mut lease = Lease::default();
        lease.register(&registered());
        lease.granted(&reply(1, 0, 10_000));
        assert!(!lease.may_be_past(MasterMs(11_100), Micros(1_000_000)));
        assert!(lease.may_be_past(MasterMs(11_000), Micros(1_000_000)));
    }
}
