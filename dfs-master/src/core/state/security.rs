//! The logged facts of a secure cluster: its mode, principals and tokens. None of them is a secret, because chunk servers
//! mirror the log.

mod apply;
mod checkpoint;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use dfs_proto::ids::{Ino, OsBootId, PrincipalId, ServerId, SessionId};
use dfs_proto::security::{
    Bootstrap, CREDENTIALS_MAX, DataPath, Fingerprint, Mode, PrincipalRole, Revocations, Squash,
    SquashGroups, Trust,
};
use serde::{Deserialize, Serialize};

use super::namespace::SubtreeId;

/// The most tokens that are remembered. Spent ones are kept until then, so that a refusal can name its reason.
pub const TOKENS_MAX: usize = 4096;

/// The limits of a client, as they are logged.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Limits {
    pub subtree: SubtreeId,
    pub read_only: bool,
    pub squash: Squash,
    /// The log and checkpoints store these separately, because they arrived in format 17.
    #[serde(skip)]
    pub groups: SquashGroups,
}

/// The holder of a credential.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Principal {
    pub role: PrincipalRole,
    pub name: String,
    pub limits: Limits,
    /// The newest key generation that was used. Older ones are invalid.
    pub generation: u32,
    /// The newest key generation that was certified.
    pub certified: u32,
    /// In seconds since 1970, like all times here.
    pub created_s: i64,
    pub renewed_s: i64,
    pub revoked: bool,
}

impl Principal {
    fn new(role: PrincipalRole, name: String, limits: Limits, now_s: i64) -> Principal {
        let (created_s, renewed_s) = (now_s, now_s);
        Principal { role, name, limits, generation: 1, certified: 1, created_s, renewed_s, revoked: false }
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Token {
    pub role: PrincipalRole,
    pub name: Option<String>,
    pub limits: Limits,
    pub uses_left: u32,
    pub expires_s: i64,
    pub revoked: bool,
}

/// Why a token admits no machine.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Spent {
    Unknown,
    Used,
    Expired,
    Revoked,
    /// The cluster has [`CREDENTIALS_MAX`] credentials.
    Full,
}

impl Token {
    fn is_spent(&self) -> bool {
        self.revoked || self.uses_left == 0
    }

    pub fn check(&self, now_s: i64) -> Result<(), Spent> {
        if self.uses_left == 0 && !dfs_proto::planted!(TokenReused) {
            Err(Spent::Used)
        } else if now_s >= self.expires_s {
            Err(Spent::Expired)
        } else if self.revoked {
            Err(Spent::Revoked)
        } else {
            Ok(())
        }
    }
}

/// The default value stands for an open cluster.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Security {
    pub settings: Settings,
    pub principals: BTreeMap<PrincipalId, Principal>,
    /// By the hash of their secret.
    pub tokens: BTreeMap<Fingerprint, Token>,
    /// The principal under which each chunk server registers.
    pub servers: BTreeMap<ServerId, PrincipalId>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Settings {
    pub authority: Option<Fingerprint>,
    pub mode: Mode,
    pub data_path: DataPath,
    /// Counts the changes of [`Security::trust`].
    pub epoch: u64,
}

/// The commands of secure clusters. Variants and fields are append-only.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum SecurityCommand {
    Bootstrap(Bootstrap),
    /// Ends the mixed mode.
    Finish,
    SetDataPath(DataPath),
    AddToken {
        hash: Fingerprint,
        token: Token,
    },
    RevokeToken(Fingerprint),
    /// Uses the token and creates the principal in one step.
    Join {
        token: Fingerprint,
        principal: PrincipalId,
        name: String,
    },
    Certify {
        principal: PrincipalId,
        generation: u32,
    },
    KeyUsed {
        principal: PrincipalId,
        generation: u32,
    },
    Revoke(PrincipalId),
    BindServer {
        server: ServerId,
        principal: PrincipalId,
    },
    OpenSession {
        name: String,
        os_boot: OsBootId,
        principal: PrincipalId,
    },
    /// A client has joined while its session was open.
    AdoptSession {
        session: SessionId,
        principal: PrincipalId,
    },
    BeginSubtree {
        root: Ino,
        token: Fingerprint,
    },
    MarkSubtree,
    /// Dissolves the subtrees that nothing uses any more.
    DissolveSubtrees,
    /// [`SecurityCommand::AddToken`] with [`Limits::groups`].
    AddTokenWithGroups {
        hash: Fingerprint,
        token: Token,
        groups: Box<SquashGroups>,
    },
}

