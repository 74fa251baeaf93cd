//! The audit log's view of an applied record: its changes, and who made them.

use std::sync::Arc;

use dfs_proto::ids::{LogIndex, PrincipalId};
use dfs_proto::units::Timespec;
use serde::{Deserialize, Serialize};

use super::State;
use super::command::Record;
use super::namespace::Change;

/// The tool that asked for a record. Tools have no session, so this follows the encoded record, where every version ignores it.
/// It never affects the state.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Requester {
    pub uid: u32,
    pub client: Arc<str>,
    pub credential: Option<PrincipalId>,
}

impl Requester {
    #[must_use]
    pub fn append_to(&self, mut record: Vec<u8>) -> Vec<u8> {
        postcard::to_extend(self, &mut record).expect("a requester serialises");
        record
    }

    #[must_use]
    pub fn of(record: &[u8]) -> Option<Requester> {
        let (_, rest) = postcard::take_from_bytes::<Record>(record.get(1..)?).ok()?;
        postcard::from_bytes(rest).ok()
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
    pub changes: Vec<Change>,
}

impl State {
    /// Returns the changes of the record that was just applied, if it made any and this master audits.
    pub(crate) fn take_audited(&mut self, record: &Record, encoded: &[u8]) -> Option<Audited> {
        let mut changes = Some(self.ns.take_changes()).filter(|changes| !changes.is_empty())?;
        let (client, credential) = match record.origin {
            Some(origin) => (
                self.sessions.get(origin.session).map(|session| Arc::clone(&session.name)),
                self.session_owners.get(&origin.session).copied(),
            ),
            None => Requester::of(encoded).map_or((None, None), |Requester { uid, client, credential }| {
                changes.iter_mut().for_each(|change| _ = change.uid.get_or_insert(uid));
                (Some(client), credential)
            }),
        };
        Some(Audited { index: self.applied, time: record.wall, client, credential, changes })
    }
}
