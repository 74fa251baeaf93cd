//! The options of `dfs key`.

use std::path::PathBuf;

use anyhow::ensure;
use clap::Subcommand;

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Create an access key for S3 and WebHDFS, and print its secret once
    Create {
        /// Account name
        name: String,
        /// Let the key read and list, but change nothing
        #[arg(long)]
        read_only: bool,
        /// Limit the key to the objects of this S3 bucket. It cannot change the bucket's settings, or use WebHDFS
        #[arg(long, value_name = "NAME", value_parser = bucket, conflicts_with = "hadoop")]
        bucket: Option<String>,
        /// Also write the key to this token file, with mode 0600, for HADOOP_TOKEN_FILE_LOCATION
        #[arg(long, value_name = "FILE")]
        hadoop: Option<PathBuf>,
        /// The address in Hadoop's webhdfs:// URLs, or ha-webhdfs:NAME or ha-swebhdfs:NAME for a nameservice. Hadoop
        /// sends the token only there. Repeatable (default: localhost:9870)
        #[arg(long, value_name = "HOST:PORT", requires = "hadoop")]
        service: Vec<String>,
    },
    /// List access keys, without their secrets
    List {
        /// Account name (default: all accounts)
        name: Option<String>,
    },
    /// Revoke an access key, and with it its token files and presigned URLs
    Revoke {
        /// Access key ID
        id: String,
    },
}

fn bucket(text: &str) -> anyhow::Result<String> {
    let is_plain = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    ensure!(
        (3..=63).contains(&text.len())
            && text.starts_with(is_plain)
            && text.ends_with(is_plain)
            && text.chars().all(|c| is_plain(c) || matches!(c, '.' | '-')),
        "use a bucket's name: 3 to 63 lower-case letters, digits, dots and hyphens"
    );
    Ok(text.to_owned())
}
