//! `dfs join` with a master token. It gives an existing member its credential, or adds a new member to the group.

use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context, ensure};
use dfs_auth::MasterFiles;
use dfs_auth::paths::MASTER_DATA;
use dfs_proto::conn::{Endpoint, MasterList, host_name};
use dfs_proto::security::{Fingerprint, Identity, PrincipalRole, Token};

use super::{Args, advise_owner, already_joined, enrol, show};
use crate::connect::Target;
use crate::discover::LocalMaster;
use crate::master_dir::MasterDir;
use crate::output::{say, shown};

pub(super) fn run(target: &Target, token: &Token, masters: &MasterList, args: &Args) -> anyhow::Result<()> {
    let (dir, name) = (directory(token, args.data.as_deref())?, args.name.clone().unwrap_or_else(host_name));
    args.encryption.check(&dir.0)?;
    let (identity, next) = join(token, masters, &dir, (&name, args.advertise.as_ref()), args.force)?;
    let path = dir.files().credential();
    show(target, &identity, &path, masters)?;
    // During a conversion, the leader refuses this until all masters have joined.
    let admin = add_admin(&dir, masters, &name);
    if !target.json {
        say!("{next}");
        advise_owner(&path, "dfs-master");
        if admin.is_err() {
            say!("To run `dfs` on this machine while another master leads, also join with an admin token.");
        }
    }
    Ok(())
}

/// Returns whether the directory has metadata of the token's cluster. Fails if it has anything else.
pub(crate) fn is_member(dir: &MasterDir, token: &Token) -> anyhow::Result<bool> {
    let Some(own) = dir.cluster()? else { return check_unused(dir).map(|()| false) };
    let (at, other) = (shown(&dir.0), token.cluster);
    ensure!(
        own == other,
        "{at} belongs to cluster {own}, but the token is for cluster {other}; use an empty data directory"
    );
    Ok(true)
}

/// Stores the master's credential, and registers a new member. Returns its identity and advice on the next step.
pub(crate) fn join(
    token: &Token,
    masters: &MasterList,
    dir: &MasterDir,
    (name, advertise): (&str, Option<&Endpoint>),
    force: bool,
) -> anyhow::Result<(Identity, String)> {
    let (path, is_member) = (dir.files().credential(), is_member(dir, token)?);
    ensure!(
        !is_member || advertise.is_none(),
        "{} is already a member; set `advertise` in the master's configuration",
        shown(&dir.0)
    );
    // An earlier attempt may have used the token, and then failed to register the member.
    let is_resumed = !is_member
        && !force
        && dir.authority().is_some_and(|root| Fingerprint::of(&root.0) == token.authority);
    ensure!(is_resumed || force || !path.exists(), already_joined(&path));
    let program = (!is_member).then(|| crate::programs::find("dfs-master")).transpose()?;

    let stored = if is_resumed { dir.files().keyring()?.identity() } else { None };
    let identity = stored.map_or_else(|| enrol(token, masters, name, &path), Ok)?;
    let next = match program {
        Some(program) => register(&program, dir, masters, name, advertise)?,
        None => "A running master switches to it by itself.".to_owned(),
    };
    Ok((identity, next))
}

/// Precedes the name of a joined master in that of its admin credential.
pub(crate) const ADMIN_PREFIX: &str = "admin@";

/// Gives the master's directory an admin credential, as the first master's has, so that `dfs` works on every master.
pub(crate) fn add_admin(dir: &MasterDir, masters: &MasterList, name: &str) -> anyhow::Result<()> {
    let path = dir.files().admin_credential();
    if crate::master_dir::authority_of(&path) == dir.authority() {
        return Ok(());
    }
    let target = Target::at(&masters.to_string(), &dir.files().credential());
    let token = crate::token::create::for_this_machine(&target, PrincipalRole::Admin)?;
    // The plain name must stay unique for `dfs credential revoke`.
    enrol(&token, masters, &format!("{ADMIN_PREFIX}{name}"), &path).map(drop)
}

/// Returns `data`, or else the directory of the running master that has yet to join, or else the packaged one.
fn directory(token: &Token, data: Option<&Path>) -> anyhow::Result<MasterDir> {
    if let Some(data) = data {
        return Ok(MasterDir(data.to_owned()));
    }
    let mut running: Vec<_> = LocalMaster::all().into_iter().map(|master| master.dir).collect();
    running.retain(|dir| dir.cluster().is_ok_and(|own| own == Some(token.cluster)));
    ensure!(running.len() < 2, "several masters of this cluster run on this machine; select one with --data");
    Ok(running.pop().unwrap_or_else(|| MasterDir(MASTER_DATA.into())))
}

/// Fails if the directory holds anything but the remains of an interrupted join.
pub(crate) fn check_unused(dir: &MasterDir) -> anyhow::Result<()> {
    const OWN: [&str; 6] = [MasterFiles::DIR, ".lock", "member.json", "log", "snapshot", "lost+found"];
    for entry in std::fs::read_dir(&dir.0).into_iter().flatten().flatten() {
        let name = shown(entry.file_name());
        ensure!(
            OWN.contains(&name.as_str()) || name.ends_with(".tmp"),
            "{} is not empty (it contains {name}), and the token was not used; use an empty data directory",
            shown(&dir.0)
        );
    }
    Ok(())
}

/// Runs `dfs-master join`, and returns its advice.
fn register(
    program: &Path,
    dir: &MasterDir,
    masters: &MasterList,
    name: &str,
    advertise: Option<&Endpoint>,
) -> anyhow::Result<String> {
    let mut master = Command::new(program);
    master.args(["join", &format!("--master={masters}"), &format!("--name={name}"), "--data"]).arg(&dir.0);
    master.args(advertise.map(|address| format!("--advertise={address}")));
    let output = master.stdin(Stdio::null()).output().context("cannot start dfs-master")?;
    let [stdout, stderr] = [&output.stdout, &output.stderr].map(|text| String::from_utf8_lossy(text));
    ensure!(
        output.status.success(),
        "{}; the credential is stored, so repeat this command with the same token once that is solved",
        stderr.trim().trim_start_matches("dfs-master: ")
    );
    Ok(stdout.trim().to_owned())
}
