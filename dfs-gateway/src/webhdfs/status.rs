//! Describes files as Hadoop's `FileStatus`, and answers the other queries about one path.

use std::path::Path;
use std::time::SystemTime;

use axum::response::Response;
use dfs_client::fs::Metadata;
use dfs_proto::admin::{GoalReport, ShowGoal};
use dfs_proto::ids::Ino;
use serde_json::{Value, json};

use super::error::{Result, found};
use super::principals::Class;
use super::query::invalid;
use super::{Call, acl, done, reply, snapshots};
use crate::transfer::nanos;

impl Call {
    /// Returns the `FileStatus` of the file at `path`. `suffix` is its name in a listing, and otherwise empty.
    pub(super) async fn describe(&self, path: &Path, file: &Metadata, suffix: &str) -> Result<Value> {
        let layout = async {
            if !file.is_file() {
                return Ok((0, 0));
            }
            self.goal(file.ino()).await.map(|report| (report.goal, self.user.fs.chunk_size()))
        };
        let (layout, has_acl) = tokio::join!(layout, self.user.fs.has_acl(file));
        let (replication, block_size) = layout?;
        let mut status = json!({
            "pathSuffix": suffix,
            "type": if file.is_dir() { "DIRECTORY" } else { "FILE" },
            "length": if file.is_file() { file.len() } else { 0 },
            "owner": self.name_of(Class::User, file.uid()).await,
            "group": self.name_of(Class::Group, file.gid()).await,
            "permission": format!("{:o}", file.mode() & 0o1777),
            "accessTime": millis(file.accessed()),
            "modificationTime": millis(file.modified()),
            "blockSize": block_size,
            "replication": replication,
            "fileId": snapshots::file_id(Ino(file.ino())),
        });
        if has_acl? {
            status["aclBit"] = true.into();
        }
        if file.is_symlink() {
            status["type"] = "SYMLINK".into();
            status["symlink"] = self.user.fs.read_link(path).await?.to_string_lossy().into();
        }
        Ok(status)
    }

    /// Returns the goal of an inode that the user has reached. Reading a goal needs no further right.
    pub(super) async fn goal(&self, ino: u64) -> Result<GoalReport> {
        Ok(self.tools().call(None, &ShowGoal { ino: Ino(ino) }).await?)
    }
}

fn millis(time: SystemTime) -> i64 {
    let millis = nanos(time).div_euclid(1_000_000);
    i64::try_from(millis).unwrap_or(if millis < 0 { i64::MIN } else { i64::MAX })
}

pub(super) async fn file_status(call: &Call) -> Result<Response> {
    let file = call.user.fs.metadata(&call.path).await?;
    Ok(reply(&json!({ "FileStatus": call.describe(&call.path, &file, "").await? })))
}

pub(super) async fn link_status(call: &Call) -> Result<Response> {
    let file = call.user.fs.symlink_metadata(&call.path).await?;
    Ok(reply(&json!({ "FileStatus": call.describe(&call.path, &file, "").await? })))
}

pub(super) async fn link_target(call: &Call) -> Result<Response> {
    Ok(reply(&json!({ "Path": call.user.fs.read_link(&call.path).await?.to_string_lossy() })))
}

pub(super) async fn check_access(call: &Call) -> Result<Response> {
    const EXPECTED: &str = "a form such as rwx or r--";
    let rights = call.query.get("fsaction", EXPECTED, acl::parse_rights);
    call.user.fs.access(&call.path, rights?.ok_or_else(|| invalid("fsaction", EXPECTED))?).await?;
    Ok(done())
}

/// Returns the home directory. Hadoop resolves relative paths there, whatever the server says.
pub(super) fn home(call: &Call) -> String {
    format!("/user/{}", call.user.account.name)
}

/// Returns the directory to which Hadoop moves deleted files if its own trash is enabled.
pub(super) fn trash_root(call: &Call) -> String {
    home(call) + "/.Trash"
}

/// Serves GETTRASHROOTS. Lists only the account's own trash, even with `allusers`.
pub(super) async fn trash_roots(call: &Call) -> Result<Response> {
    let (path, mut roots) = (trash_root(call), Vec::new());
    if let Some(dir) = found(call.user.fs.metadata(&path).await)? {
        // This reply has its own names for the fields.
        roots.push(json!({
            "path": path,
            "isdir": dir.is_dir(),
            "modification_time": millis(dir.modified()),
            "access_time": millis(dir.accessed()),
            "permission": format!("{:o}", dir.mode() & 0o1777),
            "owner": call.name_of(Class::User, dir.uid()).await,
            "group": call.name_of(Class::Group, dir.gid()).await,
        }));
    }
    Ok(reply(&json!({ "Paths": roots })))
}

pub(super) async fn server_defaults(call: &Call) -> Result<Response> {
    let root = call.user.fs.metadata("/").await?;
    // Clients need the sizes of HDFS's own protocol to be present, and these are its defaults.
    Ok(reply(&json!({ "FsServerDefaults": {
        "blockSize": call.user.fs.chunk_size(),
        "replication": call.goal(root.ino()).await?.goal,
        "bytesPerChecksum": 512,
        "writePacketSize": 65536,
        "fileBufferSize": 4096,
        "checksumType": 2,
        "encryptDataTransfer": false,
        "trashInterval": 0,
        "keyProviderUri": "",
    }})))
}
