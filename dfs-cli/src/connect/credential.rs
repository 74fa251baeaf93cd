//! The credential with which a command connects, and the explanation of a refusal.

use std::fmt;
use std::io;
use std::path::{Path, PathBuf};

use anyhow::Context;
use dfs_auth::{CredentialFile, MasterFiles, NONE};
use dfs_proto::conn::{CallError, CredentialStore, Hello, Keyring, Role, host_name};
use dfs_proto::ids::{ClusterId, Ino};
use dfs_proto::meta::Creds;
use dfs_proto::security::{self, PrincipalRole};
use dfs_proto::status::Status;
use rustix::process::{getegid, geteuid, getgroups};

use crate::output::shown;

/// More supplementary groups would not fit into the handshake.
const GROUPS_MAX: usize = 2048;

/// A credential file, or by default none.
#[derive(Clone, Debug, Default)]
pub(crate) struct Credential {
    pub(crate) keyring: Keyring,
    pub(crate) path: Option<PathBuf>,
    /// Requests name root as their user. An export that squashes root still maps them.
    pub(super) acts_as_root: bool,
}

impl Credential {
    /// Opens the value of `--credential`.
    pub(super) fn named(path: &Path) -> anyhow::Result<Credential> {
        if path == Path::new(NONE) {
            return Ok(Credential::default());
        }
        let keyring = dfs_auth::keyring(Some(path), path).context("cannot use the credential")?;
        Ok(Credential { keyring, path: Some(path.to_owned()), acts_as_root: false })
    }

    /// Opens a default location. Returns `None` if it holds no credential that the caller can read.
    pub(super) fn at_default(path: &Path) -> anyhow::Result<Option<Credential>> {
        let keyring = dfs_auth::keyring(None, path).context("cannot use the default credential")?;
        Ok(Credential::if_present(keyring, path))
    }

    /// Opens a file that another user's process has named. It is never renewed, because that user could redirect the write.
    pub(super) fn borrowed(path: &Path) -> Option<Credential> {
        Credential::if_present(Keyring::open(ReadOnly(CredentialFile::new(path))).ok()?, path)
    }

    fn if_present(keyring: Keyring, path: &Path) -> Option<Credential> {
        keyring.identity().map(|_| Credential { keyring, path: Some(path.to_owned()), acts_as_root: false })
    }

    /// Returns the value of `--credential` that selects the same in another program.
    pub(crate) fn option(&self) -> &Path {
        self.path.as_deref().unwrap_or(Path::new(NONE))
    }

    pub(super) fn role(&self) -> Option<PrincipalRole> {
        self.keyring.identity().map(|identity| identity.role)
    }

    /// Returns the certificate of its CA.
    pub(super) fn authority(&self) -> Option<security::Blob> {
        self.keyring.credential().map(|credential| credential.root)
    }

    /// Returns the masters' addresses that it remembers.
    pub(super) fn masters(&self) -> Vec<String> {
        self.keyring.credential().map(|credential| credential.masters).unwrap_or_default()
    }

    /// Returns the address of `dfs cluster create --advertise`, which the admin credential in the master's directory holds.
    /// The addresses in other credentials may be outdated.
    pub(crate) fn advertised(&self) -> Vec<String> {
        let is_first_admin = self.option().parent().is_some_and(|dir| dir.ends_with(MasterFiles::DIR));
        if is_first_admin { self.masters() } else { Vec::new() }
    }

    /// Returns the handshake of this command.
    pub(super) fn hello(&self, cluster: Option<ClusterId>) -> Hello {
        let groups = getgroups().unwrap_or_default().into_iter().take(GROUPS_MAX).map(|gid| gid.as_raw());
        let user = Creds { uid: geteuid().as_raw(), gid: getegid().as_raw(), groups: Some(groups.collect()) };
        let user = if self.acts_as_root { Creds::default() } else { user };
        Hello { user: Some(user), ..Hello::new(Role::Tool, caller(), cluster) }.with_keyring(&self.keyring)
    }

    /// Returns a note on the credential for the end of a refusal, or nothing if there is no credential.
    pub(super) fn note(&self) -> String {
        let used = self.role().zip(self.path.as_ref());
        used.map(|(role, path)| format!(" (using the {role} credential {})", shown(path))).unwrap_or_default()
    }

    /// Converts the failure of a request. If the credential's limits may be the cause, says so.
    pub(super) fn explain(&self, error: CallError) -> anyhow::Error {
        let export = self.keyring.export();
        let is_limited = self.role().is_some_and(|role| role != PrincipalRole::Admin);
        let cause = match error.status() {
            _ if !is_limited => None,
            Status::NotFound if export.root != Ino::ROOT => Some(""),
            Status::ReadOnly if export.read_only => Some("; the credential is read-only"),
            Status::Access | Status::NotPermitted if export.squash != security::Squash::None => {
                Some("; the credential maps root or all users to another user")
            }
            Status::Access | Status::NotPermitted | Status::WrongRole => Some(""),
            _ => None,
        };
        let Some(cause) = cause else { return anyhow::Error::new(error).context(RequestFailed) };
        let context = format!("request refused: {error}{cause}{}", self.note());
        anyhow::Error::new(error).context(context)
    }
}

/// The context of a failure that has nothing to do with the credential.
#[derive(Debug, thiserror::Error)]
#[error("request failed")]
pub(super) struct RequestFailed;

/// A credential file whose renewal is left to its owner.
struct ReadOnly(CredentialFile);

impl CredentialStore for ReadOnly {
    fn load(&self) -> io::Result<Option<security::Credential>> {
        self.0.load()
    }

    fn lock(&self) -> io::Result<Box<dyn Send>> {
        Err(io::ErrorKind::WouldBlock.into())
    }

    fn save(&self, _: &security::Credential) -> io::Result<()> {
        Err(io::ErrorKind::PermissionDenied.into())
    }
}

impl fmt::Display for ReadOnly {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// Returns `USER@HOST`, which the master's event log records as the caller.
pub(crate) fn caller() -> String {
    let variable = |name| std::env::var(name).ok().filter(|user| !user.is_empty());
    let user = variable("SUDO_USER").or_else(|| variable("USER"));
    let user = user.unwrap_or_else(|| match rustix::process::getuid().as_raw() {
        0 => "root".to_owned(),
        uid => format!("uid {uid}"),
    });
    format!("{user}@{}", host_name())
}
