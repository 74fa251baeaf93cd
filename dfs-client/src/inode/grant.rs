//! The inode's grant, and the gate that holds writes back while the grant is returned or the file is truncated.
//!
//! Invariant: in a live inode the gate is open only while no grant is being drained, and it is draining only while one is.

use dfs_proto::ids::GrantId;
use dfs_proto::meta::{Grant, GrantKind};
use dfs_proto::units::Micros;

const NO_GRANT: Grant = Grant { id: GrantId(0), kind: GrantKind::None };

/// Whether writes may enter the write buffer and leave it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Gate {
    Open,
    /// The grant is being returned: dirty data leaves, and new writes wait.
    Draining,
    /// The file is being truncated: dirty data stays, and new writes wait.
    Truncating,
}

#[derive(Debug)]
pub(crate) struct GrantState {
    /// The inode was evicted or its session has ended. Never reset.
    dead: bool,
    /// Set when the session ends: the time by which all its capabilities have expired.
    capabilities_expire: Micros,
    current: Grant,
    /// The newest grant that has not been returned. The master still records it when it reports no grant during a recall.
    last: GrantId,
    /// The grant that is being returned.
    returning: Option<GrantId>,
    gate: Gate,
    /// Drains in progress. The gate opens when the last one ends.
    drains: usize,
    /// The kernel has seen an open under this grant, and so has dropped the pages of earlier grants.
    in_kernel: bool,
}

impl GrantState {
    pub(super) fn new() -> GrantState {
        GrantState {
            dead: false,
            capabilities_expire: Micros(0),
            current: NO_GRANT,
            last: GrantId(0),
            returning: None,
            gate: Gate::Open,
            drains: 0,
            in_kernel: false,
        }
    }

    pub(super) fn is_dead(&self) -> bool {
        self.dead
    }

    pub(crate) fn current(&self) -> Grant {
        self.current
    }

    pub(crate) fn id(&self) -> GrantId {
        self.current.id
    }

    pub(crate) fn kind(&self) -> GrantKind {
        self.current.kind
    }

    /// Returns the newest grant that has not been returned, or 0.
    pub(crate) fn last_id(&self) -> GrantId {
        self.last
    }

    pub(crate) fn gate(&self) -> Gate {
        self.gate
    }

    pub(crate) fn capabilities_expire(&self) -> Micros {
        self.capabilities_expire
    }

    pub(super) fn in_kernel(&self) -> bool {
        self.in_kernel
    }

    pub(super) fn note_in_kernel(&mut self) {
        self.in_kernel = true;
    }

    /// Returns whether a grant is held and is not being returned.
    pub(crate) fn is_held(&self) -> bool {
        !self.dead && self.current.kind >= GrantKind::Read && self.gate != Gate::Draining
    }

    /// Records an open. Returns whether a grant was held until now; otherwise the kernel's pages are invalid.
    pub(crate) fn note_open(&mut self) -> bool {
        let held = self.is_held();
        self.in_kernel &= held;
        held
    }

    /// Adopts a grant from the master.
    pub(crate) fn take(&mut self, grant: Grant) {
        self.current = grant;
        if grant.kind != GrantKind::None {
            self.last = self.last.max(grant.id);
        }
    }

    /// Drops a grant that the master has not renewed. Behind a closed gate, the drain drops it later.
    pub(crate) fn lapse(&mut self) {
        if self.gate == Gate::Open {
            self.current = NO_GRANT;
        }
    }

    /// Records a recall. Returns false if this grant is already being returned.
    pub(crate) fn begin_return(&mut self, id: GrantId) -> bool {
        self.returning.replace(id) != Some(id)
    }

    /// Records that the master has taken the grant back.
    pub(crate) fn end_return(&mut self, id: GrantId) {
        if self.returning == Some(id) {
            self.returning = None;
        }
        if self.last == id {
            self.last = GrantId(0);
        }
    }

    /// Returns whether a drain in progress covers the current grant.
    pub(crate) fn is_draining_current(&self) -> bool {
        self.drains > 0 && self.returning.is_none_or(|id| id == self.current.id)
    }

    /// Closes the gate to new writes. Each call is followed by one [`super::State::end_drain`].
    pub(crate) fn begin_drain(&mut self) {
        self.drains += 1;
        if self.gate == Gate::Open {
            self.gate = Gate::Draining;
        }
        self.check();
    }

    /// Drops the grant, unless it is newer than the `recalled` one, and opens the gate after the last drain.
    pub(super) fn end_drain(&mut self, recalled: Option<GrantId>) {
        assert!(self.drains > 0, "a drain ended that had not begun");
        if recalled.is_none_or(|id| self.current.id <= id) {
            self.current = NO_GRANT;
        }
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
        if self.gate == Gate::Truncating {
            self.gate = if self.drains == 0 { Gate::Open } else { Gate::Draining };
        }
        self.check();
    }

    /// Marks an idle inode as dead because it leaves the inode table.
    pub(crate) fn evict(&mut self) {
        assert_eq!(self.gate, Gate::Open, "an inode was evicted during a drain or truncation");
        self.dead = true;
    }

    pub(super) fn end_session(&mut self, capabilities_expire: Micros) {
        self.dead = true;
        self.capabilities_expire = capabilities_expire;
        self.gate = Gate::Open;
        self.current = NO_GRANT;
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

    fn holding(id: u64) -> GrantState {
        let mut grant = GrantState::new();
        grant.take(Grant { id: GrantId(id), kind: GrantKind::Write });
        grant
    }

    #[test]
    fn gate_opens_after_the_truncation_and_the_last_drain() {
        let mut grant = holding(1);
        assert!(grant.try_begin_truncate() && !grant.try_begin_truncate());
        grant.begin_drain();
        grant.begin_drain();
        assert_eq!(grant.gate(), Gate::Truncating);
        grant.end_truncate();
        grant.end_drain(None);
        assert_eq!(grant.gate(), Gate::Draining);
        grant.end_drain(None);
        assert_eq!((grant.gate(), grant.kind()), (Gate::Open, GrantKind::None));
    }

    #[test]
    fn recall_of_an_older_grant_keeps_the_newer_one() {
        let mut grant = holding(2);
        assert!(grant.begin_return(GrantId(1)) && !grant.begin_return(GrantId(1)));
        grant.begin_drain();
        assert!(!grant.is_draining_current());
        grant.end_drain(Some(GrantId(1)));
        grant.end_return(GrantId(1));
        assert!(grant.is_held() && grant.last_id() == GrantId(2));
    }

    #[test]
    fn drains_and_truncations_may_outlive_the_session() {
        let mut grant = holding(1);
        grant.begin_drain();
        grant.begin_drain();
        grant.end_session(Micros(5));
        grant.end_drain(None);
        assert!(grant.try_begin_truncate());
        grant.end_truncate();
        grant.end_drain(None);
        assert!(grant.is_dead() && grant.gate() == Gate::Open);
    }
}
