//! The options of `dfs user`.

use anyhow::{Context, ensure};
use clap::{ArgGroup, Args, Subcommand};

/// The most supplementary groups of an account.
const GROUPS_MAX: usize = 1024;

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Create an account. Its requests have the rights of its uid and groups, and cannot leave its root directory
    #[command(visible_alias = "add")]
    Create {
        /// Account name: up to 128 ASCII letters, digits and -_.@
        name: String,
        /// User ID, or the name of a user of this machine
        #[arg(long, value_parser = id)]
        uid: u32,
        /// Primary group's ID or name (default: the same number as the uid)
        #[arg(long, value_parser = id)]
        gid: Option<u32>,
        /// Supplementary groups' IDs or names, separated by commas
        #[arg(long, value_parser = groups)]
        groups: Option<Groups>,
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
        /// Let the account make its S3 buckets and objects readable without a key
        #[arg(long)]
        allow_public: bool,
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
pub struct SetArgs {
    /// Account name
    pub name: String,
    /// User ID, or the name of a user of this machine
    #[arg(long, group = "change", value_parser = id)]
    pub uid: Option<u32>,
    /// Primary group's ID or name
    #[arg(long, group = "change", value_parser = id)]
    pub gid: Option<u32>,
    /// All supplementary groups' IDs or names, separated by commas. An empty value removes them
    #[arg(long, group = "change", value_parser = groups)]
    pub groups: Option<Groups>,
    /// Root directory, as a path from the cluster's root. A missing one is created
    #[arg(long, group = "change", value_name = "PATH")]
    pub root: Option<String>,
    /// Let the account make its S3 buckets and objects readable without a key
    #[arg(long, group = "change")]
    pub allow_public: bool,
    /// End all public reading of the account's buckets and objects. This is the default
    #[arg(long, group = "change", conflicts_with = "allow_public")]
    pub deny_public: bool,
}

#[derive(Clone, Debug)]
pub struct Groups(pub Vec<u32>);

/// Parses a uid or gid.
///
/// # Errors
/// If it is out of range.
pub fn id(text: &str) -> anyhow::Result<u32> {
    // chown(2) takes the highest value for "unchanged".
    text.parse().ok().filter(|id| *id != u32::MAX).context("use a number from 0 to 4294967294")
}

/// Parses a comma-separated list of gids.
///
/// # Errors
/// If one is out of range, or there are too many.
pub fn groups(text: &str) -> anyhow::Result<Groups> {
    let mut groups = text.split_terminator(',').map(id).collect::<anyhow::Result<Vec<_>>>()?;
    groups.sort_unstable();
    groups.dedup();
    ensure!(groups.len() <= GROUPS_MAX, "an account has at most {GROUPS_MAX} groups");
    Ok(Groups(groups))
}
