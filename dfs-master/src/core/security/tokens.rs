//! Creates join tokens, and the subtrees of their exports.

use bytes::Bytes;
use dfs_proto::admin::Severity;
use dfs_proto::ids::{Ino, PrincipalId};
use dfs_proto::meta::FileKind;
use dfs_proto::security::{
    CREDENTIAL_NAME_MAX, CREDENTIALS_MAX, CreateToken, Mode, PrincipalRole, Squash, TOKEN_LIFETIME_MAX_S,
    TokenCreated,
};
use dfs_proto::status::Status;
use dfs_proto::words::path_in_words;

use crate::core::Core;
use crate::core::dispatch::continuations::Then;
use crate::core::engine::request::{Caller, decode};
use crate::core::state::command::Command;
use crate::core::state::namespace::{Phase, SubtreeId};
use crate::core::state::security::{Limits, SecurityCommand, TOKENS_MAX, Token};

/// The most subtrees with a boundary at one time.
const SUBTREES_MAX: usize = 65_536;

/// The next step of a request for a token.
enum Step {
    Done(i64),
    Log(Box<SecurityCommand>),
    Wait(u64),
}

/// Returns why a name cannot be logged, if so.
pub(super) fn check_name(name: &str) -> Result<(), String> {
    let is_good = (1..=CREDENTIAL_NAME_MAX).contains(&name.len()) && !name.chars().any(char::is_control);
    is_good
        .then_some(())
        .ok_or_else(|| format!("a name must have 1 to {CREDENTIAL_NAME_MAX} bytes and no control characters"))
}

impl Core {
    /// Serves the request, and again after each record that it proposes.
    pub(crate) fn create_token(&mut self, caller: Caller, body: &[u8]) -> Result<(), Status> {
        let request: CreateToken = decode(body)?;
        let mut reply = TokenCreated {
            cluster: self.config.cluster,
            authority: self.security().settings.authority.unwrap_or_default(),
            masters: self.state.group.addresses().into_iter().map(|master| master.address).collect(),
            port: self.config.port,
            squash_groups: request.squash_groups,
            ..TokenCreated::default()
        };
        if !self.state.group.is_replicated() {
            reply.masters = self.config.address.iter().cloned().collect();
        }
        match self.next_token_step(&request) {
            Ok(Step::Log(command)) => {
                if let SecurityCommand::AddToken { hash, token }
                | SecurityCommand::AddTokenWithGroups { hash, token, .. } = &*command
                {
                    let message = format!("token create {} --role {}", PrincipalId(hash.short()), token.role);
                    self.record_order(caller, Severity::Info, &message);
                }
                self.log_bootstrap()?;
                let then = Then::Again(caller, Bytes::copy_from_slice(body));
                return self.propose(None, Command::Security(*command), then).map(drop);
            }
            Ok(Step::Done(expires_s)) => reply.expires_unix_s = expires_s,
            Ok(Step::Wait(marked)) => {
                reply.marking = Some(marked);
                self.continue_marking();
            }
            Err(why) => reply.refused = Some(why),
        }
        self.reply_when_durable(caller, &reply);
        Ok(())
    }

