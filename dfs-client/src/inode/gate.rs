//! The gate that holds writes back while a grant is returned or the file is truncated.
//!
//! Invariant: in a live inode the gate is open only while no grant is being drained, and it is draining only while one is.

use dfs_proto::units::Micros;

/// Whether writes may enter the write buffer and leave it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum Gate {
    #[default]
    Open,
    /// The grant is being returned: dirty data leaves, and new writes wait.
    Draining,
    /// The file is being truncated: dirty data stays, and new writes wait.
    Truncating,
}

#[derive(Debug, Default)]
pub(crate) struct GateState {
    /// The inode was evicted or its session has ended. Never reset.
    dead: bool,
    /// Set when the session ends: the time by which all its capabilities have expired.
    capabilities_expire: Micros,
    gate: Gate,
    /// The gate is closed for a change of the size, and not for a punch or a copy.
    pub(crate) sets_size: bool,
    /// Drains in progress. The gate opens when the last one ends.
    drains: usize,
}

impl GateState {
    pub(super) fn is_dead(&self) -> bool {
        self.dead
    }

    pub(crate) fn get(&self) -> Gate {
        self.gate
    }

    pub(crate) fn is_open(&self) -> bool {
        self.gate == Gate::Open
    }

    pub(super) fn has_drains(&self) -> bool {
        self.drains > 0
    }

    pub(crate) fn capabilities_expire(&self) -> Micros {
        self.capabilities_expire
    }

    /// Closes the gate to new writes. Each call is followed by one [`super::State::end_drain`].
    pub(crate) fn begin_drain(&mut self) {
        self.drains += 1;
        if self.gate == Gate::Open {
            self.gate = Gate::Draining;
        }
        self.check();
    }

    /// Opens the gate after the last drain.
    pub(super) fn end_drain(&mut self) {
        assert!(self.drains > 0, "a drain ended that had not begun");
        self.drains -= 1;
        if self.gate == Gate::Draining && self.drains == 0 {
            self.gate = Gate::Open;
        }
        self.check();
    }

    /// Closes the gate for a truncation. Returns false if the caller must wait for the gate to open.
    pub(crate) fn try_begin_truncate(&mut self) -> bool {
        let is_free = self.dead || self.gate == Gate::Open;
        if is_free {
            self.gate = Gate::Truncating;
        }
        is_free
    }

    /// Ends a truncation. A drain that began meanwhile keeps the gate closed.
    pub(crate) fn end_truncate(&mut self) {
        self.sets_size = false;
        if self.gate == Gate::Truncating {
            self.gate = if self.drains == 0 { Gate::Open } else { Gate::Draining };
        }
        self.check();
    }

    /// Marks an idle inode as dead because it leaves the inode table.
    pub(super) fn evict(&mut self) {
        assert_eq!(self.gate, Gate::Open, "an inode was evicted during a drain or truncation");
        self.dead = true;
    }

    pub(super) fn end_session(&mut self, capabilities_expire: Micros) {
        self.dead = true;
        self.capabilities_expire = capabilities_expire;
        self.gate = Gate::Open;
    }

    fn check(&self) {
        let holds = match self.gate {
            Gate::Open => self.dead || self.drains == 0,
            Gate::Draining => self.drains > 0,
            Gate::Truncating => true,
        };
        assert!(holds, "the gate contradicts the number of drains: {self:?}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gate_opens_after_the_truncation_and_the_last_drain() {
        let mut gate = GateState::default();
        assert!(gate.try_begin_truncate() && !gate.try_begin_truncate());
        gate.begin_drain();
        gate.begin_drain();
        assert_eq!(gate.get(), Gate::Truncating);
        gate.end_truncate();
        gate.end_drain();
        assert_eq!(gate.get(), Gate::Draining);
        gate.end_drain();
        assert!(gate.is_open());
    }

    #[test]
    fn drains_and_truncations_may_outlive_the_session() {
        let mut gate = GateState::default();
        gate.begin_drain();
        gate.begin_drain();
        gate.end_session(Micros(5));
        gate.end_drain();
        assert!(gate.try_begin_truncate());
        gate.end_truncate();
        gate.end_drain();
        assert!(gate.is_dead() && gate.is_open());
    }
}
