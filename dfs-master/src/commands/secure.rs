//! `dfs-master secure`: gives an existing master's directory a CA. These commands write only the `security` folder. The
//! master logs the change once it leads.

mod authority;

use std::path::Path;

use anyhow::{Context, bail, ensure};
use dfs_auth::{Authority, MasterFiles, Provision};
use dfs_daemon::master_options::CaRecovery;
use dfs_disk::Disk;
use dfs_disk::read_only::ReadOnly;
use dfs_disk::real::RealDisk;
use dfs_master::wal::{self, Identity, Options, member};
use dfs_proto::ids::ClusterId;
use dfs_proto::security::Mode;

pub(super) use self::authority::{Logged, Provisioned, options, provision};
use super::output::{print_escaped, print_json};
use super::owner;
use crate::config::{Secure, SecureStep};

/// A master's directory. It stays locked while this exists, unless the master is running.
struct Directory<'a> {
    path: &'a Path,
    cluster: ClusterId,
    /// `None` while the master is running, because its log cannot be read then.
    logged: Option<Logged>,
    _lock: RealDisk,
}

impl Directory<'_> {
    fn open(path: &Path) -> anyhow::Result<Directory<'_>> {
        let at = || path.display().to_string();
        let disk = RealDisk::new(path).with_context(at)?;
        ensure!(
            disk.exists(wal::IDENTITY).with_context(at)?,
            "{} is not a master data directory: {} is missing; name the directory with --data",
            path.display(),
            wal::IDENTITY
        );
        let cluster = Identity::load(&disk).with_context(at)?.cluster;
        let logged = owner::preserve(path, || match disk.lock() {
            Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => Ok(None),
            locked => {
                locked?;
                Logged::replay(wal::recover(&ReadOnly(disk.clone()), Options::default())?).map(Some)
            }
        });
        Ok(Directory { path, cluster, logged: logged.with_context(at)?, _lock: disk })
    }
}

pub(crate) fn run(args: &Secure) -> anyhow::Result<()> {
    let json = args.json;
    match &args.step {
        SecureStep::Begin { data } => begin(&Directory::open(data)?, json),
        SecureStep::Recover(CaRecovery::Restore { data, ca }) => restore(&Directory::open(data)?, ca, json),
        SecureStep::Recover(CaRecovery::Reset { data, yes }) => reset(&Directory::open(data)?, *yes, json),
    }
}

fn begin(dir: &Directory<'_>, json: bool) -> anyhow::Result<()> {
    let (at, files) = (dir.path.display(), MasterFiles::new(dir.path));
    ensure!(
        !files.credential().exists(),
        "{at} already has a CA; `dfs status` shows the mode, and `dfs secure finish` ends a conversion"
    );
    let logged = dir.logged.unwrap_or(Logged::unknown(dir.cluster));
    ensure!(
        logged.authority.is_none(),
        "this cluster already has a CA, but {at} lacks it; use `dfs join` with a master token if another master has \
         it, `dfs secure restore` if you saved it, or `dfs secure reset`"
    );
    ensure!(logged.masters == 1, "{at} is a stopped member of a group; run this on the running leader");
    // An interrupted attempt may have stored one.
    let authority = match logged.load_authority(&files.authority())? {
        Some(authority) => authority,
        None => Authority::create(dir.cluster).context("cannot create the CA")?,
    };
    let provisioned = provision(dir.path, &authority, Provision { mode: Mode::Mixed, ..options() })?;
    if json {
        return print_json(&provisioned);
    }
    print_escaped!("created the CA of cluster {}", dir.cluster);
    provisioned.show_files();
    println!(
        "The cluster is not secure yet: it also serves machines without a credential. Next:\n\
         1. Join any other masters, then all chunk servers and clients, with `dfs token create` and `dfs join`.\n\
         2. Run `dfs secure finish`."
    );
    Ok(())
}

fn restore(dir: &Directory<'_>, ca: &Path, json: bool) -> anyhow::Result<()> {
    let at = dir.path.display();
    let logged = dir.logged.with_context(|| format!("the master of {at} is running; stop it first"))?;
    let provisioned = provision(dir.path, &logged.require_authority(ca)?, options())?;
    if json {
        return print_json(&provisioned);
    }
    print_escaped!("restored the CA of cluster {}; start the master", dir.cluster);
    provisioned.show_admin();
    if logged.authority.is_some() {
        println!("All credentials in the metadata stay valid.");
    } else {
        println!("The metadata lists no credentials, so all machines must join again. {REJOIN}");
    }
    Ok(())
}

/// Advice after all credentials have become invalid.
pub(super) const REJOIN: &str = "Create tokens with `dfs token create`, and run `dfs join --force` on each.";

fn reset(dir: &Directory<'_>, yes: bool, json: bool) -> anyhow::Result<()> {
    let at = dir.path.display();
    // The other members would not accept the new CA, so the change could never be committed.
    match dir.logged {
        Some(logged) if logged.masters > 1 => bail!(
            "{at} belongs to a group; stop all masters, run `dfs-master force-new-cluster` on this one, and repeat the reset"
        ),
        None if dir.path.join(member::PATH).exists() => {
            bail!("the master of {at} is running, and may belong to a group; stop it first")
        }
        Some(_) | None => {}
    }
    ensure!(
        yes,
        "a reset invalidates all credentials and tokens of cluster {}, so every machine must join again; nothing was \
         changed; repeat with --yes, or use `dfs secure restore` if you have the CA's key",
        dir.cluster
    );
    let mut authority = Authority::create(dir.cluster).context("cannot create the CA")?;
    match MasterFiles::new(dir.path).load_authority() {
        Ok(Some(old)) => authority.0.former_seeds = old.0.sealing_seeds().collect(),
        Ok(None) | Err(_) => eprintln!(
            "The old CA's key is missing, so the gateways' access keys and links with a password stop working; create new ones."
        ),
    }
    let provisioned = provision(dir.path, &authority, Provision { replace: true, ..options() })?;
    if json {
        return print_json(&provisioned);
    }
    print_escaped!("replaced the CA of cluster {}", dir.cluster);
    provisioned.show_files();
    println!("Once the master is running, all machines must join again. {REJOIN}");
    Ok(())
}
