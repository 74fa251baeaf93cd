//! Builds a core from the recovered checkpoint and log.

use dfs_proto::ids::Term;

use super::Dispatcher;
use super::apply::AppliedState;
use crate::core::Core;
use crate::core::admin::Admin;
use crate::core::balancing::Balancing;
use crate::core::cluster::Cluster;
use crate::core::coherence::Coherence;
use crate::core::config::{CoreConfig, Recovered, StartError};
use crate::core::control::Control;
use crate::core::engine::Engine;
use crate::core::engine::log::LogProgress;
use crate::core::fs::Fs;
use crate::core::group::Group;
use crate::core::io::Now;
use crate::core::offline::Replayed;
use crate::core::protect::Protection;
use crate::core::raft::{RaftNode, RaftStart};
use crate::core::replication::Replication;
use crate::core::scan::Scan;
use crate::core::security::Guard;
use crate::core::state::command::{BadCommand, version_of};
use crate::core::users::Sharing;
use crate::wal::entry::{ConfState, EntryKind, HardState, LogEntry};

/// Returns the hard state with which a sole voter starts, `skip` terms later. No other member counts its vote.
fn skip_terms(old: HardState, skip: u64) -> HardState {
    if skip == 0 { old } else { HardState { term: Term(old.term.0 + skip), vote: None, ..old } }
}

/// Checks that entries which are applied later will be understood.
fn check_versions(entries: &[LogEntry], supported: u8) -> Result<(), StartError> {
    let mut commands = entries.iter().filter(|entry| entry.kind == EntryKind::Command);
    let Some(entry) = commands.find(|entry| version_of(&entry.data) > supported) else { return Ok(()) };
    Err(StartError::BadCommand { index: entry.index, why: BadCommand::Version(version_of(&entry.data)) })
}

impl Core {
    /// Builds the core from the disk's contents. A new cluster's log gets its first record with the first steps.
    ///
    /// # Errors
    /// When the recovered parts do not fit each other or this build.
    pub fn new(config: CoreConfig, mut recovered: Recovered, now: Now) -> Result<Core, StartError> {
        let conf = match &recovered.checkpoint {
            Some(checkpoint) => checkpoint.conf.clone(),
            // A master that has joined learns the members from its first checkpoint.
            None if config.group != 0 => ConfState::default(),
            None => ConfState::of(&[config.node]),
        };
        let mut replayed = Replayed::from_checkpoint(&mut recovered)?;
        let (checkpoint, mut audited) = (replayed.last, Vec::new());
        let Recovered { mut entries, mut hard_state, .. } = recovered;
        if conf.is_sole_voter(config.node) {
            // All entries that a sole voter has written are committed. Replaying them here avoids a second copy in
            // memory.
            let plain = entries.iter().take_while(|entry| entry.kind != EntryKind::ConfChange).count();
            for entry in entries.drain(..plain) {
                if config.audit_from.is_some_and(|from| entry.index >= from) {
                    replayed.state.ns.start_audit();
                }
                audited.extend(replayed.apply(&entry)?);
            }
            if entries.is_empty() {
                hard_state = skip_terms(hard_state, config.term_skip);
            }
        }
        config.audit_from.iter().for_each(|_| replayed.state.ns.start_audit());
        check_versions(&entries, config.record_version)?;
        let Replayed { state, last: base, last_command, terms } = replayed;
        if let Some(cluster) = state.cluster.filter(|cluster| cluster.id != config.cluster) {
            return Err(StartError::WrongCluster { found: cluster.id, wanted: config.cluster });
        }
        let last = entries.last().map_or(base, LogEntry::id);
        let mut raft =
            RaftNode::new(config.node, RaftStart { base, conf: conf.clone(), entries, hard_state })
                .map_err(|error| StartError::Raft(error.to_string()))?;
        if checkpoint.index.0 > 0 {
            raft.checkpoint_done(checkpoint, conf);
        }

        let mut log =
            LogProgress::recovered(last.index, base.index, last_command.term, checkpoint.index, hard_state);
        terms.into_iter().for_each(|id| log.note_term(id));
        Ok(Core {
            dispatcher: Dispatcher { last_tick: now.mono, ..Dispatcher::default() },
            admin: Admin::default(),
            protection: Protection::default(),
            sharing: Sharing::default(),
            guard: Guard::default(),
            control: Control::default(),
            scan: Scan::default(),
            fs: Fs::default(),
            coding: crate::core::coding::Coding::default(),
            balancing: Balancing::default(),
            replication: Replication::new(&state),
            coherence: Coherence::new(&state, &config, hard_state.term, now.mono),
            cluster: Cluster::new(&state, &config, hard_state.term, now.mono),
            group: Group::new(&config, now.mono),
            engine: Engine::new(raft, log, &state, audited, now.mono),
            state: AppliedState::new(state),
            started: now.mono,
            now,
            config,
        })
    }
}
