//! Usage, quotas, the trash, snapshots, clones and snapshot mirrors.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]
#![allow(clippy::disallowed_methods, reason = "tests write files and read the clock")]

mod allocation;
mod authority;
mod bad_replicas;
mod conflicts;
mod disks;
mod exports;
mod limits;
mod mirror;
mod operations;
mod quota;
mod quota_bounds;
mod relay;
mod shell;
mod snapshot;
mod snapshot_costs;
mod snapshot_diff;
mod snapshot_undo;
mod space;
mod trash;
mod undo;
mod usage;
mod writers;
