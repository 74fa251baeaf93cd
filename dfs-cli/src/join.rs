//! `dfs join`: redeems a token, and stores the credential where the programs of its role look for it.
//!
//! A token may have only one use, so everything that can be checked is checked before it is sent.

pub(crate) mod master;

use std::io::Write;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use dfs_auth::paths::default_credential;
use dfs_auth::{CredentialFile, Joined, NONE, secret_file};
use dfs_daemon::encryption::Requirement;
use dfs_manage::progress::Progress;
use dfs_proto::conn::{CredentialStore, Endpoint, MasterList, host_name};
use dfs_proto::security::{Identity, PrincipalRole, Token};
use dfs_proto::words::shell_word;

use crate::connect::{Runtime, Target, caller};
use crate::output::{json_or, say, shown};
use crate::{token, values};

/// More than a master's credential and CA key take together.
const SPACE_NEEDED: usize = 16 << 10;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// File with the token from `dfs token create`, or - for standard input
    #[arg(long, value_name = "FILE")]
    token_file: PathBuf,
    /// Name of the credential in reports, unless the token sets one (default: the host name)
    #[arg(long, value_parser = values::credential_name)]
    name: Option<String>,
    /// For a master: its data directory (default: that of the master running here, or /var/lib/dfs-master). An empty one becomes a new member of the group
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    /// For a new master: the address at which others will reach it (default: this machine's IP address, port 9400)
    #[arg(long, value_name = "HOST[:PORT]", value_parser = values::advertised)]
    advertise: Option<Endpoint>,
    /// Replace an existing credential. This does not revoke it
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    encryption: Requirement,
}

/// Joins. `file` is the value of `--credential`. `DFS_CREDENTIAL` does not count, since it names a credential in use.
pub(crate) fn run(target: &Target, file: Option<&Path>, args: &Args) -> anyhow::Result<()> {
    let token = token::text::read(&args.token_file)?;
    let masters = masters(target, &token.masters)?;
    ensure!(!masters.endpoints().is_empty(), "the token has no address; give the master's with --master");
    if token.role == PrincipalRole::Master {
        ensure!(
            file.is_none(),
            "a master keeps its credential in its data directory; use --data, not --credential"
        );
        return master::run(target, &token, &masters, args);
    }
    ensure!(
        args.data.is_none() && args.advertise.is_none(),
        "--data and --advertise are for masters, but this is a {} token",
        token.role
    );
    ensure!(file != Some(Path::new(NONE)), "for `dfs join`, --credential names the file to create");
    let path = file.map_or_else(|| default_credential(token.role), Path::to_owned);
    args.encryption.check(&path)?;
    ensure!(args.force || !path.is_file(), already_joined(&path));
    let name = args.name.clone().unwrap_or_else(|| match token.role {
        PrincipalRole::Admin | PrincipalRole::Monitor => caller(),
        PrincipalRole::Master | PrincipalRole::ChunkServer | PrincipalRole::Client => host_name(),
    });
    let replaced = dfs_auth::keyring(None, &path).ok().and_then(|keyring| keyring.identity());
    let identity = enrol(&token, &masters, &name, &path)?;
    show(target, &identity, &path, &masters)?;
    if let Some(old) = replaced.filter(|old| old.cluster == identity.cluster) {
        advise_revocation(&old);
    }
    if !target.json {
        advise(identity.role, &path, &masters);
    }
    Ok(())
}

/// Returns the addresses of `--master`, or else `known`.
pub(crate) fn masters(target: &Target, known: &[String]) -> anyhow::Result<MasterList> {
    Ok(match &target.master {
        Some(text) => MasterList::parse(text)?,
        None => MasterList::of(known.iter().map(String::as_str))?,
    })
}

fn already_joined(path: &Path) -> String {
    format!("{} already exists, and the token was not used; to replace it, repeat with --force", shown(path))
}

/// Redeems a token and stores the credential at `path`. A master's CA key is stored beside it.
pub(crate) fn enrol(
    token: &Token,
    masters: &MasterList,
    name: &str,
    path: &Path,
) -> anyhow::Result<Identity> {
    let advice = if rustix::process::geteuid().is_root() { "" } else { "run as root, or " };
    let file = shown(path);
    let reserved = reserve(path).with_context(|| {
        format!("the token was not used, because {file} cannot be written ({advice}choose another place)")
    })?;
    let progress = Progress::show("joining");
    let joined = Runtime::new()?.block_on(dfs_auth::join(token, masters, name)).context("cannot join")?;
    drop((progress, reserved));
    let id = joined.identity.principal;
    store(&joined, path).with_context(|| {
        format!("cannot store {file}; run `dfs credential revoke {id}`, and join with a new token")
    })?;
    Ok(joined.identity)
}

