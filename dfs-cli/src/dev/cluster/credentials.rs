//! The credentials of a dev cluster. Each process but the masters has its own default location, so that the machine's
//! credentials never affect it. In a secure cluster, a process without a valid credential joins before it starts.

use std::path::PathBuf;

use anyhow::Context;
use dfs_proto::conn::MasterList;
use dfs_proto::security::{Mode, PrincipalRole, Token, TokenCreated, TokenSecret};

use super::Cluster;
use crate::dev::member::Member;
use crate::dev_dir::{ADMIN, admin_credential, authority};
use crate::master_dir::{MasterDir, authority_of};
use crate::output::shown;
use crate::token::create;

/// A token is used at once.
const TOKEN_LIFETIME_S: u64 = 60;

impl Cluster {
    pub(crate) fn admin_credential(&self) -> Option<PathBuf> {
        admin_credential(&self.dir)
    }

    /// Moves a new cluster's admin credential to the top, where it survives the loss of the first master.
    pub(super) fn adopt_admin_credential(&self, first: &MasterDir) -> anyhow::Result<()> {
        let (created, top) = (first.files().admin_credential(), self.dir.join(ADMIN));
        // The master's directory may be on another filesystem.
        std::fs::rename(&created, &top)
            .or_else(|_| std::fs::copy(&created, &top).and_then(|_| std::fs::remove_file(&created)))
            .with_context(|| format!("cannot move {}", shown(&created)))
    }

    /// Returns the directory of a process's default credentials.
    pub(super) fn state_dir(&self, member: Member) -> PathBuf {
        self.dir.join("credentials").join(member.to_string())
    }

    /// Returns where a process looks for its credential.
    pub(crate) fn credential(&self, member: Member) -> PathBuf {
        match role(member) {
            PrincipalRole::Master => self.data(member).files().credential(),
            role => self.state_dir(member).join(format!("{role}.credential")),
        }
    }

    /// Joins a process if the cluster is secure and it has no credential of the current CA. During a conversion, that is
    /// left to the user. A new master always joins, because it could not reach the others otherwise.
    pub(super) fn enrol(&self, member: Member) -> anyhow::Result<()> {
        let path = self.credential(member);
        let Some(authority) = authority(&self.dir) else { return Ok(()) };
        if authority_of(&path) == Some(authority) {
            return Ok(());
        }
        let failed = || format!("cannot get a credential for {member}");
        let conn = self.target()?.connection(None).with_context(failed)?;
        if !self.spec.secure && !member.is_master() && crate::secure::report(&conn)?.mode != Mode::Secure {
            return Ok(());
        }
        let (role, secret) = (role(member), TokenSecret::generate()?);
        let request = create::single_use(&secret, role, TOKEN_LIFETIME_S);
        let TokenCreated { cluster, authority, .. } = create::log(&conn, &request).with_context(failed)?;
        let token = Token { role, cluster, authority, secret, masters: Vec::new() };
        let masters = MasterList::parse(&self.master_addr()?)?;
        crate::join::enrol(&token, &masters, &member.to_string(), &path).map(drop).with_context(failed)
    }
}

fn role(member: Member) -> PrincipalRole {
    match member {
        Member::Master | Member::GroupMaster(_) => PrincipalRole::Master,
        Member::Server(_) => PrincipalRole::ChunkServer,
        Member::Mount | Member::Gateway => PrincipalRole::Client,
    }
}
