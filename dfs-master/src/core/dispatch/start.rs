//! Builds a core from the recovered checkpoint and log, and takes over after an election.

use dfs_proto::admin::Severity;
use dfs_proto::ids::{Ino, Term};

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
use crate::core::io::Now;
use crate::core::raft::{RaftConfig, RaftNode, RaftStart};
use crate::core::replication::Replication;
use crate::core::scan::Scan;
use crate::core::state::State;
use crate::core::state::command::{Command, Record};
use crate::wal::entry::{ConfState, EntryId, EntryKind, HardState, LogEntry};

/// More inodes than can have been made in records that a power cut took.
const INOS_LOST_MAX: u64 = 1 << 18;

/// Where a sole voter goes on from. Nobody else counts its vote.
fn pass_terms(old: HardState, skip: u64) -> HardState {
    if skip == 0 { old } else { HardState { term: Term(old.term.0 + skip), vote: None, ..old } }
}

impl Core {
    /// The core as it stands after what the disk holds. An empty log gets its first record with the
    /// first steps.
    ///
    /// # Errors
    /// When the recovered parts do not fit each other or this build.
    pub fn new(config: CoreConfig, recovered: Recovered, now: Now) -> Result<Core, StartError> {
        let Recovered { checkpoint, mut entries, mut hard_state } = recovered;
        let mut terms =
            checkpoint.as_ref().map_or_else(Vec::new, |checkpoint| checkpoint.image.terms().to_vec());
        let (mut state, mut base, conf) = match checkpoint {
            Some(checkpoint) => {
                let base = EntryId { index: checkpoint.index, term: checkpoint.term };
                (checkpoint.image.into_state(), base, checkpoint.conf)
            }
            None => (State::empty(), EntryId::default(), ConfState::of(&[config.node])),
        };
        state.applied = base.index;
        let mut applied_term = base.term;
        let checkpoint_index = base.index;
        terms.push(base);
        terms.extend(entries.iter().map(LogEntry::id));
        if let Some(first) = entries.first()
            && first.index.0 != base.index.0 + 1
        {
            return Err(StartError::Gap { first: first.index, checkpoint: base.index });
        }
        if conf.is_sole_voter(config.node) {
            hard_state = pass_terms(hard_state, config.term_skip);
            // What a sole voter has written is committed: nobody could replace it. Replayed here, it
            // need not be held in memory a second time.
            let plain = entries.iter().take_while(|entry| entry.kind != EntryKind::ConfChange).count();
            for entry in entries.drain(..plain) {
                base = entry.id();
                if entry.kind == EntryKind::Command {
                    let index = entry.index;
                    let record =
                        Record::decode(&entry.data).map_err(|why| StartError::BadCommand { index, why })?;
                    state.apply(index, &record);
                    applied_term = entry.term;
                }
            }
        }
        if let Some(cluster) = state.cluster.filter(|cluster| cluster.id != config.cluster) {
            return Err(StartError::WrongCluster { found: cluster.id, wanted: config.cluster });
        }
        let last = entries.last().map_or(base, |entry| entry.id());
        let raft_config = RaftConfig::new(config.node, config.seed);
        let raft = RaftNode::new(&raft_config, RaftStart { base, conf, entries, hard_state })
            .map_err(|error| StartError::Raft(error.to_string()))?;

        let mut log = LogProgress::recovered(last, applied_term, checkpoint_index, hard_state);
        log.records = last.index.0 - checkpoint_index.0;
        terms.into_iter().for_each(|id| log.note_term(id));
        Ok(Core {
            dispatcher: Dispatcher { leading: false, deferred: Vec::new(), last_tick: now.mono },
            admin: Admin::default(),
            control: Control::default(),
            scan: Scan::default(),
            fs: Fs::default(),
            balancing: Balancing::default(),
            replication: Replication::new(&state),
            coherence: Coherence::new(&state, hard_state.term, now.mono),
            cluster: Cluster::new(&state, &config, hard_state.term, now.mono),
            engine: Engine::new(raft, log, &state, now.mono),
            state: AppliedState::new(state),
            started: now.mono,
            now,
            config,
        })
    }

    /// Takes over as the leader, once all records of earlier leaders are applied.
    pub(super) fn lead(&mut self) {
        self.reset_folders();
        self.dispatcher.leading = true;
        let (version, term, index) = (&self.config.version, self.term(), self.state.applied);
        let message = format!("master {version} started, leading in term {term} from record {index}");
        self.event(Severity::Info, "master-started", &message);
        self.hold_if_it_differs();
        if self.state.cluster.is_none() {
            let CoreConfig { cluster, generation, chunk_size, goal, .. } = self.config;
            self.propose_own(Command::Genesis { cluster, generation, chunk_size, goal });
        } else {
            let below = Ino(self.state.ns.next_ino().0 + INOS_LOST_MAX);
            self.propose_own(Command::PassInodes { below });
        }
        self.reserve_ids();
        self.take_up_truncations();
        for early in std::mem::take(&mut self.dispatcher.deferred) {
            self.request(early.caller, early.rid, early.done, &early.body);
        }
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
            control,
            scan,
            fs,
            balancing,
            replication,
            coherence,
            cluster,
            engine,
        } = self;
        *admin = Admin::default();
        *control = Control::default();
        *scan = Scan::default();
        *fs = Fs::default();
        *balancing = Balancing::default();
        *replication = Replication::new(state);
        *coherence = Coherence::new(state, term, now.mono);
        *cluster = Cluster::new(state, config, term, now.mono);
        engine.start_term(state, now.mono);
    }
}
