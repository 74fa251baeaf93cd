//! Changes between following and leading.
//!
//! Invariant (G2): a leader that steps down answers nothing that is in flight. It closes the connections that it has
//! served, so their peers treat each outcome as unknown and retry under the same request id. All leader state is dropped.

use dfs_proto::ids::{Ino, LogIndex};
use dfs_proto::planted;
use dfs_proto::status::Status;

use super::apply::AppliedState;
use crate::core::Core;
use crate::core::admin::Admin;
use crate::core::balancing::Balancing;
use crate::core::cluster::Cluster;
use crate::core::coding::Coding;
use crate::core::coherence::Coherence;
use crate::core::config::CoreConfig;
use crate::core::control::Control;
use crate::core::fs::Fs;
use crate::core::io::Effect;
use crate::core::protect::Protection;
use crate::core::scan::Scan;
use crate::core::state::checkpoint::StateCheckpoint;
use crate::core::state::command::Command;
use crate::core::users::Sharing;
use crate::wal::entry::EntryId;

/// Exceeds the number of inodes that the records lost in a power cut can have created.
const INOS_LOST_MAX: u64 = 1 << 18;

impl Core {
    /// Follows a change of Raft's role. It must run before another leader's records are applied.
    pub(super) fn follow_role(&mut self) {
        let elected_in = self.engine.raft().leads().then(|| self.term());
        if elected_in != self.dispatcher.elected_in {
            if let Some(term) = self.dispatcher.elected_in {
                self.group.deposed(term, self.now.mono);
                self.step_down();
            }
            self.dispatcher.elected_in = elected_in;
            self.group.change_role(self.now.mono);
        }
    }

    /// Takes over as the leader, once all records of earlier leaders are applied.
    pub(super) fn lead_if_ready(&mut self) {
        if self.dispatcher.leading || self.dispatcher.elected_in != Some(self.engine.log().newest_term()) {
            return;
        }
        self.reset_folders();
        (self.dispatcher.leading, self.dispatcher.migration_proposed) = (true, LogIndex(0));
        self.observe_election();
        self.log_longer_leases();
        if self.state.cluster.is_none() {
            let CoreConfig { cluster, generation, chunk_size, goal, .. } = self.config;
            self.propose_own(Command::Genesis { cluster, generation, chunk_size, goal });
        } else {
            let below = Ino(self.state.ns.next_ino().0 + INOS_LOST_MAX);
            self.propose_own(Command::SkipInodes { below });
        }
        self.reserve_ids();
        self.hold_on_hash_mismatch();
        // Under a new CA, no chunk server could join during a hold. Each checks the log once it has joined (I20).
        if self.state.group.detached && !self.is_replacing_authority() {
            self.enter_hold(
                "this log was taken out of a group of masters, and may lack its last records".to_owned(),
            );
        }
        self.resume_truncations();
    }

    fn step_down(&mut self) {
        log::info!("no longer the leader, in term {}", self.term());
        if planted!(NotLeaderForUndecided) {
            for mut then in self.engine.take_continuations() {
                then.caller_mut().into_iter().for_each(|caller| self.fail(*caller, Status::NotLeader));
            }
        }
        self.dispatcher.leading = false;
        let served: Vec<_> =
            self.engine.links().filter(|(_, link)| link.served).map(|(conn, _)| conn).collect();
        self.engine.end_term();
        for conn in served {
            self.engine.remove_link(conn);
            self.engine.emit(Effect::CloseConn { conn });
        }
        self.reset_folders();
    }

    /// Replaces a follower's state with the leader's checkpoint.
    pub(super) fn install(&mut self, id: EntryId, image: StateCheckpoint) {
        self.follow_role();
        log::info!("continuing from the leader's checkpoint at record {}", id.index);
        self.engine.checkpoint_installed(id, image.terms());
        let mut state = image.into_state();
        if self.config.audit_from.is_some() {
            state.ns.start_audit();
            self.engine.skip_audit(id.index);
        }
        self.state = AppliedState::new(state);
        self.note_members_changed();
    }

    /// Gives every folder the state of a newly elected leader.
    fn reset_folders(&mut self) {
        let term = self.term();
        // No `..`, so that a new folder cannot be forgotten here.
        let Core {
            config,
            state,
            started: _,
            now,
            dispatcher: _,
            admin,
            protection,
            sharing,
            guard: _,
            control,
            scan,
            fs,
            balancing,
            coding,
            replication,
            coherence,
            cluster,
            group: _,
            engine,
        } = self;
        *admin = Admin::default();
        *protection = Protection::default();
        *sharing = Sharing::default();
        *control = Control::default();
        *scan = Scan::default();
        *fs = Fs::default();
        *balancing = Balancing::default();
        *coding = Coding::default();
        replication.reset(state, now.mono);
        if !planted!(SoftSurvivesStepDown) || coherence.grants().opens().next().is_none() {
            *coherence = Coherence::new(state, config, term, now.mono);
        }
        *cluster = Cluster::new(state, config, term, now.mono);
        engine.start_term(state, now.mono);
    }
}
