//! `dfs master`: lists the masters of a group, changes its members and moves its leadership.

pub(crate) mod health;
pub(crate) mod leftovers;
mod list;

use std::time::Duration;

use anyhow::{Context, bail, ensure};
use clap::Subcommand;
use dfs_manage::progress::Progress;
use dfs_proto::admin::OrderReport;
use dfs_proto::conn::{Endpoint, endpoint_of, port};
use dfs_proto::group::{GroupReport, HandOver, ListMasters, MasterReport, RemoveMaster};
use dfs_proto::ids::NodeId;
use dfs_proto::request::Request;
use dfs_proto::security::{Authn, CredentialReport, Mode, Revoke};
use dfs_proto::words::printable;

use self::health::{is_settled, is_up, label, quorum};
use crate::clock::Deadline;
use crate::connect::{Connection, OutcomeUnknown, Target};
use crate::output::{agrees, print_json, say};

/// How long a change may take to show in the leader's report.
const CHANGE_MAX: Duration = Duration::from_secs(15);
/// How long a new leader may take to hear from the other voters.
const SETTLE_MAX: Duration = Duration::from_secs(3);

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// List the masters with their roles and state
    ///
    /// This also works without a leader: it then asks every master that it can reach.
    List,
    /// Remove a master from the group permanently
    ///
    /// A running master then exits, and the leader hands over first. The command is refused if the remaining masters
    /// would have no quorum. To return, the master must join again with an empty data directory.
    ///
    /// In a secure cluster, it then offers to revoke that machine's master and admin credentials.
    Remove {
        /// Master ID, name or address, as shown by `dfs master list`
        #[arg(value_name = "MASTER")]
        member: String,
        /// Revoke the machine's credentials without asking
        #[arg(long)]
        revoke: bool,
    },
    /// Move the leadership to another master, and wait until it serves
    HandOver {
        /// ID, name or address of the new leader (default: the follower that is furthest ahead)
        #[arg(value_name = "MASTER")]
        member: Option<String>,
    },
}

pub(crate) fn run(target: &Target, command: &Command) -> anyhow::Result<()> {
    let connect = || anyhow::Ok(Group { conn: target.connection(None)?, json: target.json });
    let after = match command {
        Command::List => return list::run(target),
        Command::Remove { member, revoke } => connect()?.remove(member, *revoke)?,
        Command::HandOver { member } => connect()?.hand_over(member.as_deref())?,
    };
    if target.json { print_json(&after) } else { Ok(()) }
}

/// Changes a group through its leader. Each change returns the resulting report.
struct Group {
    conn: Connection,
    json: bool,
}

impl Group {
    fn remove(&self, text: &str, revoke: bool) -> anyhow::Result<GroupReport> {
        let before = self.settled(|_| true)?;
        let member = find(&before, text)?;
        let failed = || format!("cannot remove {}", label(member));
        if before.leader == Some(member.id) {
            // The next leader would refuse, but only after a pointless hand-over.
            check_leader_removal(&before).with_context(failed)?;
            self.transfer(&before, None).with_context(failed)?;
        }
        self.order(&RemoveMaster { id: member.id }).with_context(failed)?;
        let is_gone = |report: &GroupReport| report.masters.iter().all(|other| other.id != member.id);
        let after = self.wait("removing the master", is_gone)?;
        self.say(&format!("{} was removed", label(member)));
        self.say(&health::summary(&after));
        let voters = after.voters().count();
        if voters.is_multiple_of(2) && voters == after.masters.len() {
            self.say(&format!("join or remove one more master: {}", health::even_voters(voters)));
        }
        self.offer_revocation(member, &after, revoke)
            .context("the master was removed, but not its credentials")?;
        Ok(after)
    }

    /// Revokes the removed member's credentials if the user agrees, and otherwise prints the commands.
    fn offer_revocation(
        &self,
        removed: &MasterReport,
        group: &GroupReport,
        is_agreed: bool,
    ) -> anyhow::Result<()> {
        if self.conn.authn() == Authn::Plaintext && crate::secure::report(&self.conn)?.mode != Mode::Secure {
            return Ok(());
        }
        let all = crate::credentials::fetch(&self.conn)?;
        // The credential may have another name than the member.
        let host =
            all.iter().find(|it| Some(it.id) == removed.credential).map_or(&removed.name, |it| &it.name);
        let mut left = leftovers::find(&all, group, Some(host));
        left.retain(|it| it.name == *host || it.name.ends_with(&format!("@{host}")));
        // The connection ends with its own credential.
        left.sort_by_key(|it| Some(it.id) == self.conn.authn().principal());
        let label = |it: &CredentialReport| format!("{} credential {} ({})", it.role, it.id, it.name);
        let labels = left.iter().map(|it| label(it)).collect::<Vec<_>>().join(" and ");
        if left.is_empty() || !(is_agreed || (!self.json && agrees(&format!("Revoke its {labels}?"))?)) {
            left.iter().for_each(|it| {
                self.say(&format!("its {} is still valid; run `dfs credential revoke {}`", label(it), it.id))
            });
            return Ok(());
        }
        for credential in left {
            let revoked = self.conn.order(&Revoke::Credential(credential.id));
            revoked.with_context(|| format!("cannot revoke {}", label(credential)))?;
            self.say(&format!("its {} was revoked", label(credential)));
        }
        Ok(())
    }

    fn hand_over(&self, text: Option<&str>) -> anyhow::Result<GroupReport> {
        let before = self.settled(|_| true)?;
        let to = text.map(|text| find(&before, text)).transpose()?;
        if let Some(leader) = to.filter(|to| before.leader == Some(to.id)) {
            self.say(&format!("{} is already the leader", label(leader)));
            return Ok(before);
        }
        self.transfer(&before, to.map(|to| to.id)).context("cannot hand over")
    }

