//! Walks a tree in a snapshot beside a live one, and plans the steps that make the live one equal to it.
//!
//! Directories that exist in both keep their inode, and with it their quota, exports and snapshots. Entries that the user
//! may not read or replace are skipped. The walk keeps one [`Frame`] per level, and nothing per entry but hard links.

mod batch;

use dfs_proto::ids::Ino;
use dfs_proto::meta::Name;
use dfs_proto::protect::CopyProgress;
use dfs_proto::status::Status;

use self::batch::Batch;
use super::forecast::{Forecast, Strategy};
use super::links::{ENTRY_BYTES, Links};
use crate::core::state::State;
use crate::core::state::namespace::{Caller, Namespace};
use crate::core::state::ops::CopyStep;

/// The source and the destination of a copy.
#[derive(Debug)]
pub(super) struct Target {
    pub(super) from: Ino,
    pub(super) parent: Ino,
    /// The names from `parent` down to the target, each with its source. If there are none, `parent` is the target.
    pub(super) path: Vec<(Ino, Name)>,
}

/// One walk of the tree. A restore runs them in this order, and a clone only the last.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Pass {
    /// Changes nothing, and builds the forecast.
    Check,
    /// The forecast is complete, and awaits [`Plan::admit`].
    Checked,
    /// Removes the entries that the later passes would remove or replace. Runs only if the [`Strategy`] needs it.
    Remove,
    /// Like `Final`, but leaves out the hard links whose file is to be created elsewhere. Runs only if there are any.
    Originals,
    Final,
}

/// The work on one directory, in order.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum Stage {
    /// Removes the live entries that the source lacks.
    #[default]
    Prune,
    /// Creates and replaces entries, so that sibling directories are created in one batch before any is entered.
    Fill,
    Descend,
    Finish,
}

/// The position in one directory.
#[derive(Clone, Copy, Debug, Default)]
struct Frame {
    /// `None` for a directory that is emptied for its removal.
    from: Option<Ino>,
    dir: Ino,
    /// The check is in a directory that does not exist yet. `dir` is then the nearest one above it that does.
    is_new: bool,
    stage: Stage,
    /// The next entry of the stage.
    cookie: u64,
    /// The ancestors of the source and of `dir`. Reading or changing an entry walks them.
    depth: u64,
    /// [`Plan::steps`] when the directory was entered.
    steps: u64,
    /// An entry was skipped, so the directory cannot become empty.
    has_skipped: bool,
    /// The directory at `cookie` that was just emptied, and its `has_skipped`.
    emptied: Option<(Ino, bool)>,
}

impl Frame {
    fn new(ns: &Namespace, from: Option<Ino>, dir: Ino, steps: u64) -> Frame {
        let above = from.map(Ino::live).into_iter().chain([dir]).flat_map(|dir| ns.charged_dirs(dir));
        Frame { from, dir, depth: above.count() as u64, steps, ..Frame::default() }
    }
}

#[derive(Debug)]
pub(super) struct Plan {
    target: Target,
    pass: Pass,
    /// Starts at the target's `parent`. The first frames each cover one name of its `path`.
    stack: Vec<Frame>,
    links: Links,
    pub(super) forecast: Forecast,
    /// `Some` once a restore is admitted.
    strategy: Option<Strategy>,
    /// Steps planned so far.
    steps: u64,
    has_reported_skip: bool,
}

impl Plan {
    /// Plans a copy that may replace entries. It changes nothing until it is checked and admitted.
    pub(super) fn restore(ns: &Namespace, target: Target) -> Plan {
        Plan { pass: Pass::Check, ..Plan::new_tree(ns, target) }
    }

    /// Plans a copy to a name that does not exist.
    pub(super) fn new_tree(ns: &Namespace, target: Target) -> Plan {
        Plan {
            stack: vec![Frame::new(ns, Some(target.from), target.parent, 0)],
            target,
            pass: Pass::Final,
            links: Links::default(),
            forecast: Forecast::default(),
            strategy: None,
            steps: 0,
            has_reported_skip: false,
        }
    }

    pub(super) fn is_checking(&self) -> bool {
        matches!(self.pass, Pass::Check | Pass::Checked) && !self.is_admitted()
    }

    pub(super) fn is_checked(&self) -> bool {
        self.pass == Pass::Checked
    }

    pub(super) fn is_admitted(&self) -> bool {
        self.strategy.is_some()
    }

    pub(super) fn has_headroom(&self) -> bool {
        self.strategy.is_some_and(|strategy| strategy.has_headroom)
    }

    /// Lets a checked restore begin.
    pub(super) fn admit(&mut self, strategy: Strategy) {
        assert!(self.is_checked(), "only a complete forecast can be judged");
        self.strategy = Some(strategy);
    }

    /// Returns an estimate of its memory in bytes.
    pub(super) fn memory(&self) -> usize {
        let entries = self.forecast.entries() + self.target.path.len();
        self.stack.capacity() * size_of::<Frame>() + entries * ENTRY_BYTES + self.links.memory()
    }

    /// Plans the next steps. Those of the previous batch must have been applied.
    pub(super) fn next_batch(
        &mut self,
        state: &State,
        user: &Caller,
    ) -> Result<(Vec<CopyStep>, CopyProgress), Status> {
        if self.stack.is_empty() && self.pass != Pass::Check {
            self.begin_next_pass(&state.ns);
        }
        let (steps, progress) = Batch::new(self, state, user).run()?;
        Ok((steps, CopyProgress { done: self.pass == Pass::Final && self.stack.is_empty(), ..progress }))
    }

    fn begin_next_pass(&mut self, ns: &Namespace) {
        let strategy = self.strategy.expect("only an admitted restore has a further pass");
        self.pass = match self.pass {
            Pass::Checked if strategy.removes_first => Pass::Remove,
            Pass::Checked | Pass::Remove if self.links.has_chosen => Pass::Originals,
            _ => Pass::Final,
        };
        self.stack.push(Frame::new(ns, Some(self.target.from), self.target.parent, self.steps));
    }
}
