//! `dfs user`: adds, shows, changes and removes accounts.

use anyhow::{Context, ensure};
use dfs_manage::options::user::{Command, SetArgs};
use dfs_proto::words::in_words;
use serde::Serialize;

use super::output::{date, json_or, note, pairs, print_json, table};
use super::{home, key, prompt};
use crate::Cluster;
use crate::accounts::Account;
use crate::{clock, password, secret, state};

fn apply(changes: SetArgs, account: Account) -> Account {
    Account {
        uid: changes.uid.unwrap_or(account.uid),
        gid: changes.gid.unwrap_or(account.gid),
        groups: changes.groups.map_or(account.groups, |groups| groups.0),
        root: changes.root.unwrap_or(account.root),
        allow_public: changes.allow_public || (account.allow_public && !changes.deny_public),
        ..account
    }
}

/// An account without its secrets.
#[derive(Serialize)]
struct Report {
    name: String,
    uid: u32,
    gid: u32,
    groups: Vec<u32>,
    root: String,
    has_password: bool,
    allow_public: bool,
    /// Access key IDs.
    keys: Vec<String>,
    created: String,
}

impl Report {
    fn new(account: Account, keys: &[key::Entry]) -> Report {
        let keys = key::ids_of(&account, keys);
        let Account { name, uid, gid, groups, root, password, allow_public, created, .. } = account;
        let (has_password, created) = (password.is_some(), date(created));
        Report { name, uid, gid, groups, root, has_password, allow_public, keys, created }
    }

    fn fields(self, keys: String) -> [(&'static str, String); 9] {
        let or_dash = |text: String| if text.is_empty() { "-".to_owned() } else { text };
        [
            ("name", self.name),
            ("uid", self.uid.to_string()),
            ("gid", self.gid.to_string()),
            ("groups", or_dash(self.groups.iter().map(u32::to_string).collect::<Vec<_>>().join(","))),
            ("root", self.root),
            ("password", if self.has_password { "set" } else { "none" }.to_owned()),
            ("keys", or_dash(keys)),
            ("created", self.created),
            ("public", if self.allow_public { "allowed" } else { "denied" }.to_owned()),
        ]
    }
}

pub(super) async fn run(cluster: &Cluster, command: Command, json: bool) -> anyhow::Result<()> {
    let account = match command {
        Command::Create { name, uid, gid, groups, root, password, password_stdin, allow_public } => {
            let account = Account {
                id: secret::token(),
                uid,
                gid: gid.unwrap_or(uid),
                groups: groups.map_or_else(Vec::new, |groups| groups.0),
                root: root.unwrap_or_else(|| format!("/home/{name}")),
                password: None,
                allow_public,
                created: clock::unix_now(),
                name,
            };
            add(cluster, account, (password || password_stdin).then_some(password_stdin)).await?
        }
        Command::List => return list(cluster, json).await,
        Command::Show { name } => find(cluster, &name).await?,
        Command::Set(changes) => {
            let name = changes.name.clone();
            let account = apply(changes, find(cluster, &name).await?);
            home::prepare(cluster, &account).await?;
            let Account { uid, gid, groups, root, allow_public, .. } = account;
            update(cluster, &name, |account| Account { uid, gid, groups, root, allow_public, ..account })
                .await?
        }
        Command::Passwd { name, password_stdin, delete } => {
            find(cluster, &name).await?;
            let password = (!delete).then(|| new_hash(password_stdin)).transpose()?;
            update(cluster, &name, |account| Account { password, ..account }).await?
        }
        Command::Remove { name } => return remove(cluster, &name, json).await,
    };
    let report = Report::new(account, &cluster.accounts.keys.list().await?);
    let keys = report.keys.join(" ");
    if json { print_json(&report) } else { pairs(report.fields(keys)) }
}

/// Returns the account with this name.
pub(super) async fn find(cluster: &Cluster, name: &str) -> anyhow::Result<Account> {
    let account = cluster.accounts.users.get(name).await?;
    account.with_context(|| format!("there is no account {name}; see `dfs user list`"))
}

/// Returns the named account, or all.
pub(super) async fn select(cluster: &Cluster, name: Option<&str>) -> anyhow::Result<Vec<Account>> {
    match name {
        Some(name) => Ok(vec![find(cluster, name).await?]),
        None => Ok(cluster.accounts.users.list().await?.into_iter().map(|(_, it)| it).collect()),
    }
}

fn new_hash(from_stdin: bool) -> anyhow::Result<String> {
    Ok(password::hash(&prompt::password(from_stdin)?))
}

/// Adds an account. `from_stdin` is `None` for one without a password.
async fn add(cluster: &Cluster, mut account: Account, from_stdin: Option<bool>) -> anyhow::Result<Account> {
    let name = &account.name;
    ensure!(
        state::is_id(name) && !name.starts_with('-'),
        "invalid account name {name:?}: use up to 128 ASCII letters, digits and `-_.@`, and start with neither `-` nor `.`"
    );
    let taken = format!("account {name} already exists; change it with `dfs user set`");
    ensure!(cluster.accounts.users.get(name).await?.is_none(), taken);
    account.password = from_stdin.map(new_hash).transpose()?;
    home::prepare(cluster, &account).await?;
    ensure!(cluster.accounts.users.insert(&account.name, &account).await?, taken);
    Ok(account)
}

/// Rereads the account after the slow part of a command, so that changes and removals meanwhile are not undone.
async fn update(
    cluster: &Cluster,
    name: &str,
    change: impl FnOnce(Account) -> Account,
) -> anyhow::Result<Account> {
    let account = change(find(cluster, name).await?);
    cluster.accounts.users.put(name, &account).await?;
    Ok(account)
}

async fn list(cluster: &Cluster, json: bool) -> anyhow::Result<()> {
    let (accounts, keys) = (cluster.accounts.users.list().await?, cluster.accounts.keys.list().await?);
    let reports: Vec<_> = accounts.into_iter().map(|(_, account)| Report::new(account, &keys)).collect();
    if json {
        return print_json(&reports);
    }
    let row = |report: Report| {
        let keys = report.keys.len().to_string();
        report.fields(keys).map(|(_, value)| value).to_vec()
    };
    let heads = ["NAME", "UID", "GID", "GROUPS", "ROOT", "PASSWORD", "KEYS", "CREATED", "PUBLIC"];
    table(&heads, reports.into_iter().map(row).collect())
}

async fn remove(cluster: &Cluster, name: &str, json: bool) -> anyhow::Result<()> {
    // Keys, sessions and links are valid only with this record, so removing it ends them all at once.
    // It is not read first, so that an unreadable one can be removed too.
    ensure!(cluster.accounts.users.remove(name).await?, "there is no account {name}; see `dfs user list`");
    let clean_up = async {
        key::remove_orphans(cluster, name).await?;
        cluster.expire().await
    };
    if let Err(error) = clean_up.await {
        let error = in_words(error.as_ref());
        note(&format!("cannot delete the account's keys, sessions and links, which no longer work: {error}"));
    }
    let line = format!("removed account {name} with its keys, sessions and share links; its files remain");
    json_or(json, serde_json::json!({ "removed": name }), &line)
}
