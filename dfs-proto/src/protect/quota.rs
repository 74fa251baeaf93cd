//! Usage totals, quotas, and the allowances with which clients enforce byte quotas in `write`.

use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

use crate::ids::{ChunkId, Ino};
use crate::meta::{Done, FsStats, Name, QuotaClass, request};
use crate::units::Timespec;

/// A virtual extended attribute that shows an inode's [`Usage`] as text. It is never listed.
pub const USAGE_XATTR: &[u8] = b"dfs.usage";

/// Logical totals: replicas do not count, and a hard-linked file counts once.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Usage {
    pub inodes: u64,
    /// The sum of the file sizes.
    pub length: u64,
    /// Allocated bytes, as in `st_blocks` of regular files. Quotas limit this figure.
    pub bytes: u64,
    /// Deleted inodes that the trash keeps. The fields above exclude them.
    pub trash_inodes: u64,
    pub trash_bytes: u64,
}

impl Usage {
    /// Adds the inodes, length and bytes of `other`.
    pub fn add_live(&mut self, other: Usage) {
        self.inodes = self.inodes.saturating_add(other.inodes);
        self.length = self.length.saturating_add(other.length);
        self.bytes = self.bytes.saturating_add(other.bytes);
    }
}

/// Requests the usage of a file, or of a directory including itself.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ShowUsage {
    pub ino: Ino,
    /// Also list the subdirectories after this cookie, which is 0 at first.
    pub below: Option<u64>,
    /// Leaves directory grants alone, so the totals lack the changes that clients have queued.
    pub may_lag: bool,
    /// Requests a page of [`Unchanged`] instead of subdirectories. `below` is then `None` at first.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub changed_before: Option<Timespec>,
}
request!(ShowUsage => UsageReport);

impl ShowUsage {
    /// Returns the request for totals that include all clients' queued changes.
    #[must_use]
    pub fn exact(ino: Ino, below: Option<u64>) -> ShowUsage {
        ShowUsage { ino, below, may_lag: false, changed_before: None }
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct UsageReport {
    pub usage: Usage,
    pub subdirectories: Vec<(Name, Ino, Usage)>,
    /// The cookie for the remaining subdirectories.
    pub next: Option<u64>,
    /// The reply to `changed_before`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unchanged: Option<Unchanged>,
}

/// One page of a walk that sums the inodes whose ctime is before a given time.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Unchanged {
    /// Excludes `linked`.
    pub usage: Usage,
    /// The hard-linked inodes. Other pages can repeat them, so the caller must count each once.
    pub linked: Vec<(Ino, Usage)>,
    /// The number of directories that were not entered, because the caller may not list them.
    pub unreadable: u64,
    /// The unfinished directories, outermost first. Each needs another request, with its cookie as `below`.
    pub rest: Vec<(Ino, u64)>,
}

/// The owner or tree that a quota limits. The master's log stores this type, so variants are append-only.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum Subject {
    /// Everything below the directory.
    Directory(Ino),
    User(u32),
    Group(u32),
}

/// A quota's limits. The master's log stores this type.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Limit {
    pub bytes: Option<u64>,
    pub inodes: Option<u64>,
}

/// Replaces both limits of a quota. Without any limit, it removes the quota.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SetQuota {
    pub subject: Subject,
    pub limit: Limit,
}
request!(SetQuota => Done);

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ListQuotas {
    /// The subject itself, even without limits. For a directory, the quotas above it follow, nearest first.
    Of(Subject),
    /// The quotas that the caller may see, in pages.
    All { after: Option<Subject> },
    /// The users, or the groups, from this one on that own an inode or have a quota, in pages.
    Owners { from: Subject },
}
request!(ListQuotas => QuotaList);

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct QuotaList {
    pub quotas: Vec<QuotaReport>,
    /// The value of `after` or `from` for the next page.
    pub next: Option<Subject>,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct QuotaReport {
    pub subject: Subject,
    /// A directory's path from the root. Empty for users, groups and directories above the caller's export.
    pub path: ByteBuf,
    pub limit: Limit,
    /// A directory does not count against its own quota.
    pub usage: Usage,
}

/// Like `Statfs`, but limited by the directory quotas on and above the inode.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct StatfsAt {
    pub ino: Ino,
}
request!(StatfsAt => SpaceReport);

