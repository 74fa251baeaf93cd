//! Usage totals, quotas, and the allowances with which clients enforce byte quotas in `write`.

use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

use crate::ids::Ino;
use crate::meta::{Done, FsStats, Name, request};
use crate::request::{Op, Request};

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

/// Requests the usage of a file, or of a directory including itself.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ShowUsage {
    pub ino: Ino,
    /// Also list the subdirectories after this cookie, which is 0 at first.
    pub below: Option<u64>,
}
request!(ShowUsage => UsageReport);

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct UsageReport {
    pub usage: Usage,
    pub subdirectories: Vec<(Name, Ino, Usage)>,
    /// The cookie for the remaining subdirectories.
    pub next: Option<u64>,
}

/// What a quota applies to. The master's log stores this type, so variants are append-only.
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
}
request!(ListQuotas => QuotaList);

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct QuotaList {
    pub quotas: Vec<QuotaReport>,
    /// The value of `after` for the next page.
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
request!(StatfsAt => FsStats);

/// Permission to add data to a file that is under a byte quota. It replaces the session's earlier one for the file.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Allowance {
    pub bytes: u64,
    /// Counts from when the request was sent.
    pub valid_ms: u64,
}

/// Requests an [`Allowance`] of at least `bytes` for a file that the session has open for writing.
///
/// Fails with `Quota` if they do not fit, and with `Recovering` while they depend on other writers' allowances.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Reserve {
    pub ino: Ino,
    pub bytes: u64,
    /// Bytes accepted under earlier allowances that no commit has covered yet.
    pub uncommitted: u64,
}
request!(Reserve => Reserved);

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Reserved {
    /// `None` if no byte quota applies to the file any more.
    pub allowance: Option<Allowance>,
}
