//! `dfs setup gateway`: starts the gateway, on loopback or with a certificate for other machines.

use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};

use anyhow::ensure;
use dfs_proto::security::PrincipalRole;

use super::config_file::{ConfigFile, utf8};
use super::{Plan, enrol, service};
use crate::connect::Target;
use crate::output::shown;
use crate::programs::{GATEWAY, GATEWAY_CREDENTIAL};

const CONFIG: &str = "/etc/dfs/gateway.toml";
const TEMPLATE: &str = include_str!("../../../packaging/etc/gateway.toml");
const INTERFACES: [(&str, u16); 3] = [("s3", 9000), ("webhdfs", 9870), ("http", 8080)];

#[derive(Debug, clap::Args)]
pub(super) struct Args {
    #[command(flatten)]
    enrol: enrol::Args,
    /// PEM file with a certificate chain. With it the gateway serves all addresses, and otherwise only loopback
    #[arg(long, value_name = "FILE", requires = "tls_key")]
    tls_cert: Option<PathBuf>,
    /// PEM file with the certificate's private key. The user dfs-gateway must be able to read both files
    #[arg(long, value_name = "FILE", requires = "tls_cert")]
    tls_key: Option<PathBuf>,
    /// The file browser's URL as users see it
    #[arg(long, value_name = "URL")]
    public_url: Option<String>,
}

pub(super) fn plan<'a>(target: &'a Target, args: &Args, plan: &mut Plan<'a>) -> anyhow::Result<()> {
    service::require(GATEWAY, GATEWAY, plan)?;
    let mut config = ConfigFile::open(CONFIG, TEMPLATE)?;
    let credential = PathBuf::from(config.get("credential").unwrap_or(GATEWAY_CREDENTIAL));
    enrol::plan(target, &args.enrol, (PrincipalRole::Client, &credential), plan)?
        .configure(target, &mut config);
    for (key, path) in [("tls-cert", &args.tls_cert), ("tls-key", &args.tls_key)] {
        let Some(path) = path.as_deref().map(std::path::absolute).transpose()? else { continue };
        check_readable(&path, plan)?;
        config.set(key, utf8(&path)?);
    }
    if args.tls_cert.is_some() {
        INTERFACES.iter().for_each(|(key, port)| config.set_default(key, format!("0.0.0.0:{port}")));
    }
    args.public_url.iter().for_each(|url| config.set("public-url", url.as_str()));
    if INTERFACES.iter().all(|(key, _)| config.get(key).is_none()) {
        plan.note(
            "the gateway serves only this machine; for others, repeat this with --tls-cert and --tls-key",
        );
    }
    config.check(GATEWAY)?;
    let is_changed = config.plan(plan)?;
    service::plan_start(GATEWAY.to_owned(), (Path::new(CONFIG), is_changed), plan);
    plan.next(
        "S3 is on port 9000, WebHDFS on 9870 and the file browser on 8080, unless gateway.toml says otherwise.\n\
         Create an account with `dfs user create NAME --uid UID`, here or on a master.",
    );
    Ok(())
}

fn check_readable(path: &Path, plan: &Plan<'_>) -> anyhow::Result<()> {
    let name = shown(path);
    ensure!(path.is_file(), "{name} is not a file");
    let Some((uid, gid)) = service::user(GATEWAY, plan)? else { return Ok(()) };
    let test = std::process::Command::new("test").arg("-r").arg(path).uid(uid).gid(gid).status();
    // A supplementary group of the service may still give access, and its start shows that.
    let has_groups =
        nix::unistd::getgrouplist(c"dfs-gateway", gid.into()).is_ok_and(|groups| groups.len() > 1);
    ensure!(
        has_groups || test.is_ok_and(|status| status.success()),
        "the user {GATEWAY} cannot read {name}; put it in /etc/dfs, and run `chgrp {GATEWAY}` and `chmod 640` on it"
    );
    Ok(())
}
