//! Runs the programs as several users, changes their rate limits, and judges the audit log.
//!
//! The oracle merges the changes that all masters have emitted, in all their processes. Copies of a record must be equal, and the
//! changes must lead from an empty filesystem to the final tree.

use std::collections::BTreeMap;
use std::sync::Arc;

use dfs_master::core::state::State;
use dfs_master::core::state::audit::Audited;
use dfs_master::core::state::namespace::Change;
use dfs_proto::actor::Actor;
use dfs_proto::conn::Role;
use dfs_proto::ids::{Ino, LogIndex};
use dfs_proto::meta::FileKind;
use dfs_proto::users::{Limited, Rate, SetRateLimit};
use tokio::task::JoinSet;

use super::Shared;
use super::client::SimNet;
use super::operator::Operator;
use super::world::NewClient;
use dfs_sim_disk::Rng;

const USERS: u32 = 3;

/// Starts a program as the next user. The user decides only how its calls are queued and limited.
pub(super) fn spawn(
    net: &SimNet,
    programs: &mut JoinSet<()>,
    program: impl Future<Output = ()> + Send + 'static,
) {
    let _actor = Actor::user(1 + u32::try_from(programs.len()).unwrap_or(0) % USERS).enter();
    net.spawn(programs, program);
}

/// Sets and removes limits until the faults are over.
pub(super) async fn change_limits(shared: Arc<Shared>) {
    let NewClient { node, mut killed, seed, .. } = shared.act(|world| world.new_client(Role::Tool, None));
    let (mut operator, mut rng) = (Operator::new(SimNet::new(Arc::clone(&shared), node)), Rng::new(seed));
    let orders = async {
        while !shared.act(|world| world.quiet) {
            let subject = Limited::User(1 + u32::try_from(rng.below(USERS.into())).unwrap_or(0));
            let ops_per_s = rng.coin().then(|| 20 + rng.below(200));
            let bytes_per_s = rng.coin().then(|| (1 + rng.below(10)) << 20);
            let order = SetRateLimit { subject, rate: Rate { ops_per_s, bytes_per_s } };
            let done = operator.request(&order).await;
            shared
                .act(|world| world.note([87, ops_per_s.unwrap_or(0), 0], || format!("{order:?}: {done:?}")));
            shared.sleep_us(rng.below(2_000_000)).await;
        }
    };
    tokio::select! {
        biased;
        _ = &mut killed => {}
        () = orders => {}
    }
    shared.act(|world| world.is_alive(node).then(|| world.stop(node, false)));
}

#[derive(Debug, Default)]
pub(super) struct AuditOracle {
    records: BTreeMap<LogIndex, Audited>,
    differing: Option<String>,
}

/// Each path's inode, and each inode's mode, owner and group.
#[derive(PartialEq, Eq, Debug, Default)]
struct Tree {
    names: BTreeMap<Vec<u8>, Ino>,
    attrs: BTreeMap<Ino, (u16, (u32, u32))>,
}

impl Tree {
    fn of(state: &State) -> Tree {
        let (mut tree, mut dirs) = (Tree::default(), vec![(Vec::new(), Ino::ROOT, 0)]);
        while let Some((path, dir, cookie)) = dirs.pop() {
            let listing =
                state.ns.readdir(dir, cookie, u32::MAX, true).expect("a named directory can be listed");
            dirs.extend(listing.entries.last().map(|last| (path.clone(), dir, last.cookie)));
            for entry in listing.entries {
                let path = [&path[..], b"/", &entry.name[..]].concat();
                dirs.extend((entry.kind == FileKind::Dir).then(|| (path.clone(), entry.ino, 0)));
                tree.attrs.extend(entry.attr.map(|attr| (attr.ino, (attr.mode, (attr.uid, attr.gid)))));
                tree.names.insert(path, entry.ino);
            }
        }
        tree
    }

    /// Removes a path and those below it, and returns them under another.
    fn take(&mut self, from: &[u8], to: &[u8]) -> Vec<(Vec<u8>, Ino)> {
        let is_inside = |path: &Vec<u8>, _: &mut Ino| matches!(path.get(from.len()), None | Some(b'/'));
        let taken = self.names.extract_if(from.to_vec()..[from, b"0"].concat(), is_inside);
        taken.map(|(path, ino)| ([to, &path[from.len()..]].concat(), ino)).collect()
    }

    /// Applies a change. Returns whether it fits the tree.
    fn apply(&mut self, change: &Change) -> bool {
        let (named, path) = (self.names.get(&change.path).copied(), &change.path[..]);
        self.attrs.extend(change.mode.zip(change.owner).map(|attrs| (change.ino, attrs)));
        match (change.op, &change.new_path) {
            ("purge" | "purge-version" | "snapshot-create" | "snapshot-delete", _) => true,
            (
                "create" | "mkdir" | "symlink" | "mknod" | "link" | "restore" | "clone" | "snapshot-restore",
                _,
            ) => self.names.insert(path.to_vec(), change.ino) == change.replaced,
            ("unlink" | "rmdir" | "snapshot-remove", _) => {
                self.take(path, path).len() == 1 && named == Some(change.ino)
            }
            (op, Some(to)) => {
                let (moved, other) = (self.take(path, to), self.take(to, path));
                let fits = op == "exchange" || other.first().map(|(_, ino)| *ino) == change.replaced;
                self.names.extend(moved.into_iter().chain(other.into_iter().filter(|_| op == "exchange")));
                fits && named == Some(change.ino)
            }
            // A file in the trash has the path that it had.
            _ => {
                named == Some(change.ino)
                    || change.ino == Ino::ROOT
                    || !self.names.values().any(|ino| *ino == change.ino)
            }
        }
    }
}

impl AuditOracle {
    pub(super) fn add(&mut self, records: Vec<Audited>) {
        for record in records {
            let first = self.records.entry(record.index).or_insert_with(|| record.clone());
            // The choice among hard links depends on when a master has read its checkpoint.
            let brief = |it: &Audited| {
                (
                    it.time,
                    it.client.clone(),
                    Vec::from_iter(it.changes.iter().map(|it| (it.op, it.uid, it.ino))),
                )
            };
            if brief(first) != brief(&record) {
                self.differing
                    .get_or_insert(format!("one record is audited as both {first:?} and {record:?}"));
            }
        }
    }

    /// Checks the changes against the state of a cluster that is at rest. Returns their number.
    pub(super) fn check(&self, state: &State) -> Result<u64, String> {
        self.differing.clone().map_or(Ok(()), Err)?;
        let (mut tree, actual, mut count) = (Tree::default(), Tree::of(state), 0);
        for record in self.records.range(..=state.applied).map(|(_, record)| record) {
            for change in &record.changes {
                count += 1;
                if !tree.apply(change) {
                    return Err(format!(
                        "a change in record {} does not follow from the earlier ones: {change:?}",
                        record.index
                    ));
                }
            }
        }
        let differs = |path: &&Vec<u8>| {
            let entry = |of: &Tree| of.names.get(*path).map(|ino| (*ino, of.attrs.get(ino).copied()));
            entry(&tree) != entry(&actual)
        };
        match tree.names.keys().chain(actual.names.keys()).find(differs) {
            Some(path) => {
                Err(format!("the audited changes do not explain {}", String::from_utf8_lossy(path)))
            }
            None => Ok(count),
        }
    }
}
