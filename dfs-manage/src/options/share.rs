//! The options of `dfs share`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use dfs_proto::values;

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Create a link to a file or directory, and print its URL
    Create(Create),
    /// List the links that have not expired
    List {
        /// Only this account's links
        #[arg(long, value_name = "NAME")]
        user: Option<String>,
    },
    /// Print a link's URL again
    Show {
        /// The link's ID from `dfs share list`
        id: String,
        /// The file browser's URL (default: that of the gateway that started last)
        #[arg(long)]
        url: Option<String>,
    },
    /// Revoke a link
    Revoke {
        /// The link's ID from `dfs share list`, or its URL
        id: String,
    },
}

#[derive(Debug, Args)]
pub struct Create {
    /// A path from the cluster's root, without the mount point, such as /home/alice/photos
    pub path: PathBuf,
    /// How long the link works, such as 12h or 30d (default: 7d)
    #[arg(long, value_name = "DURATION", value_parser = |text: &str| values::duration(text, None))]
    pub expires: Option<Duration>,
    /// Ask for a password that visitors must enter
    #[arg(long)]
    pub password: bool,
    /// Read that password from the first line of standard input
    #[arg(long)]
    pub password_stdin: bool,
    /// Let visitors add files to the directory. They cannot replace or delete any
    #[arg(long)]
    pub upload: bool,
    /// The account whose rights the link has (default: the one with the nearest root above the path)
    #[arg(long, value_name = "NAME")]
    pub user: Option<String>,
    /// The file browser's URL (default: that of the gateway that started last)
    #[arg(long)]
    pub url: Option<String>,
}
