//! `dfs setup chunkserver`: selects and prepares the disks' directories, and starts a chunk server on them.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};
use dfs_daemon::encryption::Requirement;
use dfs_daemon::fstab::{self, is_mount_point};
use dfs_daemon::kernel::{Feature, Kernel};
use dfs_proto::ids::ClusterId;
use dfs_proto::security::PrincipalRole;
use dfs_proto::units::ChunkSize;

use super::config_file::{self, ConfigFile, create_dirs};
use super::{Plan, enrol, service};
use crate::clock::Deadline;
use crate::connect::Target;
use crate::doctor::disks::{self, DEFAULT_DISK_DIR};
use crate::output::shown;

const PROGRAM: &str = "dfs-chunkserver";
const TEMPLATE: &str =
    "# Configuration of a chunk server. Keys are the long option names in `dfs-chunkserver --help`.\n";
/// The directory that is used if no disk is mounted.
const FALLBACK: &str = "/srv/dfs/data";
const TRUST_SYNCFS: &str = "trust-syncfs";
/// The unit cannot see these.
const HIDDEN: [&str; 5] = ["/home", "/root", "/run/user", "/tmp", "/var/tmp"];

#[derive(Debug, clap::Args)]
pub(super) struct Args {
    #[command(flatten)]
    enrol: enrol::Args,
    /// Add an empty directory, normally a disk's mount point; repeatable (default: every filesystem mounted under /srv/dfs, or
    /// else the directory /srv/dfs/data)
    #[arg(long = "disk", value_name = "DIR")]
    disks: Vec<PathBuf>,
    /// Address at which other machines reach this server (default: its address towards the master)
    #[arg(long, value_name = "HOST[:PORT]")]
    advertise: Option<String>,
    /// A label such as rack=a; repeatable. Replicas are spread over racks
    #[arg(long = "label", value_name = "LABEL")]
    labels: Vec<String>,
    /// Accept a kernel before Linux 5.8. This is safe only if its vendor has backported syncfs's reports of write errors
    #[arg(long)]
    trust_syncfs: bool,
    #[command(flatten)]
    encryption: Requirement,
}

pub(super) fn plan<'a>(target: &'a Target, args: &Args, plan: &mut Plan<'a>) -> anyhow::Result<()> {
    args.advertise.as_deref().map(super::check_resolves).transpose()?;
    let instance = instance()?;
    let unit = format!("{PROGRAM}@{instance}");
    service::require(PROGRAM, &unit, plan)?;
    let user = service::user(PROGRAM, plan)?;
    let role = PrincipalRole::ChunkServer;
    let membership =
        enrol::plan(target, &args.enrol, (role, &dfs_auth::paths::default_credential(role)), plan)?;

    let path = PathBuf::from(format!("/etc/dfs/chunkserver-{instance}.toml"));
    let mut config = ConfigFile::open(&path, TEMPLATE)?;
    if args.trust_syncfs {
        config.set(TRUST_SYNCFS, true);
    } else if !config.is_on(TRUST_SYNCFS) {
        Kernel::running().admit(&[Feature::SyncfsErrors])?;
    }
    let mut all: Vec<PathBuf> = config.list("disk").iter().map(PathBuf::from).collect();
    let (table, known) = (std::fs::read(fstab::PATH).unwrap_or_default(), all.len());
    let given = args.disks.iter().map(|disk| disk.canonicalize().or_else(|_| std::path::absolute(disk)));
    let given = given.collect::<Result<Vec<_>, _>>()?;
    for disk in if given.is_empty() && all.is_empty() { discover(&table)? } else { given } {
        if !all.iter().any(|known| known.canonicalize().as_ref().unwrap_or(known) == &disk) {
            all.push(disk);
        }
    }
    let encryption = config.require(args.encryption);
    for (at, disk) in all.iter().enumerate() {
        check_disk(disk, &all, &table, membership.cluster)?;
        encryption.check(disk)?;
        // A configured directory without a label may be the mount point of a missing disk, which must stay root's.
        let is_new = at >= known || is_mount_point(disk) || disk == Path::new(FALLBACK);
        plan_disk(disk, is_new, user, &table, plan);
    }
    membership.configure(target, &mut config);
    // Containers share a kernel, and a server would take its own socket for that of a neighbour with the same path.
    let host = dfs_proto::checksum::crc32c(dfs_proto::conn::host_name().as_bytes()).0;
    config.set_default("unix", format!("/run/{PROGRAM}/{instance}/socket-{host:08x}"));
    args.advertise.iter().for_each(|address| config.set("advertise", address.as_str()));
    args.enrol.name.iter().for_each(|name| config.set("name", name.as_str()));
    if !args.labels.is_empty() {
        config.set("label", args.labels.clone());
    }
    let needs_restart = config.is_changed;
    if all.len() > known {
        let texts = all.iter().map(|disk| config_file::utf8(disk));
        config.set("disk", texts.collect::<anyhow::Result<Vec<_>>>()?);
    }
    config.check(PROGRAM)?;
    let is_changed = config.plan(plan)?;
    let has_new_access = plan_access(&instance, &all, plan)?;
    if needs_restart || has_new_access || !plan_reload(&unit, &all, known, plan) {
        service::plan_start(unit, (&path, is_changed || has_new_access), plan);
    }
    Ok(())
}

