//! Checks the master's reports on itself and on the chunk servers.

use dfs_proto::admin::{ClusterReport, ClusterStatus, ServerList, ServerReports};
use dfs_proto::conn::CallError;
use dfs_proto::status::Status;

use super::{Findings, NEEDS_CREDENTIAL, masters, network};
use crate::connect::{NoLeader, Refused, Target};
use crate::master::health::is_up;
use crate::secure::summary::{Statement, statements};
use crate::status::protection;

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
        Ok((status, servers))
    });
    match replies {
        Ok((status, servers)) => {
            evaluate(&status, &servers, env!("CARGO_PKG_VERSION"), findings);
            record(status.protection.iter().flat_map(protection::statements), "protection", findings);
            record(status.security.iter().flat_map(statements), "security", findings);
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
            findings.advice("cluster", "not checked", NEEDS_CREDENTIAL);
            None
        }
        // The same for a chunk server's machine, whose credential commands cannot use.
        Err(error) if error.is::<Refused>() && keyring.identity().is_none() => {
            findings.advice(
                "cluster",
                "not checked: it is secure, and this user has no credential",
                NEEDS_CREDENTIAL,
            );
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
fn record(statements: impl Iterator<Item = Statement>, page: &str, findings: &mut Findings) {
    for Statement { label, text, remedy } in statements {
        match remedy {
            Some(remedy) => findings.advice(label, text, &format!("{remedy} (docs/guide/{page}.md)")),
            None => findings.good(label, text),
        }
    }
}

fn evaluate(status: &ClusterReport, servers: &ServerReports, ours: &str, findings: &mut Findings) {
    match &status.hold {
        Some(why) => findings.wrong(
            "master",
            format!("is on hold: {why}"),
            "run `dfs recover`; see docs/guide/disaster-recovery.md",
        ),
        None => findings.good("master", format!("serves cluster {}", status.cluster)),
    }
    let mut versions = vec![("dfs command", ours)];
    match &status.group {
        Some(group) => {
            let known = group.masters.iter().filter(|master| is_up(master) && !master.version.is_empty());
            versions.extend(known.map(|master| (master.name.as_str(), master.version.as_str())));
        }
        None => versions.push(("master", status.version.as_str())),
    }
    versions.extend(servers.servers.iter().filter(|s| s.up).map(|s| (s.name.as_str(), s.version.as_str())));
    if versions.iter().all(|(_, version)| *version == ours) {
        findings.good("versions", format!("all {ours} (master and chunk servers; clients are not checked)"));
    } else {
        let found: Vec<String> = versions.iter().map(|(name, version)| format!("{name} {version}")).collect();
        findings.advice(
            "versions",
            found.join(", "),
            "upgrade all machines to the same version; see docs/guide/install.md",
        );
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
            None => findings.good(&subject, "is up with no failed disks"),
        }
    }
    // Servers cannot report their replicas during a hold.
    if status.hold.is_none() {
        chunks(status, findings);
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
