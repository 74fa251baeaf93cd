//! Checks a peer's verified role against the table of operations.

use super::{Authn, PrincipalRole};
use crate::request::Op;
use crate::request::columns::callers::{ADMIN, CLIENT, JOINER, MASTER, MONITOR, OPEN, SERVER};

/// Returns whether a peer may call `op`.
#[must_use]
pub fn allows(peer: Authn, op: Op) -> bool {
    let caller = match peer.role() {
        Some(PrincipalRole::Master) => MASTER,
        Some(PrincipalRole::ChunkServer) => SERVER,
        Some(PrincipalRole::Client) => CLIENT,
        Some(PrincipalRole::Admin) => ADMIN,
        Some(PrincipalRole::Monitor) => MONITOR,
        None if peer == Authn::Joiner => JOINER,
        None => OPEN,
    };
    op.row().callers & caller != 0
}
