//! The entries of a checkpoint's security section.

use std::sync::Arc;

use dfs_proto::ids::{Ino, PrincipalId, ServerId, SessionId};
use dfs_proto::security::{Fingerprint, SquashGroups};
use serde::{Deserialize, Serialize};

use super::{Limits, Principal, Settings, Token};
use crate::core::state::State;
use crate::core::state::namespace::{Marking, Subtree, SubtreeId};

/// Variants and fields are append-only. Every entry is small, so that tables of any size stream.
#[derive(Serialize, Deserialize)]
pub(in crate::core::state) enum Entry {
    Settings(Settings),
    Principal(PrincipalId, Principal),
    Token(Fingerprint, Token),
    Server(ServerId, PrincipalId),
    Session(SessionId, PrincipalId),
    Subtree(SubtreeId, Subtree),
    Mark(Ino, SubtreeId),
    /// Precedes the two kinds below.
    Marking(SubtreeId, u64),
    MarkingDirectory(Ino, u64),
    MarkingLinks(Ino, u32),
    /// This variant and the next arrived in format 17.
    PrincipalGroups(PrincipalId, SquashGroups),
    TokenGroups(Fingerprint, SquashGroups),
}

impl State {
    /// Returns no entries for an open cluster.
    pub(in crate::core::state) fn security_entries(&self) -> impl Iterator<Item = Entry> {
        let (security, subtrees) = (&self.security, self.ns.subtrees());
        let marking = subtrees.marking().into_iter().flat_map(|marking| {
            std::iter::once(Entry::Marking(marking.id, marking.marked))
                .chain(marking.directories.iter().map(|(dir, from)| Entry::MarkingDirectory(*dir, *from)))
                .chain(marking.links.iter().map(|(ino, found)| Entry::MarkingLinks(*ino, *found)))
        });
        let kept = |limits: Limits| Some(limits.groups).filter(|groups| !groups.is_empty());
        let (principals, tokens) = (security.principals.iter(), security.tokens.iter());
        (security.settings.authority.iter().map(|_| Entry::Settings(security.settings)))
            .chain(security.principals.iter().map(|(id, principal)| Entry::Principal(*id, principal.clone())))
            .chain(security.tokens.iter().map(|(hash, token)| Entry::Token(*hash, token.clone())))
            .chain(security.servers.iter().map(|(server, owner)| Entry::Server(*server, *owner)))
            .chain(self.session_owners.iter().map(|(session, owner)| Entry::Session(*session, *owner)))
            .chain(subtrees.iter().map(|(id, subtree)| Entry::Subtree(id, *subtree)))
            .chain(subtrees.marks.iter().map(|(ino, id)| Entry::Mark(Ino(ino), *id)))
            .chain(marking)
            .chain(principals.filter_map(move |(id, it)| Some(Entry::PrincipalGroups(*id, kept(it.limits)?))))
            .chain(tokens.filter_map(move |(hash, it)| Some(Entry::TokenGroups(*hash, kept(it.limits)?))))
    }

    pub(in crate::core::state) fn restore_security(&mut self, entry: Entry) {
        let (security, subtrees) = (Arc::make_mut(&mut self.security), &mut self.ns.subtrees);
        let marking = subtrees.marking.as_mut().map(Arc::make_mut);
        match entry {
            Entry::Settings(settings) => security.settings = settings,
            Entry::Principal(id, principal) => security.principals.extend([(id, principal)]),
            Entry::Token(hash, token) => security.tokens.extend([(hash, token)]),
            Entry::PrincipalGroups(id, groups) => {
                security.principals.entry(id).and_modify(|it| it.limits.groups = groups);
            }
            Entry::TokenGroups(hash, groups) => {
                security.tokens.entry(hash).and_modify(|it| it.limits.groups = groups);
            }
            Entry::Server(server, owner) => security.servers.extend([(server, owner)]),
            Entry::Session(session, owner) => {
                Arc::make_mut(&mut self.session_owners).extend([(session, owner)])
            }
            Entry::Subtree(id, subtree) => Arc::make_mut(&mut subtrees.table).extend([(id, subtree)]),
            Entry::Mark(ino, id) => {
                subtrees.marks.insert(ino.0, id);
            }
            Entry::Marking(id, marked) => {
                subtrees.marking = Some(Arc::new(Marking { id, marked, ..Marking::default() }))
            }
            Entry::MarkingDirectory(dir, from) => {
                marking.into_iter().for_each(|it| it.directories.push((dir, from)))
            }
            Entry::MarkingLinks(ino, found) => {
                marking.into_iter().for_each(|it| it.links.extend([(ino, found)]))
            }
        }
    }
}
