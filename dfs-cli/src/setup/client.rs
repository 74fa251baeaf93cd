//! `dfs setup client`: adds the cluster to `/etc/fstab`, and mounts it.

use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};
use dfs_daemon::fstab::{self, Entry};
use dfs_daemon::mount_point::set_immutable;
use dfs_proto::security::PrincipalRole;
use dfs_proto::words::shell_word;

use super::config_file::create_dirs;
use super::{Plan, enrol, service};
use crate::connect::Target;
use crate::mounts;
use crate::output::shown;

/// The boot does not wait for the mount, and the mount waits for the cluster.
const OPTIONS: &str = "_netdev,nofail";

#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// The mount point, which is created if it is missing
    #[arg(value_name = "DIR", default_value = "/mnt/dfs")]
    mount_point: PathBuf,
    #[command(flatten)]
    enrol: enrol::Args,
    /// Further mount options, such as `subdir=/home`, or `cachedir=/var/cache/dfs,cachesize=500G` for a disk cache; see `dfs-fuse --help`
    #[arg(long, short = 'o', value_name = "OPTIONS")]
    options: Option<String>,
}

pub(super) fn plan<'a>(target: &'a Target, args: &Args, plan: &mut Plan<'a>) -> anyhow::Result<()> {
    let program = crate::programs::find("dfs-fuse").ok().context(
        "dfs-fuse is not installed; install the package dfs-client, or run the tarball's install.sh",
    )?;
    let role = PrincipalRole::Client;
    let membership =
        enrol::plan(target, &args.enrol, (role, &dfs_auth::paths::default_credential(role)), plan)?;
    let at = resolve(&args.mount_point)?;
    let (name, source) = (shown(&at), membership.masters.to_string());
    let options = [OPTIONS].into_iter().chain(args.options.as_deref()).collect::<Vec<_>>().join(",");
    service::run(program, &["--print-config", "--master", &source, "-o", &options, "/"])?;

    let is_mounted = check_mount_point(&at)?;
    if !is_mounted && !at.exists() {
        let at = at.clone();
        plan.step(format!("create {name}"), move || Ok(create_dirs(&at)?));
    }
    let cache_dir =
        options.rsplit(',').find_map(|option| option.strip_prefix("cachedir=")).map(PathBuf::from);
    if let Some(dir) = cache_dir.filter(|dir| !dir.exists()) {
        let cache = shown(&dir);
        ensure!(
            !dir.starts_with(&at),
            "cachedir {cache} is inside the mount point; choose a directory on a local disk"
        );
        plan.step(format!("create {cache}"), move || Ok(create_dirs(&dir)?));
    }
    let entry = Entry { source, at: at.clone(), fs_type: "dfs".to_owned(), options };
    let is_changed = plan_entry(entry, args.options.as_deref(), plan)?;
    if is_mounted {
        plan.found(format!("{name} mounted"));
    } else if is_changed {
        let at = at.clone();
        let what = format!("make {name} immutable, so that no file lands on the local disk under it");
        plan.step(what, move || {
            // Some filesystems lack the flag, and a container may lack the capability.
            if let Err(error) = File::open(&at).and_then(|dir| set_immutable(&dir, true)) {
                eprintln!("warning: cannot make {} immutable: {error}", shown(&at));
            }
            Ok(())
        });
    }
    if plan.starts && (is_changed || !is_mounted) {
        let what = if is_mounted { "tell systemd of it".to_owned() } else { format!("mount {name}") };
        plan.step(what, move || mount(&at, is_mounted));
    } else if !is_mounted {
        plan.note(format!("nothing was mounted; run `mount {}`", shell_word(&at)));
    }
    let has_server = !crate::doctor::disks::files(Path::new("/etc/dfs")).is_empty();
    if has_server && is_changed {
        plan.note("this machine also has a chunk server; see \"A client and a chunk server on one machine\" in install.md");
    }
    Ok(())
}

