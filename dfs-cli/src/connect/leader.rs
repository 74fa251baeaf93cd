//! Connects to the leader, and remembers the group's members until the command ends.
//!
//! A command that was given only the leader's address thus still finds the next leader.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, LazyLock, Mutex, OnceLock, PoisonError};

use anyhow::anyhow;
use dfs_proto::conn::{Conn, DialError, Hello, LeaderDial, MasterList, Masters, Role, Welcome};
use dfs_proto::ids::ClusterId;

use super::PATIENCE;

/// Masters responded, but none of them leads.
#[derive(Debug)]
pub(crate) struct NoLeader(String);

impl fmt::Display for NoLeader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "cannot find the leader: {}", self.0)
    }
}

/// The way to one cluster's leader. Clones share what they learn.
#[derive(Clone, Debug)]
pub(super) struct Leader {
    masters: Masters,
    /// Set once a leader has named other members. Their addresses may lead to another cluster later.
    group_of: Arc<OnceLock<ClusterId>>,
}

impl Leader {
    /// Returns this process's entry for `list`.
    pub(super) fn of(list: MasterList) -> Leader {
        static KNOWN: LazyLock<Mutex<BTreeMap<String, Leader>>> = LazyLock::new(Mutex::default);
        let mut known = KNOWN.lock().unwrap_or_else(PoisonError::into_inner);
        let entry = known.entry(list.to_string());
        entry.or_insert_with(|| Leader { masters: Masters::new(list), group_of: Arc::default() }).clone()
    }

    /// Returns whether the cluster has been seen with several masters.
    pub(super) fn has_group(&self) -> bool {
        self.group_of.get().is_some()
    }

    pub(super) async fn connect(&self) -> anyhow::Result<(Conn, Welcome)> {
        let hello = Hello::new(Role::Tool, caller(), self.group_of.get().copied());
        // Following ends a request to a frozen leader as soon as it is replaced.
        let dial = LeaderDial { follow: true, ..LeaderDial::calls_only(hello, PATIENCE) };
        match self.masters.connect(&dial).await {
            Ok((conn, welcome)) => {
                if self.masters.learned().borrow().len() > 1 {
                    self.group_of.get_or_init(|| welcome.cluster);
                }
                Ok((conn, welcome))
            }
            Err(DialError::NoLeader(why)) => Err(anyhow!(NoLeader(why))),
            Err(error) => Err(unreachable(self.masters.configured(), &error)),
        }
    }
}

/// Returns the error for a list at which no master responds.
pub(super) fn unreachable(list: &MasterList, why: &dyn fmt::Display) -> anyhow::Error {
    let tried = if list.endpoints().len() > 1 { format!(" (tried {list})") } else { String::new() };
    anyhow!("cannot connect to the master: {why}{tried}; check that dfs-master is running")
}

/// Returns `USER@HOST`, which the master's event log records as the caller.
pub(super) fn caller() -> String {
    let user = ["SUDO_USER", "USER"]
        .into_iter()
        .filter_map(|name| std::env::var(name).ok())
        .find(|user| !user.is_empty());
    let user = user.unwrap_or_else(|| match rustix::process::getuid().as_raw() {
        0 => "root".to_owned(),
        uid => format!("uid {uid}"),
    });
    format!("{user}@{}", rustix::system::uname().nodename().to_string_lossy())
}
