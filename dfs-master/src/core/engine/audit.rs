//! Holds audited changes until their records are durable, so that the audit log has no change that a power cut can undo.

use std::collections::VecDeque;

use dfs_proto::group::AuditHealth;
use dfs_proto::ids::LogIndex;

use super::Engine;
use crate::core::io::Effect;
use crate::core::state::audit::Audited;

#[derive(Debug, Default)]
pub(super) struct AuditQueue {
    pub(super) records: VecDeque<Audited>,
    pub(super) health: Option<AuditHealth>,
}

impl Engine {
    pub(crate) fn audit(&mut self, record: Option<Audited>) {
        self.audit.records.extend(record);
    }

    /// Emits the changes up to a committed record.
    pub(super) fn release_audited(&mut self, up_to: LogIndex) {
        let count = self.audit.records.partition_point(|record| record.index <= up_to);
        if count > 0 {
            self.effects.push(Effect::Audit { records: self.audit.records.drain(..count).collect() });
        }
    }

    /// Reports that a checkpoint has replaced the records up to `index`.
    pub(crate) fn skip_audit(&mut self, index: LogIndex) {
        self.release_audited(index);
        self.effects.push(Effect::AuditSkipped { index });
    }

    pub(crate) fn audit_measured(&mut self, health: AuditHealth) {
        self.audit.health = Some(health);
    }

    pub(crate) fn audit_health(&self) -> Option<AuditHealth> {
        self.audit.health
    }
}
