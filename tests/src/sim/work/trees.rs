//! Programs that build directory trees under grants and visit them, for the oracle in [`crate::model::tree`].
//!
//! The builder is alone on its client, so it gets every error that reports a lost queue. After a failure it starts a new tree.

pub(super) mod build;
mod mishap;
pub(super) mod visit;

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use dfs_proto::conn::Role;
use dfs_proto::ids::Ino;
use dfs_proto::meta::Attr;

use crate::model::Tick;
use crate::model::tree::{Key, Losses, Seen, Tree};
use crate::sim::Shared;
use crate::sim::protection::tree;

/// The model's name for the top directory of a tree.
const TOP: &str = "top";
/// The start of the names that visitors create in the top directory. The model ignores them.
const GUEST: &str = "guest";
/// The nanoseconds that mark an mtime which a step has set.
const SET_NSEC: u32 = 777;

/// One tree in the root.
#[derive(Debug)]
pub(in crate::sim) struct Site {
    pub(in crate::sim) name: String,
    pub(in crate::sim) builder: u16,
    pub(in crate::sim) model: Tree,
    began: Tick,
    /// The run's lost log tails before it began.
    tails_lost: u64,
    dirs: BTreeMap<String, Ino>,
    /// The model's id of each file.
    ids: BTreeMap<Ino, usize>,
    /// The builder takes no step for a while, so that a visitor can lease the tree.
    is_resting: bool,
}

fn seen(attr: &Attr, data: Option<Bytes>) -> Seen {
    let mtime = (attr.mtime.nsec == SET_NSEC).then_some(attr.mtime.sec);
    Seen { kind: attr.kind, mode: attr.mode, mtime, size: attr.size, data }
}

/// Converts a copy of a tree for the model.
pub(in crate::sim) fn entries_of(copy: &tree::Tree) -> BTreeMap<Key, Seen> {
    let convert = |(path, entry): (&String, &tree::Entry)| {
        let (above, name) = path.rsplit_once('/').filter(|(_, name)| !name.starts_with(GUEST))?;
        let dir = above.rsplit_once('/').map_or(TOP, |(_, dir)| dir);
        Some(((dir.to_owned(), name.to_owned()), seen(&entry.attr, Some(entry.data.clone()))))
    };
    copy.0.iter().filter_map(convert).collect()
}

/// Reads all trees after healing, and judges their histories.
pub(in crate::sim) async fn judge_trees(shared: &Arc<Shared>) {
    let new = shared.act(|world| world.new_client(Role::Client, None));
    let Some(client) = super::connect(shared, &new, false).await else {
        return shared.act(|world| world.violate("alive", "no session after healing".to_owned()));
    };
    for index in 0..shared.act(|world| world.sites.len()) {
        let top = shared.act(|world| world.sites[index].dirs[TOP]);
        let copy =
            crate::sim::protection::operator::past_losses(shared, || tree::Tree::read(&client, top)).await;
        shared.act(|world| {
            let site = &world.sites[index];
            let losses = Losses {
                log_tail: world.tails_lost > site.tails_lost,
                unsynced_data: world.history.may_have_lost_since(site.began, world.min_write()),
                torn_file: site.model.torn_file(),
            };
            let name = site.name.clone();
            match copy.map(|copy| site.model.check(entries_of(&copy), losses)) {
                Ok(Ok(lost)) => {
                    world.leases.reached.trees += 1;
                    world.leases.reached.lost_suffixes += u64::from(lost > 0);
                }
                Ok(Err(wrong)) => world.violate(wrong.oracle, format!("{name}: {}", wrong.what)),
                Err(error) => {
                    world.violate("alive", format!("{name} is not readable after healing: {error}"))
                }
            }
        });
    }
}
