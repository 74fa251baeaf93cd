//! The options of the commands that `dfs` documents and `dfs-gateway` runs.
//!
//! The programs are packaged separately, so either may be a release older than the other.

pub mod key;
pub mod share;
pub mod user;
