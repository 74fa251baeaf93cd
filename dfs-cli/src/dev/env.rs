//! `dfs dev env`: the settings with which clients reach a dev cluster's gateway.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::io::Write;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use dfs_proto::words::shell_word;

use super::cluster::{Access, Cluster};
use crate::output::{on_terminal, print_json, say};

/// The gateway accepts any region, but most S3 clients insist on one.
const REGION: &str = "us-east-1";

pub(super) fn run(cluster: &Cluster, json: bool) -> anyhow::Result<()> {
    let Access { s3, webhdfs, http, login, token_file } = cluster.gateway_access()?;
    let variables: [(&str, OsString); 11] = [
        ("DFS_MASTER", cluster.master_addr()?.into()),
        ("AWS_ENDPOINT_URL", format!("http://{s3}").into()),
        ("AWS_ACCESS_KEY_ID", login.key.access_key_id.into()),
        ("AWS_SECRET_ACCESS_KEY", login.key.secret_access_key.into()),
        ("AWS_REGION", REGION.into()),
        ("AWS_DEFAULT_REGION", REGION.into()),
        ("DFS_WEBHDFS_URL", format!("webhdfs://{webhdfs}").into()),
        ("HADOOP_TOKEN_FILE_LOCATION", token_file.into()),
        ("DFS_WEB_URL", format!("http://{http}").into()),
        ("DFS_WEB_USER", login.user.into()),
        ("DFS_WEB_PASSWORD", login.password.into()),
    ];
    if json {
        let values = variables.iter().map(|(name, value)| (name, value.to_string_lossy()));
        return print_json(&BTreeMap::from_iter(values));
    }
    for (name, value) in variables {
        std::io::stdout().write_all(&[b"export ", name.as_bytes(), b"=", &quoted(&value), b"\n"].concat())?;
    }
    Ok(())
}

/// Quotes a value for any POSIX shell, if necessary. A path can hold any bytes.
fn quoted(value: &OsStr) -> Vec<u8> {
    let bytes = value.as_bytes();
    if bytes.iter().all(|byte| byte.is_ascii_alphanumeric() || b"/:._-,".contains(byte)) {
        return bytes.to_vec();
    }
    let parts: Vec<&[u8]> = bytes.split(|byte| *byte == b'\'').collect();
    [b"'", &parts.join(&b"'\\''"[..])[..], b"'"].concat()
}

/// Prints the gateway's lines of `dfs dev up`. The password is shown only on a terminal, to keep it out of logs.
pub(super) fn summarise(cluster: &Cluster, dir: &Path) -> anyhow::Result<()> {
    let Access { s3, webhdfs, http, login, .. } = cluster.gateway_access()?;
    let password = if on_terminal() { &login.password } else { "$DFS_WEB_PASSWORD" };
    say!("s3      http://{s3}");
    say!("webhdfs webhdfs://{webhdfs}");
    say!("browser http://{http}/ (user {}, password {password})", login.user);
    let dir = shell_word(dir);
    say!("clients run `eval \"$(dfs dev env --dir {dir})\"` to export the addresses, key and password");
    Ok(())
}
