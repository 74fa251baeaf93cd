//! The `security` folder in a master's data directory. It is the only place with secrets, and is never mirrored.
//!
//! | File | Contents |
//! |---|---|
//! | `ca.key` | The CA's certificate and private key |
//! | `master.credential` | This master's credential |
//! | `admin.credential` | The first admin credential, on the master that created the CA |
//! | `bootstrap.json` | The ids of these two, until the master has logged them |

use std::io;
use std::path::{Path, PathBuf};

use dfs_proto::conn::Keyring;
use dfs_proto::ids::PrincipalId;
use dfs_proto::security::{Bootstrap, Credential, Identity, Mode, PrincipalRole, random_bytes};

use crate::{Authority, CredentialFile, secret_file};

/// The paths of the folder. A running master notices changes to it within a second.
#[derive(Clone, Debug)]
pub struct MasterFiles {
    dir: PathBuf,
}

/// The options of [`MasterFiles::provision`].
#[derive(Clone, Debug)]
pub struct Provision {
    /// See [`Bootstrap::mode`].
    pub mode: Mode,
    /// See [`Bootstrap::replace`].
    pub replace: bool,
    /// This machine's name.
    pub host: String,
    /// The default addresses of the admin credential.
    pub masters: Vec<String>,
}

impl MasterFiles {
    /// The folder's name, also in a backup.
    pub const DIR: &str = "security";

    #[must_use]
    pub fn new(data: &Path) -> MasterFiles {
        MasterFiles { dir: data.join(MasterFiles::DIR) }
    }

    #[must_use]
    pub fn authority(&self) -> PathBuf {
        self.dir.join("ca.key")
    }

    #[must_use]
    pub fn credential(&self) -> PathBuf {
        self.dir.join("master.credential")
    }

    #[must_use]
    pub fn admin_credential(&self) -> PathBuf {
        self.dir.join("admin.credential")
    }

    #[must_use]
    pub fn bootstrap(&self) -> PathBuf {
        self.dir.join("bootstrap.json")
    }

    /// Opens the master's credential, which may appear later.
    pub fn keyring(&self) -> io::Result<Keyring> {
        Keyring::open(CredentialFile::new(&self.credential()))
    }

    pub fn load_authority(&self) -> io::Result<Option<Authority>> {
        let path = self.authority();
        Ok(secret_file::read_json(&path, "CA key").map_err(at(&path))?.map(Authority))
    }

    pub fn save_authority(&self, authority: &Authority) -> io::Result<()> {
        save(&self.authority(), &authority.0)
    }

    pub fn save_credential(&self, credential: &Credential) -> io::Result<()> {
        save(&self.credential(), credential)
    }

    pub fn load_bootstrap(&self) -> io::Result<Option<Bootstrap>> {
        secret_file::read_json(&self.bootstrap(), "bootstrap record").map_err(at(&self.bootstrap()))
    }

    /// Stores the CA, and new credentials for this master and an admin. They are valid at once on this master, and in the
    /// whole cluster once it has logged them as the leader.
    ///
    /// The master's credential is written last, and makes the others take effect. An interrupted call can be repeated.
    pub fn provision(&self, authority: &Authority, options: Provision) -> io::Result<Bootstrap> {
        let Provision { mode, replace, host, masters } = options;
        let new_id =
            || random_bytes().map(|bytes| PrincipalId(u64::from_le_bytes(bytes))).map_err(io::Error::other);
        let (master, admin) = (new_id()?, new_id()?);
        let bootstrap = Bootstrap { authority: authority.fingerprint(), mode, replace, master, admin, host };
        let issue = |role, principal| {
            let identity = Identity { cluster: authority.0.cluster, role, principal, generation: 1 };
            authority.issue(&identity, masters.clone())
        };
        self.save_authority(authority)?;
        save(&self.admin_credential(), &issue(PrincipalRole::Admin, admin)?)?;
        save(&self.bootstrap(), &bootstrap)?;
        self.save_credential(&issue(PrincipalRole::Master, master)?)?;
        Ok(bootstrap)
    }
}

fn save(path: &Path, value: &impl serde::Serialize) -> io::Result<()> {
    secret_file::write_json(path, value).map_err(at(path))
}

fn at(path: &Path) -> impl FnOnce(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}
