//! The failure of a file operation, with the cluster and the path that it concerns.

use std::fmt;
use std::path::PathBuf;

use dfs_client::Error;
use dfs_manage::output::shown;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Side {
    Source,
    Target,
}

impl fmt::Display for Side {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if *self == Side::Source { "source" } else { "target" })
    }
}

#[derive(Debug)]
pub(crate) struct Failure {
    pub(crate) side: Side,
    pub(crate) error: Error,
    /// Below the mirrored directory.
    path: Option<PathBuf>,
    /// The path is the target of another mirror, and the snapshot shows an unfinished run to it.
    is_unfinished_mirror: bool,
}

pub(crate) type Result<T> = std::result::Result<T, Failure>;

impl Failure {
    pub(crate) fn new(side: Side, error: Error) -> Failure {
        Failure { side, error, path: None, is_unfinished_mirror: false }
    }

    /// Returns the failure for a directory with an unfinished run. Like an unreadable file, it needs a newer snapshot.
    pub(crate) fn unfinished_mirror() -> Failure {
        Failure { is_unfinished_mirror: true, ..Failure::new(Side::Source, Error::Io) }
    }

    /// Adds the path, unless a deeper one is known.
    pub(crate) fn at(self, path: impl FnOnce() -> PathBuf) -> Failure {
        Failure { path: self.path.or_else(|| Some(path())), ..self }
    }

    /// Returns whether the target has refused a rename or link at the boundary of an export.
    pub(crate) fn crosses_export(&self) -> bool {
        (self.side, self.error) == (Side::Target, Error::CROSS_EXPORT)
    }

    /// Returns whether the target has an entry that it should lack, or the reverse.
    pub(crate) fn is_unexpected_entry(&self) -> bool {
        use Error::{Exists, IsDir, NotDir, NotEmpty, NotFound};
        self.side == Side::Target && matches!(self.error, Exists | NotFound | NotEmpty | IsDir | NotDir)
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Failure { side, error, path, is_unfinished_mirror } = self;
        if let Some(path) = path {
            write!(f, "{}: ", shown(path))?;
        }
        match (error, side) {
            _ if *is_unfinished_mirror => f.write_str(
                "it is the target of a mirror, and the snapshot shows an unfinished run; complete that run or promote that target, and take a new snapshot of the source",
            ),
            (Error::NoSpace, _) => write!(
                f,
                "the {side}'s cluster is full; add space there, or remove old copies with `dfs snapshot remove`"
            ),
            (Error::Quota, _) => write!(f, "a quota at the {side} is full; see `dfs quota list` there"),
            (Error::TimedOut, _) => write!(f, "the {side}'s cluster does not respond; check the link, and `dfs status` and `dfs damaged` there"),
            (Error::Io, Side::Source) => f.write_str("the source cannot read it; see `dfs damaged` there"),
            (Error::Io, Side::Target) => f.write_str(
                "input/output error at the target; if `dfs damaged` lists it there, run the mirror with --repair",
            ),
            _ if self.crosses_export() => f.write_str(
                "its hard links would cross the boundary of an export at the target; revoke that export's credentials and tokens, or remove the link at the source",
            ),
            (Error::NotEmpty, _) => {
                write!(f, "the {side}'s directory has snapshots of its own, or entries of another writer")
            }
            _ => write!(f, "{error} at the {side}"),
        }
    }
}

impl std::error::Error for Failure {}
