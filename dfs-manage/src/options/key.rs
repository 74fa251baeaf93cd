//! The options of `dfs key`.

use std::path::PathBuf;

use clap::Subcommand;

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Create an access key for S3 and WebHDFS, and print its secret once
    Create {
        /// Account name
        name: String,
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
