//! The table of connections, with the session or chunk server that each belongs to.

use dfs_proto::ids::{Ino, ServerNum, SessionId};
use dfs_proto::security::{Export, Squash, SquashGroups};

use super::Engine;
use crate::core::io::{ConnId, Peer};

/// A connection, and the facts known about its peer.
#[derive(Clone, Debug)]
pub(crate) struct Link {
    pub(crate) peer: Peer,
    pub(crate) session: Option<SessionId>,
    pub(crate) server: Option<ServerNum>,
    /// The client may also read during a hold.
    pub(crate) recover: bool,
    /// The client acknowledges the callbacks that revoke metadata leases.
    pub(crate) answers_callbacks: bool,
    /// The connection's last goal request was part of a recursive change.
    pub(crate) in_goal_walk: bool,
    /// The peer is notified of changes of the group, and so can follow a failover.
    pub(crate) subscribed: bool,
    /// The peer has sent a request to this master as the leader.
    pub(crate) served: bool,
    /// The peer is notified of changes of the security settings.
    pub(crate) watches_trust: bool,
    /// The root of its client's export, whose parent is hidden.
    pub(crate) root: Ino,
    /// The user mapping of that export.
    pub(crate) squash: Squash,
    pub(crate) squash_groups: SquashGroups,
}

impl Engine {
    pub(crate) fn link(&self, conn: ConnId) -> Option<&Link> {
        self.links.get(&conn)
    }

    pub(crate) fn add_link(&mut self, conn: ConnId, peer: Peer) {
        let link = Link {
            peer,
            session: None,
            server: None,
            recover: false,
            answers_callbacks: false,
            in_goal_walk: false,
            subscribed: false,
            served: false,
            watches_trust: false,
            root: Ino::ROOT,
            squash: Squash::None,
            squash_groups: SquashGroups::default(),
        };
        self.links.insert(conn, link);
    }

    pub(crate) fn links(&self) -> impl Iterator<Item = (ConnId, &Link)> {
        self.links.iter().map(|(conn, link)| (*conn, link))
    }

    pub(crate) fn subscribe(&mut self, conn: ConnId) {
        self.links.entry(conn).and_modify(|link| link.subscribed = true);
    }

    pub(crate) fn watch_trust(&mut self, conn: ConnId) {
        self.links.entry(conn).and_modify(|link| link.watches_trust = true);
    }

    pub(crate) fn set_export(&mut self, conn: ConnId, export: Export, groups: &SquashGroups) {
        if let Some(link) = self.links.get_mut(&conn) {
            (link.root, link.squash, link.squash_groups) = (export.root, export.squash, *groups);
        }
    }

    pub(crate) fn mark_served(&mut self, conn: ConnId) {
        self.links.entry(conn).and_modify(|link| link.served = true);
    }

    pub(crate) fn remove_link(&mut self, conn: ConnId) -> Option<Link> {
        self.waiting.drop_link(conn);
        self.links.remove(&conn)
    }

    /// Records the options of a client that opens a session.
    pub(crate) fn set_client_options(&mut self, conn: ConnId, recover: bool, answers_callbacks: bool) {
        if let Some(link) = self.links.get_mut(&conn) {
            (link.recover, link.answers_callbacks) = (recover, answers_callbacks);
        }
    }

    /// Binds a new session to its connection. Returns `None` if the connection has closed.
    pub(crate) fn bind_session(&mut self, conn: ConnId, session: SessionId) -> Option<&Link> {
        let link = self.links.get_mut(&conn)?;
        link.session = Some(session);
        Some(link)
    }

    pub(crate) fn bind_resumed_session(&mut self, conn: ConnId, session: SessionId, recover: bool) {
        if let Some(link) = self.links.get_mut(&conn) {
            (link.session, link.recover) = (Some(session), recover);
        }
    }

    pub(crate) fn unbind_session(&mut self, session: SessionId) {
        for link in self.links.values_mut().filter(|link| link.session == Some(session)) {
            link.session = None;
        }
    }

    /// Binds a registered server to its connection. Returns false if the connection has closed.
    pub(crate) fn bind_server(&mut self, conn: ConnId, server: ServerNum) -> bool {
        self.links.get_mut(&conn).map(|link| link.server = Some(server)).is_some()
    }

    /// Sets [`Link::in_goal_walk`] and returns its previous value.
    pub(crate) fn set_goal_walk(&mut self, conn: ConnId, in_walk: bool) -> Option<bool> {
        self.links.get_mut(&conn).map(|link| std::mem::replace(&mut link.in_goal_walk, in_walk))
    }
}
