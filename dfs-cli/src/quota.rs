//! `dfs quota`: shows and sets the limits of directories, users and groups.

use std::cmp::Reverse;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use anyhow::Context;
use clap::{ArgGroup, Subcommand};
use dfs_proto::ids::Ino;
use dfs_proto::protect::{Limit, ListQuotas, QuotaReport, SetQuota, Subject};
use dfs_proto::status::Status;
use dfs_proto::words::path_in_words;
use rustix::process::{getegid, geteuid, getgroups};

use crate::connect::{Connection, Refused, Target, status_of};
use crate::location::Resolver;
use crate::output::{Table, Tone, bytes, from_root, or_dash, print_json, say, shown, warn};
use crate::values::{Bound, bound};
use crate::{accounts, mounts};

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Set the limits of a directory, user or group. An omitted limit keeps its value
    #[command(group(ArgGroup::new("limits").required(true).multiple(true)))]
    Set {
        #[command(flatten)]
        subject: SubjectArgs,
        /// Limit on allocated bytes, such as 10G. Replicas do not count
        #[arg(long, group = "limits", value_name = "SIZE|none", value_parser = byte_limit)]
        bytes: Option<Bound>,
        /// Limit on the number of files, directories and other inodes, such as 5M
        #[arg(long, group = "limits", value_name = "COUNT|none", value_parser = inode_limit)]
        inodes: Option<Bound>,
    },
    /// Show usage and the quotas that apply
    ///
    /// For a path, these are the quotas of the directories above it, of its owner and group, and of your user and groups. The
    /// default is the working directory, if that is on dfs, and any other quota that is nearly full.
    #[command(mut_group("SubjectArgs", |group| group.required(false)))]
    Show(SubjectArgs),
    /// Remove both limits
    Remove(SubjectArgs),
    /// List all quotas that you may see, or the usage of all users or groups
    List {
        /// List every user who owns files or has a quota, largest first. For administrators and monitors
        #[arg(long)]
        users: bool,
        /// The same for groups
        #[arg(long, conflicts_with = "users")]
        groups: bool,
    },
}

#[derive(Debug, clap::Args)]
#[group(required = true, multiple = false)]
pub(crate) struct SubjectArgs {
    /// A directory on a dfs mount. `show` also takes a file
    path: Option<PathBuf>,
    /// A user name or ID
    #[arg(long, value_parser = accounts::uid)]
    user: Option<u32>,
    /// A group name or ID
    #[arg(long, value_parser = accounts::gid)]
    group: Option<u32>,
}

fn byte_limit(text: &str) -> anyhow::Result<Bound> {
    bound(text, |text| Ok(dfs_proto::values::size(text, 1)?))
}

fn inode_limit(text: &str) -> anyhow::Result<Bound> {
    bound(text, crate::values::count)
}

/// A subject and its master.
struct Selected {
    conn: Rc<Connection>,
    subject: Subject,
    label: String,
}

pub(crate) fn run(target: &Target, command: &Command) -> anyhow::Result<()> {
    match command {
        Command::Set { subject, bytes, inodes } => set(target, &select(target, subject)?, *bytes, *inodes),
        Command::Remove(subject) => {
            set(target, &select(target, subject)?, Some(Bound(None)), Some(Bound(None)))
        }
        Command::Show(SubjectArgs { path, user: None, group: None }) => show(target, path.as_deref()),
        Command::Show(subject) => print(target, &select(target, subject)?.quotas()?),
        Command::List { users: true, .. } => list_owners(target, Subject::User(0)),
        Command::List { groups: true, .. } => list_owners(target, Subject::Group(0)),
        Command::List { .. } => list(target),
    }
}

fn select(target: &Target, args: &SubjectArgs) -> anyhow::Result<Selected> {
    if let Some(path) = &args.path {
        let location = Resolver::new(target).follow(path)?;
        let subject = Subject::Directory(location.directory()?);
        return Ok(Selected { conn: location.conn, subject, label: shown(path) });
    }
    let user = args.user.map(|uid| (Subject::User(uid), format!("user {}", accounts::user_name(uid))));
    let group = args.group.map(|gid| (Subject::Group(gid), format!("group {}", accounts::group_name(gid))));
    let (subject, label) = user.or(group).context("name a directory, --user or --group")?;
    Ok(Selected { conn: Rc::new(connect(target)?), subject, label })
}

