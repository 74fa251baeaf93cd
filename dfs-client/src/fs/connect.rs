//! Connection settings, and the opening of a session.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use dfs_proto::conn::{Endpoint, port};
use dfs_proto::status::Status;

use super::common::{client_setup, explain, lookup_failure};
use super::credentials::{Credentials, GroupTable};
use super::error::{Error, Result};
use super::filesystem::Filesystem;
use super::session::{Session, joined};
use super::view::View;
use crate::client::ConnectError;
use crate::net::NetError;
use crate::net::tcp::open_keyring_for;
use crate::{Client, Patience, Queueing};

/// Longer timeouts are reduced to this, so that adding one to the current time cannot overflow.
const TIMEOUT_MAX: Duration = Duration::from_secs(365 * 24 * 3600);
/// The smallest cache, as for a mount.
const CACHE_MIN: usize = 8 << 20;
/// Used if `/proc` does not show the umask of the process.
const DEFAULT_UMASK: u16 = 0o022;

/// Settings of a connection. [`Filesystem::connect`] uses the defaults.
#[derive(Clone, Debug)]
pub struct ConnectOptions {
    connect_timeout: Duration,
    timeout: Option<Duration>,
    cache_size: Option<usize>,
    credential: Option<PathBuf>,
}

impl Default for ConnectOptions {
    fn default() -> ConnectOptions {
        ConnectOptions {
            connect_timeout: Duration::from_secs(10),
            timeout: Some(Duration::from_secs(60)),
            cache_size: None,
            credential: None,
        }
    }
}

impl ConnectOptions {
    /// Returns the defaults.
    #[must_use]
    pub fn new() -> ConnectOptions {
        ConnectOptions::default()
    }

    /// Sets how long [`ConnectOptions::connect`] keeps trying, name lookup included. The default is 10 s.
    pub fn connect_timeout(&mut self, timeout: Duration) -> &mut ConnectOptions {
        self.connect_timeout = timeout.min(TIMEOUT_MAX);
        self
    }

    /// Sets how long a request is retried during an outage before it fails with `ETIMEDOUT`. The default is 60 s, as on a
    /// `soft` mount. `None` retries forever, as a `hard` mount does.
    ///
    /// The timeout also applies to buffered writes, which are lost when it expires.
    pub fn timeout(&mut self, timeout: Option<Duration>) -> &mut ConnectOptions {
        self.timeout = timeout.map(|timeout| timeout.min(TIMEOUT_MAX));
        self
    }

    /// Sets the memory for buffered writes and read-ahead, for all files together. The default is 256 MiB.
    /// Values below 8 MiB are raised to that.
    pub fn cache_size(&mut self, bytes: usize) -> &mut ConnectOptions {
        self.cache_size = Some(bytes.max(CACHE_MIN));
        self
    }

    /// Sets the credential file for a secure cluster. The path `none` connects without a credential.
    ///
    /// The default is the client credential that `dfs join` stored for this user, if there is one. Key renewals rewrite the
    /// file, so its directory should be writable.
    pub fn credential(&mut self, file: impl AsRef<Path>) -> &mut ConnectOptions {
        self.credential = Some(file.as_ref().to_owned());
        self
    }

    /// Opens a session with the master at `HOST[:PORT]`, `[IPV6][:PORT]` or `unix:PATH`. The default port is 9400.
    /// Commas separate alternative addresses.
    ///
    /// The result has the effective user, the groups and the umask of this process.
    ///
    /// # Errors
    /// - `EINVAL`: the address is malformed.
    /// - `EHOSTUNREACH`: the host name does not resolve.
    /// - `ETIMEDOUT`: no master replied within the [connect timeout](ConnectOptions::connect_timeout).
    /// - `EACCES`: the credential is missing, unreadable, revoked or of another cluster. The message says which.
    /// - `ECONNREFUSED`: the peer refused the session, for example because of its version.
    ///
    /// # Panics
    /// Outside a tokio runtime with I/O and time enabled. That runtime runs all of the session's work.
    pub async fn connect(&self, address: &str) -> Result<Filesystem> {
        let (options, masters) = (self.clone(), split_masters(address)?);
        // As a task, so that a session that opens after the caller has left is closed again.
        let task = tokio::spawn(async move {
            let connected =
                tokio::time::timeout(options.connect_timeout, options.open_session(&masters)).await;
            connected
                .unwrap_or_else(|_| Err(no_master(&masters, &ConnectError::NoMaster(NetError::Deadline))))
        });
        joined(task.await).map_err(|cause| cannot_connect(cause.errno(), cause))?
    }

