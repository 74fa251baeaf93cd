//! SETPERMISSION, SETOWNER, SETTIMES and SETREPLICATION. A replication factor is a goal.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::time::{Duration, SystemTime};

use axum::response::Response;
use dfs_client::fs::File;
use dfs_proto::admin::{GOAL_MAX, Goal, SetStorage};
use dfs_proto::ids::Ino;

use super::error::{Result, bail, error, found};
use super::names::acknowledge;
use super::pending::Changes;
use super::principals::Class;
use super::query::invalid;
use super::{Call, boolean};
use crate::accounts::Account;

const SETGID: u32 = 0o2000;

pub(super) async fn set_permission(call: &Call) -> Result<Response> {
    let (fs, mode) = (&call.user.fs, call.query.mode("permission")?.unwrap_or(0o755));
    let changed = async {
        // Hadoop does not know the setgid bit. Like chmod(1), keep that of a directory.
        let old = fs.metadata(&call.path).await?;
        let kept = if old.is_dir() { old.mode() & SETGID } else { 0 };
        fs.set_permissions(&call.path, Permissions::from_mode(mode | kept)).await
    };
    let exists = found(changed.await)?.is_some();
    let changes = Changes { permission: Some(mode), replication: None };
    if !call.service.pending.change(call, changes, exists).await? && !exists {
        bail!(NotFound, "File does not exist: {}", call.path.display());
    }
    acknowledge(call).await
}

pub(super) async fn set_owner(call: &Call) -> Result<Response> {
    let uid = id(call, "owner", Class::User).await?;
    let gid = id(call, "group", Class::Group).await?;
    if uid.or(gid).is_none() {
        return Err(invalid("owner", "an owner, a group or both"));
    }
    call.user.fs.chown(&call.path, uid, gid).await?;
    acknowledge(call).await
}

async fn id(call: &Call, parameter: &str, class: Class) -> Result<Option<u32>> {
    let Some(name) = call.query.text(parameter)? else { return Ok(None) };
    call.id_of(class, name, parameter).await.map(Some)
}

pub(super) async fn set_times(call: &Call) -> Result<Response> {
    let time = |name| {
        let convert = |text: &str| match text.parse::<i64>().ok()? {
            -1 => Some(None),
            millis => {
                SystemTime::UNIX_EPOCH.checked_add(Duration::from_millis(millis.try_into().ok()?)).map(Some)
            }
        };
        call.query.get(name, "milliseconds since 1970, or -1", convert).map(Option::flatten)
    };
    call.user.fs.set_times(&call.path, time("accesstime")?, time("modificationtime")?).await?;
    acknowledge(call).await
}

pub(super) async fn set_replication(call: &Call) -> Result<Response> {
    let wanted = call.query.replication()?.ok_or_else(|| invalid("replication", "a number of replicas"))?;
    let file = found(call.user.fs.metadata(&call.path).await)?;
    if let Some(file) = &file {
        if !file.is_file() {
            return Ok(boolean(false));
        }
        replicate(call, Some(&call.user.account), file.ino(), wanted).await?;
    }
    let changes = Changes { permission: None, replication: Some(wanted) };
    Ok(boolean(call.service.pending.change(call, changes, file.is_some()).await? || file.is_some()))
}

/// Sets the goal of a file that this request has created, and that the user therefore owns.
pub(super) async fn replicate_own(call: &Call, file: &File, wanted: u8) -> Result<()> {
    replicate(call, None, file.metadata().await?.ino(), wanted).await
}

/// Sets a goal. Hadoop asks for 3 or 10 replicas whatever the cluster's size, so it is limited to the number of servers.
async fn replicate(call: &Call, account: Option<&Account>, ino: u64, wanted: u8) -> Result<()> {
    let now = call.goal(ino).await?;
    // Servers that are down for the moment must not lower the goal.
    let goal =
        wanted.min(u8::try_from(now.servers).unwrap_or(GOAL_MAX).clamp(now.goal, GOAL_MAX.max(now.goal)));
    if goal == now.goal {
        return Ok(());
    }
    let goal = Goal { goal: Some(goal), max: now.own.max.map(|max| max.max(goal)) };
    let request = SetStorage { ino: Ino(ino), goal: Some(goal), changes: Vec::new(), below: None };
    let set = call.tools().call(account, &request).await?;
    set.refused.map_or(Ok(()), |why| {
        Err(error!(Refused, "cannot set the replication of {}: {why}", call.path.display()))
    })
}
