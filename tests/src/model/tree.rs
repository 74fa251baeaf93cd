//! The oracle for a directory tree that one client builds, possibly through a queue, while others look at it.
//!
//! The builder takes one step at a time, so the tree passes through a known sequence of states. A prefix of the steps survives
//! (N3). It is all of them unless the builder has failed, and it includes every step up to the last barrier. Every observation shows
//! all surviving steps that returned before it began (N1, N2). A file never has wrong contents (N4).

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use bytes::Bytes;
use dfs_proto::meta::FileKind;
use dfs_proto::units::CHUNK_SIZE_MIN;

use super::{Tick, Violation};

const NEVER: Tick = Tick(u64::MAX);

/// A directory's name and a name in it. A directory's name is unique, and stays when the directory moves.
pub type Key = (String, String);

/// A file, directory or symlink.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Node {
    /// The index of the step that created it.
    pub id: usize,
    pub kind: FileKind,
    pub mode: u16,
    /// The mtime of a file, if a step has set it.
    pub mtime: Option<i64>,
    pub data: Bytes,
}

pub type Nodes = BTreeMap<Key, Node>;

#[derive(Clone, Debug)]
pub enum Change {
    Create(Key, FileKind, u16),
    /// The only write of a new file, an optional change of its mtime, and its close.
    Write(usize, Bytes, Option<i64>),
    SetMode(usize, u16),
    SetMtime(usize, i64),
    Rename(Key, Key),
    Remove(Key),
    Sync,
}

/// What a step's return guarantees for it and all earlier ones.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Barrier {
    None,
    /// They survive the client.
    Applied,
    /// They survive the loss of the log's tail too.
    Durable,
}

/// An entry as a client saw it.
#[derive(Clone, Debug)]
pub struct Seen {
    pub kind: FileKind,
    pub mode: u16,
    pub mtime: Option<i64>,
    pub size: u64,
    /// `None` if it was not read.
    pub data: Option<Bytes>,
}

#[derive(Clone, Debug)]
pub enum View {
    Entry(Key, Option<Seen>),
    Names(String, BTreeSet<String>),
    /// The contents of the node with this id.
    Data(usize, Bytes),
    Whole(BTreeMap<Key, Seen>),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Observer {
    /// It also sees steps that are lost later.
    Builder,
    Other(u16),
    Snapshot,
    /// A snapshot that names the builder as unresponsive, and may lack its queue.
    HastySnapshot,
}

#[derive(Clone, Debug)]
pub struct Observation {
    pub by: Observer,
    pub during: Range<Tick>,
    pub view: View,
}

/// The losses that the faults of a run allow.
#[derive(Clone, Copy, Debug, Default)]
pub struct Losses {
    pub log_tail: bool,
    pub unsynced_data: bool,
    /// See [`Tree::torn_file`].
    pub torn_file: Option<usize>,
}

#[derive(Debug)]
struct Step {
    change: Change,
    during: Range<Tick>,
    barrier: Barrier,
}

/// The history of one tree, which starts empty.
#[derive(Debug)]
pub struct Tree {
    steps: Vec<Step>,
    /// The state after each number of steps.
    states: Vec<Nodes>,
    observations: Vec<Observation>,
}

impl Default for Tree {
    fn default() -> Tree {
        Tree { steps: Vec::new(), states: vec![Nodes::new()], observations: Vec::new() }
    }
}

fn apply(mut nodes: Nodes, id: usize, change: &Change) -> Nodes {
    let mut update = |id: usize, change: &dyn Fn(&mut Node)| {
        nodes.values_mut().filter(|node| node.id == id).for_each(change);
    };
    match change {
        Change::Write(id, data, mtime) => {
            update(*id, &|node| (node.data, node.mtime) = (data.clone(), *mtime))
        }
        Change::SetMode(id, mode) => update(*id, &|node| node.mode = *mode),
        Change::SetMtime(id, mtime) => update(*id, &|node| node.mtime = Some(*mtime)),
        Change::Create(key, kind, mode) => {
            nodes.insert(key.clone(), Node { id, kind: *kind, mode: *mode, mtime: None, data: Bytes::new() });
        }
        Change::Rename(from, to) => {
            let moved = nodes.remove(from);
            nodes.extend(moved.map(|node| (to.clone(), node)));
        }
        Change::Remove(key) => _ = nodes.remove(key),
        Change::Sync => {}
    }
    nodes
}

/// Returns whether `found` is a prefix of the data that was `written` to a node. A loss may have left holes in it.
fn is_start_of(found: &[u8], written: &[u8], id: usize, losses: Losses) -> bool {
    let may_have_holes = losses.unsynced_data || losses.torn_file == Some(id);
    let is_right = |(found, written): (&u8, &u8)| found == written || *found == 0;
    written.starts_with(found)
        || (may_have_holes && found.len() <= written.len() && found.iter().zip(written).all(is_right))
}

/// Compares an entry with a node. `next` is the step that may have taken effect in part.
fn is_like(seen: &Seen, node: &Node, next: Option<&Change>, losses: Losses) -> bool {
    let (data, mtime, may_be_short) = match next {
        Some(Change::Write(id, data, mtime)) if *id == node.id => (data, *mtime, true),
        _ => (&node.data, node.mtime, losses.unsynced_data),
    };
    let has_data = (seen.size == data.len() as u64 || (may_be_short && seen.size < data.len() as u64))
        && seen
            .data
            .as_ref()
            .is_none_or(|found| found.len() as u64 == seen.size && is_start_of(found, data, node.id, losses));
    (seen.kind, seen.mode) == (node.kind, node.mode)
        && (node.kind != FileKind::File || (has_data && [node.mtime, mtime].contains(&seen.mtime)))
}

fn is_whole(all: &BTreeMap<Key, Seen>, nodes: &Nodes, next: Option<&Change>, losses: Losses) -> bool {
    all.keys().eq(nodes.keys())
        && all.values().zip(nodes.values()).all(|(seen, node)| is_like(seen, node, next, losses))
}

impl Tree {
    /// Returns the state after all steps that have begun.
    #[must_use]
    pub fn nodes(&self) -> &Nodes {
        &self.states[self.steps.len()]
    }

