//! The audit log's view of an applied record: its changes, and who made them.

use std::sync::Arc;

use dfs_proto::actor::Via;
use dfs_proto::ids::{LogIndex, PrincipalId};
use dfs_proto::units::Timespec;
use serde::{Deserialize, Serialize};

use super::State;
use super::command::{Command, Record};
use super::events::audit_op;
use super::namespace::Change;

/// The tool that asked for a record. Tools have no session, so this follows the encoded record, where every version ignores it.
/// It never affects the state. After a session's record, only `via` is used.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Requester {
    pub uid: u32,
    pub client: Arc<str>,
    pub credential: Option<PrincipalId>,
    /// Stored as raw bytes after the other fields, up to the end of the log record.
    #[serde(skip)]
    pub via: Via,
}

impl Requester {
    #[must_use]
    pub fn append_to(&self, mut record: Vec<u8>) -> Vec<u8> {
        postcard::to_extend(self, &mut record).expect("a requester serialises");
        record.extend(self.via.name().unwrap_or_default().bytes());
        record
    }

    #[must_use]
    pub fn of(record: &[u8]) -> Option<Requester> {
        let (_, rest) = postcard::take_from_bytes::<Record>(record.get(1..)?).ok()?;
        let (requester, via) = postcard::take_from_bytes::<Requester>(rest).ok()?;
        Some(Requester { via: Via::new(via), ..requester })
    }
}

/// The changes of one record, in order.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Audited {
    pub index: LogIndex,
    pub time: Timespec,
    /// `None` if the master acted by itself.
    pub client: Option<Arc<str>>,
    pub credential: Option<PrincipalId>,
    pub via: Via,
    pub changes: Vec<Change>,
}

impl State {
    /// Returns the changes of the record that was just applied, if it made any and this master audits.
    pub(crate) fn take_audited(&mut self, record: &Record, encoded: &[u8]) -> Option<Audited> {
        if let Command::LogEvents { events } = &record.command {
            for (op, event) in events.iter().filter_map(|event| Some((audit_op(event)?, event))) {
                // An event that had to wait, or is from an older leader, has no requester.
                let caller = event.caller.as_ref().filter(|_| Requester::of(encoded).is_none());
                let by = caller.map(|caller| format!(" [by {caller}]")).unwrap_or_default();
                self.ns.audit(|_| {
                    Some(Change { op, message: Some(event.message.clone() + &by), ..Change::default() })
                });
            }
        }
        let mut changes = Some(self.ns.take_changes()).filter(|changes| !changes.is_empty())?;
        let requester = Requester::of(encoded);
        let via = requester.as_ref().map(|requester| requester.via).unwrap_or_default();
        let (client, credential) = match record.origin {
            Some(origin) => (
                self.sessions.get(origin.session).map(|session| Arc::clone(&session.name)),
                self.session_owners.get(&origin.session).copied(),
            ),
            None => requester.map_or((None, None), |Requester { uid, client, credential, .. }| {
                changes.iter_mut().for_each(|change| _ = change.uid.get_or_insert(uid));
                (Some(client), credential)
            }),
        };
        Some(Audited { index: self.applied, time: record.wall, client, credential, via, changes })
    }
}
