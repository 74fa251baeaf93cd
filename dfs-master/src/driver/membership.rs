//! Keeps `member.json` current, and passes other masters' messages to the core.

use std::sync::Arc;

use dfs_master::core::Input;
use dfs_master::core::raft::Envelope;
use dfs_master::wal::member::{Member, MemberError};
use dfs_proto::conn::{Conn, PeerSaid, Responder, Role};
use dfs_proto::frame::{Frame, Outgoing};
use dfs_proto::request::Op;
use dfs_proto::status::Status;

use crate::driver::start::Unusable;
use crate::driver::{Driver, Inner};

impl Driver {
    pub(super) fn peer_request(self: &Arc<Driver>, conn: &Conn, frame: &Frame, reply: Responder) {
        if !matches!(&conn.peer().said, PeerSaid::Hello(hello) if hello.role == Role::Master) {
            return reply.fail(Status::WrongRole, "only masters may replicate the log");
        }
        match Envelope::decode(&frame.meta) {
            Ok(envelope) => {
                reply.send(Outgoing::new(Op::Replicate));
                self.submit(Input::Peer { envelope: Box::new(envelope) }, frame.meta.len(), None);
            }
            Err(error) => {
                log::warn!("invalid message from the master at {}: {error}", conn.peer().addr);
                reply.fail(Status::Malformed, &error.to_string());
            }
        }
    }

    /// Marks a single master's directory as that of member 1. It must precede the group's first record. The driver's lock
    /// excludes other writers of the file.
    pub(super) fn become_member(&self, _locked: &Inner) -> Result<(), MemberError> {
        match Member::load(&self.disk)? {
            Some(_) => Ok(()),
            None => Member::first().store(&self.disk),
        }
    }

    /// Stops for good. If the mark cannot be stored, the peers retire this member again after a restart.
    pub(super) fn retire(&self, inner: &mut Inner, rolled_back: bool) {
        let why = match rolled_back {
            true => {
                "its directory was rolled back to an older state, so it may have forgotten records and votes"
            }
            false => "it was removed from its group",
        };
        let stored = Member::load(&self.disk).and_then(|member| {
            let mut member = member.unwrap_or_else(Member::first);
            member.retired = Some(why.to_owned());
            member.store(&self.disk)
        });
        if let Err(error) = stored {
            log::error!("{error}");
        }
        log::info!("this master stops, because {why}");
        inner.retired = Some(if rolled_back { Err(Unusable::retired(why)) } else { Ok(()) });
        self.halt(inner, "this master has left its group");
    }

    /// Returns how the process ends if this member has retired.
    pub(crate) fn retirement(&self) -> Option<Result<(), Unusable>> {
        self.lock().retired.clone()
    }

    pub(crate) fn is_handing_over(&self) -> bool {
        let inner = self.lock();
        inner.failed.is_none() && inner.core.is_handing_over()
    }
}
