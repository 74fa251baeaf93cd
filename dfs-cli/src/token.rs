//! `dfs token`: creates, lists and revokes the tokens with which machines join a secure cluster.

pub(crate) mod create;
pub(crate) mod text;

use anyhow::Context;
use clap::Subcommand;
use dfs_proto::ids::PrincipalId;
use dfs_proto::security::{ListCredentials, Revoke};

use crate::connect::Target;
use crate::credentials::{export, parse_id};
use crate::output::{Table, date, json_or, or_dash, print_json, say};
use crate::secure::admin_connection;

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
            let revoked = admin_connection(target)?.order(&Revoke::Token(*id));
            revoked.with_context(|| format!("cannot revoke token {id}"))?;
            json_or(target.json, &serde_json::json!({ "revoked": id }), || say!("token {id} was revoked"))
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
    Table::of(&tokens)
        .plain("ID", |token| token.id)
        .plain("ROLE", |token| token.role)
        .plain("NAME", |token| or_dash(token.name.as_ref()))
        .plain("EXPORT", |token| export(token.export.as_ref()))
        .plain("USES LEFT", |token| token.uses_left)
        .plain("EXPIRES", |token| date(token.expires_unix_s))
        .print();
    Ok(())
}