/// Plans a reload, if the running server can take the new and replaced disks that way. Returns whether it can.
///
/// It cannot take a disk with data, nor a mount outside the directory that its unit may write to from the start.
fn plan_reload(unit: &str, all: &[PathBuf], known: usize, plan: &mut Plan<'_>) -> bool {
    let (empty, labelled): (Vec<_>, Vec<_>) =
        all.iter().cloned().partition(|disk| disks::label(disk).is_none());
    // A configured directory that is no mount point is a missing disk, not a new one.
    let new: Vec<_> =
        empty.into_iter().filter(|disk| is_mount_point(disk) || all[known..].contains(disk)).collect();
    let is_possible = !new.is_empty()
        && !labelled.is_empty()
        && new.iter().all(|disk| disk.starts_with(DEFAULT_DISK_DIR))
        && labelled.iter().all(|disk| all[..known].contains(disk))
        && plan.starts
        && service::systemctl(&["is-active", unit]).is_ok();
    if is_possible {
        let unit = unit.to_owned();
        plan.step(format!("reload {unit}, which adds the disks without a restart"), move || {
            service::systemctl(&["reload", &unit])?;
            let is_added = || Ok(new.iter().all(|disk| disks::label(disk).is_some()));
            let added = Deadline::after(service::READY_WITHIN).wait_for(is_added)?;
            ensure!(added, "the server has not taken the disks; see `journalctl -u {unit}`, or restart it");
            Ok(())
        });
    }
    is_possible
}

/// Returns the name of the instance that this machine has, or else that of a new one.
fn instance() -> anyhow::Result<String> {
    match &disks::files(Path::new("/etc/dfs"))[..] {
        [] => Ok("a".to_owned()),
        [(name, _)] => Ok(name.clone()),
        _ => bail!(
            "/etc/dfs configures several chunk servers; manage them by hand, as in docs/guide/install.md"
        ),
    }
}

/// Returns the filesystems that are mounted, or should be, directly under the default directory.
fn discover(table: &[u8]) -> anyhow::Result<Vec<PathBuf>> {
    let top = Path::new(DEFAULT_DISK_DIR);
    let entries = std::fs::read_dir(top).into_iter().flatten().flatten().map(|entry| entry.path());
    let listed = fstab::parse(table).map(|entry| entry.at).filter(|at| at.parent() == Some(top));
    let mut dirs: Vec<_> =
        entries.filter(|path| path.is_dir() && !path.ends_with("lost+found")).chain(listed).collect();
    dirs.sort();
    dirs.dedup();
    let is_disk =
        |dir: &PathBuf| is_mount_point(dir) || disks::label(dir).is_some() || dir == Path::new(FALLBACK);
    if let Some(at) = dirs.iter().find(|dir| !is_disk(dir)).map(shown) {
        bail!("no disk is mounted at {at}; mount one there, or name the directories to use with --disk");
    }
    Ok(if dirs.is_empty() { vec![FALLBACK.into()] } else { dirs })
}