    /// Returns the number of steps that have returned.
    #[must_use]
    pub fn returned_steps(&self) -> usize {
        self.returned_before(NEVER)
    }

    /// Returns the entries that differ after a step.
    #[must_use]
    pub fn changed_by(&self, step: usize) -> Vec<Key> {
        let Some([old, new]) = self.states.get(step..=step + 1) else { return Vec::new() };
        old.keys().chain(new.keys()).filter(|key| old.get(*key) != new.get(*key)).cloned().collect()
    }

    /// Returns the file whose write or close has not succeeded, if that may have several chunks. They are written independently.
    #[must_use]
    pub fn torn_file(&self) -> Option<usize> {
        match &self.steps.last().filter(|step| step.during.end == NEVER)?.change {
            Change::Write(id, data, _) => (data.len() as u64 > CHUNK_SIZE_MIN.into()).then_some(*id),
            _ => None,
        }
    }

    /// Records the start of a step, and returns its index.
    pub fn begin(&mut self, at: Tick, change: Change) -> usize {
        let index = self.steps.len();
        self.states.push(apply(self.nodes().clone(), index, &change));
        self.steps.push(Step { change, during: at..NEVER, barrier: Barrier::None });
        index
    }

    /// Records that the last step succeeded. The builder takes no step after one that has not.
    pub fn returned(&mut self, at: Tick, barrier: Barrier) {
        if let Some(step) = self.steps.last_mut() {
            (step.during.end, step.barrier) = (at, barrier);
        }
    }

    pub fn observe(&mut self, observation: Observation) {
        self.observations.push(observation);
    }

    fn returned_before(&self, at: Tick) -> usize {
        self.steps.partition_point(|step| step.during.end < at)
    }

    /// Returns whether a view fits the state after `count` steps.
    fn shows(&self, view: &View, count: usize, losses: Losses) -> bool {
        let (nodes, next) = (&self.states[count], self.steps.get(count).map(|step| &step.change));
        match view {
            View::Entry(key, None) => !nodes.contains_key(key),
            View::Entry(key, Some(seen)) => {
                nodes.get(key).is_some_and(|node| is_like(seen, node, next, losses))
            }
            View::Names(dir, names) => nodes.keys().filter(|key| key.0 == *dir).map(|key| &key.1).eq(names),
            View::Data(id, found) => match self.steps.get(id + 1).map(|step| &step.change) {
                Some(Change::Write(_, data, _)) if count > *id => {
                    let may_be_short = count == id + 1 || losses.unsynced_data;
                    (may_be_short || found.len() == data.len()) && is_start_of(found, data, *id, losses)
                }
                _ => found.is_empty(),
            },
            View::Whole(all) => is_whole(all, nodes, next, losses),
        }
    }

    /// Checks N1 and N2: returns whether an observation is current, given that `survived` steps took effect.
    fn is_current(
        &self,
        Observation { by, during, view }: &Observation,
        survived: usize,
        losses: Losses,
    ) -> bool {
        let begun = self.steps.partition_point(|step| step.during.start < during.end);
        let returned = if *by == Observer::HastySnapshot { 0 } else { self.returned_before(during.start) };
        let own = (*by == Observer::Builder).then_some(begun);
        (returned.min(survived)..=begun.min(survived)).chain(own).any(|count| self.shows(view, count, losses))
    }

    /// Checks N3 and N4: returns the numbers of steps that can have left the tree as it is in the end.
    fn surviving_prefixes(&self, last: &BTreeMap<Key, Seen>, losses: Losses) -> Vec<usize> {
        let needed = if losses.log_tail { Barrier::Durable } else { Barrier::Applied };
        let least = self.steps.iter().rposition(|step| step.barrier >= needed).map_or(0, |step| step + 1);
        let fits = |count: &usize| {
            let (nodes, next) = (&self.states[*count], self.steps.get(*count).map(|step| &step.change));
            // A request in flight is sent again to the master that has lost the steps before it.
            let repeated = self.steps.last().filter(|_| losses.log_tail);
            is_whole(last, nodes, next, losses)
                || repeated.is_some_and(|step| {
                    is_whole(last, &apply(nodes.clone(), self.steps.len() - 1, &step.change), next, losses)
                })
        };
        (least..=self.steps.len()).filter(fits).collect()
    }

