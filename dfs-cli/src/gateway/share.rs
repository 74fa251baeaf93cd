//! The options of `dfs share`.

use std::path::PathBuf;

use clap::Subcommand;

use super::{Forwarded, Words};

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Create a link to a file or directory, and print its URL once
    Create {
        /// A path from the cluster's root, without the mount point, such as /home/alice/photos
        path: PathBuf,
        /// How long the link works, such as 12h or 30d (default: 7d)
        #[arg(long, value_name = "DURATION")]
        expires: Option<String>,
        /// Ask for a password that visitors must enter
        #[arg(long)]
        password: bool,
        /// Read that password from the first line of standard input
        #[arg(long)]
        password_stdin: bool,
        /// Let visitors add files to the directory. They cannot replace or delete any
        #[arg(long)]
        upload: bool,
        /// The account whose rights the link has (default: the one with the nearest root above the path)
        #[arg(long, value_name = "NAME")]
        user: Option<String>,
        /// The file browser's URL (default: that of the gateway that started last)
        #[arg(long)]
        url: Option<String>,
    },
    /// List the links that have not expired
    List {
        /// Only this account's links
        #[arg(long, value_name = "NAME")]
        user: Option<String>,
    },
    /// Revoke a link
    Revoke {
        /// The link's ID from `dfs share list`, or its URL
        id: String,
    },
}

impl Forwarded for Command {
    const GROUP: &str = "share";

    fn words(&self) -> Words {
        match self {
            Command::Create { path, expires, password, password_stdin, upload, user, url } => {
                Words::new("create")
                    .operand(Some(path))
                    .option("--expires", expires)
                    .flag("--password", *password)
                    .flag("--password-stdin", *password_stdin)
                    .flag("--upload", *upload)
                    .option("--user", user)
                    .option("--url", url)
            }
            Command::List { user } => Words::new("list").option("--user", user),
            Command::Revoke { id } => Words::new("revoke").operand(Some(id)),
        }
    }
}
