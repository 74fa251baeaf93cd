//! `dfs cluster create`: creates a secure cluster. The master's binary writes the directory.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Subcommand;
use dfs_manage::progress::Progress;
use dfs_proto::conn::Endpoint;

use crate::connect::Target;
use crate::offline::run_master;
use crate::values;

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Create a secure cluster: the first master's directory, a certificate authority and an admin credential
    ///
    /// Run this on the first master's machine. Then start the master, and add machines with `dfs token create` and
    /// `dfs join`.
    Create(Create),
}

#[derive(Debug, clap::Args)]
pub(crate) struct Create {
    /// New or empty directory for the master's metadata. The packaged service uses /var/lib/dfs-master
    #[arg(long, value_name = "DIR")]
    data: PathBuf,
    /// Default replication goal, from 1 to 16 (default: 3)
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u8).range(1..=16))]
    replicas: Option<u8>,
    /// Chunk size: a power of two from 64KiB to 64MiB (default: 64MiB). It cannot be changed later
    #[arg(long, value_name = "SIZE", value_parser = values::chunk_size)]
    chunk_size: Option<u32>,
    /// Address at which other machines reach this master, for tokens and the admin credential (default: the host name)
    #[arg(long, value_name = "HOST[:PORT]", value_parser = values::advertised)]
    advertise: Option<Endpoint>,
}

pub(crate) fn run(target: &Target, Command::Create(args): &Command) -> anyhow::Result<ExitCode> {
    run_master(
        target,
        Progress::show("creating the cluster"),
        |_| {},
        |master| {
            master.args(["init", "--secure", "--data"]).arg(&args.data);
            master.args(args.replicas.map(|count| format!("--replicas={count}")));
            master.args(args.chunk_size.map(|bytes| format!("--chunk-size={bytes}")));
            master.args(args.advertise.as_ref().map(|address| format!("--advertise={address}")));
            Ok(())
        },
    )
}
