//! Checks the master's reports on itself and on the chunk servers.

use std::collections::BTreeMap;

use dfs_proto::admin::{
    ClusterReport, ClusterStatus, ServerList, ServerReports, SessionList, SessionReports,
};
use dfs_proto::conn::CallError;
use dfs_proto::group::{ListMasters, Shortage};
use dfs_proto::status::Status;

use super::{Findings, NEEDS_CREDENTIAL, masters, network};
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
            findings.advice("cluster", format!("{error:#}"), "the cluster checks were skipped");
            return None;
        }
    };
    let replies = target.call(&ClusterStatus {}, None).and_then(|status| {
        let servers = target.call(&ServerList {}, None)?;
        Ok((status, servers, target.call(&SessionList {}, None)?))
    });
    match replies {
        Ok((status, servers, sessions)) => {
            evaluate(&status, &servers, findings);
            versions(&status, &servers, &sessions, findings);
            leftovers(target, &status, findings);
            record(protection::statements(&status.protection), "protection", findings);
            record(disks::statements(&status.disks), "disks", findings);
            let copying = status.disks.count - status.disks.reflinks;
            if copying > 0 && status.protection.snapshots + status.protection.snapshot_schedules > 0 {
                let found = format!(
                    "{copying} of {} lack reflinks, so each snapshot keeps whole chunks there",
                    status.disks.count
                );
                findings.advice("disks", found, "convert them to XFS (docs/guide/disks.md)");
            }
            record(storage::statements(&status.storage), "erasure-coding", findings);
            record(statements(&status.security), "security", findings);
            if let Some(group) = &status.group {
                masters::check(target, Some(group), findings);
            }
            network::check(
                &keyring,
                status.cluster,
                servers.servers.iter().filter(|server| server.up).collect(),
                findings,
            );
            Some(status)
        }
        Err(error) if error.is::<NoLeader>() => {
            findings.wrong("master", format!("{error:#}"), "the checks of the chunk servers were skipped");
            masters::check(target, None, findings);
            None
        }
        // A client's machine is healthy, although its credential cannot read the cluster's status.
        Err(error) if matches!(error.downcast_ref(), Some(CallError::Status(Status::WrongRole, _))) => {
            findings.good("master", "accepts this machine's credential");
            findings.good("cluster", format!("not checked from here; {NEEDS_CREDENTIAL}"));
            None
        }
        // A chunk server's machine is healthy too, although commands cannot use its credential.
        Err(error) if error.is::<Refused>() && keyring.identity().is_none() => {
            findings.good("cluster", format!("is secure, and not checked from here; {NEEDS_CREDENTIAL}"));
            None
        }
        Err(error) if error.is::<Refused>() => {
            findings.wrong("credential", error.to_string(), "see docs/guide/security.md");
            None
        }
        Err(error) => {
            let todo = "check the master's address and the firewall";
            findings.wrong("master", format!("{error:#}"), todo);
            None
        }
    }
}

/// Adds a finding for each statement. Warnings refer to `page` of the guide.
fn record(statements: impl IntoIterator<Item = Statement>, page: &str, findings: &mut Findings) {
    for Statement { label, text, remedy } in statements {
        match remedy {
            Some(remedy) => findings.advice(label, text, &format!("{remedy} (docs/guide/{page}.md)")),
            None => findings.good(label, text),
        }
    }
}

