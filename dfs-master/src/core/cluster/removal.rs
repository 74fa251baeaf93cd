//! Removes servers from the cluster: on request, or because a server with new disks has taken their place.
//!
//! Removal is a drain of a server that is down, after which reports omit the server. It deletes no data and bypasses no
//! lease. The registry keeps the identity, so a server that returns is readmitted with its replicas. A mistaken
//! replacement, such as a start on an unmounted disk, therefore costs only copies.

use dfs_proto::admin::Severity;
use dfs_proto::ids::ServerNum;
use dfs_proto::units::Micros;

use super::Cluster;
use crate::core::Core;
use crate::core::state::State;
use crate::core::state::command::Command;
use crate::core::state::servers::Server;

impl Cluster {
    /// Returns whether the server was removed and no chunk depends on it.
    pub(crate) fn is_unlisted(&self, state: &State, server: ServerNum, now: Micros) -> bool {
        state.servers.is_removed(server)
            && state.chunks.replicas_on(server) == 0
            && !self.servers.is_up(server, now)
    }
}

impl Core {
    /// Removes servers that were replaced, and readmits removed servers that are up.
    /// With `namesakes_of`, examines only the servers of that one's name.
    pub(crate) fn update_removals(&mut self, namesakes_of: Option<ServerNum>) {
        let registry = &self.state.servers;
        let is_up = |server: &Server| self.is_up(server.num);
        let examined: Vec<&Server> = match namesakes_of.and_then(|server| registry.get(server)) {
            Some(server) => registry.named(&server.info.name).collect(),
            None => registry.iter().collect(),
        };
        let mut changes = Vec::new();
        for old in examined.into_iter().filter(|server| !self.cluster.removals.contains(&server.num)) {
            match (is_up(old), registry.is_removed(old.num)) {
                (true, true) => changes.push((old.num, None)),
                (false, false) => {
                    let new =
                        registry.named(&old.info.name).find(|new| is_up(new) && self.replaces(new, old));
                    changes.extend(new.map(|new| (old.num, Some(new.num))));
                }
                _ => {}
            }
        }
        for (server, successor) in changes {
            if !self.propose_own(Command::RemoveServer { server, removed: successor.is_some() }) {
                return;
            }
            self.cluster.removals.insert(server);
            let label = self.server_label(server);
            let (kind, message) = match successor {
                Some(new) => (
                    "server-replaced",
                    format!("server {label} was replaced by {new}, which has different disks"),
                ),
                None => (
                    "server-readmitted",
                    format!("removed server {label} is running again and was readmitted"),
                ),
            };
            self.event(Severity::Warning, kind, &message);
        }
    }

    /// Returns whether `new` runs in the place of its namesake `old`. The name is not enough: it defaults to the host name.
    fn replaces(&self, new: &Server, old: &Server) -> bool {
        let [new_live, old_live] = [new, old].map(|server| self.cluster.servers.get(server.num));
        let Some((new_live, old_live)) = new_live.zip(old_live) else { return false };
        let [new_paths, old_paths] =
            [new_live, old_live].map(|live| live.disks.iter().map(|disk| &disk.path));
        // Containers on one host can have equal paths, but they run at the same time.
        let took_over_disks =
            new_live.boot_registered >= old_live.heard && new.host() == old.host() && new_paths.eq(old_paths);
        new.info.tcp == old.info.tcp || took_over_disks
    }

    pub(crate) fn removal_applied(&mut self, server: ServerNum) {
        self.cluster.removals.remove(&server);
        self.maintenance_applied();
    }

    /// Returns whether a removed server had the same name.
    pub(crate) fn is_replacement(&self, server: ServerNum) -> bool {
        let name = self.server_name(server);
        self.state.servers.removed().any(|(old, _)| old != server && self.server_name(old) == name)
    }

    /// Returns the servers that reports show.
    pub(crate) fn listed_servers(&self) -> impl Iterator<Item = &Server> {
        let servers = self.state.servers.iter();
        servers.filter(|server| !self.cluster.is_unlisted(&self.state, server.num, self.now.mono))
    }
}