    async fn open_session(&self, masters: &[String]) -> Result<Filesystem> {
        // The client would retry the lookup until the timeout.
        if let Some(why) = lookup_failure(masters).await {
            return Err(cannot_connect(libc::EHOSTUNREACH, why));
        }
        let local = |what: &str, error: std::io::Error| {
            cannot_connect(error.raw_os_error().unwrap_or(libc::EIO), format!("cannot read {what}: {error}"))
        };
        let credentials =
            Credentials::of_process().map_err(|error| local("the groups of this process", error))?;
        let keyring = open_keyring_for(self.credential.as_deref(), masters)
            .map_err(|error| cannot_connect(libc::EACCES, error))?;
        let (mut config, net) = client_setup(masters.to_vec(), &process_label(), true, keyring)
            .map_err(|error| local("the kernel's boot id", error))?;
        config.connect_timeout = self.connect_timeout;
        config.patience = self.timeout.map_or(Patience::Hard, Patience::Soft);
        config.memory_bytes = self.cache_size.unwrap_or(config.memory_bytes);
        let groups = Arc::new(GroupTable::default());
        let user = Arc::new(groups.register(credentials, None));
        let client =
            Client::connect(config, net, groups.clone()).await.map_err(|error| no_master(masters, &error))?;
        client.lease_directories(Queueing::Off);
        let root = client.export().root;
        let session = Arc::new(Session::new(client, groups, self.timeout.unwrap_or(TIMEOUT_MAX)));
        let umask = process_umask().unwrap_or(DEFAULT_UMASK);
        let view = View {
            session,
            user,
            root,
            umask,
            hidden: Arc::default(),
            confining: 0,
            is_retry: false,
            upload: None,
            trail: None,
        };
        Ok(Filesystem::new(view))
    }
}

fn split_masters(address: &str) -> Result<Vec<String>> {
    let checked = |text: &str| Endpoint::parse(text, port::MASTER).map(|_| text.to_owned());
    // The path of a Unix socket may contain commas.
    let masters =
        checked(address).map(|one| vec![one]).or_else(|_| address.split(',').map(checked).collect());
    masters.map_err(|error| cannot_connect(libc::EINVAL, error))
}

fn cannot_connect(errno: i32, reason: impl std::fmt::Display) -> Error {
    Error::without_path(errno, format!("cannot connect to the master: {reason}"))
}

fn no_master(masters: &[String], error: &ConnectError) -> Error {
    let ConnectError::NoMaster(cause) = error;
    let errno = match cause {
        _ if cause.is_denial() => libc::EACCES,
        NetError::Status(Status::NotLeader, _) => libc::ETIMEDOUT,
        NetError::Status(..) | NetError::Malformed => libc::ECONNREFUSED,
        NetError::Deadline | NetError::Closed | NetError::Unreachable { .. } => libc::ETIMEDOUT,
    };
    Error::without_path(errno, explain(masters, "connection", error))
}

/// Returns `PROGRAM[PID]`, which `dfs session list` shows in place of a mount point.
fn process_label() -> String {
    let program = std::fs::read_to_string("/proc/self/comm").unwrap_or_default();
    format!("{}[{}]", program.trim_end(), std::process::id())
}

/// Reads the umask from `/proc`, because umask(2) would change it for all threads.
fn process_umask() -> Option<u16> {
    let status = std::fs::read("/proc/self/status").ok()?;
    let status = String::from_utf8_lossy(&status);
    u16::from_str_radix(status.lines().find_map(|line| line.strip_prefix("Umask:"))?.trim(), 8).ok()
}
