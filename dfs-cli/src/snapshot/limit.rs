//! `dfs snapshot limit`: shows and sets the number of snapshots per user, and shows their usage.

use anyhow::Context;
use dfs_proto::protect::SnapshotLimit;

use crate::accounts::user_name;
use crate::connect::Target;
use crate::output::{Table, bytes, counted, print_json, say};

pub(super) fn run(target: &Target, set: Option<u32>) -> anyhow::Result<()> {
    let charges = crate::quota::connect(target)?.call_protect(&SnapshotLimit { set });
    let verb = if set.is_some() { "change" } else { "read" };
    let charges = charges.with_context(|| format!("cannot {verb} the limit on snapshots"))?;
    if target.json {
        return print_json(&charges);
    }
    match charges.per_user {
        0 => say!("Only root may take snapshots."),
        count => {
            say!("Each user other than root may have {}.", counted(count.into(), "snapshot", "snapshots"))
        }
    }
    if !charges.users.is_empty() {
        Table::of(&charges.users)
            .plain("USER", |user| user_name(user.uid))
            .plain("SNAPSHOTS", |user| user.snapshots)
            .plain("DATA HELD", |user| bytes(user.bytes))
            .plain("METADATA HELD", |user| bytes(user.metadata_bytes))
            .print();
    }
    Ok(())
}
