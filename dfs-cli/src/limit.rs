//! `dfs limit`: lists and sets the rate limits of users and credentials.

use anyhow::{Context, ensure};
use clap::{ArgGroup, Subcommand};
use dfs_proto::users::{Limited, ListRateLimits, Rate, RateLimitReport, SetRateLimit};

use crate::connect::{Connection, Target};
use crate::output::{Table, or_dash, print_json, say, throughput};
use crate::values::{Bound, bound};
use crate::{accounts, credentials};

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Set the limits of a user or of a credential, across all clients. An omitted limit keeps its value
    #[command(group(ArgGroup::new("limits").required(true).multiple(true)))]
    Set {
        #[command(flatten)]
        subject: SubjectArgs,
        /// Limit on metadata operations per second, as `dfs top` counts them, such as 500 or 2k
        #[arg(long, group = "limits", value_name = "COUNT|none", value_parser = ops_limit)]
        ops: Option<Bound>,
        /// Limit on the bytes that are read and written per second, together, such as 50MB/s or 1Gbit
        #[arg(long, group = "limits", value_name = "RATE|none", value_parser = byte_limit)]
        bytes: Option<Bound>,
    },
    /// Remove both limits
    Remove(SubjectArgs),
    /// List all rate limits
    List,
}

#[derive(Debug, clap::Args)]
#[group(required = true, multiple = false)]
pub(crate) struct SubjectArgs {
    /// A user name or ID
    #[arg(long, value_parser = accounts::uid)]
    user: Option<u32>,
    /// All users of the clients with this credential, together: an ID or a name from `dfs credential list`
    #[arg(long, value_name = "ID|NAME")]
    client: Option<String>,
}

fn positive_bound(text: &str, parse: impl Fn(&str) -> anyhow::Result<u64>) -> anyhow::Result<Bound> {
    let limit = bound(text, parse)?;
    ensure!(limit.0 != Some(0), "a limit of 0 would stop every call; use at least 1, or `none` for no limit");
    Ok(limit)
}

fn ops_limit(text: &str) -> anyhow::Result<Bound> {
    positive_bound(text, |text| crate::values::count(text.trim_end_matches("/s")))
}

fn byte_limit(text: &str) -> anyhow::Result<Bound> {
    positive_bound(text, |text| Ok(dfs_proto::values::rate(text, 1)?))
}

pub(crate) fn run(target: &Target, command: &Command) -> anyhow::Result<()> {
    let conn = target.connection(None)?;
    let list = conn.call_protect(&ListRateLimits {}).context("cannot list the rate limits")?;
    let (subject, ops, bytes) = match command {
        Command::Set { subject, ops, bytes } => (subject, *ops, *bytes),
        Command::Remove(subject) => (subject, Some(Bound(None)), Some(Bound(None))),
        Command::List if target.json => return print_json(&list),
        Command::List => {
            match &list.limits[..] {
                [] => say!("No user or credential has a rate limit."),
                limits => print(limits),
            }
            if let Some(changes) = list.audit_changes_per_s {
                say!(
                    "An audit log is nearly full, so each user may make {changes} changes per second; see `dfs status`."
                );
            }
            return Ok(());
        }
    };
    let mut limit = select(&conn, subject, &list.limits)?;
    let old = limit.rate;
    limit.rate = Rate {
        ops_per_s: ops.map_or(old.ops_per_s, |new| new.0),
        bytes_per_s: bytes.map_or(old.bytes_per_s, |new| new.0),
    };
    let request = SetRateLimit { subject: limit.subject, rate: limit.rate };
    conn.call_protect(&request)
        .with_context(|| format!("cannot change the rate limit of {}", label(&limit)))?;
    match limit.rate == Rate::default() {
        _ if target.json => print_json(&limit)?,
        true if old == limit.rate => say!("{} has no rate limit", label(&limit)),
        true => say!("{} no longer has a rate limit", label(&limit)),
        false => print(&[limit]),
    }
    Ok(())
}

/// Returns the subject with its present limit.
fn select(
    conn: &Connection,
    args: &SubjectArgs,
    limits: &[RateLimitReport],
) -> anyhow::Result<RateLimitReport> {
    let of = |subject| limits.iter().find(|limit| limit.subject == subject).cloned();
    let (subject, name) = match (args.user, &args.client) {
        (Some(uid), _) => (Limited::User(uid), None),
        (None, which) => {
            let which = which.as_deref().context("name --user or --client")?;
            // The cluster may have forgotten a revoked credential that still has a limit.
            if let Some(limit) = credentials::parse_id(which).and_then(|id| of(Limited::Credential(id))) {
                return Ok(limit);
            }
            let all = credentials::fetch(conn).context("cannot list the credentials")?;
            let credential = credentials::find(&all, which)?;
            (Limited::Credential(credential.id), Some(credential.name.clone()))
        }
    };
    Ok(of(subject).unwrap_or(RateLimitReport { subject, name, rate: Rate::default() }))
}

fn label(limit: &RateLimitReport) -> String {
    match limit.subject {
        Limited::User(uid) => format!("user {}", accounts::user_name(uid)),
        Limited::Credential(id) => format!("client {} ({id})", limit.name.as_deref().unwrap_or("unknown")),
    }
}

fn print(limits: &[RateLimitReport]) {
    Table::of(limits)
        .plain("SUBJECT", label)
        .plain("OPERATIONS", |it| or_dash(it.rate.ops_per_s.map(|ops| format!("{ops}/s"))))
        .plain("BYTES", |it| or_dash(it.rate.bytes_per_s.map(throughput)))
        .print();
}