/// Resolves symbolic links, which a mount unit's name must not have, without entering a mount at the path itself.
fn resolve(path: &Path) -> anyhow::Result<PathBuf> {
    let path: PathBuf = std::path::absolute(path)?.components().collect();
    if mounts::of_dfs()?.iter().any(|mount| mount.at == path) {
        return Ok(path);
    }
    let existing =
        path.ancestors().find_map(|dir| Some((dir.canonicalize().ok()?, path.strip_prefix(dir).ok()?)));
    Ok(existing
        .map_or_else(|| path.clone(), |(dir, rest)| dir.components().chain(rest.components()).collect()))
}

/// Returns whether dfs is mounted there. Fails if anything else is in the way.
fn check_mount_point(at: &Path) -> anyhow::Result<bool> {
    let name = shown(at);
    match mounts::all()?.iter().rfind(|mount| mount.at == at).map(|mount| mount.fs_type.as_str()) {
        Some(fs_type) if dfs_daemon::mountinfo::FS_TYPES.contains(&fs_type) => return Ok(true),
        Some("autofs") => return Ok(false),
        Some(other) => bail!("a filesystem of type {other} is mounted at {name}; choose another directory"),
        None => {}
    }
    if at.symlink_metadata().is_ok() {
        let entries = std::fs::read_dir(at).with_context(|| format!("cannot use {name} as a mount point"));
        let is_empty = entries?.next().is_none();
        ensure!(is_empty, "{name} is not empty, and a mount would hide its files; choose another directory");
    }
    Ok(false)
}

/// Plans the line in fstab, unless the mount point has one. Returns whether the file changes.
fn plan_entry(entry: Entry, asked: Option<&str>, plan: &mut Plan<'_>) -> anyhow::Result<bool> {
    let read = || match std::fs::read(fstab::PATH) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(Vec::new()),
        other => other.with_context(|| format!("cannot read {}", fstab::PATH)),
    };
    let (table, name) = (read()?, shown(&entry.at));
    if let Some(found) = fstab::parse(&table).find(|found| found.at == entry.at) {
        let (file, fs_type) = (fstab::PATH, found.fs_type.as_str());
        let is_dfs = ["dfs", "fuse.dfs", "fuseblk.dfs"].contains(&fs_type);
        ensure!(is_dfs, "{file} has a filesystem of type {fs_type} at {name}; choose another directory");
        let has = |option: &str| found.options.split(',').any(|other| other == option);
        let has_all = asked.is_none_or(|options| options.split(',').all(has));
        ensure!(
            has_all,
            "{file} already has a line for {name}, with other options; edit it, and mount again"
        );
        plan.found(format!("{name} in {file}"));
        return Ok(false);
    }
    let line = entry.line();
    plan.step(format!("add `{}` to {}", String::from_utf8_lossy(&line).trim(), fstab::PATH), move || {
        let table = read()?;
        let separator = if table.last().is_some_and(|last| *last != b'\n') { &b"\n"[..] } else { b"" };
        // In place, because a container may have the file as a bind mount.
        let mut file = File::options().create(true).append(true).open(fstab::PATH)?;
        let written = file.write_all(&[separator, &line].concat()).and_then(|()| file.sync_all());
        Ok(written.inspect_err(|_| drop(file.set_len(table.len() as u64)))?)
    });
    Ok(true)
}

fn mount(at: &Path, is_mounted: bool) -> anyhow::Result<()> {
    if !Path::new("/run/systemd/system").is_dir() {
        return if is_mounted { Ok(()) } else { service::run("mount", &[at]).map(drop) };
    }
    service::systemctl(&["daemon-reload"])?;
    // As a unit, the client outlives the administrator's login session.
    let unit = service::run("systemd-escape", &[Path::new("--path"), Path::new("--suffix=mount"), at])?;
    service::bring_up("start", unit.trim())
}
