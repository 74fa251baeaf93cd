//! Reports the leader to clients, chunk servers and tools: on request, and to subscribers whenever it changes.

use dfs_proto::group::{GroupChanged, GroupView, MasterAddr};
use dfs_proto::ids::{NodeId, Term};

use crate::core::Core;
use crate::core::engine::request::Caller;

/// The view that subscribers last received.
#[derive(Debug, Default)]
pub(super) struct Published {
    leadership: (Term, Option<NodeId>, bool),
    members_changed: bool,
}

impl Core {
    /// Returns the members and the leader, as far as this master knows them.
    #[must_use]
    pub fn group_view(&self) -> GroupView {
        let address = |id| Some(MasterAddr { id, address: self.master_address(id)?.to_owned() });
        GroupView {
            me: self.config.node,
            term: self.term(),
            leader: self.engine.raft().leader(),
            serving: self.is_serving(),
            masters: self.master_ids().into_iter().filter_map(address).collect(),
        }
    }

    pub(crate) fn find_leader(&mut self, caller: Caller) {
        self.engine.subscribe(caller.conn);
        self.reply(caller, &self.group_view());
    }

    pub(crate) fn note_members_changed(&mut self) {
        self.group.published.members_changed = true;
    }

    /// Notifies the subscribers if the view has changed.
    pub(crate) fn publish_group_view(&mut self) {
        let leadership = (self.term(), self.engine.raft().leader(), self.is_serving());
        let published = &mut self.group.published;
        if published.leadership == leadership && !published.members_changed {
            return;
        }
        *published = Published { leadership, members_changed: false };
        let changed = GroupChanged { view: self.group_view() };
        let subscribers: Vec<_> =
            self.engine.links().filter(|(_, link)| link.subscribed).map(|(conn, _)| conn).collect();
        subscribers.into_iter().for_each(|conn| self.notify(conn, &changed));
    }

    /// Returns the detail of a `NotLeader` refusal.
    pub(crate) fn leader_hint(&self) -> String {
        let leader = self.engine.raft().leader().filter(|leader| *leader != self.config.node);
        match leader.and_then(|leader| self.master_address(leader)) {
            Some(address) => format!("this master is not the leader; the leader is at {address}"),
            None => "this master is not the leader, and knows no leader".to_owned(),
        }
    }
}