impl Security {
    /// Returns the principals that are not revoked.
    pub fn valid(&self) -> impl Iterator<Item = (PrincipalId, &Principal)> {
        self.principals.iter().filter(|(_, it)| !it.revoked).map(|(id, principal)| (*id, principal))
    }

    /// Returns the principal that owns a chunk server's id, unless it was revoked.
    #[must_use]
    pub fn owner_of(&self, server: ServerId) -> Option<PrincipalId> {
        let id = *self.servers.get(&server)?;
        (!self.principals.get(&id)?.revoked).then_some(id)
    }

    /// Returns the token if it can admit a machine now.
    pub fn usable_token(&self, hash: &Fingerprint, now_s: i64) -> Result<&Token, Spent> {
        let token = self.tokens.get(hash).ok_or(Spent::Unknown)?;
        token.check(now_s)?;
        let max = CREDENTIALS_MAX as usize;
        if self.principals.len() >= max && self.valid().count() >= max { Err(Spent::Full) } else { Ok(token) }
    }

    /// Returns the settings that a process needs to check peers. `only` limits them to peers of one role.
    #[must_use]
    pub fn trust(&self, only: Option<PrincipalRole>) -> Trust {
        let mut trust =
            Trust { mode: self.settings.mode, data_path: self.settings.data_path, ..Trust::default() };
        let is_relevant = |role| only.is_none_or(|only| only == role) || role == PrincipalRole::Master;
        for (id, principal) in self.principals.iter().filter(|(_, principal)| is_relevant(principal.role)) {
            if principal.revoked {
                trust.revoked.insert(*id);
            } else if principal.generation > 1 {
                trust.generations.insert(*id, principal.generation);
            }
        }
        trust
    }

    /// Returns the oldest valid key generation of each principal and unexpired token, unless it is the first.
    pub fn revocations(&self, now_s: i64) -> impl Iterator<Item = (PrincipalId, u32)> {
        let oldest = |it: &Principal| if it.revoked { Revocations::ALL_KEYS } else { it.generation };
        let principals = self.principals.iter().map(move |(id, it)| (*id, oldest(it)));
        let spent = self.tokens.iter().filter(move |(_, it)| it.is_spent() && now_s < it.expires_s);
        let tokens = spent.map(|(hash, _)| (PrincipalId(hash.short()), Revocations::ALL_KEYS));
        principals.filter(|(_, generation)| *generation > 1).chain(tokens)
    }

    /// Returns the command that repeats an entry of another log's [`Security::revocations`], if that would change anything.
    #[must_use]
    pub fn missing_revocation(&self, id: PrincipalId, generation: u32) -> Option<SecurityCommand> {
        match self.principals.get(&id) {
            Some(known) if known.revoked || known.generation >= generation => None,
            Some(_) if generation == Revocations::ALL_KEYS => Some(SecurityCommand::Revoke(id)),
            Some(_) => Some(SecurityCommand::KeyUsed { principal: id, generation }),
            None => {
                let mut first = Fingerprint::default();
                first.0[..8].copy_from_slice(&id.0.to_be_bytes());
                let (hash, token) = self.tokens.range(first..).next()?;
                (hash.short() == id.0 && !token.is_spent()).then_some(SecurityCommand::RevokeToken(*hash))
            }
        }
    }

    /// Returns whether `Security::bootstrap` would change anything.
    #[must_use]
    pub fn accepts(&self, bootstrap: &Bootstrap) -> bool {
        !self.principals.contains_key(&bootstrap.master)
            && (bootstrap.replace || self.settings.authority.is_none_or(|known| known == bootstrap.authority))
    }

    /// Adds a bootstrap record's principals. A new CA revokes all others.
    pub(crate) fn bootstrap(&mut self, bootstrap: &Bootstrap, now_s: i64) {
        if !self.accepts(bootstrap) {
            return;
        }
        if self.settings.authority.replace(bootstrap.authority) != Some(bootstrap.authority) {
            self.settings.mode = bootstrap.mode;
            self.principals.values_mut().for_each(|principal| principal.revoked = true);
            self.tokens.clear();
        }
        for (id, role) in [(bootstrap.master, PrincipalRole::Master), (bootstrap.admin, PrincipalRole::Admin)]
        {
            self.principals
                .insert(id, Principal::new(role, bootstrap.host.clone(), Limits::default(), now_s));
        }
        self.settings.epoch += 1;
    }
}
