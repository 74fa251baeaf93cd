//! Prepares a client for a real network, and explains a failed connection.

use std::hash::{BuildHasher, RandomState};
use std::io;
use std::time::Duration;

use dfs_proto::conn::{Keyring, host_name};
use dfs_proto::ids::OsBootId;
use dfs_proto::status::Status;
use dfs_proto::words::printable;
use tokio::task::JoinSet;

use crate::Config;
use crate::client::ConnectError;
use crate::net::NetError;
use crate::net::tcp::{Identity, TcpConfig, TcpNet};

/// Deadline of one connection attempt, so that a dead first master leaves time for the others.
const DIAL_LIMIT: Duration = Duration::from_secs(3);

/// Returns the default settings and the network of a client named `HOST:label`. `unix`: it may use the Unix sockets of
/// servers on this host.
///
/// # Errors
/// If the kernel's boot id cannot be read.
pub fn client_setup(
    masters: Vec<String>,
    label: &str,
    unix: bool,
    keyring: Keyring,
) -> io::Result<(Config, TcpNet)> {
    setup(masters, printable(&format!("{}:{label}", host_name())).into_owned(), unix, keyring)
}

/// Works like [`client_setup`] for [`Client::inherit`](crate::Client::inherit).
///
/// # Errors
/// If the kernel's boot id cannot be read.
pub fn successor_setup(
    masters: Vec<String>,
    identity: &Identity,
    unix: bool,
    keyring: Keyring,
) -> io::Result<(Config, TcpNet)> {
    setup(masters, identity.name.clone(), unix, keyring).inspect(|(_, net)| net.succeed(identity))
}

fn setup(masters: Vec<String>, name: String, unix: bool, keyring: Keyring) -> io::Result<(Config, TcpNet)> {
    let os_boot = os_boot_id()?;
    let net =
        TcpConfig { masters, name: name.clone(), os_boot, cluster: None, unix, dial_timeout: DIAL_LIMIT };
    // Two clients on one machine must make different choices. A hash map's seed is random enough for that.
    let seed = RandomState::new().hash_one(std::process::id());
    Ok((Config::new(name, os_boot, seed), TcpNet::with_keyring(net, keyring)))
}

/// Reads the id that this client shares with the chunk servers on its host, and with no others.
fn os_boot_id() -> io::Result<OsBootId> {
    let text = std::fs::read_to_string("/proc/sys/kernel/random/boot_id")?;
    let digits: String = text.chars().filter(char::is_ascii_hexdigit).collect();
    u128::from_str_radix(&digits, 16).map(OsBootId).map_err(io::Error::other)
}

/// Returns the resolver's errors if no address resolves. [`NetError`] cannot carry them.
pub async fn lookup_failure(masters: &[String]) -> Option<String> {
    let resolve = |master: String| async move { crate::net::tcp::resolve(&master).await };
    let mut lookups: JoinSet<_> = masters.iter().cloned().map(resolve).collect();
    let mut failures = Vec::new();
    while let Some(Ok(lookup)) = lookups.join_next().await {
        failures.push(lookup.err()?.to_string());
    }
    Some(failures.join("; "))
}

/// Describes a failed connection and its remedy in one line. `attempt` names it: "mount" or "connection".
#[must_use]
pub fn explain(masters: &[String], attempt: &str, error: &ConnectError) -> String {
    let masters = masters.join(", ");
    let ConnectError::NoMaster(error) = error;
    match error {
        NetError::Status(Status::WrongVersion, text) => {
            format!(
                "{masters} uses an incompatible protocol version ({text}); install the master's dfs version"
            )
        }
        NetError::Status(Status::WrongCluster, text) => {
            format!("{masters} belongs to another cluster ({text}): check the address")
        }
        NetError::Status(Status::NotLeader, why) => format!("cannot find the leader: {why}"),
        NetError::Status(Status::NotPermitted, why) => printable(why).into_owned(),
        NetError::Status(Status::Access, why) => {
            format!("{masters} refused the {attempt}: {}", printable(why))
        }
        NetError::Status(..) => format!("{masters} refused the {attempt}: {error}"),
        NetError::Malformed => format!("{masters} is not a dfs master; check the address and port"),
        NetError::Deadline | NetError::Closed | NetError::Unreachable { .. } => format!(
            "cannot reach the master at {masters}: {error}; check the address and that dfs-master is running"
        ),
    }
}
