//! `dfs key`: creates, lists and revokes the access keys for S3 and WebHDFS.

use std::path::PathBuf;

use anyhow::{Context, ensure};
use dfs_auth::secret_file;
use dfs_manage::options::key::Command;
use dfs_proto::conn::Endpoint;
use serde_json::json;

use super::output::{date, json_or, note, pairs, print_json, table};
use super::user;
use crate::Cluster;
use crate::accounts::{Account, Key, KeyScope};
use crate::{clock, hadoop_token, secret, state};

const DEFAULT_SERVICE: &str = "localhost:9870";

/// An access key ID and its record.
pub(super) type Entry = (String, Key);

/// A token file to write, and the addresses to which Hadoop will send its token.
struct TokenFile {
    path: PathBuf,
    services: Vec<String>,
}

pub(super) fn service(text: &str) -> anyhow::Result<String> {
    let is_valid = match text.split_once(':') {
        Some(("ha-webhdfs" | "ha-swebhdfs", name)) => state::is_id(name),
        _ => Endpoint::parse(text, 0)
            .is_ok_and(|at| !at.is_wildcard() && at.port().is_some_and(|port| port != 0)),
    };
    ensure!(is_valid, "use HOST:PORT as in Hadoop's URLs, ha-webhdfs:NAME or ha-swebhdfs:NAME");
    Ok(text.to_owned())
}

pub(super) async fn run(cluster: &Cluster, command: Command, json: bool) -> anyhow::Result<()> {
    match command {
        Command::Create { name, read_only, bucket, hadoop, service } => {
            let services = if service.is_empty() { vec![DEFAULT_SERVICE.to_owned()] } else { service };
            let hadoop = hadoop.map(|path| TokenFile { path, services });
            create(cluster, &name, KeyScope { read_only, bucket }, hadoop, json).await
        }
        Command::List { name } => list(cluster, name.as_deref(), json).await,
        Command::Revoke { id } => {
            let existed = cluster.accounts.keys.remove(&id).await?;
            ensure!(existed, "there is no access key {id}; see `dfs key list`");
            json_or(json, json!({ "revoked": id }), &format!("revoked access key {id}"))
        }
    }
}

/// Returns the IDs of an account's keys.
pub(super) fn ids_of(account: &Account, keys: &[Entry]) -> Vec<String> {
    keys.iter().filter(|(_, key)| key.owner.id == account.id).map(|(id, _)| id.clone()).collect()
}

/// Deletes the keys of removed accounts with this name.
pub(super) async fn remove_orphans(cluster: &Cluster, name: &str) -> anyhow::Result<()> {
    let keys = cluster.accounts.keys.list().await?;
    let successor = cluster.accounts.users.get(name).await?.map(|account| account.id);
    for (id, key) in keys {
        if key.owner.name == name && Some(key.owner.id) != successor {
            cluster.accounts.keys.remove(&id).await?;
        }
    }
    Ok(())
}

async fn create(
    cluster: &Cluster,
    name: &str,
    scope: KeyScope,
    hadoop: Option<TokenFile>,
    json: bool,
) -> anyhow::Result<()> {
    let account = user::find(cluster, name).await?;
    // Some clients insist on AWS's lengths of 20 and 40 characters.
    let id = format!("DK{}", hex::encode_upper(secret::random::<9>()));
    let secret = hex::encode(secret::random::<20>());
    let key = Key { owner: account.owner(), secret, created: clock::unix_now(), scope };
    let sealed = Key { secret: cluster.state.sealer.seal(&id, &key.secret).await?, ..key.clone() };
    ensure!(cluster.accounts.keys.insert(&id, &sealed).await?, "access key {id} already exists; try again");
    let delivered = deliver(&id, &key, hadoop, json);
    if delivered.is_err() && cluster.accounts.keys.remove(&id).await.is_err() {
        note(&format!("the unused key remains; run `dfs key revoke {id}`"));
    }
    delivered
}

/// Hands the secret to the user, which no later command does.
fn deliver(id: &str, key: &Key, hadoop: Option<TokenFile>, json: bool) -> anyhow::Result<()> {
    if let Some(TokenFile { path, services }) = &hadoop {
        let failed = || format!("cannot write the token file {}", path.display());
        ensure!(secret_file::parent(path).is_dir(), "{}: its directory does not exist", failed());
        // The file is replaced by a rename, which must not hit a device or a link such as /dev/stdout.
        ensure!(!path.symlink_metadata().is_ok_and(|old| !old.is_file()), "{}: not a regular file", failed());
        secret_file::write(path, &hadoop_token::token_file(id, &key.secret, services))
            .with_context(failed)?;
    }
    if json {
        let (account, created, KeyScope { read_only, bucket }) =
            (&key.owner.name, date(key.created), &key.scope);
        return print_json(&json!({
            "access_key_id": id,
            "secret_access_key": key.secret,
            "account": account,
            "created": created,
            "read_only": read_only,
            "bucket": bucket,
        }));
    }
    let lines = [("access key ID", id.to_owned()), ("secret access key", key.secret.clone())];
    let file = hadoop.map(|file| format!("{} (for {})", file.path.display(), file.services.join(", ")));
    pairs(lines.into_iter().chain(file.map(|file| ("Hadoop token file", file))))?;
    note("store the secret now; it is not shown again");
    Ok(())
}

/// Describes a key without its secret.
fn report(id: &str, key: &Key) -> serde_json::Value {
    json!({
        "access_key_id": id,
        "account": key.owner.name,
        "created": date(key.created),
        "read_only": key.scope.read_only,
        "bucket": key.scope.bucket,
    })
}

async fn list(cluster: &Cluster, name: Option<&str>, json: bool) -> anyhow::Result<()> {
    let accounts = user::select(cluster, name).await?;
    let mut keys = cluster.accounts.keys.list().await?;
    keys.retain(|(_, key)| accounts.iter().any(|account| account.id == key.owner.id));
    keys.sort_by_key(|(_, key)| (key.owner.name.clone(), key.created));
    if json {
        return print_json(&keys.iter().map(|(id, key)| report(id, key)).collect::<Vec<_>>());
    }
    let row = |(id, key): Entry| {
        let access = if key.scope.read_only { "read-only" } else { "read-write" };
        let bucket = key.scope.bucket.unwrap_or_else(|| "-".to_owned());
        vec![id, key.owner.name, date(key.created), access.to_owned(), bucket]
    };
    table(&["ACCESS KEY ID", "ACCOUNT", "CREATED", "ACCESS", "BUCKET"], keys.into_iter().map(row).collect())
}