    /// Checks the history against the tree as it is after all faults. Returns the number of returned steps that were lost.
    ///
    /// # Errors
    /// The first violation.
    pub fn check(&self, last: BTreeMap<Key, Seen>, losses: Losses) -> Result<usize, Violation> {
        let prefixes = self.surviving_prefixes(&last, losses);
        let stale = |survived: usize| {
            // Clients may have seen the records that the master lost.
            self.observations.iter().find(|it| !losses.log_tail && !self.is_current(it, survived, losses))
        };
        if let Some(survived) = prefixes.iter().rev().find(|survived| stale(**survived).is_none()) {
            return Ok(self.returned_steps().saturating_sub(*survived));
        }
        let (oracle, what) = match prefixes.last().and_then(|survived| Some((survived, stale(*survived)?))) {
            Some((survived, Observation { by, during, view })) => {
                ("current", format!("{survived} steps survived, but {by:?} saw during {during:?}: {view}"))
            }
            None => ("prefix", format!("no allowed prefix leaves {}", View::Whole(last))),
        };
        let steps = self.steps.iter().enumerate().map(|(index, Step { change, during, barrier })| {
            format!(
                "\n    {index}: {change} during {}..{}, barrier {barrier:?}",
                during.start.0, during.end.0
            )
        });
        Err(Violation::new(oracle, None, format!("{what}; {losses:?}; steps:{}", steps.collect::<String>())))
    }
}

/// Describes data without printing it.
fn brief(data: &[u8]) -> String {
    let zeros = data.chunks(super::stamp::SECTOR).filter(|sector| sector.iter().all(|byte| *byte == 0));
    format!("{} bytes with {} sectors of zeros", data.len(), zeros.count())
}

impl std::fmt::Display for Change {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Change::Write(id, data, mtime) => write!(f, "Write({id}, {}, {mtime:?})", brief(data)),
            other => write!(f, "{other:?}"),
        }
    }
}

impl std::fmt::Display for View {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            View::Data(id, data) => write!(f, "Data({id}, {})", brief(data)),
            View::Whole(all) => {
                all.iter().try_for_each(|((dir, name), Seen { mode, mtime, size, data, .. })| {
                    write!(f, "[{dir}/{name} {mode} {mtime:?} {size} {:?}]", data.as_deref().map(brief))
                })
            }
            other => write!(f, "{other:?}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(name: &str) -> Key {
        ("top".to_owned(), name.to_owned())
    }

    /// Creates `a`, writes it, and creates `b` and `c`. Step n returns at tick 10n + 5.
    fn tree(after_write: Barrier) -> Tree {
        let create = |name| (Change::Create(key(name), FileKind::File, 0o644), Barrier::None);
        let write = (Change::Write(0, Bytes::from_static(b"data"), None), after_write);
        let mut tree = Tree::default();
        for (at, (change, barrier)) in (0..).step_by(10).zip([create("a"), write, create("b"), create("c")]) {
            tree.begin(Tick(at), change);
            tree.returned(Tick(at + 5), barrier);
        }
        tree
    }

    fn files(all: &[(&str, &'static str)]) -> BTreeMap<Key, Seen> {
        let seen = |data: &'static str| Seen {
            kind: FileKind::File,
            mode: 0o644,
            mtime: None,
            size: data.len() as u64,
            data: Some(data.into()),
        };
        all.iter().map(|(name, data)| (key(name), seen(data))).collect()
    }

    #[test]
    fn only_a_suffix_after_the_last_barrier_may_be_lost() {
        let lost = |barrier, all| tree(barrier).check(files(all), Losses::default()).ok();
        assert_eq!(lost(Barrier::None, &[("a", "data"), ("b", ""), ("c", "")]), Some(0));
        assert_eq!(lost(Barrier::None, &[("a", "")]), Some(3));
        assert_eq!(lost(Barrier::None, &[("a", "data"), ("c", "")]), None);
        assert_eq!(lost(Barrier::None, &[("a", ""), ("b", "")]), None);
        assert_eq!(lost(Barrier::None, &[("a", "\0\0\0\0")]), None);
        assert_eq!(lost(Barrier::Applied, &[("a", "data")]), Some(2));
        assert_eq!(lost(Barrier::Applied, &[("a", "")]), None);
    }

    #[test]
    fn observer_misses_a_returned_step_only_if_it_is_lost() {
        let mut tree = tree(Barrier::None);
        let view = View::Entry(key("b"), None);
        tree.observe(Observation { by: Observer::Other(1), during: Tick(26)..Tick(27), view });
        assert!(tree.check(files(&[("a", "data")]), Losses::default()).is_ok());
        assert!(tree.check(files(&[("a", "data"), ("b", "")]), Losses::default()).is_err());
    }
}
