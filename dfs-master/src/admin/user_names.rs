//! Looks up the names of the users on the status page, in this machine's user database.
//!
//! A lookup can wait for a directory server. It therefore runs on another thread, and a later update shows its result.

use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::users::ActivityReport;
use nix::unistd::User;
use tokio::task::JoinHandle;

/// Names by uid; `None` if this machine does not know the user.
pub(super) type Names = BTreeMap<u32, Option<String>>;

#[derive(Default)]
pub(super) struct UserNames {
    known: Names,
    lookup: Option<JoinHandle<Names>>,
}

impl UserNames {
    /// Returns the names that are known so far, and starts to look up the other users in `reports`.
    pub(super) async fn of(&mut self, reports: &[ActivityReport]) -> Names {
        if let Some(lookup) = self.lookup.take_if(|lookup| lookup.is_finished()) {
            self.known.extend(lookup.await.unwrap_or_default());
        }
        let mut uids: BTreeSet<u32> =
            reports.iter().flat_map(|it| &it.rows).filter_map(|row| row.uid).collect();
        self.known.retain(|uid, _| uids.remove(uid));
        if self.lookup.is_none() && !uids.is_empty() {
            let entry = |uid: u32| (uid, User::from_uid(uid.into()).ok().flatten().map(|user| user.name));
            self.lookup = Some(tokio::task::spawn_blocking(move || uids.into_iter().map(entry).collect()));
        }
        self.known.clone()
    }
}
