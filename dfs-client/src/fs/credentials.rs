//! The user that an operation runs as, and the table from which the client gets that user's groups.

use std::collections::HashMap;
use std::sync::Arc;

use dfs_proto::ids::Ino;
use dfs_proto::meta::Creds;
use dfs_proto::protect::Remover;
use parking_lot::Mutex;
use rustix::process::{getegid, geteuid, getgroups};

use crate::net::Net;
use crate::{Ack, Caller, Changed, Client, Upcalls};

/// A user and its groups. User 0 has the privileges of root.
///
/// The master trusts these numbers, unless the connection's export maps users. A program that acts for other users must
/// authenticate them itself.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Credentials {
    pub(super) uid: u32,
    pub(super) gid: u32,
    groups: Vec<u32>,
}

impl Credentials {
    /// Describes a user without supplementary groups.
    #[must_use]
    pub fn new(uid: u32, gid: u32) -> Credentials {
        Credentials { uid, gid, groups: Vec::new() }
    }

    /// Replaces the supplementary groups.
    #[must_use]
    pub fn groups(self, groups: impl IntoIterator<Item = u32>) -> Credentials {
        Credentials { groups: groups.into_iter().collect(), ..self }
    }

    /// Returns the effective user and groups of this process.
    pub(super) fn of_process() -> std::io::Result<Credentials> {
        let groups = getgroups()?.into_iter().map(|group| group.as_raw());
        Ok(Credentials::new(geteuid().as_raw(), getegid().as_raw()).groups(groups))
    }

    /// Returns the user as the master sees it.
    pub(super) fn mapped(&self, client: &Client<impl Net>) -> Credentials {
        let mut creds = Creds { uid: self.uid, gid: self.gid, groups: Some(self.groups.clone()) };
        client.export().squash.apply_with(&client.shared.env.net.squash_groups(), &mut creds);
        Credentials::new(creds.uid, creds.gid).groups(creds.groups.unwrap_or_default())
    }

    pub(super) fn user(&self) -> dfs_proto::permission::User<'_> {
        dfs_proto::permission::User { uid: self.uid, gid: self.gid, groups: Some(&self.groups) }
    }

    pub(super) fn is_root(&self) -> bool {
        self.uid == 0
    }

    pub(super) fn in_group(&self, gid: u32) -> bool {
        self.gid == gid || self.groups.contains(&gid)
    }
}

/// The supplementary groups and the declared deletion of every live [`User`], by the number that stands in for its process id.
#[derive(Debug, Default)]
pub(super) struct GroupTable(Mutex<Table>);

#[derive(Debug, Default)]
struct Table {
    users: HashMap<u32, (Vec<u32>, Option<Remover>)>,
    last: u32,
}

impl GroupTable {
    pub(super) fn register(self: &Arc<Self>, credentials: Credentials, deletion: Option<Remover>) -> User {
        let mut table = self.0.lock();
        // Numbers are reused as late as possible: the client hands a prefetched file to any caller with the same one.
        let mut number = table.last.wrapping_add(1);
        while table.users.contains_key(&number) {
            number = number.wrapping_add(1);
        }
        table.last = number;
        table.users.insert(number, (credentials.groups.clone(), deletion));
        User { credentials, number, table: Arc::clone(self) }
    }
}

/// The caches of the path API check their leases at each use, so nothing needs to be invalidated.
impl Upcalls for GroupTable {
    fn invalidate(&self, _ino: Ino, _done: Ack) {}

    fn changed(&self, _changed: Changed, _done: Ack) {}

    fn forget_all(&self, _done: Ack) {}

    fn groups(&self, pid: u32) -> Option<Vec<u32>> {
        self.0.lock().users.get(&pid).map(|(groups, _)| groups.clone())
    }

    fn deletion(&self, pid: u32) -> Option<Remover> {
        self.0.lock().users.get(&pid)?.1
    }
}

/// Credentials that stay in the [`GroupTable`] until they are dropped.
#[derive(Debug)]
pub(super) struct User {
    pub(super) credentials: Credentials,
    number: u32,
    table: Arc<GroupTable>,
}

impl User {
    pub(super) fn caller(&self) -> Caller {
        Caller { uid: self.credentials.uid, gid: self.credentials.gid, pid: self.number }
    }
}

impl Drop for User {
    fn drop(&mut self) {
        self.table.0.lock().users.remove(&self.number);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_skip_live_users_and_entries_end_with_them() {
        let table = Arc::new(GroupTable::default());
        let first = table.register(Credentials::new(1, 1).groups([7]), None);
        table.0.lock().last = 0;
        let second = table.register(Credentials::new(1, 1).groups([8]), None);
        assert_eq!(table.groups(first.caller().pid), Some(vec![7]));
        assert_eq!(table.groups(second.caller().pid), Some(vec![8]));
        drop((first, second));
        assert!(table.0.lock().users.is_empty());
    }
}
