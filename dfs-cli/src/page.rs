//! `dfs page`: prints a link to the status page, or a token and the CA's certificate for other HTTP clients.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, ensure};
use dfs_proto::conn::{Endpoint, PeerAddr};
use dfs_proto::security::{IssueTicket, Ticket, TicketKind};
use serde_json::json;

use crate::connect::{Connection, NoLeader, Target, Until};
use crate::discover::{LocalMaster, is_local};
use crate::output::{json_or, print_json, say, span, warn};
use crate::values;

const NO_CREDENTIAL: &str = "the cluster is open, or this command has no credential. The admin ports need tokens and \
                             TLS only in a secure cluster; see `dfs secure begin` and `dfs join`";

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Print a token for the `Authorization: Bearer` header of Prometheus and scripts
    #[arg(long)]
    bearer: bool,
    /// Limit the token to /metrics. Use this for Prometheus, which shows its token to every machine that it scrapes
    #[arg(long, requires = "bearer")]
    metrics_only: bool,
    /// How long the login or token lasts (default: 12h for a login, 365d for a token)
    #[arg(long = "for", value_name = "DURATION", value_parser = values::duration)]
    lifetime: Option<Duration>,
    /// Print the certificate of the cluster's CA as PEM, for HTTPS clients
    #[arg(long, conflicts_with_all = ["bearer", "lifetime"])]
    ca: bool,
}

pub(crate) fn run(target: &Target, args: &Args) -> anyhow::Result<()> {
    let kind = match (args.bearer, args.metrics_only) {
        (false, _) => TicketKind::Login,
        (true, false) => TicketKind::Bearer,
        (true, true) => TicketKind::Metrics,
    };
    let request = IssueTicket { kind, lifetime_s: args.lifetime.map(|lifetime| lifetime.as_secs()) };
    match (args.ca, args.bearer) {
        (true, _) => print_certificate(target, &target.connection(None)?.call(&request)?),
        (_, true) => print_token(target, &target.connection(None)?.call(&request)?),
        _ => login(target, request).and_then(|(ticket, master)| print_link(target, &ticket, &master)),
    }
}

/// Returns a login from a master whose admin port this machine can reach, preferably its own or else the leader. Every master serves the page,
/// also while there is no leader.
fn login(target: &Target, request: IssueTicket) -> anyhow::Result<(Ticket, PeerAddr)> {
    let is_reachable = |(ticket, master): &(Ticket, PeerAddr)| {
        let admin = ticket.admin.as_deref().and_then(|admin| admin.parse::<SocketAddr>().ok());
        admin.is_some_and(|admin| !admin.ip().is_loopback() || is_local(&Endpoint::Literal(master.clone())))
    };
    let ask = |conn: Connection| anyhow::Ok((conn.call(&request)?, conn.addr()));
    let is_here = |(_, master): &(Ticket, PeerAddr)| is_local(&Endpoint::Literal(master.clone()));
    let is_best =
        |login: &(Ticket, PeerAddr)| is_reachable(login) && (is_here(login) || LocalMaster::all().is_empty());
    let of_leader = target.connection(None).and_then(ask);
    if of_leader.as_ref().map_or_else(|error| !error.is::<NoLeader>(), is_best) {
        return of_leader;
    }
    let survey = target.survey(Until::All)?;
    let logins: Vec<_> =
        survey.replies().filter_map(|reply| target.member(&reply.addr).and_then(ask).ok()).collect();
    match logins.iter().filter(|login| is_reachable(login)).min_by_key(|login| !is_here(login)) {
        Some(login) => Ok(login.clone()),
        None => of_leader.or_else(|error| logins.into_iter().next().ok_or(error)),
    }
}

fn print_certificate(target: &Target, ticket: &Ticket) -> anyhow::Result<()> {
    let pem = ticket.ca_pem.as_deref().context(NO_CREDENTIAL)?;
    json_or(target.json, &json!({ "ca": pem }), || pem.lines().for_each(|line| say!("{line}")))
}

