//! Keeps clients and servers of releases without erasure coding apart from fragments.
//!
//! Such a client cannot read a coded chunk, and such a server cannot build one. Nothing is encoded while one is connected,
//! and they are refused while any fragment exists.

use dfs_proto::conn::Role;
use dfs_proto::request::Op;

use crate::core::Core;
use crate::core::engine::request::Caller;
use crate::core::io::Peer;

/// Most peers that a message names.
const NAMED_MAX: usize = 5;

impl Core {
    pub(super) fn older_peers(&self) -> impl Iterator<Item = &Peer> {
        let links = self.engine.links().map(|(_, link)| link).filter(|link| !link.peer.supports_coding);
        links
            .filter(|link| {
                link.session.is_some() || matches!(link.peer.role, Role::Client | Role::ChunkServer)
            })
            .map(|link| &link.peer)
    }

    /// Returns a sentence that names the connected peers which prevent encoding, if there are any.
    pub(crate) fn describe_older_peers(&self) -> Option<String> {
        let names: std::collections::BTreeSet<String> =
            self.older_peers().map(|peer| format!("{} {}", peer.role.word(), peer.name)).collect();
        let more = names
            .len()
            .checked_sub(NAMED_MAX)
            .filter(|more| *more > 0)
            .map(|more| format!(" and {more} more"));
        let named: Vec<String> = names.into_iter().take(NAMED_MAX).collect();
        (!named.is_empty()).then(|| {
            format!(
                "nothing is encoded while peers of an older release are connected; upgrade {}{}",
                named.join(", "),
                more.unwrap_or_default()
            )
        })
    }

    /// Returns why a request to join the cluster is refused, if it is.
    pub(crate) fn refuse_older_peer(&self, caller: Caller) -> Option<String> {
        let joins = matches!(caller.op, Op::OpenSession | Op::ResumeSession | Op::Register);
        let peer = &self.engine.link(caller.conn).filter(|_| joins && self.state.has_fragments())?.peer;
        (!peer.supports_coding).then(|| {
            format!(
                "the cluster has erasure-coded data, which this release cannot handle; upgrade {} {} to {} or later",
                peer.role.word(),
                peer.name,
                self.config.version
            )
        })
    }
}