/// Connects without a path. On a machine with several clusters, the working directory selects one.
pub(crate) fn connect(target: &Target) -> anyhow::Result<Connection> {
    let here = Path::new(".");
    let path = (target.master.is_none() && mounts::containing(here).is_ok()).then_some(here);
    match target.connection(path) {
        Err(error) if error.is::<Refused>() && path.is_none() => {
            // Without --master, all mounts are of one cluster, or none would have been chosen. One of them can relay.
            let mount = mounts::of_dfs()?.into_iter().find(|mount| target.admits(mount)).ok_or(error)?;
            target.connection(Some(&mount.at))
        }
        result => result,
    }
}

impl Selected {
    /// Returns the subject's own quota first.
    fn quotas(&self) -> anyhow::Result<Vec<QuotaReport>> {
        let list = self.conn.call_protect(&ListQuotas::Of(self.subject));
        Ok(list.with_context(|| format!("cannot read the quota of {}", self.label))?.quotas)
    }
}

fn set(
    target: &Target,
    selected: &Selected,
    bytes: Option<Bound>,
    inodes: Option<Bound>,
) -> anyhow::Result<()> {
    let Selected { conn, subject, label } = selected;
    let mut quota = selected.quotas()?.into_iter().next().context("the master's reply lacks the quota")?;
    let old = quota.limit;
    quota.limit =
        Limit { bytes: bytes.map_or(old.bytes, |new| new.0), inodes: inodes.map_or(old.inodes, |new| new.0) };
    let request = SetQuota { subject: *subject, limit: quota.limit };
    conn.call_protect(&request).with_context(|| format!("cannot change the quota of {label}"))?;
    if quota.limit == Limit::default() && !target.json {
        say!("{label} {}", if old == quota.limit { "has no quota" } else { "no longer has a quota" });
        return Ok(());
    }
    print(target, std::slice::from_ref(&quota))?;
    if is_full(&quota) {
        warn(&format!("dfs: {label} is already at its limit; existing files stay, but nothing can be added"));
    }
    Ok(())
}

/// Shows the quotas that can stop a write to `named`, or without that any write of the caller.
fn show(target: &Target, named: Option<&Path>) -> anyhow::Result<()> {
    let groups = getgroups()?.into_iter().chain([getegid()]).map(|gid| Subject::Group(gid.as_raw()));
    let mut owners: Vec<Subject> = groups.chain([Subject::User(geteuid().as_raw())]).collect();
    let here = Some(Path::new(".")).filter(|here| named.is_none() && mounts::containing(here).is_ok());
    let (conn, mut quotas) = if let Some(path) = named.or(here) {
        let location = Resolver::new(target).follow(path)?;
        let stat = location.path().metadata().with_context(|| shown(path))?;
        location.require_live()?;
        let subject = Subject::Directory(location.inode_at(&location.dir)?);
        let selected = Selected { conn: location.conn, subject, label: shown(path) };
        let quotas = selected.quotas()?;
        let (user, group) = (Subject::User(stat.uid()), Subject::Group(stat.gid()));
        // A write counts against the file's owner and group, not against the writer.
        let charged = [
            (user, !stat.is_dir(), "owner"),
            (group, !stat.is_dir() || stat.mode() & libc::S_ISGID != 0, "group"),
        ];
        for (subject, _, role) in charged.into_iter().filter(|(_, is_charged, _)| *is_charged) {
            let read = selected.conn.call_protect(&ListQuotas::Of(subject));
            if read.is_err_and(|error| status_of(&error) == Some(Status::NotPermitted)) {
                warn(&format!("dfs: you may not see whether the {role} of {} has a quota", selected.label));
            }
        }
        owners.extend([user, group]);
        (selected.conn, quotas)
    } else {
        (Rc::new(connect(target)?), Vec::new())
    };
    let after = named.map(|_| Subject::Directory(Ino(u64::MAX)));
    let mut others = visible(&conn, after)?;
    others.retain(|other| quotas.iter().all(|quota| quota.subject != other.subject));
    quotas.extend(others.extract_if(.., |other| owners.contains(&other.subject)));
    quotas.extend(others.into_iter().filter(|other| named.is_none() && is_nearly_full(other)));
    if quotas.is_empty() && !target.json {
        say!("Your user and groups have no quota. For those of a directory, run `dfs quota show DIR`.");
        return Ok(());
    }
    print(target, &quotas)
}

/// Returns the quotas that the caller may see, of directories first.
fn visible(conn: &Connection, after: Option<Subject>) -> anyhow::Result<Vec<QuotaReport>> {
    let (mut quotas, mut next) = (Vec::new(), Some(after));
    while let Some(after) = next {
        let page = conn.call_protect(&ListQuotas::All { after }).context("cannot list the quotas")?;
        quotas.extend(page.quotas);
        next = page.next.map(Some);
    }
    Ok(quotas)
}

