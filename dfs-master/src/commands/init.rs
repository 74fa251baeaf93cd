//! `dfs-master init`: creates the directory of a new cluster's first master.
//!
//! The CA is stored before `cluster.json`, so an interrupted `init` cannot leave an open cluster.

use anyhow::{Context, ensure};
use dfs_auth::{Authority, MasterFiles};
use dfs_master::wal::{self, EntryId, Identity};
use dfs_proto::ids::{ClusterId, Generation};
use dfs_proto::words::shell_word;

use super::output::{print_escaped, print_json};
use super::owner;
use super::secure::{self, Provisioned};
use crate::config::Init;
use crate::driver::{clock, start};

pub(crate) fn run(args: &Init) -> anyhow::Result<()> {
    let at = shell_word(&args.data);
    args.encryption.check(&args.data)?;
    let disk = start::prepare(&args.data)?;
    let identity = Identity {
        cluster: ClusterId(u128::from(start::random()?) << 64 | u128::from(start::random()?)),
        generation: Generation(1),
        chunk_size: args.chunk_size,
        created: clock::now().wall.sec,
        goal: args.replicas,
    };
    let security = args.data.join(MasterFiles::DIR);
    let provisioned = owner::preserve(&args.data, || {
        // It may hold the only key of another cluster's CA.
        ensure!(
            !security.exists(),
            "{at} is not empty (it contains {}); choose an empty directory, or delete that folder if an interrupted \
             `dfs cluster create` or `dfs join` left it",
            MasterFiles::DIR
        );
        let created = (!args.open).then(|| provision(args, identity.cluster)).transpose().and_then(|done| {
            if args.open {
                start::confine(&disk, start::LOOPBACK).context(at.clone())?;
            }
            wal::complete(&disk, &identity, crate::config::log_config(), EntryId::default())
                .context(at.clone())?;
            Ok(done)
        });
        if created.is_err() && !args.data.join(wal::IDENTITY).exists() {
            // If this fails too, the next attempt names the folder.
            let _ = std::fs::remove_dir_all(&security);
        }
        created
    })?;
    match provisioned {
        Some(provisioned) if args.json => print_json(&provisioned)?,
        Some(provisioned) => show_secure(&at, &provisioned),
        None => show_open(&at, identity.cluster),
    }
    Ok(())
}

fn provision(args: &Init, cluster: ClusterId) -> anyhow::Result<Provisioned> {
    let authority = Authority::create(cluster).context("cannot create the CA")?;
    let masters = args.advertise.iter().map(ToString::to_string).collect();
    secure::provision(&args.data, &authority, dfs_auth::Provision { masters, ..secure::options() })
}

fn show_secure(at: &str, provisioned: &Provisioned) {
    print_escaped!("secure cluster {} created in {at}", provisioned.cluster);
    provisioned.show_files();
    println!(
        "Next:\n\
         1. Start the master: `systemctl enable --now dfs-master`, or `dfs-master run --data {at}`.\n\
         2. Create tokens here: `dfs token create --role chunkserver`, and `--role client`.\n\
         3. Run `dfs join --token-file FILE` on each new machine."
    );
}

fn show_open(at: &str, cluster: ClusterId) {
    println!("cluster {cluster} created in {at}; start the master with `dfs-master run --data {at}`");
    eprintln!(
        "dfs-master: warning: this cluster is open: anyone who can reach it can read and change all files. Its master \
         listens on loopback unless it is given --listen. Omit --open for a secure cluster, or convert this one with \
         `dfs secure begin`"
    );
}
