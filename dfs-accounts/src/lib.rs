//! The gateways' state in the cluster, and the commands that manage it. The gateway and `dfs` both use it, so that accounts
//! can be managed on a machine without a gateway.

pub mod accounts;
pub mod clock;
mod cluster;
pub mod commands;
pub mod hadoop_token;
pub mod logins;
pub mod password;
mod seal;
pub mod secret;
pub mod shares;
pub mod state;
pub mod tools;
pub mod uploads;

pub use cluster::{Cluster, ClusterArgs, STATE_DIR};
