//! Accounting and rate limits: what clients report of their users, and what operators see and set.

use serde::{Deserialize, Serialize};

use crate::actor::Actor;
use crate::ids::{PrincipalId, SessionId};
use crate::meta::{Done, request};

/// The most entries in each list of a [`ReportActivity`].
pub const REPORT_ROWS_MAX: usize = 256;
/// The most bytes in a job's name.
pub const JOB_NAME_MAX: usize = 128;
/// The most rate limits of a cluster.
pub const RATE_LIMITS_MAX: usize = 4096;

/// Whom a rate limit applies to. The log stores it, so variants are append-only.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Limited {
    User(u32),
    /// All users of the clients that have this credential, together.
    Credential(PrincipalId),
}

/// A rate limit. `None` is unlimited. The log stores this type.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Rate {
    pub ops_per_s: Option<u64>,
    pub bytes_per_s: Option<u64>,
}

impl Rate {
    /// Returns the lower of each limit.
    #[must_use]
    pub fn tighter(self, other: Rate) -> Rate {
        let lower = |a: Option<u64>, b| a.into_iter().chain(b).min();
        Rate {
            ops_per_s: lower(self.ops_per_s, other.ops_per_s),
            bytes_per_s: lower(self.bytes_per_s, other.bytes_per_s),
        }
    }
}

/// Replaces a rate limit. The default [`Rate`] removes it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SetRateLimit {
    pub subject: Limited,
    pub rate: Rate,
}
request!(SetRateLimit => Done);

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ListRateLimits {}
request!(ListRateLimits => RateLimitList);

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct RateLimitList {
    pub limits: Vec<RateLimitReport>,
    /// Each user's limit on changes per second, while an audit log is nearly full.
    pub audit_changes_per_s: Option<u64>,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RateLimitReport {
    pub subject: Limited,
    /// A credential's name.
    pub name: Option<String>,
    pub rate: Rate,
}

/// A client's report of what the master cannot see. It also asks how long limited users must pause. User IDs are those after
/// the export's mapping.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ReportActivity {
    /// The totals since the previous report.
    pub transfers: Vec<(Actor, Transfers)>,
    /// The names of the jobs that were active meanwhile.
    pub jobs: Vec<String>,
    /// Limited users, each with the bytes to charge to its limits.
    pub charges: Vec<(u32, u64)>,
    /// The [`ClientLimits::version`] that the client has from this leader.
    pub known_limits: Option<u64>,
}
request!(ReportActivity => Pacing);

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Transfers {
    pub read_bytes: u64,
    pub written_bytes: u64,
    /// The time that calls have waited for a limit.
    pub waited_us: u64,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Pacing {
    /// For each of the request's `charges`: the microseconds until that user may queue a change, and may move data.
    pub pauses_us: Vec<[u64; 2]>,
    /// Present unless the client knows them.
    pub limits: Option<ClientLimits>,
}

/// The limits that apply on one client.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ClientLimits {
    pub version: u64,
    /// The limit that applies to every user of the client.
    pub all: Rate,
    pub users: Vec<(u32, Rate)>,
}

/// What the rows of an [`ActivityReport`] stand for.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum GroupBy {
    User,
    Client,
    /// A job and its user, across clients.
    Job,
}

/// Lists the busiest users, clients or jobs of the last seconds.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ShowActivity {
    pub by: GroupBy,
    pub most: u32,
}
request!(ShowActivity => ActivityReport);

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ActivityReport {
    pub by: GroupBy,
    /// The time over which the rates are averaged.
    pub window_ms: u64,
    /// The busiest first.
    pub rows: Vec<ActivityRow>,
    /// The sum of what has no row.
    pub other: Option<Activity>,
}

/// The fields that the grouping does not use are `None`, and so are those that are unknown.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ActivityRow {
    pub uid: Option<u32>,
    pub session: Option<SessionId>,
    pub client: Option<String>,
    pub job: Option<String>,
    pub activity: Activity,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Activity {
    /// The sum of the next four.
    pub ops_per_s: u64,
    /// Lookups, and reads of attributes.
    pub lookups_per_s: u64,
    /// Pages of directory listings.
    pub listings_per_s: u64,
    pub opens_per_s: u64,
    pub changes_per_s: u64,
    /// The share of the work that the master did for all clients.
    pub master_permille: u16,
    pub read_bytes_per_s: u64,
    pub written_bytes_per_s: u64,
    /// The time that calls waited for their turn at the master or for a limit, summed over concurrent calls.
    pub waited_us_per_s: u64,
}
