//! `dfs setup master`: creates a secure cluster or joins one, and tells how to add the other machines.

use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use dfs_auth::paths::MASTER_DATA;
use dfs_daemon::encryption::Requirement;
use dfs_daemon::kernel::{Feature, Kernel};
use dfs_proto::conn::{Endpoint, host_name, port};
use dfs_proto::security::{PrincipalRole, Token};

use super::config_file::{ConfigFile, create_dirs};
use super::{Plan, enrol, service};
use crate::clock::Deadline;
use crate::connect::{Target, Until};
use crate::master::health::is_up;
use crate::master_dir::MasterDir;
use crate::output::shown;
use crate::{join, values};

const PROGRAM: &str = "dfs-master";
const CONFIG: &str = "/etc/dfs/master.toml";
const TEMPLATE: &str = include_str!("../../../packaging/etc/master.toml");

#[derive(Debug, clap::Args)]
pub(super) struct Args {
    #[command(flatten)]
    enrol: enrol::Args,
    /// Address at which other machines reach this master (default: the first master's host name, and a further one's IP address)
    #[arg(long, value_name = "HOST[:PORT]", value_parser = values::advertised)]
    advertise: Option<Endpoint>,
    /// For a new cluster: the default replication goal, from 1 to 16 (default: 3)
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u8).range(1..=16), conflicts_with = "token_file")]
    replicas: Option<u8>,
    #[command(flatten)]
    encryption: Requirement,
}

pub(super) fn plan<'a>(target: &'a Target, args: &'a Args, plan: &mut Plan<'a>) -> anyhow::Result<()> {
    let token = args.enrol.token(PrincipalRole::Master)?;
    args.advertise.iter().try_for_each(|address| super::check_resolves(&address.to_string()))?;
    service::require(PROGRAM, PROGRAM, plan)?;
    Kernel::running().admit(&[Feature::FsyncErrors])?;
    let mut config = ConfigFile::open(CONFIG, TEMPLATE)?;
    let dir = MasterDir(config.get("data").unwrap_or(MASTER_DATA).into());
    let fstab = std::fs::read(dfs_daemon::fstab::PATH).unwrap_or_default();
    if let Some(at) = dfs_daemon::fstab::missing_mount(&fstab, &dir.0) {
        bail!("the data directory {} is not mounted; mount {} first", shown(&dir.0), shown(at));
    }
    let encryption = config.require(args.encryption);
    encryption.check(&dir.0)?;
    config.get("audit-log").into_iter().try_for_each(|log| encryption.check(&dir.0.join(log)))?;
    let cluster = dir.cluster()?;
    if let Some(user) = service::user(PROGRAM, plan)?.filter(|_| !dir.0.exists()) {
        let path = dir.0.clone();
        plan.step(format!("create {}", shown(&path)), move || create_data_dir(&path, user));
    }
    if let Some(address) = &args.advertise
        && config.get("advertise").and_then(|text| Endpoint::parse(text, port::MASTER).ok()).as_ref()
            != Some(address)
    {
        config.set("advertise", address.to_string());
    }
    args.enrol.name.iter().for_each(|name| config.set("name", name.as_str()));
    // A secure cluster's admin port requires TLS and a login.
    if !dir.is_open() {
        config.set_default("admin", "0.0.0.0");
    }
    let advertise = config.get("advertise").map(values::advertised).transpose().context(CONFIG)?;
    let name = config.get("name").map_or_else(host_name, str::to_owned);
    let creates = cluster.is_none() && token.is_none();
    match (token, cluster) {
        (Some(token), _) => plan_join(target, token, (&dir, name), advertise.clone(), plan)?,
        (None, None) => plan_creation(target, &dir, args.replicas, advertise.clone(), plan)?,
        (None, Some(cluster)) => plan.found(format!("the master of cluster {cluster} in {}", shown(&dir.0))),
    }
    let listen = Endpoint::parse(config.get("listen").unwrap_or("0.0.0.0"), port::MASTER).context(CONFIG)?;
    let is_changed = config.plan(plan)?;
    service::plan_start(PROGRAM.to_owned(), (Path::new(CONFIG), is_changed), plan);
    if plan.starts {
        plan.step("wait until this master has the cluster's metadata", move || await_member(&dir, listen));
    }
    if args.replicas.is_some() && !creates {
        plan.note(
            "--replicas applies only to a new cluster; change the goal of this one with `dfs goal set`",
        );
    }
    if args.enrol.token_file.is_none() {
        plan.next(NEXT);
    }
    if creates && advertise.is_none() {
        let host = host_name();
        plan.note(format!(
            "other machines must resolve the name {host}; otherwise repeat this with --advertise ADDRESS"
        ));
    }
    Ok(())
}

