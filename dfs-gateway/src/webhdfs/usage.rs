//! GETCONTENTSUMMARY, GETQUOTAUSAGE and GETSTATUS. Like quotas, all sizes are logical: replicas do not count.

use std::path::PathBuf;

use axum::response::Response;
use dfs_client::fs::Metadata;
use dfs_proto::ids::Ino;
use dfs_proto::protect::{Limit, ListQuotas, ShowUsage, Subject, Usage};
use futures_util::future::try_join_all;
use serde_json::{Value, json};

use super::error::{Result, bail, found};
use super::{Call, reply};

/// The most directories that wait to be visited.
const QUEUE_MAX: usize = 250_000;
/// The most directories that are requested at once.
const LOOKUPS_MAX: usize = 32;

pub(super) async fn status(call: &Call) -> Result<Response> {
    let space = call.user.fs.space(&call.path).await?;
    let (capacity, remaining) = (space.total_bytes(), space.available_bytes());
    let used = space.used_bytes();
    Ok(reply(&json!({ "FsStatus": { "capacity": capacity, "used": used, "remaining": remaining } })))
}

pub(super) async fn quota_usage(call: &Call) -> Result<Response> {
    let file = call.user.fs.metadata(&call.path).await?;
    let (usage, mut body) = (totals(call, &file, false).await?.0, quotas(call, &file).await?);
    body["fileAndDirectoryCount"] = usage.inodes.into();
    body["spaceConsumed"] = usage.bytes.into();
    Ok(reply(&json!({ "QuotaUsage": body })))
}

pub(super) async fn content_summary(call: &Call) -> Result<Response> {
    let file = call.user.fs.metadata(&call.path).await?;
    let ((usage, dirs), mut body) = (totals(call, &file, true).await?, quotas(call, &file).await?);
    body["length"] = usage.length.into();
    body["spaceConsumed"] = usage.bytes.into();
    body["directoryCount"] = dirs.into();
    body["fileCount"] = usage.inodes.saturating_sub(dirs).into();
    Ok(reply(&json!({ "ContentSummary": body })))
}

/// Returns the fields for a directory's own quota.
async fn quotas(call: &Call, file: &Metadata) -> Result<Value> {
    let (ino, mut limit) = (Ino(file.ino()), Limit::default());
    if file.is_dir() && !ino.is_in_snapshot() {
        let list = call.call_as_user(&ListQuotas::Of(Subject::Directory(ino))).await?;
        limit = list.quotas.first().map(|own| own.limit).unwrap_or_default();
    }
    let shown = |limit: Option<u64>| limit.map_or(-1, |limit| i64::try_from(limit).unwrap_or(i64::MAX));
    // In Hadoop a directory counts against its own quota.
    let inodes = limit.inodes.map(|inodes| inodes.saturating_add(1));
    Ok(json!({ "quota": shown(inodes), "spaceQuota": shown(limit.bytes), "typeQuota": {} }))
}

/// Returns the usage, and with `count_dirs` how many of its inodes are directories.
async fn totals(call: &Call, file: &Metadata, count_dirs: bool) -> Result<(Usage, u64)> {
    let ino = Ino(file.ino());
    if !file.is_dir() {
        let mut usage = Usage::default();
        add(&mut usage, file);
        return Ok((usage, 0));
    }
    if ino.is_in_snapshot() {
        return walk_snapshot(call).await;
    }
    let usage = call.call_as_user(&ShowUsage::exact(ino, None)).await?.usage;
    if count_dirs { walk_dirs(call, ino, usage).await } else { Ok((usage, 0)) }
}

/// Counts a tree's directories, which the master's totals do not tell from files. Omits the gateway's state directory, also from `usage`.
async fn walk_dirs(call: &Call, top: Ino, mut usage: Usage) -> Result<(Usage, u64)> {
    let state = Ino(call.service.gateway.cluster.state.fs.metadata("/").await?.ino());
    let (mut queue, mut dirs) = (vec![(top, 0)], 1);
    let visit =
        async |(ino, cookie): (Ino, u64)| match call.call_as_user(&ShowUsage::exact(ino, Some(cookie))).await
        {
            Ok(report) => Ok(Some((ino, report))),
            Err(error) if error.errno() == libc::ENOENT => Ok(None),
            Err(error) => Err(error),
        };
    while !queue.is_empty() {
        let batch = queue.split_off(queue.len().saturating_sub(LOOKUPS_MAX));
        for (dir, report) in try_join_all(batch.into_iter().map(&visit)).await?.into_iter().flatten() {
            queue.extend(report.next.map(|cookie| (dir, cookie)));
            for (_, ino, below) in report.subdirectories {
                if ino == state {
                    usage.inodes = usage.inodes.saturating_sub(below.inodes);
                    usage.length = usage.length.saturating_sub(below.length);
                    usage.bytes = usage.bytes.saturating_sub(below.bytes);
                    continue;
                }
                dirs += 1;
                queue.extend((below.inodes > 1).then_some((ino, 0)));
            }
        }
        check_queue(queue.len())?;
    }
    Ok((usage, dirs))
}

/// Returns the usage and directory count of a tree in a snapshot. Visits every entry, because the master has no totals there.
async fn walk_snapshot(call: &Call) -> Result<(Usage, u64)> {
    let (mut queue, mut usage, mut dirs): (Vec<PathBuf>, _, _) =
        (vec![call.path.clone()], Usage::default(), 0);
    while let Some(path) = queue.pop() {
        let Some(mut dir) = found(call.user.fs.read_dir(&path).await)? else { continue };
        dirs += 1;
        usage.inodes += 1;
        while let Some(entry) = dir.next_entry().await? {
            if entry.file_type().is_dir() {
                queue.push(entry.path());
                check_queue(queue.len())?;
            } else {
                add(&mut usage, &entry.metadata().await?);
            }
        }
    }
    Ok((usage, dirs))
}

fn add(usage: &mut Usage, file: &Metadata) {
    usage.inodes += 1;
    if file.is_file() {
        usage.length = usage.length.saturating_add(file.len());
        usage.bytes = usage.bytes.saturating_add(file.blocks() * 512);
    }
}

fn check_queue(len: usize) -> Result<()> {
    if len > QUEUE_MAX {
        bail!(Refused, "the tree has too many directories to count; use GETQUOTAUSAGE or `dfs du`");
    }
    Ok(())
}
