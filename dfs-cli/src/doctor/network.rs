//! Checks the connections from this machine to each chunk server, and between the chunk servers.

use dfs_proto::admin::ServerReport;
use dfs_proto::conn::Keyring;
use dfs_proto::control::{PROBES_MAX, ProbePeers};
use dfs_proto::ids::{BootId, ClusterId};

use super::{Findings, NEEDS_CREDENTIAL, advice, good, wrong};
use crate::connect::{Connection, Refused, chunk_server, in_parallel};

const REMEDY: &str =
    "check the firewall, and that the server's `advertise` leads to that server from every machine";

/// The replies of one chunk server.
struct Reached {
    boot: Option<BootId>,
    /// One result per server, including itself.
    peers: anyhow::Result<Vec<Result<BootId, String>>>,
}

/// Checks all connections among `servers`, which the master reports as up.
pub(super) fn check(
    keyring: &Keyring,
    cluster: ClusterId,
    mut servers: Vec<&ServerReport>,
    findings: &mut Findings,
) {
    servers.sort_by(|one, other| one.name.cmp(&other.name));
    let replies = in_parallel(&servers, |server| {
        let (conn, at) = (chunk_server(&server.addr.tcp, Some(cluster), keyring)?, &server.addr.tcp);
        let found = &conn.welcome.name;
        anyhow::ensure!(*found == server.name, "{at} leads to the server {found}");
        Ok(Reached { boot: conn.boot(), peers: probe(&conn, &servers) })
    });
    let boots: Vec<Option<BootId>> = replies.iter().map(|reply| reply.as_ref().ok()?.boot).collect();
    for (server, reply) in servers.iter().zip(replies) {
        let (subject, at) = (format!("port of {}", server.name), &server.addr.tcp);
        match reply {
            // The admin of the leader's Unix socket is unknown to chunk servers.
            Err(error) if error.is::<Refused>() && keyring.identity().is_none() => {
                let found = "not checked: this command has no credential";
                findings.add(subject, advice(found, NEEDS_CREDENTIAL));
            }
            Err(error) => findings.add(subject, wrong(format!("{error:#}"), REMEDY)),
            Ok(Reached { boot, .. }) if boots.iter().filter(|other| **other == boot).count() > 1 => {
                let found = format!("{at} and another server's address lead to the same process");
                findings.add(subject, wrong(found, REMEDY));
            }
            Ok(reached) => {
                findings.add(subject, good(format!("{at} is reachable from this machine")));
                if servers.len() > 1 {
                    judge_peers(server, reached, &servers, &boots, findings);
                }
            }
        }
    }
}

fn probe(conn: &Connection, servers: &[&ServerReport]) -> anyhow::Result<Vec<Result<BootId, String>>> {
    let mut results = Vec::new();
    for batch in servers.chunks(PROBES_MAX) {
        let servers = batch.iter().map(|server| server.addr.num).collect();
        results.extend(conn.call(&ProbePeers { servers })?.results);
    }
    anyhow::ensure!(results.len() == servers.len(), "the reply omits servers");
    Ok(results)
}

fn judge_peers(
    server: &ServerReport,
    reached: Reached,
    servers: &[&ServerReport],
    boots: &[Option<BootId>],
    findings: &mut Findings,
) {
    let subject = format!("peers of {}", server.name);
    let results = match reached.peers {
        Ok(results) => results,
        Err(error) => {
            return findings.add(&subject, wrong(format!("not checked: {error:#}"), "read the server's log"));
        }
    };
    let mut all_reached = true;
    for ((peer, boot), result) in servers.iter().zip(boots).zip(results) {
        let why = match result {
            // Replication does not need this connection, and a server behind NAT may lack it.
            _ if peer.addr.num == server.addr.num => continue,
            Ok(found) if boot.is_none_or(|boot| boot == found) => continue,
            Ok(_) => "a different process replies there".to_owned(),
            Err(why) => why,
        };
        all_reached = false;
        let found = format!("cannot reach {} at {}: {why}", peer.name, peer.addr.tcp);
        findings.add(&subject, wrong(found, REMEDY));
    }
    if all_reached {
        findings.add(subject, good("reaches all other servers that are up"));
    }
}