fn check_disk(disk: &Path, all: &[PathBuf], table: &[u8], cluster: Option<ClusterId>) -> anyhow::Result<()> {
    let name = shown(disk);
    if let Some(at) = fstab::missing_mount(table, disk) {
        bail!("disk {name} is not mounted; run `mount {}` first", shown(at));
    }
    let is_hidden = HIDDEN.iter().any(|dir| disk.starts_with(dir));
    ensure!(!is_hidden, "the service cannot see {name}; use a directory under /srv/dfs");
    let is_nested = all.iter().any(|other| other != disk && disk.starts_with(other));
    ensure!(!is_nested, "disk {name} lies inside another one");
    if let Some(label) = disks::label(disk) {
        let is_ours = cluster.is_none_or(|cluster| cluster == label.cluster);
        ensure!(is_ours, "disk {name} holds data of another cluster ({}); use an empty one", label.cluster);
    } else if disk.exists() {
        let hint = "--disk takes a directory, so make a filesystem on a device and mount it first";
        ensure!(disk.is_dir(), "{name} is not a directory; {hint}");
        let mut names =
            std::fs::read_dir(disk).with_context(|| name.clone())?.flatten().map(|entry| entry.file_name());
        if let Some(found) = names.find(|found| found != "lost+found" && found != ".lock") {
            bail!("disk {name} is not empty (it contains {}); use an empty directory on it", shown(found));
        }
    } else {
        ensure!(!disk.starts_with("/dev"), "{name} does not exist");
    }
    Ok(())
}

fn plan_disk(disk: &Path, is_new: bool, user: Option<(u32, u32)>, table: &[u8], plan: &mut Plan<'_>) {
    let (name, path) = (shown(disk), disk.to_owned());
    let mount = disk.ancestors().find(|dir| is_mount_point(dir)).unwrap_or(disk);
    if mount.parent().is_none() {
        plan.note(format!(
            "{name} is on the root filesystem, which dfs can fill; give it disks of its own for production"
        ));
    } else if !fstab::parse(table).any(|entry| entry.at == mount) {
        let mount = shown(mount);
        plan.note(format!("{} does not list {mount}; make sure that it is mounted at boot", fstab::PATH));
    }
    if let Some(kind) = disks::unsupported_filesystem(mount) {
        plan.note(format!("{name} is on {kind}, which is not supported; use XFS, btrfs or ext4"));
    } else if disk.ancestors().find_map(disks::traits).is_some_and(|traits| !traits.reflinks) {
        let cost = disks::snapshot_cost(ChunkSize::DEFAULT);
        plan.note(format!("warning: {name} has no reflinks, so {cost}; {}", disks::USE_XFS));
    }
    if !is_new || disk.metadata().is_ok_and(|stat| user.is_none_or(|(uid, _)| uid == stat.uid())) {
        return plan.found(format!("disk {name}"));
    }
    plan.step(format!("prepare {name} for the user {PROGRAM}"), move || {
        create_dirs(&path)?;
        Ok(std::os::unix::fs::chown(&path, user.map(|(uid, _)| uid), user.map(|(_, gid)| gid))?)
    });
}

/// Lets the unit write to disks outside its default directory. Returns whether that changes the unit.
fn plan_access(instance: &str, all: &[PathBuf], plan: &mut Plan<'_>) -> anyhow::Result<bool> {
    let writable = disks::writable(Path::new("/etc"), instance);
    if all.iter().all(|disk| writable.iter().any(|dir| disk.starts_with(dir))) {
        return Ok(false);
    }
    let mut text = "[Service]\n".to_owned();
    for disk in all.iter().filter(|disk| !disk.starts_with(DEFAULT_DISK_DIR)) {
        let is_plain = |path: &&str| !path.contains(|c: char| c.is_whitespace() || "%\\\"':".contains(c));
        let unnameable = || format!("rename {}, which a unit cannot name", shown(disk));
        let path = disk.to_str().filter(is_plain).with_context(unnameable)?;
        text.push_str(&format!("ReadWritePaths=-{path}\n"));
    }
    let drop_in = format!("/etc/systemd/system/{PROGRAM}@{instance}.service.d/dfs-setup.conf");
    config_file::plan_text(drop_in.into(), text, plan)
}
