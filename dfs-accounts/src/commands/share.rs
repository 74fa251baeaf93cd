//! `dfs share`: creates, lists, shows and revokes share links.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, bail};
use dfs_manage::options::share::{Command, Create};
use serde_json::json;

use super::output::{date, json_or, print_json, say, table};
use super::{prompt, user};
use crate::Cluster;
use crate::accounts::{self, Account};
use crate::password;
use crate::shares::{self, Shares, Stored, Terms};

const DEFAULT_LIFETIME: Duration = Duration::from_secs(7 * 86_400);

pub(super) async fn run(cluster: &Cluster, command: Command, json: bool) -> anyhow::Result<()> {
    let shares = Shares::new(&cluster.state);
    match command {
        Command::Create(args) => create(cluster, &shares, args, json).await,
        Command::List { user } => list(cluster, &shares, user.as_deref(), json).await,
        Command::Show { id, url } => show(cluster, &shares, &id, url, json).await,
        Command::Revoke { id } => revoke(cluster, &shares, &id, json).await,
    }
}

/// Returns the account whose root is nearest above `path`.
async fn owner_of(cluster: &Cluster, path: &Path, name: Option<&str>) -> anyhow::Result<Account> {
    let mut above = user::select(cluster, name).await?;
    above.retain(|account| path.starts_with(&account.root));
    let nearest = above.iter().map(|account| account.root.len()).max();
    above.retain(|account| Some(account.root.len()) == nearest);
    if let [first, _, ..] = &above[..] {
        bail!("{} accounts have the root {}; choose one with --user", above.len(), first.root);
    }
    above.pop().with_context(|| {
        let whose = name.map_or("any account".to_owned(), |name| format!("account {name}"));
        let path = path.display();
        format!("{path} is not in the root of {whose}; give its path in the cluster, and see `dfs user list`")
    })
}

async fn create(cluster: &Cluster, shares: &Shares, args: Create, json: bool) -> anyhow::Result<()> {
    let account = owner_of(cluster, &args.path, args.user.as_deref()).await?;
    let user = cluster.accounts.owner(&account.owner()).await?;
    let user = user.with_context(|| format!("account {} was removed", account.name))?;
    let site = site(shares, args.url).await?;
    let lifetime = args.expires.unwrap_or(DEFAULT_LIFETIME);
    let mut terms = Terms { lifetime, upload: args.upload, password: None };
    if args.password || args.password_stdin {
        let ask = move || prompt::password(args.password_stdin).map(|text| password::hash(&text));
        terms.password = Some(tokio::task::spawn_blocking(ask).await??);
    }
    let path = Path::new("/").join(args.path.strip_prefix(&account.root)?);
    let created = shares.create(&user, &path, terms).await;
    let (token, stored) =
        created.with_context(|| format!("cannot share {} as {}", args.path.display(), account.name))?;
    print_link(&stored, &shares::url(&site, &token), json)
}

async fn site(shares: &Shares, given: Option<String>) -> anyhow::Result<String> {
    let site = if given.is_some() { given } else { shares.site().await? };
    site.context("no gateway has served the file browser yet; start one, or pass --url")
}

fn print_link(stored: &Stored, url: &str, json: bool) -> anyhow::Result<()> {
    let (user, expires) = (&stored.link.owner.name, date(stored.link.expires));
    json_or(json, json!({ "id": stored.id(), "url": url, "user": user, "expires": expires }), url)
}

async fn show(
    cluster: &Cluster,
    shares: &Shares,
    id: &str,
    url: Option<String>,
    json: bool,
) -> anyhow::Result<()> {
    for account in user::select(cluster, None).await? {
        if let Some(stored) = shares.list(&account.owner()).await?.iter().find(|stored| stored.id() == id) {
            let token = shares.token(stored).await?.with_context(|| {
                format!("cannot show link {id}: release 0.3.0 stored only its hash, or the CA that sealed it is lost; create a new one")
            })?;
            return print_link(stored, &shares::url(&site(shares, url).await?, &token), json);
        }
    }
    bail!("there is no link {id}; see `dfs share list`")
}

/// Returns the path of a link's item in the cluster, or `None` if it was deleted.
async fn path_of(cluster: &Cluster, shares: &Shares, stored: &Stored) -> anyhow::Result<Option<String>> {
    let target = match cluster.accounts.owner(&stored.link.owner).await {
        Ok(Some(owner)) => shares.locate(&owner, stored).await?,
        Ok(None) | Err(accounts::Error::Root { .. }) => None,
        Err(error) => return Err(error.into()),
    };
    // An item that its owner cannot reach still has a path.
    let ino = match target {
        Some(target) => target.ino,
        None => shares.current_inode(stored).await?,
    };
    let path = crate::state::if_exists(cluster.files.path_of(ino).await)?;
    Ok(path.map(|path| path.to_string_lossy().into_owned()))
}

async fn list(cluster: &Cluster, shares: &Shares, name: Option<&str>, json: bool) -> anyhow::Result<()> {
    let (mut rows, mut objects) = (Vec::new(), Vec::new());
    for account in user::select(cluster, name).await? {
        for stored in shares.list(&account.owner()).await? {
            let link = &stored.link;
            let path = path_of(cluster, shares, &stored).await?;
            objects.push(json!({
                "id": stored.id(), "user": account.name, "path": path, "upload": link.upload,
                "password": link.password.is_some(), "created": date(link.created), "expires": date(link.expires),
            }));
            rows.push(vec![
                stored.id().to_owned(),
                account.name.clone(),
                if link.upload { "upload" } else { "read" }.to_owned(),
                if link.password.is_some() { "yes" } else { "no" }.to_owned(),
                date(link.expires),
                path.unwrap_or_else(|| format!("{} (deleted)", link.name)),
            ]);
        }
    }
    if json {
        return print_json(&objects);
    }
    if rows.is_empty() {
        return say("There are no share links; `dfs share create PATH` creates one.");
    }
    table(&["ID", "USER", "RIGHTS", "PASSWORD", "EXPIRES", "PATH"], rows)
}

async fn revoke(cluster: &Cluster, shares: &Shares, given: &str, json: bool) -> anyhow::Result<()> {
    let id = match given.split_once("/s/") {
        Some((_, rest)) => {
            let stored = shares.find(rest.split(['/', '#', '?']).next().unwrap_or(rest)).await?;
            stored.context("that URL is not a working link; see `dfs share list`")?.id().to_owned()
        }
        None => given.to_owned(),
    };
    for account in user::select(cluster, None).await? {
        if shares.revoke(&account.owner(), &id).await? {
            let line = format!("Revoked link {id} of {}.", account.name);
            return json_or(json, json!({ "id": id, "user": account.name }), &line);
        }
    }
    bail!("there is no link {id}; see `dfs share list`")
}
