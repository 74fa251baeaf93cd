//! `dfs token`: creates, lists and revokes the tokens with which machines join a secure cluster.

pub(crate) mod create;
pub(crate) mod text;

use anyhow::Context;
use clap::Subcommand;
use dfs_proto::ids::PrincipalId;
use dfs_proto::security::{ListCredentials, Revoke};

use crate::connect::Target;
use crate::credentials::{export, parse_id};
use crate::output::{Table, Tone, date, print_json, say};
use crate::secure::{admin_connection, order};

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Create a token with which a machine can join. The token is a secret
    Create(Box<create::Args>),
    /// List the tokens that can still be used
    List,
    /// Revoke a token. Credentials that were obtained with it stay valid
    Revoke {
        /// Token ID, as shown by `dfs token list`
        #[arg(value_parser = |text: &str| parse_id(text).ok_or("an ID has 16 hexadecimal digits"))]
        id: PrincipalId,
    },
}

pub(crate) fn run(target: &Target, command: &Command) -> anyhow::Result<()> {
    match command {
        Command::Create(args) => create::run(target, args),
        Command::List => list(target),
        Command::Revoke { id } => {
            order(&admin_connection(target)?, &Revoke::Token(*id))
                .with_context(|| format!("cannot revoke token {id}"))?;
            if target.json {
                return print_json(&serde_json::json!({ "revoked": id }));
            }
            say!("token {id} was revoked");
            Ok(())
        }
    }
}

fn list(target: &Target) -> anyhow::Result<()> {
    let mut tokens = admin_connection(target)?.call(&ListCredentials { from: None })?.tokens;
    tokens.sort_by_key(|token| token.expires_unix_s);
    if target.json {
        return print_json(&serde_json::json!({ "tokens": tokens }));
    }
    if tokens.is_empty() {
        say!("no usable tokens");
        return Ok(());
    }
    let mut table = Table::new(&["ID", "ROLE", "NAME", "EXPORT", "USES LEFT", "EXPIRES"]);
    for token in tokens {
        let cells = [
            token.id.to_string(),
            token.role.to_string(),
            token.name.unwrap_or_else(|| "-".to_owned()),
            export(token.export.as_ref()),
            token.uses_left.to_string(),
            date(token.expires_unix_s),
        ];
        table.row(cells.map(|cell| (cell, Tone::Plain)).into());
    }
    table.print();
    Ok(())
}
