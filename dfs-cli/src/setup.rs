//! `dfs setup`: takes a machine from installed packages to a running, enabled service.
//!
//! Each role first inspects the machine and builds a [`Plan`] of the steps that are still missing. A refusal therefore comes
//! before any change, and before the token is used. A repeated command finds nothing to do but to check the service.

mod chunk_server;
mod client;
mod config_file;
mod enrol;
mod gateway;
mod master;
mod plan;
mod service;

use std::net::ToSocketAddrs;

use anyhow::ensure;
use clap::Subcommand;
use dfs_proto::conn::{Endpoint, port};

use self::plan::Plan;
use crate::connect::Target;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Check the machine and print the steps, but change nothing
    #[arg(long, global = true)]
    dry_run: bool,
    /// Prepare everything, but neither enable nor start the service, nor mount. This needs no systemd
    #[arg(long, global = true)]
    no_start: bool,
    #[command(subcommand)]
    role: Role,
}

#[derive(Debug, Subcommand)]
enum Role {
    /// Create a secure cluster, or join one as a further master with a token
    Master(master::Args),
    /// Store data on this machine's disks. Nothing is formatted
    #[command(name = "chunkserver")]
    ChunkServer(chunk_server::Args),
    /// Mount the cluster, now and at every boot
    Client(client::Args),
    /// Serve S3, WebHDFS and the file browser
    Gateway(gateway::Args),
}

/// Fails if a name that is to be advertised does not resolve. A master with such an address drops out of its group.
fn check_resolves(address: &str) -> anyhow::Result<()> {
    if let Ok(Endpoint::Name(host, port)) = Endpoint::parse(address, port::MASTER) {
        let found = (host.as_str(), port).to_socket_addrs();
        ensure!(
            found.is_ok(),
            "cannot resolve {host}; give --advertise a name that all machines resolve, or an IP address"
        );
    }
    Ok(())
}

pub(crate) fn run(target: &Target, args: &Args) -> anyhow::Result<()> {
    ensure!(rustix::process::geteuid().is_root(), "`dfs setup` changes the system; run it as root");
    let mut plan = Plan::new(!args.no_start);
    match &args.role {
        Role::Master(args) => master::plan(target, args, &mut plan)?,
        Role::ChunkServer(args) => chunk_server::plan(target, args, &mut plan)?,
        Role::Client(args) => client::plan(target, args, &mut plan)?,
        Role::Gateway(args) => gateway::plan(target, args, &mut plan)?,
    }
    plan.run(args.dry_run, target.json)
}
