//! This master as a member of its group: elections, the leader lease, messages to peers, catch-up, hand-over and
//! membership changes.
//!
//! It is the only folder with work on followers, and its state survives a change of leader. A single master uses none
//! of it but the subscriptions. May use `engine`.

mod backoff;
mod election;
mod peers;
mod leadership;
mod messages;
mod catch_up;
mod cork;
mod hand_over;
mod orders;
mod reconcile;
mod discovery;
mod report;

use dfs_proto::ids::{LogIndex, NodeId, PrincipalId, Term};
use dfs_proto::units::Micros;

pub use self::orders::is_loopback;
pub use self::report::Copyable;

use self::discovery::Published;
use self::election::Election;
use self::hand_over::Transfer;
use self::peers::Peers;
use crate::core::config::CoreConfig;
use crate::core::engine::request::Caller;
use crate::core::raft::RaftMessage;

/// This member's knowledge of the group.
#[derive(Debug, Default)]
pub(crate) struct Group {
    election: Election,
    peers: Peers,
    /// The last leader that was known, and when one was last known.
    leader: Option<(Term, NodeId)>,
    leader_known: Micros,
    leader_changes: u64,
    /// The leader's last heartbeat has no reply yet.
    echo_due: Option<NodeId>,
    /// The leader's offer whose checkpoint is being fetched.
    fetching: Option<RaftMessage>,
    /// Why the last fetch failed, or why the leader's records are refused.
    trouble: Option<String>,
    /// The process is stopping, and must not become the leader.
    resigned: bool,
    credential: Option<PrincipalId>,
    /// When a chunk server or a client last sent this master a request.
    reached: Option<Micros>,
    last_tick: Micros,
    /// When this process last resumed after a stall, unless it has heard from the group since.
    resumed: Option<Micros>,
    /// The last term that was counted as failed.
    failed_term: Term,
    published: Published,
    term: TermState,
}

/// The part that belongs to one term as the leader.
#[derive(Debug, Default)]
struct TermState {
    /// When the election was won.
    since: Micros,
    transfer: Option<Transfer>,
    /// The last proposal about the group. The next waits until it is applied.
    proposed: LogIndex,
    /// Removal requests that await their reply.
    removals: Vec<(NodeId, Caller)>,
    checkpoint_needed: LogIndex,
    /// Since when a follower has been reached by chunk servers or clients that do not reach this leader.
    bypassed: Option<Micros>,
}

impl Group {
    pub(super) fn new(config: &CoreConfig, now: Micros) -> Group {
        let election = Election::new(config.seed, config.leader_lease_ms, config.election_timeout_ms, now);
        Group { election, leader_known: now, last_tick: now, ..Group::default() }
    }

    pub(super) fn note_credential(&mut self, id: PrincipalId) {
        self.credential = Some(id);
    }

    /// Counts a term against the election timeout, once.
    fn term_failed(&mut self, term: Term, now: Micros) {
        if term > std::mem::replace(&mut self.failed_term, term) {
            self.election.backoff.term_failed(now);
        }
    }

    /// Records the end of a term that this member led. A hand-over is no failure.
    pub(super) fn deposed(&mut self, term: Term, now: Micros) {
        if self.term.transfer.is_none() {
            self.term_failed(term, now);
        }
    }

    /// Resets the leader's part, when an election is won or leadership is lost.
    pub(super) fn change_role(&mut self, now: Micros) {
        self.term = TermState { since: now, ..TermState::default() };
        self.election.postpone(now);
    }
}