/// The fields of [`FsStats`] and the quota's limit.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SpaceReport {
    /// The used bytes plus the free bytes.
    pub total_bytes: u64,
    pub free_bytes: u64,
    pub inodes: u64,
    pub free_inodes: u64,
    /// The nearest byte quota. It exceeds `total_bytes` if the cluster or a quota above it has less room.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub limit_bytes: Option<u64>,
}

impl SpaceReport {
    #[must_use]
    pub fn used_bytes(&self) -> u64 {
        self.total_bytes.saturating_sub(self.free_bytes)
    }

    /// Returns the statfs(2) values, with the quota's limit, if any, as the total size.
    #[must_use]
    pub fn stats(&self) -> FsStats {
        let SpaceReport { total_bytes, free_bytes, inodes, free_inodes, limit_bytes } = *self;
        FsStats { total_bytes: limit_bytes.unwrap_or(total_bytes), free_bytes, inodes, free_inodes }
    }
}

impl From<FsStats> for SpaceReport {
    fn from(FsStats { total_bytes, free_bytes, inodes, free_inodes }: FsStats) -> SpaceReport {
        SpaceReport { total_bytes, free_bytes, inodes, free_inodes, limit_bytes: None }
    }
}

/// Names the byte quotas that apply to a file. A session's files with equal pools share one allowance.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
pub struct PoolId {
    /// The nearest directory with a byte quota. The quotas above it apply too.
    pub dir: Option<Ino>,
    pub uid: Option<u32>,
    pub gid: Option<u32>,
}

/// Quota information in the reply to an open for writing.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct QuotaHints {
    /// `None` if no byte quota applies, or if the file has no name and so counts against no quota.
    pub pool: Option<PoolId>,
    /// The file is under a byte quota, and its block count contains no estimate.
    pub is_counted: bool,
    /// Some user or group has a quota, so a change of owner can fail and must not be deferred.
    pub owner_quotas: bool,
    /// The class under which the file was staged for a queued creation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub class: Option<QuotaClass>,
}

/// Permission to add data under a byte quota. It replaces the session's earlier one for the same pool or file.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Allowance {
    pub bytes: u64,
    /// Counts from when the request was sent.
    pub valid_ms: u64,
}

/// The bytes that a client has accepted for all files of a pool, and that no commit has covered yet.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PoolUse {
    pub pool: PoolId,
    pub uncommitted: u64,
}

/// Requests an [`Allowance`] of at least `bytes` for a file that the session has open for writing.
///
/// Fails with `Quota` if they do not fit, and with `Recovering` while the master recalls allowances or recounts.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Reserve {
    pub ino: Ino,
    pub bytes: u64,
    /// Bytes that the client has accepted for this file, and that no commit has covered yet.
    pub uncommitted: u64,
    /// Asks for the allowance of the file's pool. Without it, the allowance is for this file alone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pooled: Option<PoolUse>,
}
request!(Reserve => Reserved);

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Reserved {
    /// `None` if no byte quota applies to the file any more.
    pub allowance: Option<Allowance>,
    /// The file's pool. If the request named another one, the allowance is void and the client asks again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pool: Option<PoolId>,
}

/// Tells a client about changed or short quotas, and about available grants. The client responds to `recall` and `flush` with [`ReturnAllowances`].
///
/// It extends [`LocationsChanged`](crate::meta::LocationsChanged) and travels as that operation. Clients decode both
/// as this type, so the added fields have defaults.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct QuotaNotice {
    pub chunks: Vec<ChunkId>,
    /// Open files whose byte quotas have changed, each with its new pool.
    #[serde(default)]
    pub files: Vec<(Ino, Option<PoolId>)>,
    /// Pools whose allowances end now, and whose files are to be flushed.
    #[serde(default)]
    pub recall: Vec<PoolId>,
    /// Files to flush, because they are about to come under another quota.
    #[serde(default)]
    pub flush: Vec<Ino>,
    /// Staged inodes to release, unless a creation has used them. Their quota is short of inodes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub staged: Vec<Ino>,
    /// Files that the client uses without a grant, and for which an open would now get one.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub offers: Vec<Ino>,
    /// The rate limits have changed. The reply to a [`ReportActivity`](crate::users::ReportActivity) has the new ones.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub rate_limits: bool,
}
request!(QuotaNotice as LocationsChanged => Done);

/// Gives up the unused part of pooled allowances. A client sends it only on a link whose master has named a pool or sent
/// a recall.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ReturnAllowances {
    pub pools: Vec<PoolUse>,
    /// The files of a [`QuotaNotice`] that have been flushed since.
    pub flushed: Vec<Ino>,
}
request!(ReturnAllowances => Done);
