//! Plans how a chunk server, a client or a gateway gets its credential.

use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use dfs_auth::NONE;
use dfs_proto::conn::{MasterList, host_name};
use dfs_proto::ids::ClusterId;
use dfs_proto::security::{PrincipalRole, Token};

use super::Plan;
use crate::connect::Target;
use crate::output::shown;
use crate::secure::admin_connection;
use crate::{join, token, values};

#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// File with the token from `dfs token create`, or - for standard input. A machine that has joined, or that has an admin
    /// credential, needs none
    #[arg(long, value_name = "FILE")]
    pub(super) token_file: Option<PathBuf>,
    /// Name of the credential in reports (default: the host name)
    #[arg(long, value_parser = values::credential_name)]
    pub(super) name: Option<String>,
}

/// The cluster that the machine belongs to once the plan has run.
pub(super) struct Membership {
    pub(super) masters: MasterList,
    /// `None` for an open cluster.
    pub(super) cluster: Option<ClusterId>,
}

impl Args {
    /// Reads the token, which must be for `role`.
    pub(super) fn token(&self, role: PrincipalRole) -> anyhow::Result<Option<Token>> {
        let Some(token) = self.token_file.as_deref().map(token::text::read).transpose()? else {
            return Ok(None);
        };
        ensure!(
            token.role == role,
            "this token is for the role {}, and it was not used; create one with `dfs token create --role {role}`",
            token.role
        );
        Ok(Some(token))
    }
}

/// Returns the addresses of `--master`, or else `known`.
pub(super) fn masters(target: &Target, known: &[String]) -> anyhow::Result<MasterList> {
    let masters = join::masters(target, known)?;
    ensure!(!masters.endpoints().is_empty(), "the master's address is unknown; give it with --master");
    Ok(masters)
}

/// Plans a credential at `path`, unless there is one.
pub(super) fn plan<'a>(
    target: &'a Target,
    args: &Args,
    (role, path): (PrincipalRole, &Path),
    plan: &mut Plan<'a>,
) -> anyhow::Result<Membership> {
    let token = args.token(role)?;
    let keyring = dfs_auth::keyring(None, path).context("cannot use this machine's credential")?;
    if let Some((own, credential)) = keyring.identity().zip(keyring.credential()) {
        ensure!(
            token.as_ref().is_none_or(|token| token.cluster == own.cluster),
            "{} belongs to cluster {}, but the token is for another one; to replace it, run `dfs join --force`",
            shown(path),
            own.cluster
        );
        let unused = if token.is_some() { ", so the token is not used" } else { "" };
        plan.found(format!("{role} credential {} in {}{unused}", own.principal, shown(path)));
        return Ok(Membership { masters: masters(target, &credential.masters)?, cluster: Some(own.cluster) });
    }
    if token.is_none() && target.master.is_some() && target.credential()?.option() == Path::new(NONE) {
        let conn = target.connection(None).context(how_to_join(role))?;
        if conn.authn().identity().is_none()
            && crate::secure::report(&conn)?.mode == dfs_proto::security::Mode::Open
        {
            plan.note(
                "the cluster is open: it has no authentication and no encryption; see `dfs secure begin`",
            );
            return Ok(Membership { masters: masters(target, &[])?, cluster: None });
        }
    }
    let (name, path) = (args.name.clone().unwrap_or_else(host_name), path.to_owned());
    let (masters, cluster) = match &token {
        Some(token) => (masters(target, &token.masters)?, token.cluster),
        None => {
            let conn = admin_connection(target).context(how_to_join(role))?;
            let known = token::create::addresses_for_others(target, &conn).context(how_to_join(role))?;
            (masters(target, &known)?, conn.cluster())
        }
    };
    let through = masters.clone();
    let what = format!("join cluster {cluster} at {masters}, and store the credential in {}", shown(&path));
    plan.step(what, move || {
        let token = token.map_or_else(|| token::create::for_this_machine(target, role), Ok)?;
        join::enrol(&token, &through, &name, &path).map(drop)
    });
    Ok(Membership { masters, cluster: Some(cluster) })
}

fn how_to_join(role: PrincipalRole) -> String {
    format!(
        "this machine has not joined; give --token-file with a token from `dfs token create --role {role}`"
    )
}

impl Membership {
    /// Sets the `master` key of a daemon's file.
    pub(super) fn configure(&self, target: &Target, file: &mut super::config_file::ConfigFile) {
        let is_listed =
            file.get("master").and_then(|text| MasterList::parse(text).ok()).as_ref() == Some(&self.masters);
        match target.master {
            _ if is_listed => {}
            Some(_) => file.set("master", self.masters.to_string()),
            None => file.set_default("master", self.masters.to_string()),
        }
    }
}