fn print_token(target: &Target, ticket: &Ticket) -> anyhow::Result<()> {
    ensure!(!ticket.secret.is_empty(), NO_CREDENTIAL);
    if target.json {
        return print_json(&json!({ "token": ticket.secret, "lifetime_s": ticket.lifetime_s }));
    }
    say!("{}", ticket.secret);
    let lifetime = lifetime(ticket);
    warn(&format!("The token lasts {lifetime}, or until the credential that requested it is revoked."));
    Ok(())
}

fn print_link(target: &Target, ticket: &Ticket, master: &PeerAddr) -> anyhow::Result<()> {
    let admin = ticket.admin.as_deref().context("the master has no admin port; start it with --admin")?;
    let admin: SocketAddr =
        admin.parse().with_context(|| format!("the master's admin address {admin:?} is invalid"))?;
    let has_login = !ticket.secret.is_empty();
    let is_here = admin.ip().is_loopback() && is_local(&Endpoint::Literal(master.clone()));
    let (origin, note) = origin(admin, master, has_login);
    let note = note.filter(|_| !is_here);
    let url =
        if has_login { format!("{origin}/login?ticket={}", ticket.secret) } else { format!("{origin}/") };
    if target.json {
        return print_json(&json!({ "url": url, "lifetime_s": has_login.then_some(ticket.lifetime_s) }));
    }
    say!("{url}");
    if has_login {
        warn(&format!("The link works once, within 5 minutes. The login lasts {}.", lifetime(ticket)));
    }
    note.iter().for_each(|note| warn(note));
    Ok(())
}

fn lifetime(ticket: &Ticket) -> String {
    span(ticket.lifetime_s.saturating_mul(1000))
}

/// Returns the scheme and address under which this machine reaches the admin port, and any advice for the user.
fn origin(mut admin: SocketAddr, master: &PeerAddr, has_tls: bool) -> (String, Option<String>) {
    let remote = match master {
        PeerAddr::Tcp(addr) => Some(addr.ip().to_canonical()).filter(|ip| !ip.is_loopback()),
        PeerAddr::Unix(_) => None,
    };
    let port = admin.port();
    match remote {
        None if admin.ip().is_unspecified() => return (format!("http://localhost:{port}"), None),
        Some(ip) if admin.ip().is_unspecified() => admin.set_ip(ip),
        Some(_) | None => {}
    }
    if admin.ip().is_loopback() {
        let forward = |ip| format!("From another machine than {ip}, first run `ssh -L {port}:{admin} {ip}`.");
        return (format!("http://{admin}"), remote.map(forward));
    }
    if !has_tls {
        return (format!("http://{admin}"), None);
    }
    let note = "The certificate is for master.dfs.internal, and `dfs page --ca` prints its CA. Browsers warn otherwise.";
    (format!("https://{admin}"), Some(note.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn link_names_an_address_that_this_machine_can_use() {
        for (admin, master, has_tls, expected, advice) in [
            ("127.0.0.1:1", "unix:/socket", true, "http://127.0.0.1:1", None),
            (
                "127.0.0.1:1",
                "192.0.2.1:2",
                true,
                "http://127.0.0.1:1",
                Some("ssh -L 1:127.0.0.1:1 192.0.2.1"),
            ),
            ("0.0.0.0:1", "127.0.0.1:2", true, "http://localhost:1", None),
            ("0.0.0.0:1", "192.0.2.1:2", false, "http://192.0.2.1:1", None),
            ("[::]:1", "[2001:db8::1]:2", true, "https://[2001:db8::1]:1", Some("dfs page --ca")),
            ("192.0.2.1:1", "unix:/socket", true, "https://192.0.2.1:1", Some("dfs page --ca")),
        ] {
            let (origin, note) = origin(admin.parse().unwrap(), &master.parse().unwrap(), has_tls);
            assert_eq!((origin.as_str(), note.is_some()), (expected, advice.is_some()));
            assert!(note.unwrap_or_default().contains(advice.unwrap_or_default()), "{admin}");
        }
    }
}