const NEXT: &str = "\
Install the packages on each other machine, and run one of these commands here for it. A failover needs three masters.
  dfs token create --role master | ssh root@HOST dfs setup master --token-file -
  dfs token create --role chunkserver | ssh root@HOST dfs setup chunkserver --token-file -
  dfs token create --role client | ssh root@HOST dfs setup client /mnt/dfs --token-file -
  dfs token create --role client | ssh root@HOST dfs setup gateway --token-file -
Further roles on this machine need no token: `dfs setup chunkserver`, `dfs setup client /mnt/dfs`, `dfs setup gateway`.
Then check the cluster with `dfs status`, and save its CA with `dfs backup DIR`.";

fn create_data_dir(path: &Path, (uid, gid): (u32, u32)) -> anyhow::Result<()> {
    create_dirs(dfs_auth::secret_file::parent(path))?;
    dfs_auth::secret_file::create_dir(path)?;
    Ok(std::os::unix::fs::chown(path, Some(uid), Some(gid))?)
}

fn plan_creation(
    target: &Target,
    dir: &MasterDir,
    replicas: Option<u8>,
    advertise: Option<Endpoint>,
    plan: &mut Plan<'_>,
) -> anyhow::Result<()> {
    // An existing credential shows that the administrator meant to join a cluster, not to create one.
    let joined = [PrincipalRole::Master, PrincipalRole::ChunkServer, PrincipalRole::Client]
        .map(dfs_auth::paths::default_credential);
    let joined = joined.iter().find(|path| path.exists()).map(|path| format!("{} exists", shown(path)));
    let named = target.master.as_ref().map(|_| "a master's address is given".to_owned());
    if let Some(evidence) = named.or(joined) {
        bail!(
            "no cluster was created, because {evidence}; to join that cluster, give --token-file with a token from \
             `dfs token create --role master`"
        );
    }
    join::master::check_unused(dir)?;
    let mut init: Vec<PathBuf> = vec!["init".into(), "--secure".into(), "--data".into(), dir.0.clone()];
    init.extend(replicas.map(|count| format!("--replicas={count}").into()));
    init.extend(advertise.map(|address| format!("--advertise={address}").into()));
    let program = crate::programs::find(PROGRAM)?;
    plan.step(format!("create a secure cluster in {}", shown(&dir.0)), move || {
        service::run(program, &init).map(drop)
    });
    Ok(())
}

fn plan_join(
    target: &Target,
    token: Token,
    (dir, name): (&MasterDir, String),
    advertise: Option<Endpoint>,
    plan: &mut Plan<'_>,
) -> anyhow::Result<()> {
    let (masters, at) = (enrol::masters(target, &token.masters)?, shown(&dir.0));
    let is_member = join::master::is_member(dir, &token)?;
    let (dir, files) = (dir.clone(), dir.files());
    if is_member && files.credential().exists() {
        plan.found(format!("a master of cluster {} in {at}, so the token is not used", token.cluster));
        if !files.admin_credential().exists() {
            plan.step("get an admin credential", move || join::master::add_admin(&dir, &masters, &name));
        }
        return Ok(());
    }
    let what = format!("join cluster {} at {masters} with the data directory {at}", token.cluster);
    plan.step(what, move || {
        let advertise = advertise.as_ref().filter(|_| !is_member);
        join::master::join(&token, &masters, &dir, (&name, advertise), false)?;
        join::master::add_admin(&dir, &masters, &name)
    });
    Ok(())
}

/// Waits until a leader serves, and this member has caught up with it.
fn await_member(dir: &MasterDir, listen: Endpoint) -> anyhow::Result<()> {
    let (id, credential) = (dir.member()?, dir.files().credential());
    let credential = if dir.is_open() { dfs_auth::NONE.into() } else { credential };
    let target = Target::at(&crate::discover::dialable(listen).to_string(), &credential);
    let ready = Deadline::after(service::READY_WITHIN).poll(|| {
        let report = target.survey(Until::Leader)?.report().filter(|report| report.serving);
        let own = report.and_then(|report| report.masters.into_iter().find(|member| member.id == id));
        if let Some(trouble) = own.as_ref().and_then(|own| own.trouble.as_ref()) {
            bail!("{trouble}");
        }
        Ok(own.filter(|own| is_up(own) && !own.catching_up))
    })?;
    ready.context("it is running, but has no leader or is still catching up; see `dfs master list`")?;
    Ok(())
}