fn list(target: &Target) -> anyhow::Result<()> {
    let mut quotas = visible(&connect(target)?, None)?;
    if quotas.is_empty() && !target.json {
        say!("No quotas that you may see. Root sets one with `dfs quota set PATH --bytes 10G`.");
        return Ok(());
    }
    quotas.sort_by_cached_key(|quota| (quota.path.is_empty(), quota.path.clone(), quota.subject));
    print(target, &quotas)
}

fn list_owners(target: &Target, first: Subject) -> anyhow::Result<()> {
    let (conn, mut owners, mut next) = (connect(target)?, Vec::new(), Some(first));
    while let Some(from) = next {
        let page = conn.call_protect(&ListQuotas::Owners { from }).context("cannot list the usage")?;
        owners.extend(page.quotas);
        next = page.next;
    }
    owners.sort_by_key(|owner| Reverse((owner.usage.bytes, owner.usage.inodes)));
    print(target, &owners)
}

fn is_full(QuotaReport { limit, usage, .. }: &QuotaReport) -> bool {
    limit.bytes.is_some_and(|most| usage.bytes >= most)
        || limit.inodes.is_some_and(|most| usage.inodes >= most)
}

/// Returns whether at most a tenth is left, or the MiB below the limit in which a write can be refused.
fn is_nearly_full(QuotaReport { limit, usage, .. }: &QuotaReport) -> bool {
    limit.bytes.is_some_and(|most| most.saturating_sub(usage.bytes) <= (most / 10).max(1 << 20))
        || limit.inodes.is_some_and(|most| most.saturating_sub(usage.inodes) <= most / 10)
}

fn print(target: &Target, quotas: &[QuotaReport]) -> anyhow::Result<()> {
    if target.json {
        return print_json(&serde_json::json!({ "quotas": Vec::from_iter(quotas.iter().map(json)) }));
    }
    Table::of(quotas)
        .plain("TYPE", |quota| kind(quota.subject))
        .plain("NAME", |quota| match quota.subject {
            Subject::Directory(_) if quota.path.is_empty() => "(above the export)".to_owned(),
            Subject::Directory(_) => from_root(&quota.path),
            Subject::User(uid) => accounts::user_name(uid),
            Subject::Group(gid) => accounts::group_name(gid),
        })
        .plain("USED", |quota| bytes(quota.usage.bytes))
        .plain("LIMIT", |quota| or_dash(quota.limit.bytes.map(bytes)))
        .plain("INODES", |quota| quota.usage.inodes)
        .plain("LIMIT", |quota| or_dash(quota.limit.inodes))
        .toned("STATE", |quota| match (is_full(quota), quota.limit == Limit::default()) {
            (true, _) => ("full", Tone::Bad),
            (false, true) => ("no quota", Tone::Faint),
            (false, false) => ("ok", Tone::Good),
        })
        .print();
    Ok(())
}

fn kind(subject: Subject) -> &'static str {
    match subject {
        Subject::Directory(_) => "directory",
        Subject::User(_) => "user",
        Subject::Group(_) => "group",
    }
}

fn json(quota: &QuotaReport) -> serde_json::Value {
    let (id, name) = match quota.subject {
        Subject::Directory(ino) => (ino.0, (!quota.path.is_empty()).then(|| path_in_words(&quota.path))),
        Subject::User(uid) => (uid.into(), Some(accounts::user_name(uid))),
        Subject::Group(gid) => (gid.into(), Some(accounts::group_name(gid))),
    };
    serde_json::json!({
        "type": kind(quota.subject),
        "id": id,
        "name": name,
        "bytes": quota.usage.bytes,
        "bytes_limit": quota.limit.bytes,
        "inodes": quota.usage.inodes,
        "inodes_limit": quota.limit.inodes,
        "full": is_full(quota),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_binary_and_counts_are_decimal() {
        assert_eq!(byte_limit("10G").unwrap().0, Some(10 << 30));
        for (text, count) in [("0", 0), ("7", 7), ("20k", 20_000), ("1.5M", 1_500_000), ("5m", 5_000_000)] {
            assert_eq!(inode_limit(text).unwrap().0, Some(count), "{text}");
        }
        assert_eq!(inode_limit("none").unwrap().0, None);
        for text in ["", "M", "5MB", "5Mi", "1.5", "-1", "99999999999999G"] {
            assert!(inode_limit(text).unwrap_err().to_string().contains("such as"), "{text}");
        }
    }
}