    fn transfer(&self, before: &GroupReport, to: Option<NodeId>) -> anyhow::Result<GroupReport> {
        self.order(&HandOver { to })?;
        let after = self.wait("handing over", |report| report.term > before.term)?;
        let leader =
            health::leader(&after).map(label).context("the leader is missing from its own report")?;
        ensure!(
            after.leader != before.leader && to.is_none_or(|to| after.leader == Some(to)),
            "the transfer failed, and {leader} was elected; see `dfs master list`"
        );
        self.say(&format!("{leader} is now the leader"));
        self.settled(|report| health::hears_same_voters(before, report))
    }

    /// Sends an order and fails if it is refused. The caller must wait for its effect, since the reply can be lost.
    fn order(&self, request: &impl Request<Reply = OrderReport>) -> anyhow::Result<()> {
        match self.conn.order(request) {
            Err(error) if !error.is::<OutcomeUnknown>() => Err(error),
            Ok(_) | Err(_) => Ok(()),
        }
    }

    /// Returns the leader's report. Waits until a new leader can judge an order, which it would otherwise refuse, and until
    /// `also` holds.
    fn settled(&self, also: impl Fn(&GroupReport) -> bool) -> anyhow::Result<GroupReport> {
        let limit = Deadline::after(SETTLE_MAX);
        // Right after an election, a voter that lacks only the leader's first record counts as catching up.
        let is_ready =
            |report: &GroupReport| is_settled(report) && report.voters().all(|voter| !voter.catching_up);
        self.wait("finding the leader", |report| (is_ready(report) && also(report)) || limit.passed())
    }

    /// Returns the first report of a serving leader that is `done`.
    fn wait(
        &self,
        activity: &'static str,
        done: impl Fn(&GroupReport) -> bool,
    ) -> anyhow::Result<GroupReport> {
        let _waiting = Progress::show(activity);
        let report = Deadline::after(CHANGE_MAX)
            .poll(|| Ok(Some(leader_report(&self.conn)?).filter(|report| report.serving && done(report))))?;
        report.with_context(|| {
            format!("{activity} did not finish within {} s; see `dfs master list`", CHANGE_MAX.as_secs())
        })
    }

    fn say(&self, line: &str) {
        if !self.json {
            say!("{line}");
        }
    }
}

/// Asks the leader for its report. A former leader replies too, so the caller must check `serving` and ask again.
pub(crate) fn leader_report(conn: &Connection) -> anyhow::Result<GroupReport> {
    let report = conn.call(&ListMasters {})?;
    if !report.serving {
        conn.reconnect();
    }
    Ok(report)
}

/// Fails if the voters other than the leader would have no quorum.
fn check_leader_removal(report: &GroupReport) -> anyhow::Result<()> {
    let others: Vec<_> = report.voters().filter(|voter| report.leader != Some(voter.id)).collect();
    ensure!(!others.is_empty(), "it is the only voter");
    let up = others.iter().filter(|voter| is_up(voter)).count();
    ensure!(
        up >= quorum(others.len()),
        "only {up} of the {} remaining voters would be up, which is no quorum; start or remove the masters that are down first",
        others.len()
    );
    Ok(())
}

/// Finds a member by ID, or else by name or address.
fn find<'a>(report: &'a GroupReport, text: &str) -> anyhow::Result<&'a MasterReport> {
    if let Some(member) = report.masters.iter().find(|member| text.parse() == Ok(member.id.0)) {
        return Ok(member);
    }
    let address = Endpoint::parse(text, port::MASTER).ok();
    let matches = |member: &&MasterReport| {
        printable(&member.name) == printable(text)
            || (address.is_some() && endpoint_of(&member.address) == address)
    };
    match report.masters.iter().filter(matches).collect::<Vec<_>>()[..] {
        [member] => Ok(member),
        [] => bail!("no master {text:?}: `dfs master list` shows IDs, names and addresses"),
        ref several => {
            let choices: Vec<_> =
                several.iter().map(|member| format!("{} ({})", member.id, member.address)).collect();
            bail!("{text:?} matches several masters; use an ID: {}", choices.join(", "))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::health::tests::group;
    use super::*;

    #[test]
    fn members_are_found_by_id_name_or_address() {
        let mut report = group("LFF");
        let id = |report: &GroupReport, text| {
            find(report, text).map(|member| member.id.0).map_err(|e| e.to_string())
        };
        for text in ["2", "m2", "10.0.0.2", "10.0.0.2:9400"] {
            assert_eq!(id(&report, text), Ok(2), "{text}");
        }
        for text in ["", "4", "m", "10.0.0.2:9401"] {
            assert!(id(&report, text).unwrap_err().starts_with("no master"), "{text}");
        }
        report.masters[0].name = "3".to_owned();
        report.masters[2].name = "m2".to_owned();
        assert_eq!(id(&report, "3"), Ok(3));
        assert!(id(&report, "m2").unwrap_err().ends_with("use an ID: 2 (10.0.0.2:9400), 3 (10.0.0.3:9400)"));
    }

    #[test]
    fn leader_is_removable_only_if_the_others_have_a_quorum() {
        for (members, is_removable) in [
            ("L", false),
            ("LN", false),
            ("LF", true),
            ("LFF", true),
            ("LFf", false),
            ("LFFFf", true),
            ("LFFff", false),
        ] {
            assert_eq!(check_leader_removal(&group(members)).is_ok(), is_removable, "{members}");
        }
    }
}
