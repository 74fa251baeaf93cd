//! Reference models of the file contents and names that applications may observe under any fault.
//!
//! The models know nothing of chunks, replicas or messages. Their input is the applications' calls and results, in one
//! total order of [`Tick`]s, and the losses that the fault model allows. They are checked at the end, because some
//! outcomes are known only later: a buffered write counts once a flush has succeeded.
//!
//! Reading order: [`stamp`] (test data), [`history`] (the recorded calls), [`register`] (valid reads), [`size`] (valid
//! file sizes), [`names`] (a directory with one writer), [`shared`] (a directory with many writers), [`cut`] (valid
//! snapshots), [`tree`] (a tree that is built through a queue), [`sample`] (files with known contents).

pub mod stamp;
pub mod history;
pub mod register;
pub mod names;
pub mod shared;
pub mod size;
pub mod cut;
pub mod tree;
pub mod sample;

/// A point in the total order of everything recorded.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Hash)]
pub struct Tick(pub u64);

/// An application that makes one call at a time, and has at most one descriptor for each file.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Hash)]
pub struct Actor {
    /// The client that it uses. Buffered writes are visible only to applications on the same client.
    pub client: u16,
    pub stream: u8,
}

/// A file of the model.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Hash)]
pub struct FileNum(pub u32);

/// A broken guarantee.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Violation {
    /// The oracle that found it, such as `linear`, `durable`, `equal`, `whole`, `alive`, `names` or `panic`.
    pub oracle: &'static str,
    pub what: String,
    /// The time of the violation, if it has one.
    pub at: Option<Tick>,
}

impl Violation {
    #[must_use]
    pub fn new(oracle: &'static str, at: Option<Tick>, what: String) -> Violation {
        Violation { oracle, what, at }
    }
}

impl std::fmt::Display for Violation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}: {}", self.oracle, self.what)
    }
}
