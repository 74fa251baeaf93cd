//! A credential in a JSON file.

use std::fmt;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use dfs_proto::conn::{CredentialStore, Keyring};
use dfs_proto::security::Credential;
use dfs_proto::words::printable;
use rustix::fs::{Access, FlockOperation};

use crate::secret_file;

/// The value of `--credential` that selects plaintext, although a credential is in the default location.
pub const NONE: &str = "none";

/// The location of a credential, which need not exist yet.
#[derive(Clone, Debug)]
pub struct CredentialFile {
    path: PathBuf,
    /// A default location may hold another user's credential, which counts as none.
    is_default: bool,
}

impl CredentialFile {
    /// Resolves a relative path at once, because daemons change their working directory.
    #[must_use]
    pub fn new(path: &Path) -> CredentialFile {
        let path = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
        CredentialFile { path, is_default: false }
    }

    pub(crate) fn at_default(path: &Path) -> CredentialFile {
        CredentialFile { is_default: true, ..CredentialFile::new(path) }
    }

    fn target(&self) -> PathBuf {
        // A renewal must replace the file, not a symbolic link to it.
        self.path.canonicalize().unwrap_or_else(|_| self.path.clone())
    }
}

/// Opens the credential that an option names, or else the one at `default`. Only the latter may appear later, so that a
/// mistyped name cannot lead to plaintext.
///
/// # Errors
/// If the file cannot be read or is damaged, or the named one does not exist.
pub fn keyring(option: Option<&Path>, default: &Path) -> io::Result<Keyring> {
    match option {
        Some(path) if path == Path::new(NONE) => Ok(Keyring::default()),
        Some(path) => {
            let file = CredentialFile::new(path);
            let missing = format!(
                "{file}: it does not exist; create it with `dfs join`, or use `--credential none` for an open cluster"
            );
            let keyring = Keyring::open(file)?;
            keyring.identity().map(|_| keyring).ok_or_else(|| io::Error::new(ErrorKind::NotFound, missing))
        }
        None => Keyring::open(CredentialFile::at_default(default)),
    }
}

impl CredentialStore for CredentialFile {
    fn load(&self) -> io::Result<Option<Credential>> {
        let is_hidden = |kind| matches!(kind, ErrorKind::PermissionDenied | ErrorKind::NotADirectory);
        match secret_file::read_json(&self.path, "credential") {
            Err(error) if self.is_default && is_hidden(error.kind()) => Ok(None),
            other => other,
        }
    }

    fn lock(&self) -> io::Result<Box<dyn Send>> {
        let target = self.target();
        let dir = secret_file::parent(&target);
        rustix::fs::access(dir, Access::WRITE_OK)?;
        // The file itself is replaced, so its directory carries the lock.
        let lock = File::open(dir)?;
        rustix::fs::flock(&lock, FlockOperation::NonBlockingLockExclusive)?;
        Ok(Box::new(lock))
    }

    fn save(&self, credential: &Credential) -> io::Result<()> {
        secret_file::write_json(&self.target(), credential)
    }
}

impl fmt::Display for CredentialFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&printable(&self.path.to_string_lossy()))
    }
}