/// Proves that a credential can be written to `path`, and holds the space until the result is dropped.
fn reserve(path: &Path) -> anyhow::Result<std::fs::File> {
    let path = path.canonicalize().unwrap_or_else(|_| path.to_owned());
    let is_file_name = path.file_name().is_some() && !path.as_os_str().as_encoded_bytes().ends_with(b"/");
    match path.metadata() {
        Ok(existing) => ensure!(existing.is_file(), "it is not a regular file"),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            ensure!(is_file_name, "it names a directory")
        }
        Err(error) => return Err(error.into()),
    }
    let dir = secret_file::parent(&path);
    restore_chunk_server_home(dir)?;
    secret_file::create_dir(dir)?;
    let mut probe = tempfile::tempfile_in(dir)?;
    probe.write_all(&[0; SPACE_NEEDED])?;
    probe.sync_all()?;
    Ok(probe)
}

/// Creates the home of the chunk server's user for that user, if it is missing and `dir` is in it. The service could not enter
/// one of root's, and systemd corrects only the directories below it.
fn restore_chunk_server_home(dir: &Path) -> anyhow::Result<()> {
    if let Some(user) = nix::unistd::User::from_name("dfs-chunkserver").ok().flatten()
        && dir.starts_with(&user.dir)
        && !user.dir.exists()
    {
        secret_file::create_dir(&user.dir)?;
        std::os::unix::fs::chown(&user.dir, Some(user.uid.as_raw()), Some(user.gid.as_raw()))?;
    }
    Ok(())
}

fn store(joined: &Joined, path: &Path) -> std::io::Result<()> {
    // First, because a running master reads both once its credential appears.
    if let Some((authority, data)) = joined.authority.as_ref().zip(path.ancestors().nth(2)) {
        dfs_auth::MasterFiles::new(data).save_authority(authority)?;
    }
    CredentialFile::new(path).save(&joined.credential)
}

fn show(target: &Target, identity: &Identity, path: &Path, masters: &MasterList) -> anyhow::Result<()> {
    let Identity { cluster, role, principal, .. } = identity;
    let value = serde_json::json!({
        "cluster": cluster,
        "role": role,
        "id": principal,
        "credential": path.to_string_lossy(),
        "masters": masters.endpoints().iter().map(Endpoint::to_string).collect::<Vec<_>>(),
    });
    let line =
        format!("joined cluster {cluster} with {role} credential {principal}, stored in {}", shown(path));
    json_or(target.json, &value, || say!("{line}"))
}

fn advise_revocation(old: &Identity) {
    let consequence = match old.role {
        PrincipalRole::ChunkServer => "chunk servers that used it cannot register with the new one",
        _ => "it stays valid",
    };
    let id = old.principal;
    eprintln!(
        "dfs: this replaced credential {id}; unless it is revoked (`dfs credential revoke {id}`), {consequence}"
    );
}

/// Prints the next step.
fn advise(role: PrincipalRole, path: &Path, masters: &MasterList) {
    let is_default = path == default_credential(role);
    let option = if is_default { String::new() } else { format!(" --credential {}", shell_word(path)) };
    match role {
        PrincipalRole::ChunkServer => {
            say!(
                "Next: start the chunk server's service, or run `dfs-chunkserver --master {masters} --disk DIR{option}`."
            );
            say!("A running server that looks for this file switches to it by itself.");
            advise_owner(path, "dfs-chunkserver");
        }
        PrincipalRole::Client if path == Path::new(crate::programs::GATEWAY_CREDENTIAL) => {
            say!(
                "Next: set `master` in /etc/dfs/gateway.toml, and run `systemctl enable --now dfs-gateway`."
            );
            advise_owner(path, "dfs-gateway");
        }
        PrincipalRole::Client => {
            say!("Next: mount with `dfs-fuse --master {masters}{option} DIR`, fstab or the service.");
            say!("A running mount that looks for this file switches to it by itself.");
        }
        PrincipalRole::Admin | PrincipalRole::Monitor | PrincipalRole::Master => {
            say!("Next: run `dfs{option} status`.")
        }
    }
}

/// Advises a change of owner if root owns the credential. It gets its directory's owner: root, until the service's package is installed.
fn advise_owner(path: &Path, user: &str) {
    if path.metadata().is_ok_and(|file| file.uid() == 0) {
        say!(
            "The credential belongs to root. If the service runs as {user}, give that user the file and its directory."
        );
    }
}
