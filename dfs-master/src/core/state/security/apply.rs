//! Applies the commands of secure clusters.

use std::collections::BTreeSet;
use std::sync::Arc;

use dfs_proto::ids::PrincipalId;
use dfs_proto::security::{Fingerprint, Mode};

use super::{Limits, Principal, Security, SecurityCommand, TOKENS_MAX, Token};
use crate::core::state::State;
use crate::core::state::command::CommandResult;
use crate::core::state::namespace::{Phase, SubtreeId};

/// How long a marked subtree waits for the token that it was created for, in seconds.
const UNUSED_GRACE_S: u64 = 60;

impl State {
    pub(in crate::core::state) fn apply_security(
        &mut self,
        command: &SecurityCommand,
        now_s: i64,
    ) -> CommandResult {
        match command {
            SecurityCommand::OpenSession { name, os_boot, principal } => {
                let session = self.sessions.open(name.clone(), *os_boot);
                Arc::make_mut(&mut self.session_owners).insert(session, *principal);
                return CommandResult::Session(session);
            }
            SecurityCommand::AdoptSession { session, principal } if self.sessions.get(*session).is_some() => {
                Arc::make_mut(&mut self.session_owners).entry(*session).or_insert(*principal);
            }
            SecurityCommand::BeginSubtree { root, token } => {
                self.ns.begin_subtree(*root, *token);
                self.ns.mark_subtree(now_s);
            }
            SecurityCommand::MarkSubtree => self.ns.mark_subtree(now_s),
            SecurityCommand::DissolveSubtrees => self.dissolve_unused(now_s),
            SecurityCommand::AddTokenWithGroups { hash, token, groups } => {
                self.users.has_begun = true;
                let token = Token { limits: Limits { groups: **groups, ..token.limits }, ..token.clone() };
                self.apply_security(&SecurityCommand::AddToken { hash: *hash, token }, now_s);
            }
            SecurityCommand::AddToken { token, .. } if !self.is_active(token.limits.subtree) => {}
            SecurityCommand::Revoke(_) | SecurityCommand::RevokeToken(_) => {
                Arc::make_mut(&mut self.security).apply(command, now_s);
                self.dissolve_unused(now_s);
            }
            SecurityCommand::Bootstrap(bootstrap) => {
                self.group.detached &= !bootstrap.replace;
                Arc::make_mut(&mut self.security).apply(command, now_s);
            }
            _ => Arc::make_mut(&mut self.security).apply(command, now_s),
        }
        CommandResult::Done
    }

    fn is_active(&self, id: SubtreeId) -> bool {
        id == SubtreeId::ALL
            || self.ns.subtrees().get(id).is_some_and(|it| matches!(it.phase, Phase::Active(_)))
    }

    /// Returns the active subtrees that no credential and no usable token refers to.
    #[must_use]
    pub fn unused_subtrees(&self, now_s: i64) -> BTreeSet<SubtreeId> {
        let security = &self.security;
        let mut unused = BTreeSet::new();
        for (id, subtree) in self.ns.subtrees().iter() {
            if let Phase::Active(since) = subtree.phase
                && (security.tokens.contains_key(&subtree.token) || since.abs_diff(now_s) > UNUSED_GRACE_S)
            {
                unused.insert(id);
            }
        }
        if !unused.is_empty() {
            let of_tokens =
                security.tokens.values().filter(|token| token.check(now_s).is_ok()).map(|it| it.limits);
            for limits in security.valid().map(|(_, principal)| principal.limits).chain(of_tokens) {
                unused.remove(&limits.subtree);
            }
        }
        unused
    }

    fn dissolve_unused(&mut self, now_s: i64) {
        let unused = self.unused_subtrees(now_s);
        for id in &unused {
            self.ns.subtrees.update(*id, |subtree| subtree.phase = Phase::Dissolved);
        }
        // A clock that goes back must not revive their expired tokens.
        for token in Arc::make_mut(&mut self.security).tokens.values_mut() {
            token.revoked |= unused.contains(&token.limits.subtree);
        }
    }
}

impl Security {
    pub(crate) fn apply(&mut self, command: &SecurityCommand, now_s: i64) {
        match command {
            SecurityCommand::Bootstrap(bootstrap) => self.bootstrap(bootstrap, now_s),
            SecurityCommand::Finish => {
                self.settings.mode = Mode::Secure;
                self.settings.epoch += 1;
            }
            SecurityCommand::SetDataPath(data_path) => {
                self.settings.data_path = *data_path;
                self.settings.epoch += 1;
            }
            SecurityCommand::AddToken { hash, token } => self.add_token(*hash, token, now_s),
            SecurityCommand::RevokeToken(hash) => {
                self.tokens.entry(*hash).and_modify(|token| token.revoked = true);
            }
            SecurityCommand::Join { token, principal, name } => self.join(token, *principal, name, now_s),
            SecurityCommand::Certify { principal, generation } => {
                self.principals
                    .entry(*principal)
                    .and_modify(|it| it.certified = it.certified.max(*generation));
            }
            SecurityCommand::KeyUsed { principal, generation } => {
                if let Some(it) = self.principals.get_mut(principal).filter(|it| it.generation < *generation)
                {
                    (it.generation, it.certified, it.renewed_s) =
                        (*generation, it.certified.max(*generation), now_s);
                    self.settings.epoch += 1;
                }
            }
            SecurityCommand::Revoke(principal) => {
                self.principals.entry(*principal).and_modify(|it| it.revoked = true);
                self.settings.epoch += 1;
            }
            SecurityCommand::BindServer { server, principal } => {
                if self.owner_of(*server).is_none() {
                    self.servers.insert(*server, *principal);
                }
            }
            // These change other tables.
            SecurityCommand::OpenSession { .. }
            | SecurityCommand::AdoptSession { .. }
            | SecurityCommand::BeginSubtree { .. }
            | SecurityCommand::AddTokenWithGroups { .. }
            | SecurityCommand::MarkSubtree
            | SecurityCommand::DissolveSubtrees => {}
        }
    }

    fn add_token(&mut self, hash: Fingerprint, token: &Token, now_s: i64) {
        if self.tokens.len() >= TOKENS_MAX {
            self.tokens.retain(|_, token| token.check(now_s).is_ok());
        }
        if self.tokens.len() < TOKENS_MAX {
            self.tokens.entry(hash).or_insert_with(|| token.clone());
        }
    }

    fn join(&mut self, hash: &Fingerprint, id: PrincipalId, name: &str, now_s: i64) {
        let Some(token) = self.usable_token(hash, now_s).ok().filter(|_| !self.principals.contains_key(&id))
        else {
            return;
        };
        let name = token.name.clone().unwrap_or_else(|| name.to_owned());
        let principal = Principal::new(token.role, name, token.limits, now_s);
        self.principals.insert(id, principal);
        self.tokens.entry(*hash).and_modify(|token| token.uses_left = token.uses_left.saturating_sub(1));
    }
}
