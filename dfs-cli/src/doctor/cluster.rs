//! Checks the master's reports on itself and on the chunk servers.

use std::collections::BTreeMap;

use dfs_proto::admin::{
    ClusterReport, ClusterStatus, ServerList, ServerReport, ServerReports, SessionList, SessionReports,
};
use dfs_proto::conn::{CallError, Keyring};
use dfs_proto::group::{ListMasters, Shortage};
use dfs_proto::security::CredentialReport;
use dfs_proto::status::Status;

use super::{Findings, NEEDS_CREDENTIAL, Verdict, advice, good, masters, network, wrong};
use crate::connect::{NoLeader, Refused, Target};
use crate::credentials;
use crate::master::health::is_up;
use crate::master::leftovers;
use crate::output::counted;
use crate::secure::summary::{Statement, statements};
use crate::session::version_of;
use crate::status::{disks, protection, resources, storage};

/// Checks the cluster, and returns its status if the master provided it.
pub(super) fn check(target: &Target, findings: &mut Findings) -> Option<ClusterReport> {
    let keyring = match target.addr(None).and_then(|_| target.credential()) {
        Ok(credential) => credential.keyring,
        Err(error) => {
            findings.add("cluster", advice(format!("{error:#}"), "the cluster checks were skipped"));
            return None;
        }
    };
    let replies = target.call(&ClusterStatus {}, None).and_then(|status| {
        let servers = target.call(&ServerList {}, None)?;
        Ok((status, servers, target.call(&SessionList {}, None)?))
    });
    let (status, servers, sessions) =
        replies.inspect_err(|error| failed(target, &keyring, error, findings)).ok()?;
    evaluate(&status, &servers, findings);
    findings.add("versions", versions(&status, &servers, &sessions));
    leftovers(target, &status, findings);
    record(protection::statements(&status.protection), "protection", findings);
    record(disks::statements(&status.disks), "disks", findings);
    let (count, copying) = (status.disks.count, status.disks.count - status.disks.reflinks);
    if copying > 0 && status.protection.snapshots + status.protection.snapshot_schedules > 0 {
        let found = format!("{copying} of {count} lack reflinks, so each snapshot keeps whole chunks there");
        findings.add("disks", advice(found, "convert them to XFS (docs/guide/disks.md)"));
    }
    record(storage::statements(&status.storage), "erasure-coding", findings);
    record(statements(&status.security), "security", findings);
    if let Some(group) = &status.group {
        masters::check(target, Some(group), findings);
    }
    let running = servers.servers.iter().filter(|server| server.up).collect();
    network::check(&keyring, status.cluster, running, findings);
    Some(status)
}

/// Reports why the master's reports are unavailable.
fn failed(target: &Target, keyring: &Keyring, error: &anyhow::Error, findings: &mut Findings) {
    if error.is::<NoLeader>() {
        findings.add("master", wrong(format!("{error:#}"), "the checks of the chunk servers were skipped"));
        masters::check(target, None, findings);
    } else if matches!(error.downcast_ref(), Some(CallError::Status(Status::WrongRole, _))) {
        // A client's machine is healthy, although its credential cannot read the cluster's status.
        findings.add("master", good("accepts this machine's credential"));
        findings.add("cluster", good(format!("not checked from here; {NEEDS_CREDENTIAL}")));
    } else if error.is::<Refused>() && keyring.identity().is_none() {
        // A chunk server's machine is healthy too, although commands cannot use its credential.
        findings.add("cluster", good(format!("is secure, and not checked from here; {NEEDS_CREDENTIAL}")));
    } else if error.is::<Refused>() {
        findings.add("credential", wrong(error.to_string(), "see docs/guide/security.md"));
    } else {
        findings.add("master", wrong(format!("{error:#}"), "check the master's address and the firewall"));
    }
}

/// Adds a finding for each statement. Warnings refer to `page` of the guide.
fn record(statements: impl IntoIterator<Item = Statement>, page: &str, findings: &mut Findings) {
    for Statement { label, text, remedy } in statements {
        match remedy {
            Some(remedy) => findings.add(label, advice(text, format!("{remedy} (docs/guide/{page}.md)"))),
            None => findings.add(label, good(text)),
        }
    }
}

fn evaluate(status: &ClusterReport, servers: &ServerReports, findings: &mut Findings) {
    let verdict = match &status.hold {
        Some(why) => {
            wrong(format!("is on hold: {why}"), "run `dfs recover`; see docs/guide/disaster-recovery.md")
        }
        None => good(format!("serves cluster {}", status.cluster)),
    };
    findings.add("master", verdict);
    for master in &status.master_resources {
        let (subject, found) =
            (format!("resources of master {}", master.name), resources::describe(&master.resources));
        let shortages = master.resources.shortages();
        if shortages.is_empty() {
            findings.add(&subject, good(&found));
        }
        for shortage in shortages {
            let verdict = if shortage == Shortage::DiskFull { wrong } else { advice };
            findings.add(&subject, verdict(format!("{}: {found}", shortage.text()), shortage.remedy()));
        }
    }
    for server in servers.servers.iter().filter(|server| !server.is_gone()) {
        findings.add(format!("server {}", server.name), server_state(server));
    }
    // Servers cannot report their replicas during a hold.
    if status.hold.is_none() {
        findings.add("chunks", chunks(status));
    }
}

