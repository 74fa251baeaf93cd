//! The masters' disk space and memory in words, for `dfs status` and `dfs doctor`.

use dfs_proto::group::Resources;

use crate::output::bytes;

pub(crate) fn describe(resources: &Resources) -> String {
    let Resources { disk_free_bytes, disk_total_bytes, memory_used_bytes, memory_limit_bytes, .. } =
        *resources;
    let memory = match memory_limit_bytes {
        0 => "memory unknown".to_owned(),
        limit => {
            format!("memory {} free of {}", bytes(limit.saturating_sub(memory_used_bytes)), bytes(limit))
        }
    };
    let encrypted = if resources.encrypted == Some(true) { "encrypted " } else { "" };
    format!("{encrypted}disk {} free of {}, {memory}", bytes(disk_free_bytes), bytes(disk_total_bytes))
}
