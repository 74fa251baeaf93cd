//! `dfs snapshot limit`: shows and sets the number of snapshots per user, and shows their usage.

use anyhow::Context;
use dfs_proto::protect::{SnapshotCharges, SnapshotLimit};

use crate::accounts::user_name;
use crate::connect::Target;
use crate::output::{Table, bytes, counted, print_json, say};

pub(super) fn run(target: &Target, set: Option<u32>) -> anyhow::Result<()> {
    let charges = crate::quota::connect(target)?.call_protect(&SnapshotLimit { set });
    let verb = if set.is_some() { "change" } else { "read" };
    let charges: SnapshotCharges =
        charges.with_context(|| format!("cannot {verb} the limit on snapshots"))?;
    if target.json {
        return print_json(&charges);
    }
    match charges.per_user {
        0 => say!("Only root may take snapshots."),
        count => {
            say!("Each user other than root may have {}.", counted(count.into(), "snapshot", "snapshots"))
        }
    }
    let mut table = Table::new(&["USER", "SNAPSHOTS", "DATA HELD", "METADATA HELD"]);
    for user in &charges.users {
        table.plain_row([
            user_name(user.uid),
            user.snapshots.to_string(),
            bytes(user.bytes),
            bytes(user.metadata_bytes),
        ]);
    }
    if !charges.users.is_empty() {
        table.print();
    }
    Ok(())
}