    fn next_token_step(&self, request: &CreateToken) -> Result<Step, String> {
        let (security, now_s) = (self.security(), self.now.wall.sec);
        if let Some(token) = security.tokens.get(&request.hash) {
            return Ok(Step::Done(token.expires_s));
        }
        self.check_token(request)?;
        let root = request.path.as_ref().map_or(Ok(Ino::ROOT), |path| self.resolve_directory(path))?;
        let subtrees = self.state.ns.subtrees();
        if let Some((_, refused)) = subtrees.iter().find(|(_, subtree)| subtree.token == request.hash)
            && let Phase::Refused(file) = refused.phase
        {
            let path = self.state.ns.path_of(file).map(|path| format!(" ({})", path_in_words(&path)));
            return Err(format!(
                "inode {file}{} has hard links both inside and outside the directory; find them with \
                 `find -inum {file}`, and replace one side with a copy",
                path.unwrap_or_default()
            ));
        }
        let subtree = match (subtrees.at(root), subtrees.marking()) {
            _ if root == Ino::ROOT => SubtreeId::ALL,
            (Some((id, subtree)), _) if subtree.phase != Phase::Marking => id,
            (_, Some(marking)) => return Ok(Step::Wait(marking.marked)),
            _ if subtrees.iter().filter(|(_, subtree)| subtree.is_live()).count() >= SUBTREES_MAX => {
                return Err(format!(
                    "{SUBTREES_MAX} directories are exported already; revoke unused credentials"
                ));
            }
            _ => return Ok(Step::Log(Box::new(SecurityCommand::BeginSubtree { root, token: request.hash }))),
        };
        let CreateToken { read_only, squash, .. } = *request;
        let token = Token {
            role: request.role,
            name: request.name.clone(),
            limits: Limits { subtree, read_only, squash, ..Limits::default() },
            uses_left: request.uses,
            expires_s: now_s.saturating_add_unsigned(request.lifetime_s + u64::from(self.now.wall.nsec > 0)),
            revoked: false,
        };
        Ok(Step::Log(Box::new(match (request.hash, request.squash_groups) {
            (hash, groups) if groups.is_empty() => SecurityCommand::AddToken { hash, token },
            (hash, groups) => SecurityCommand::AddTokenWithGroups { hash, token, groups: Box::new(groups) },
        })))
    }

    fn check_token(&self, request: &CreateToken) -> Result<(), String> {
        self.check_manageable()?;
        request.name.as_deref().map_or(Ok(()), check_name)?;
        let security = self.security();
        let is_limited = request.path.is_some() || request.read_only || request.squash != Squash::None;
        let (missing, groups) = (self.masters_to_join(), request.squash_groups.as_slice());
        Err(if !(1..=CREDENTIALS_MAX).contains(&request.uses) {
            format!("a token must have 1 to {CREDENTIALS_MAX} uses")
        } else if !(1..=TOKEN_LIFETIME_MAX_S).contains(&request.lifetime_s) {
            format!("a token's lifetime must be between 1 second and {} days", TOKEN_LIFETIME_MAX_S / 86_400)
        } else if is_limited && request.role != PrincipalRole::Client {
            "only a client can be limited to a path, made read-only or squashed".to_owned()
        } else if matches!(request.squash, Squash::All { uid, gid } if uid == u32::MAX || gid == u32::MAX)
            || groups.contains(&u32::MAX)
        {
            format!("{} is not a valid uid or gid", u32::MAX)
        } else if !groups.is_empty() && !matches!(request.squash, Squash::All { .. }) {
            "only a client whose users are all mapped to one can keep supplementary groups".to_owned()
        } else if security.settings.mode == Mode::Mixed
            && missing > 0
            && request.role != PrincipalRole::Master
        {
            format!(
                "{} have not joined, and could not serve this credential as the leader; create a \
                 token with `--role master` and run `dfs join --data DIR` on each of them first",
                self.describe_masters_to_join()
            )
        } else if security.tokens.values().filter(|token| token.check(self.now.wall.sec).is_ok()).count()
            >= TOKENS_MAX
        {
            format!(
                "{TOKENS_MAX} tokens are unused; revoke some with `dfs token revoke`, or use one with --uses"
            )
        } else {
            return Ok(());
        })
    }

    /// Resolves an absolute path without following symbolic links, which a client may have planted.
    fn resolve_directory(&self, path: &[u8]) -> Result<Ino, String> {
        let shown = path_in_words(path);
        let mut names = path.split(|byte| *byte == b'/').filter(|name| !matches!(*name, b"" | b"."));
        names.try_fold(Ino::ROOT, |dir, name| match self.state.ns.child(dir, name) {
            Some((ino, FileKind::Dir)) => Ok(ino),
            Some(_) => Err(format!("{shown} is not a directory, or leads through a symbolic link; give a directory's real path")),
            None => Err(format!(
                "{shown} does not exist; create the directory first, and give its path from the root of the filesystem, \
                 without the mount point and without `..`"
            )),
        })
    }
}
