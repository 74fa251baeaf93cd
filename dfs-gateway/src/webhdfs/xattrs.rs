//! GETXATTRS, LISTXATTRS, SETXATTR and REMOVEXATTR, on the extended attributes that a mount shows.
//!
//! As in HDFS, only the namespaces `user` and `trusted` are open to clients. The gateway's own attributes are hidden, so that
//! a copy with attributes does not pass them on.

use std::collections::BTreeSet;

use axum::response::Response;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use dfs_client::fs;
use dfs_proto::meta::SetxattrMode;
use serde_json::json;

use super::error::{Error, Result, bail, error};
use super::names::acknowledge;
use super::query::invalid;
use super::{Call, reply};

const NAME: &str = "xattr.name";

fn is_open(name: &str) -> bool {
    let rest = name.strip_prefix("user.").or(name.strip_prefix("trusted."));
    rest.is_some_and(|rest| !rest.starts_with("dfs."))
}

fn checked(name: &[u8]) -> Result<&str> {
    let namespaces = ["user", "trusted", "system", "security", "raw"];
    let has_namespace = |name: &&str| {
        name.split_once('.').is_some_and(|(space, rest)| namespaces.contains(&space) && !rest.is_empty())
    };
    let name = str::from_utf8(name).ok().filter(has_namespace);
    let name = name.ok_or_else(|| invalid(NAME, "a name with a namespace, such as user.colour"))?;
    if !is_open(name) {
        bail!(
            Denied,
            "the attribute {name} is reserved; use a name that starts with user., but not with user.dfs."
        );
    }
    Ok(name)
}

/// Returns the sorted names that clients may see.
async fn names(call: &Call) -> Result<BTreeSet<String>> {
    let names = call.user.fs.xattr_names(&call.path).await?.into_iter();
    Ok(names.filter_map(|name| name.into_string().ok()).filter(|name| is_open(name)).collect())
}

pub(super) async fn list(call: &Call) -> Result<Response> {
    // The array is inside a string.
    Ok(reply(&json!({ "XAttrNames": json!(names(call).await?).to_string() })))
}

pub(super) async fn get(call: &Call) -> Result<Response> {
    let encoding = call.query.set("encoding", &["TEXT", "HEX", "BASE64"])?;
    let asked = call.query.all(NAME).iter().filter(|name| !name.is_empty());
    let asked: BTreeSet<_> = asked.map(|name| checked(name).map(str::to_owned)).collect::<Result<_>>()?;
    let is_all = asked.is_empty();
    let mut attributes = Vec::new();
    for name in if is_all { names(call).await? } else { asked } {
        match call.user.fs.xattr(&call.path, &name).await.map_err(|error| explain(call, &name, error))? {
            Some(value) => {
                attributes.push(json!({ "name": name, "value": encode(&value, encoding.first().copied()) }))
            }
            None if is_all => {}
            None => return Err(missing(call, &name)),
        }
    }
    Ok(reply(&json!({ "XAttrs": attributes })))
}

pub(super) async fn set(call: &Call) -> Result<Response> {
    let name = checked(call.query.bytes(NAME).unwrap_or_default())?;
    let value = call.query.get("xattr.value", "text, 0x and hexadecimal digits, or 0s and Base64", decode)?;
    let mode = match call.query.set("flag", &["CREATE", "REPLACE"])?[..] {
        ["CREATE"] => SetxattrMode::Create,
        ["REPLACE"] => SetxattrMode::Replace,
        _ => SetxattrMode::Any,
    };
    let set = call.user.fs.set_xattr_if(&call.path, name, &value.unwrap_or_default(), mode).await;
    set.map_err(|error| explain(call, name, error))?;
    acknowledge(call).await
}

pub(super) async fn remove(call: &Call) -> Result<Response> {
    let name = checked(call.query.bytes(NAME).unwrap_or_default())?;
    call.user.fs.remove_xattr(&call.path, name).await.map_err(|error| explain(call, name, error))?;
    acknowledge(call).await
}

fn missing(call: &Call, name: &str) -> Error {
    error!(Refused, "{} has no attribute {name}", call.path.display())
}

fn explain(call: &Call, name: &str, error: fs::Error) -> Error {
    let path = call.path.display();
    match error.errno() {
        libc::ENODATA => missing(call, name),
        libc::EEXIST => error!(Refused, "{path} already has the attribute {name}; give the flag REPLACE"),
        libc::ERANGE => invalid(NAME, "at most 255 bytes"),
        libc::ENOSPC => error!(Refused, "{path} has no space for the attribute {name}"),
        _ => error.into(),
    }
}

/// Encodes a value as Hadoop's `XAttrCodec` does. Text that is not UTF-8 falls back to Base64.
fn encode(value: &[u8], encoding: Option<&str>) -> String {
    match (encoding, str::from_utf8(value)) {
        (Some("HEX"), _) => format!("0x{}", hex::encode(value)),
        (Some("BASE64"), _) | (_, Err(_)) => format!("0s{}", BASE64_STANDARD.encode(value)),
        (_, Ok(text)) => format!("\"{text}\""),
    }
}

fn decode(text: &str) -> Option<Vec<u8>> {
    match text.as_bytes() {
        [b'0', b'x' | b'X', digits @ ..] => hex::decode(digits).ok(),
        [b'0', b's' | b'S', digits @ ..] => BASE64_STANDARD.decode(digits).ok(),
        [b'"', value @ .., b'"'] | value => Some(value.to_vec()),
    }
}
