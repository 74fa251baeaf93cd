//! Gives the programs of the user who started a `dfs dev` cluster its client credential.
//!
//! The cluster is found through this user's running daemons. Neither a reply from the network nor another user's process
//! can therefore select a credential.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::Duration;
use std::{fmt, fs, io};

use dfs_proto::conn::{CredentialStore, Endpoint, Keyring, port};
use dfs_proto::security::{Credential, PrincipalRole};

use crate::paths::default_credential;
use crate::{CredentialFile, keyring};

/// The options of `dfs dev up`, in the cluster's directory.
pub const SPEC: &str = "dev.json";
/// The admin credential of a cluster that was created secure.
pub const ADMIN: &str = "admin.credential";
/// The mount's credential, which `dfs dev up` also creates without a mount.
const CLIENT: &str = "credentials/mount/client.credential";
/// How long a new cluster may take to issue that credential once its master runs.
const ISSUE_LIMIT: Duration = Duration::from_secs(5);
const ISSUE_POLL: Duration = Duration::from_millis(20);

/// Opens the credential that an option names. Otherwise opens this user's default client credential, or that of this
/// user's dev cluster at `masters` if the default one is missing or belongs to another cluster.
///
/// # Errors
/// As [`keyring`].
pub fn client_keyring(option: Option<&Path>, masters: &[String]) -> io::Result<Keyring> {
    let default = default_credential(PrincipalRole::Client);
    let own = keyring(option, &default)?;
    let addresses: Vec<String> = masters.iter().filter_map(|text| dev_address(text)).collect();
    if option.is_some() || addresses.is_empty() {
        return Ok(own);
    }
    let search = Search { addresses, default: CredentialFile::at_default(&default), found: OnceLock::new() };
    let Some(identity) = own.identity() else { return Keyring::open(search) };
    let Some(file) = search.find() else { return Ok(own) };
    let dev = Keyring::open(file.clone())?;
    Ok(if dev.identity().is_some_and(|dev| dev.cluster != identity.cluster) { dev } else { own })
}

/// Returns a master's address as `dfs dev` spells it, or `None` if no dev cluster can have it.
fn dev_address(text: &str) -> Option<String> {
    let address = Endpoint::parse(text, port::MASTER).ok()?.to_string();
    let port = address.strip_prefix("localhost:").or_else(|| address.strip_prefix("127.0.0.1:"));
    port.map(|port| format!("127.0.0.1:{port}")).or_else(|| Some(address.strip_prefix("unix:")?.to_owned()))
}

/// The default credential, or else that of a dev cluster, which may start later.
struct Search {
    addresses: Vec<String>,
    default: CredentialFile,
    found: OnceLock<CredentialFile>,
}

impl Search {
    fn file(&self) -> &CredentialFile {
        self.found.get().unwrap_or(&self.default)
    }

    /// Returns the credential's file if the dev cluster runs. For an open one, that is the default file.
    fn find(&self) -> Option<&CredentialFile> {
        if let Some(file) = self.found.get() {
            return Some(file);
        }
        let mut processes = fs::read_dir("/proc").ok()?.flatten();
        let dir = processes.find_map(|process| cluster_of(&process.path(), &self.addresses))?;
        if !dir.join(ADMIN).exists() {
            return Some(self.found.get_or_init(|| self.default.clone()));
        }
        // The master's refusal of a plaintext connection would end a mount that is waiting for the cluster.
        let (path, mut waited) = (dir.join(CLIENT), Duration::ZERO);
        while !path.exists() && waited < ISSUE_LIMIT {
            std::thread::sleep(ISSUE_POLL);
            waited += ISSUE_POLL;
        }
        Some(self.found.get_or_init(|| CredentialFile::new(&path)))
    }
}

/// Returns the directory of a process's dev cluster, if it is this user's master at one of `addresses`, or a chunk server
/// of such a master.
fn cluster_of(process: &Path, addresses: &[String]) -> Option<PathBuf> {
    // Unlike the process's name, its executable cannot be chosen for a setuid program. An upgrade adds a suffix to it.
    let executable = fs::read_link(process.join("exe")).ok()?;
    let name = executable.file_name()?.to_str()?.trim_end_matches(" (deleted)");
    let network = |process: &Path| fs::read_link(process.join("ns/net")).ok();
    if !matches!(name, "dfs-master" | "dfs-chunkserver")
        || process.metadata().ok()?.uid() != rustix::process::geteuid().as_raw()
        || network(process) != network(Path::new("/proc/self"))
    {
        return None;
    }
    let line = fs::read(process.join("cmdline")).ok()?;
    let words = || line.split(|byte| *byte == 0).map(OsStr::from_bytes);
    let value = |flag: &str| words().skip_while(|word| *word != flag).nth(1);
    let lists = ["--listen", "--unix", "--master"].into_iter().filter_map(|flag| value(flag)?.to_str());
    lists.flat_map(|list| list.split(',')).find(|address| addresses.iter().any(|ours| ours == address))?;
    // A dev cluster's port file is `DIR/run/NAME.ready`.
    let dir = Path::new(value("--port-file")?).ancestors().nth(2)?;
    (dir.is_absolute() && dir.join(SPEC).exists()).then(|| dir.to_owned())
}

impl CredentialStore for Search {
    fn load(&self) -> io::Result<Option<Credential>> {
        match self.file().load()? {
            None => self.find().map_or(Ok(None), CredentialFile::load),
            credential => Ok(credential),
        }
    }

    fn lock(&self) -> io::Result<Box<dyn Send>> {
        self.file().lock()
    }

    fn save(&self, credential: &Credential) -> io::Result<()> {
        self.file().save(credential)
    }
}

impl fmt::Display for Search {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.file().fmt(f)
    }
}
