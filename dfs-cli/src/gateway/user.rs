//! The options of `dfs user`.

use clap::{ArgGroup, Args, Subcommand};

use super::{Forwarded, Words};
use crate::accounts;

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Add an account. Its requests have the rights of its uid and groups, and cannot leave its root directory
    Add {
        /// Account name: up to 128 ASCII letters, digits and -_.@
        name: String,
        /// User ID, or the name of a user of this machine
        #[arg(long, value_parser = accounts::uid)]
        uid: u32,
        /// Primary group's ID or name (default: the same number as the uid)
        #[arg(long, value_parser = accounts::gid)]
        gid: Option<u32>,
        /// Supplementary groups' IDs or names, separated by commas
        #[arg(long, value_parser = groups)]
        groups: Option<String>,
        /// Root directory, as a path from the cluster's root (default: /home/NAME). A missing one is created for the
        /// uid with mode 0750; an existing one is not changed
        #[arg(long, value_name = "PATH")]
        root: Option<String>,
        /// Ask for a password for the file browser. Without a password, the account can use only access keys
        #[arg(long)]
        password: bool,
        /// Read the password from the first line of standard input
        #[arg(long, conflicts_with = "password")]
        password_stdin: bool,
    },
    /// List the accounts
    List,
    /// Show an account and the IDs of its access keys
    Show {
        /// Account name
        name: String,
    },
    /// Change an account. Its files keep their owner and location
    Set(SetArgs),
    /// Set the password for the file browser (at least 8 characters), and end the account's sessions
    Passwd {
        /// Account name
        name: String,
        /// Read the password from the first line of standard input instead of asking for it
        #[arg(long)]
        password_stdin: bool,
        /// Remove the password, so that the account cannot log in to the file browser
        #[arg(long, conflicts_with = "password_stdin")]
        delete: bool,
    },
    /// Remove an account, which ends its keys, sessions and share links. Its files remain
    Remove {
        /// Account name
        name: String,
    },
}

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("change").required(true).multiple(true))]
pub(crate) struct SetArgs {
    /// Account name
    name: String,
    /// User ID, or the name of a user of this machine
    #[arg(long, group = "change", value_parser = accounts::uid)]
    uid: Option<u32>,
    /// Primary group's ID or name
    #[arg(long, group = "change", value_parser = accounts::gid)]
    gid: Option<u32>,
    /// All supplementary groups' IDs or names, separated by commas. An empty value removes them
    #[arg(long, group = "change", value_parser = groups)]
    groups: Option<String>,
    /// Root directory, as a path from the cluster's root. A missing one is created
    #[arg(long, group = "change", value_name = "PATH")]
    root: Option<String>,
}

/// Replaces the names in a list of groups with their IDs.
fn groups(text: &str) -> anyhow::Result<String> {
    let ids = text.split_terminator(',').map(|group| Ok(accounts::gid(group.trim())?.to_string()));
    Ok(ids.collect::<anyhow::Result<Vec<_>>>()?.join(","))
}

impl Forwarded for Command {
    const GROUP: &str = "user";

    fn words(&self) -> Words {
        let on = |subcommand, name: &String| Words::new(subcommand).operand(Some(name));
        match self {
            Command::Add { name, uid, gid, groups, root, password, password_stdin } => on("add", name)
                .option("--uid", [uid.to_string()])
                .option("--gid", gid.iter().map(u32::to_string))
                .option("--groups", groups)
                .option("--root", root)
                .flag("--password", *password)
                .flag("--password-stdin", *password_stdin),
            Command::List => Words::new("list"),
            Command::Show { name } => on("show", name),
            Command::Set(SetArgs { name, uid, gid, groups, root }) => on("set", name)
                .option("--uid", uid.iter().map(u32::to_string))
                .option("--gid", gid.iter().map(u32::to_string))
                .option("--groups", groups)
                .option("--root", root),
            Command::Passwd { name, password_stdin, delete } => {
                on("passwd", name).flag("--password-stdin", *password_stdin).flag("--delete", *delete)
            }
            Command::Remove { name } => on("remove", name),
        }
    }
}
