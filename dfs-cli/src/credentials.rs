//! `dfs credential`: lists and revokes the credentials of a secure cluster.

use anyhow::{Context, bail};
use clap::Subcommand;
use dfs_proto::ids::PrincipalId;
use dfs_proto::security::{CredentialReport, ExportReport, ListCredentials, Revoke, Squash};
use dfs_proto::words::printable;

use crate::connect::{Connection, Target};
use crate::output::{Table, Tone, date, print_json, say};
use crate::secure::admin_connection;

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// List the credentials, with their roles, exports and connections to the leader
    List {
        /// Include revoked credentials
        #[arg(long)]
        all: bool,
    },
    /// Revoke a credential permanently. Its connections are closed and its sessions are evicted
    Revoke {
        /// Credential ID or name, as shown by `dfs credential list`
        // The global option has the ID `credential`.
        #[arg(value_name = "ID|NAME")]
        which: String,
    },
}

pub(crate) fn run(target: &Target, command: &Command) -> anyhow::Result<()> {
    let conn = admin_connection(target)?;
    let mut credentials = fetch(&conn)?;
    match command {
        Command::List { all } => {
            credentials.retain(|credential| *all || !credential.revoked);
            if target.json {
                return print_json(&serde_json::json!({ "credentials": credentials }));
            }
            show(&credentials);
        }
        Command::Revoke { which } => {
            let CredentialReport { id, role, name, revoked, .. } = find(&credentials, which)?;
            let label = format!("{role} credential {id} ({name})");
            let notes = if *revoked { Ok(Vec::new()) } else { conn.order(&Revoke::Credential(*id)) };
            let notes = notes.with_context(|| format!("cannot revoke {label}"))?;
            if target.json {
                return print_json(&serde_json::json!({ "revoked": id, "notes": notes }));
            }
            say!("{label} was {}revoked", if *revoked { "already " } else { "" });
            notes.iter().for_each(|note| say!("{note}"));
        }
    }
    Ok(())
}

/// Returns all credentials, by role and name.
pub(crate) fn fetch(conn: &Connection) -> anyhow::Result<Vec<CredentialReport>> {
    let (mut credentials, mut next) = (Vec::new(), Some(None));
    while let Some(from) = next {
        let part = conn.call(&ListCredentials { from })?;
        credentials.extend(part.credentials);
        next = part.next.map(Some);
    }
    credentials.sort_by_cached_key(|one| (one.role, one.name.clone(), one.created_unix_s));
    Ok(credentials)
}

fn show(credentials: &[CredentialReport]) {
    Table::of(credentials)
        .plain("ID", |it| it.id)
        .plain("ROLE", |it| it.role)
        .plain("NAME", |it| &it.name)
        .plain("EXPORT", |it| export(it.export.as_ref()))
        .plain("CREATED", |it| date(it.created_unix_s))
        .plain("KEY SINCE", |it| date(it.renewed_unix_s))
        .toned("STATE", |it| match it.connections {
            _ if it.revoked => ("revoked".to_owned(), Tone::Bad),
            0 => ("valid".to_owned(), Tone::Plain),
            count => (format!("valid, {count} connected"), Tone::Good),
        })
        .print();
}

/// Describes the limits of a client's credential or token.
pub(crate) fn export(export: Option<&ExportReport>) -> String {
    let Some(ExportReport { path, read_only, squash, squash_groups }) = export else { return "-".to_owned() };
    let squash = match squash {
        Squash::None => String::new(),
        Squash::Root => ", squash root".to_owned(),
        Squash::All { uid, gid } => {
            let groups: String = squash_groups.as_slice().iter().map(|gid| format!(",{gid}")).collect();
            format!(", squash {uid}:{gid}{groups}")
        }
    };
    let path = path.as_deref().unwrap_or("(removed directory)");
    format!("{path}{}{squash}", if *read_only { ", read-only" } else { "" })
}

/// Parses the ID of a credential or token.
pub(crate) fn parse_id(text: &str) -> Option<PrincipalId> {
    let text = text.trim();
    u64::from_str_radix(text, 16).ok().filter(|_| text.len() == 16).map(PrincipalId)
}

/// Finds a credential by ID, or else by name. A name means a revoked credential only if no valid one has it.
pub(crate) fn find<'a>(
    credentials: &'a [CredentialReport],
    text: &str,
) -> anyhow::Result<&'a CredentialReport> {
    if let Some(credential) = credentials.iter().find(|credential| Some(credential.id) == parse_id(text)) {
        return Ok(credential);
    }
    let named = credentials.iter().filter(|credential| printable(&credential.name) == printable(text));
    let (revoked, valid): (Vec<_>, Vec<_>) = named.partition(|credential| credential.revoked);
    match (&valid[..], revoked.last()) {
        ([only], _) | ([], Some(only)) => Ok(only),
        ([], None) => bail!("no credential {text:?}: `dfs credential list` shows IDs and names"),
        (several, _) => {
            let choices: Vec<_> =
                several.iter().take(5).map(|one| format!("{} ({})", one.id, one.role)).collect();
            bail!("{text:?} names {} credentials; use an ID, such as {}", several.len(), choices.join(", "))
        }
    }
}
