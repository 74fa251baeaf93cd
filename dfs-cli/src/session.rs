//! `dfs session`: lists and evicts client sessions.

use std::time::Duration;

use anyhow::{Context, ensure};
use clap::Subcommand;
use dfs_manage::progress::Progress;
use dfs_proto::admin::{EvictSession, SessionList, SessionReport, SessionReports};
use dfs_proto::words::printable;

use crate::clock::Deadline;
use crate::connect::Target;
use crate::output::{Table, Tone, confirm, print_json, say, span};

/// How often an evicted session is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The time beyond the lease, in which the master logs the session's end.
const END_WITHIN: Duration = Duration::from_secs(10);

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// List client sessions with their state, open files and locks
    List,
    /// End a client's session and wait for its lease to expire. The client loses its locks, grants and unflushed
    /// writes, and reopens its other files in a new session
    Evict {
        /// Session number or unique client name from `dfs session list`
        session: String,
        /// Skip the confirmation prompt
        #[arg(long)]
        yes: bool,
    },
}

pub(crate) fn run(target: &Target, command: &Command) -> anyhow::Result<()> {
    match command {
        Command::List => list(target),
        Command::Evict { session, yes } => evict(target, session, *yes),
    }
}

fn evict(target: &Target, text: &str, yes: bool) -> anyhow::Result<()> {
    let reports = target.call(&SessionList {}, None)?;
    let SessionReport { session, name, open_files, .. } = find(&reports, text)?;
    let session = *session;
    say!(
        "Evicting session {session} ({name}, {open_files} open files) discards its locks and unflushed writes. The \
         affected descriptors will fail. The client reopens its other files in a new session."
    );
    if !yes {
        confirm("the session number", &session.to_string())?;
    }
    target
        .call(&EvictSession { session }, None)
        .with_context(|| format!("cannot evict session {session}; it may have ended already"))?;
    let lease = Duration::from_millis(reports.lease_ms);
    let waiting = Progress::show("waiting for the session lease to expire");
    let ended = Deadline::after(lease + END_WITHIN).wait_for(|| {
        std::thread::sleep(POLL_INTERVAL);
        let now = target.call(&SessionList {}, None)?;
        let report = now.sessions.iter().find(|report| report.session == session);
        ensure!(
            report.is_none_or(|report| report.evicted),
            "the master restarted or failed over before session {session} ended; run the command again"
        );
        Ok(report.is_none())
    })?;
    drop(waiting);
    ensure!(ended, "session {session} did not end after its lease expired; check `dfs status`");
    say!("session {session} has ended");
    Ok(())
}

/// Finds a session by its number, or by a client name that is unique.
fn find<'a>(reports: &'a SessionReports, text: &str) -> anyhow::Result<&'a SessionReport> {
    let is_named = |report: &&SessionReport| {
        printable(&report.name) == printable(text) || report.session.to_string() == text
    };
    let mut found = reports.sessions.iter().filter(is_named);
    let report = found.next().with_context(|| format!("no session {text:?}; see `dfs session list`"))?;
    ensure!(
        found.next().is_none(),
        "several clients are named {text:?}; use a session number from `dfs session list`"
    );
    Ok(report)
}

fn list(target: &Target) -> anyhow::Result<()> {
    let report = target.call(&SessionList {}, None)?;
    if target.json {
        return print_json(&report);
    }
    if report.sessions.is_empty() {
        say!("no client sessions");
        return Ok(());
    }
    Table::of(&report.sessions)
        .plain("SESSION", |it| it.session)
        .plain("CLIENT", |it| &it.name)
        .toned("STATE", |it| state(it, report.lease_ms))
        .plain("LAST SEEN", |it| format!("{} ago", span(it.silent_ms)))
        .plain("OPEN FILES", |it| it.open_files)
        .plain("LOCKS", |it| it.locks)
        .plain("VERSION", version_of)
        .print();
    Ok(())
}

/// Returns a client's version for display.
pub(crate) fn version_of(session: &SessionReport) -> &str {
    session.version.as_deref().unwrap_or("-")
}

/// Formats the state. A disconnected session keeps its locks and grants until its lease expires.
fn state(session: &SessionReport, lease_ms: u64) -> (String, Tone) {
    let left = span(lease_ms.saturating_sub(session.silent_ms));
    match (session.evicted, session.connected) {
        (true, _) => (format!("evicted, expires within {left}"), Tone::Bad),
        (false, true) => ("connected".to_owned(), Tone::Good),
        (false, false) => (format!("disconnected, expires within {left}"), Tone::Bad),
    }
}

#[cfg(test)]
mod tests {
    use dfs_proto::ids::{OsBootId, SessionId};

    use super::*;

    #[test]
    fn disconnected_session_shows_its_expiry() {
        let session = |connected| SessionReport {
            session: SessionId(1),
            name: "host:/mnt".to_owned(),
            os_boot: OsBootId(1),
            connected,
            silent_ms: 12_000,
            open_files: 0,
            locks: 0,
            evicted: false,
            version: None,
        };
        assert_eq!(state(&session(true), 30_000).0, "connected");
        assert_eq!(state(&session(false), 30_000).0, "disconnected, expires within 18 s");
        assert_eq!(state(&session(false), 5_000).0, "disconnected, expires within 0 ms");
        let evicted = SessionReport { evicted: true, ..session(true) };
        assert_eq!(state(&evicted, 30_000).0, "evicted, expires within 18 s");
    }

    #[test]
    fn finds_a_session_by_number_or_unique_name() {
        let report = |number, name: &str| SessionReport {
            session: SessionId(number),
            name: name.to_owned(),
            os_boot: OsBootId(1),
            connected: true,
            silent_ms: 0,
            open_files: 0,
            locks: 0,
            evicted: false,
            version: None,
        };
        let sessions = vec![report(3, "a:/mnt"), report(4, "b:/mnt"), report(5, "b:/mnt")];
        let reports = SessionReports { sessions, lease_ms: 30_000 };
        let found =
            |text| find(&reports, text).map(|report| report.session.0).map_err(|error| error.to_string());
        assert_eq!(found("a:/mnt"), Ok(3));
        assert_eq!(found("5"), Ok(5));
        assert!(found("b:/mnt").is_err_and(|error| error.contains("several")));
        assert!(found("c:/mnt").is_err());
    }
}