fn evaluate(status: &ClusterReport, servers: &ServerReports, findings: &mut Findings) {
    match &status.hold {
        Some(why) => findings.wrong(
            "master",
            format!("is on hold: {why}"),
            "run `dfs recover`; see docs/guide/disaster-recovery.md",
        ),
        None => findings.good("master", format!("serves cluster {}", status.cluster)),
    }
    for master in &status.master_resources {
        let (subject, found) =
            (format!("resources of master {}", master.name), resources::describe(&master.resources));
        let shortages = master.resources.shortages();
        if shortages.is_empty() {
            findings.good(&subject, &found);
        }
        for shortage in shortages {
            let report = if shortage == Shortage::DiskFull { Findings::wrong } else { Findings::advice };
            report(findings, &subject, format!("{}: {found}", shortage.text()), shortage.remedy());
        }
    }
    for server in servers.servers.iter().filter(|server| !server.is_gone()) {
        let subject = format!("server {}", server.name);
        let failed = server.disks.iter().find_map(|disk| Some((&disk.path, disk.failed.as_ref()?)));
        match failed {
            _ if server.waiting => {
                findings.advice(&subject, "is waiting for the master's hold to end", "run `dfs recover`")
            }
            _ if !server.up && server.maintenance_ms.is_some() => {
                findings.good(&subject, "is down for maintenance")
            }
            _ if !server.up => findings.wrong(
                &subject,
                "is down",
                "start the server, or remove it if it is lost; see docs/guide/operations.md",
            ),
            Some((path, why)) => findings.wrong(
                &subject,
                format!("disk {path} failed: {why}"),
                "replace the disk; see docs/guide/operations.md",
            ),
            None => match server.disks.iter().find(|disk| disk.slow) {
                Some(disk) => findings.advice(
                    &subject,
                    format!("disk {} is slow: a read takes {} ms", disk.path, disk.latency_us / 1000),
                    "check its SMART data, and replace it if this lasts; see docs/guide/operations.md",
                ),
                None => findings.good(&subject, "is up with no failed disks"),
            },
        }
    }
    // Servers cannot report their replicas during a hold.
    if status.hold.is_none() {
        chunks(status, findings);
    }
}

fn versions(
    status: &ClusterReport,
    servers: &ServerReports,
    sessions: &SessionReports,
    findings: &mut Findings,
) {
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
    all.extend(
        servers
            .servers
            .iter()
            .filter(|server| server.up)
            .map(|server| (server.version.as_str(), format!("chunk server {}", server.name))),
    );
    let clients = || sessions.sessions.iter().filter(|session| session.connected);
    all.extend(clients().map(|session| (version_of(session), format!("client {}", session.name))));
    let mut names: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    all.into_iter().for_each(|(version, name)| names.entry(version).or_default().push(name));
    if names.len() == 1 {
        let clients = counted(clients().count() as u64, "client", "clients");
        return findings.good("versions", format!("all {ours} (masters, chunk servers and {clients})"));
    }
    let listed = |(version, names): (&&str, &Vec<String>)| {
        let more = names
            .len()
            .checked_sub(NAMED + 1)
            .map(|rest| format!(" and {} more", rest + 1))
            .unwrap_or_default();
        format!("{version}: {}{more}", names[..names.len().min(NAMED)].join(", "))
    };
    let todo =
        "upgrade the masters first, then the chunk servers, then the clients; see docs/guide/install.md";
    findings.advice("versions", names.iter().map(listed).collect::<Vec<_>>().join("; "), todo);
}

/// Reports the credentials of former masters. Only an admin can list them.
fn leftovers(target: &Target, status: &ClusterReport, findings: &mut Findings) {
    let Some(conn) = target.connection(None).ok().filter(|_| status.security.credentials > 0) else {
        return;
    };
    let (Ok(all), Ok(group)) = (credentials::fetch(&conn), conn.call(&ListMasters {})) else { return };
    for credential in leftovers::find(&all, &group, None) {
        let found = format!(
            "{} credential of {}, which no master of the group uses",
            credential.role, credential.name
        );
        let todo =
            format!("unless that machine is about to join, run `dfs credential revoke {}`", credential.id);
        findings.advice(&format!("leftover credential {}", credential.id), found, &todo);
    }
}

fn chunks(status: &ClusterReport, findings: &mut Findings) {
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
        Some((count, subject, todo)) => findings.wrong("chunks", format!("{count} {subject}"), todo),
        None => findings.good("chunks", format!("all {} at their goal", status.chunks)),
    }
}
