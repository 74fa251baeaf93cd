//! Classifies a failed attempt (retry, retry elsewhere, or fail), and computes the backoff.

use std::time::Duration;

use dfs_proto::security::CROSS_EXPORT;
use dfs_proto::status::Status;

use crate::error::Error;
use crate::net::NetError;
use crate::rng::Rng;
use crate::rpc::Refused;

/// The first delays between attempts, in milliseconds. They are short, because a recall or a recovery after a proof of
/// death takes tens of milliseconds.
const WAITS_MS: [u64; 6] = [5, 10, 20, 50, 100, 200];
/// The delay of the next `LEASE_TRIES` attempts. Together they last about six seconds, long enough for a lease to
/// expire.
const LEASE_WAIT_MS: u64 = 250;
const LEASE_TRIES: usize = 24;
/// Every later delay. During a long outage, each caller retries once a second.
const WAIT_MAX_MS: u64 = 1000;

/// The backoff state of one operation.
#[derive(Clone, Debug, Default)]
pub(crate) struct Backoff {
    tries: usize,
}

impl Backoff {
    /// Returns the next delay, shortened by a random jitter of up to a quarter.
    pub(crate) fn next(&mut self, rng: &mut Rng) -> Duration {
        let later = if self.tries < WAITS_MS.len() + LEASE_TRIES { LEASE_WAIT_MS } else { WAIT_MAX_MS };
        let ms = WAITS_MS.get(self.tries).copied().unwrap_or(later);
        self.tries = self.tries.saturating_add(1);
        let us = ms * 1000;
        let spread = usize::try_from(us / 4).unwrap_or(1).max(1);
        Duration::from_micros(us - u64::try_from(rng.below(spread)).unwrap_or(0))
    }
}

/// The next step after a failed request to the master.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum MasterNext {
    /// Wait and send again on the same link.
    Again,
    /// Retry on a new link, which also replaces a session that has ended.
    NewLink,
    /// The caller gets this result.
    Fail(Refused),
}

/// Classifies a failed request to the master.
pub(crate) fn after_master(error: &NetError) -> MasterNext {
    let status = match error {
        NetError::Closed | NetError::Unreachable { .. } | NetError::Malformed => return MasterNext::NewLink,
        NetError::Deadline => return MasterNext::Again,
        NetError::Status(status, _) => *status,
    };
    match status {
        passing if passing.passes() => MasterNext::Again,
        Status::NotLeader | Status::Disconnected | Status::NoHello | Status::NoSession => MasterNext::NewLink,
        Status::NeedGroups => MasterNext::Fail(Refused::Groups),
        Status::OldEpoch => MasterNext::Fail(Refused::OldEpoch),
        Status::Lost => MasterNext::Fail(Refused::WritesLost),
        CROSS_EXPORT => MasterNext::Fail(Error::CROSS_EXPORT.into()),
        other => MasterNext::Fail(Error::from_status(other).into()),
    }
}

/// The next step after a failed request to a chunk server.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ChunkNext {
    /// Retry on the same server after a delay.
    Again,
    /// Try another member at once, without a report to the master.
    Elsewhere,
    /// Try the primary at once.
    Primary,
    /// Try another member at once, and report this one to the master.
    Suspect { dead: bool },
    /// Try another member at once. The server reports the corrupt block to the master.
    Corrupt,
    /// The location is outdated: request a new one from the master.
    NewPlace,
    /// The file was truncated: request a new location from the master.
    OldEpoch,
    /// The error is final.
    Fail(Error),
}

/// Classifies a failed request to a chunk server.
pub(crate) fn after_chunk(error: &NetError) -> ChunkNext {
    let status = match error {
        NetError::Closed | NetError::Deadline => return ChunkNext::Suspect { dead: false },
        NetError::Unreachable { dead } => return ChunkNext::Suspect { dead: *dead },
        NetError::Malformed => return ChunkNext::Elsewhere,
        NetError::Status(status, _) => *status,
    };
    match status {
        Status::Overloaded | Status::BadChecksum | Status::Deadline => ChunkNext::Again,
        Status::NotServing | Status::Disconnected | Status::Io | Status::DiskFailed | Status::NoHello => {
            ChunkNext::Elsewhere
        }
        Status::Redirect => ChunkNext::Primary,
        Status::Corrupt => ChunkNext::Corrupt,
        Status::WrongChunkVersion
        | Status::Recovering
        | Status::BadCapability
        | Status::NoSession
        | Status::NoChunk
        | Status::Behind => ChunkNext::NewPlace,
        Status::OldEpoch => ChunkNext::OldEpoch,
        other => ChunkNext::Fail(Error::from_status(other)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_grows_to_one_second() {
        let (mut backoff, mut rng) = (Backoff::default(), Rng::new(1));
        let first = backoff.next(&mut rng);
        assert!(first <= Duration::from_millis(5) && first > Duration::from_millis(3));
        for _ in 0..30 {
            backoff.next(&mut rng);
        }
        let late = backoff.next(&mut rng);
        assert!(late <= Duration::from_secs(1) && late > Duration::from_millis(740));
    }

    #[test]
    fn posix_errors_are_not_retried() {
        for status in Status::ALL {
            let error = NetError::Status(*status, String::new());
            let code = u16::from(*status);
            if (1..100).contains(&code) {
                assert_eq!(after_master(&error), MasterNext::Fail(Error::from_status(*status).into()));
            }
        }
        assert_eq!(after_master(&NetError::Closed), MasterNext::NewLink);
        assert_eq!(after_chunk(&NetError::Unreachable { dead: true }), ChunkNext::Suspect { dead: true });
        assert_eq!(after_chunk(&NetError::Status(Status::Redirect, String::new())), ChunkNext::Primary);
    }
}
