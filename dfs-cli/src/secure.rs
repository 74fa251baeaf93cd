//! `dfs secure`: converts an open cluster, changes the protection of the data path, and recovers from a lost CA.

mod begin;
pub(crate) mod summary;

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context, ensure};
use clap::{Subcommand, ValueEnum};
use dfs_daemon::master_options::CaRecovery;
use dfs_proto::admin::ClusterStatus;
use dfs_proto::security::{DataPath, Mode, SecurityReport, SetSecurity};

use crate::connect::{Connection, Target};
use crate::offline::run_master;
use crate::output::{json_or, print_json, say};

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Start converting an open cluster, without downtime. Run this on the leader's machine
    ///
    /// It creates the certificate authority (CA) and an admin credential. The cluster then serves machines with and
    /// without a credential, and is not secure until `dfs secure finish`.
    Begin {
        /// The leader's data directory (default: that of the master that runs on this machine)
        #[arg(long, value_name = "DIR")]
        data: Option<PathBuf>,
    },
    /// End the conversion, and refuse machines without a credential from now on
    Finish {
        /// Finish even if some machines have not joined. They are disconnected
        #[arg(long)]
        force: bool,
    },
    /// Show or set the protection of file data on its way to and between chunk servers
    DataPath {
        /// The new setting. Connections to masters are always encrypted
        protection: Option<Protection>,
    },
    #[command(flatten)]
    Recover(CaRecovery),
}

#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum Protection {
    /// Encrypt file data (the default)
    Encrypt,
    /// Authenticate each connection, then send file contents and paths unprotected: they can be read and altered on the network path
    AuthenticateOnly,
}

pub(crate) fn run(target: &Target, command: &Command) -> anyhow::Result<ExitCode> {
    match command {
        Command::Begin { data } => begin::run(target, data.as_deref()),
        Command::Finish { force } => finish(target, *force).map(|()| ExitCode::SUCCESS),
        Command::DataPath { protection } => data_path(target, *protection).map(|()| ExitCode::SUCCESS),
        Command::Recover(step) => {
            run_master(target, "reading the metadata", |master| step.pass_to(master.arg("secure")))
        }
    }
}

fn finish(target: &Target, force: bool) -> anyhow::Result<()> {
    let conn = admin_connection(target)?;
    let notes = conn.order(&SetSecurity::Finish { force }).context("cannot finish the conversion")?;
    if target.json {
        return print_json(&report(&conn)?);
    }
    say!("the cluster is secure: it refuses machines without a credential");
    notes.iter().for_each(|note| say!("{note}"));
    Ok(())
}

fn data_path(target: &Target, protection: Option<Protection>) -> anyhow::Result<()> {
    let conn = admin_connection(target)?;
    if let Some(protection) = protection {
        let wanted = match protection {
            Protection::Encrypt => DataPath::Encrypt,
            Protection::AuthenticateOnly => DataPath::AuthenticateOnly,
        };
        conn.order(&SetSecurity::DataPath(wanted)).context("cannot change the data path")?;
    }
    let report = report(&conn)?;
    json_or(target.json, &report, || say!("{}", summary::data_path(report.data_path)))
}

/// Connects to the leader of a cluster that has a CA, and otherwise explains why there are no credentials to manage.
pub(crate) fn admin_connection(target: &Target) -> anyhow::Result<Connection> {
    let conn = target.connection(None)?;
    if conn.authn().identity().is_none() {
        ensure!(
            report(&conn)?.mode != Mode::Open,
            "this cluster is open, so it has no tokens or credentials; convert it with `dfs secure begin`"
        );
    }
    Ok(conn)
}

pub(crate) fn report(conn: &Connection) -> anyhow::Result<SecurityReport> {
    Ok(conn.call(&ClusterStatus {})?.security)
}
