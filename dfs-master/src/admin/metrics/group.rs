//! Metrics of a group of masters. A single master reports itself as a group of one.

use std::fmt;

use dfs_admin::{Page, number, state};
use dfs_proto::group::{AuditHealth, GroupReport, MasterReport, MasterRole, Resources};
use dfs_proto::words::printable;

use super::ms;
use crate::admin::role::{own_role, role_name};

/// Writes the metrics that every master has about itself.
pub(super) fn own(page: &mut Page<'_>, group: &GroupReport) -> fmt::Result {
    let roles = [MasterRole::Leader, MasterRole::Follower, MasterRole::Learner];
    let help = "1 for this master's role: leader, follower or learner";
    let rows = roles.map(|role| (vec![("role", role_name(role).to_owned())], state(role == own_role(group))));
    page.gauges("dfs_master_role_state", help, rows)?;
    page.gauge("dfs_master_current_term", "This master's Raft term", number(group.term.0))?;
    let known = "1 if this master is the leader or knows one";
    page.gauge("dfs_master_leader_known_state", known, state(group.leader.is_some()))?;
    let changes = "Leaders that this master has seen take over";
    page.counter("dfs_master_leader_changes", changes, group.leader_changes)?;
    let applied = "Index of the last metadata log record that this master has applied";
    page.gauge("dfs_master_log_applied_records", applied, number(group.applied.0))?;
    let timeout = "This master's election timeout, including the backoff after failed terms";
    page.gauge("dfs_master_election_timeout_seconds", timeout, ms(group.election_timeout_ms))?;
    let own = group.masters.iter().find(|master| master.id == group.me).and_then(|master| master.resources);
    own.iter().try_for_each(|own| resources(page, own))
}

fn resources(page: &mut Page<'_>, own: &Resources) -> fmt::Result {
    let help = "Free space on the disk of this master's data directory";
    page.gauge("dfs_master_disk_free_bytes", help, number(own.disk_free_bytes))?;
    let help = "Size of the disk of this master's data directory";
    page.gauge("dfs_master_disk_size_bytes", help, number(own.disk_total_bytes))?;
    let help = "Memory that counts against this master's memory limit";
    page.gauge("dfs_master_memory_used_bytes", help, number(own.memory_used_bytes))?;
    let help = "This master's tightest memory limit; as the leader, it refuses growth from 70 %";
    page.gauge("dfs_master_memory_limit_bytes", help, number(own.memory_limit_bytes))?;
    let help = "1 if this master lacks the disk space for changes";
    page.gauge("dfs_master_disk_full_state", help, state(own.is_disk_full))?;
    own.audit.iter().try_for_each(|log| audit_log(page, log))
}

fn audit_log(page: &mut Page<'_>, log: &AuditHealth) -> fmt::Result {
    page.gauge("dfs_master_audit_used_bytes", "Size of this master's audit log", number(log.used_bytes))?;
    let help = "Size limit of this master's audit log";
    page.gauge("dfs_master_audit_limit_bytes", help, number(log.limit_bytes))?;
    let help = "1 if this master's audit log cannot be written, or got a gap in the last hour";
    page.gauge("dfs_master_audit_incomplete_state", help, state(log.is_failing || log.has_recent_gap))
}

/// Writes the metrics that only the leader has.
pub(super) fn members(page: &mut Page<'_>, group: &GroupReport) -> fmt::Result {
    let voters = group.voters().count();
    let help = "Masters in the group, including learners";
    page.gauge("dfs_master_members", help, number(group.masters.len() as u64))?;
    page.gauge("dfs_master_voting_members", "Masters that vote", number(voters as u64))?;
    let tolerated = "Further voters that can fail before the group loses its quorum";
    page.gauge("dfs_master_tolerated_failures", tolerated, number(group.failures_tolerated() as u64))?;
    let each = |value: fn(&MasterReport) -> Option<f64>| {
        group.masters.iter().filter_map(move |master| Some((labels(master), value(master)?)))
    };
    let help = "1 if the member responds to the leader";
    page.gauges("dfs_master_member_up_state", help, each(|m| m.up.map(state)))?;
    let help = "1 if the member votes, 0 for a learner";
    page.gauges("dfs_master_member_voter_state", help, each(|m| Some(state(m.role != MasterRole::Learner))))?;
    let help = "Time since the member's last message; absent before the first one";
    page.gauges("dfs_master_member_silent_seconds", help, each(|m| m.silent_ms.map(ms)))?;
    let help = "Committed log records that the member has yet to store";
    page.gauges("dfs_master_member_behind_records", help, each(|m| m.behind.map(number)))?;
    let help = "1 if the member is receiving a checkpoint or is too far behind to replace a failed voter";
    page.gauges("dfs_master_member_catching_up_state", help, each(|m| Some(state(m.catching_up))))?;
    let help = "1 if the member reports a fault that needs an operator";
    page.gauges("dfs_master_member_trouble_state", help, each(|m| Some(state(m.trouble.is_some()))))
}

/// Names need not be unique, so the id is a label too.
fn labels(master: &MasterReport) -> Vec<(&'static str, String)> {
    vec![("master", printable(&master.name).into_owned()), ("id", master.id.to_string())]
}