fn server_state(server: &ServerReport) -> Verdict {
    let guided = |todo| format!("{todo}; see docs/guide/operations.md");
    if server.waiting {
        advice("is waiting for the master's hold to end", "run `dfs recover`")
    } else if !server.up && server.maintenance_ms.is_some() {
        good("is down for maintenance")
    } else if !server.up {
        wrong("is down", guided("start the server, or remove it if it is lost"))
    } else if let Some((path, why)) = server.disks.iter().find_map(|it| Some((&it.path, it.failed.as_ref()?)))
    {
        wrong(format!("disk {path} failed: {why}"), guided("replace the disk"))
    } else if let Some(disk) = server.disks.iter().find(|disk| disk.slow) {
        let found = format!("disk {} is slow: a read takes {} ms", disk.path, disk.latency_us / 1000);
        advice(found, guided("check its SMART data, and replace it if this lasts"))
    } else {
        good("is up with no failed disks")
    }
}

fn versions(status: &ClusterReport, servers: &ServerReports, sessions: &SessionReports) -> Verdict {
    /// The most machines that are named per version.
    const NAMED: usize = 8;
    let ours = env!("CARGO_PKG_VERSION");
    let mut all = vec![(ours, "dfs command".to_owned())];
    match &status.group {
        Some(group) => {
            let known = group.masters.iter().filter(|master| is_up(master) && !master.version.is_empty());
            all.extend(known.map(|master| (master.version.as_str(), format!("master {}", master.name))));
        }
        None => all.push((&status.version, "master".to_owned())),
    }
    let running = servers.servers.iter().filter(|server| server.up);
    all.extend(running.map(|server| (server.version.as_str(), format!("chunk server {}", server.name))));
    let clients = || sessions.sessions.iter().filter(|session| session.connected);
    all.extend(clients().map(|session| (version_of(session), format!("client {}", session.name))));
    let mut names: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    all.into_iter().for_each(|(version, name)| names.entry(version).or_default().push(name));
    if names.len() == 1 {
        let clients = counted(clients().count() as u64, "client", "clients");
        return good(format!("all {ours} (masters, chunk servers and {clients})"));
    }
    let listed = |(version, names): (&&str, &Vec<String>)| {
        let (named, rest) = names.split_at(names.len().min(NAMED));
        let more = if rest.is_empty() { String::new() } else { format!(" and {} more", rest.len()) };
        format!("{version}: {}{more}", named.join(", "))
    };
    let todo =
        "upgrade the masters first, then the chunk servers, then the clients; see docs/guide/install.md";
    advice(names.iter().map(listed).collect::<Vec<_>>().join("; "), todo)
}

/// Reports the credentials of former masters. Only an admin can list them.
fn leftovers(target: &Target, status: &ClusterReport, findings: &mut Findings) {
    let Some(conn) = target.connection(None).ok().filter(|_| status.security.credentials > 0) else {
        return;
    };
    let (Ok(all), Ok(group)) = (credentials::fetch(&conn), conn.call(&ListMasters {})) else { return };
    for CredentialReport { id, role, name, .. } in leftovers::find(&all, &group, None) {
        let found = format!("{role} credential of {name}, which no master of the group uses");
        let todo = format!("unless that machine is about to join, run `dfs credential revoke {id}`");
        findings.add(format!("leftover credential {id}"), advice(found, todo));
    }
}

/// Returns the worst problem of the chunks.
fn chunks(status: &ClusterReport) -> Verdict {
    let worst = [
        (
            status.chunks_unavailable,
            "chunks are unavailable",
            "start the servers that are down; `dfs damaged` lists the files",
        ),
        (
            status.blocks_hopeless,
            "blocks are unrecoverable",
            "run `dfs damaged`; see docs/guide/disaster-recovery.md",
        ),
        (
            status.comparison.unresolved,
            "conflicts among replicas are unresolved",
            "run `dfs conflict list`; see docs/guide/conflicts.md",
        ),
        (
            status.chunks_below_goal,
            "chunks have fewer replicas than their goal",
            "follow the repair with `dfs status`",
        ),
    ];
    match worst.into_iter().find(|(count, ..)| *count > 0) {
        Some((count, subject, todo)) => wrong(format!("{count} {subject}"), todo),
        None => good(format!("all {} at their goal", status.chunks)),
    }
}
