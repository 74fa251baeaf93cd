//! The lines of the audit log. `docs/guide/users.md` describes their fields, which are a released interface.

use std::borrow::Cow;
use std::time::Duration;

use dfs_master::core::state::audit::Audited;
use dfs_master::core::state::namespace::Change;
use dfs_proto::ids::LogIndex;
use dfs_proto::units::Timespec;
use dfs_proto::words::escape_json;
use serde::Serialize;
use serde_json::json;

/// A client chooses its name, and each of its lines repeats it.
const CLIENT_MAX: usize = 256;

#[derive(Serialize)]
struct Line<'a> {
    time: &'a str,
    index: u64,
    step: usize,
    uid: Option<u32>,
    client: Option<&'a str>,
    credential: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    via: Option<Cow<'a, str>>,
    op: &'a str,
    ino: u64,
    path: Cow<'a, str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    path_hex: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    new_path: Option<Cow<'a, str>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    new_path_hex: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    replaced_ino: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    mode: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    owner: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    group: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    size: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    message: Option<&'a str>,
}

/// Formats a time as RFC 3339 in UTC, with milliseconds.
pub(super) fn time_text(time: Timespec) -> String {
    let since = Duration::new(u64::try_from(time.sec).unwrap_or(0), time.nsec.min(999_999_999));
    format!("{:.3}Z", dfs_proto::words::utc(since))
}

/// Returns the bytes of a path that JSON cannot hold exactly.
fn hex_unless_text(path: &[u8]) -> Option<String> {
    std::str::from_utf8(path).is_err().then(|| hex::encode(path))
}

/// Appends a line. Everything that any reader could take for a line break is escaped.
fn put(out: &mut Vec<u8>, line: &impl Serialize) {
    let start = out.len();
    serde_json::to_writer(&mut *out, line).expect("a line serialises");
    if out[start..].iter().any(|byte| *byte > b'~') {
        let escaped = escape_json(&String::from_utf8_lossy(&out.split_off(start)));
        out.extend_from_slice(escaped.as_bytes());
    }
    out.push(b'\n');
}

pub(super) fn changes(out: &mut Vec<u8>, record: &Audited) {
    let (time, credential) = (time_text(record.time), record.credential.map(|id| id.to_string()));
    for (step, change) in record.changes.iter().enumerate() {
        let Change { op, uid, ino, path, new_path, replaced, mode, owner, size, message } = change;
        let line = Line {
            time: &time,
            index: record.index.0,
            step,
            uid: *uid,
            client: record.client.as_deref().map(|name| &name[..name.floor_char_boundary(CLIENT_MAX)]),
            credential: credential.as_deref(),
            via: record.via.name(),
            op,
            ino: ino.0,
            path: String::from_utf8_lossy(path),
            path_hex: hex_unless_text(path),
            new_path: new_path.as_deref().map(String::from_utf8_lossy),
            new_path_hex: new_path.as_deref().and_then(hex_unless_text),
            replaced_ino: replaced.map(|ino| ino.0),
            mode: mode.map(|mode| format!("{mode:04o}")),
            owner: owner.map(|(uid, _)| uid),
            group: owner.map(|(_, gid)| gid),
            size: *size,
            message: message.as_deref(),
        };
        put(out, &line);
    }
}

pub(super) fn start(out: &mut Vec<u8>, time: Timespec, index: LogIndex) {
    put(out, &json!({ "time": time_text(time), "op": "start", "index": index.0 }));
}

pub(super) fn gap(out: &mut Vec<u8>, time: Timespec, (after, to): (LogIndex, LogIndex), reason: &str) {
    put(
        out,
        &json!({ "time": time_text(time), "op": "gap", "after_index": after.0, "index": to.0, "reason": reason }),
    );
}
