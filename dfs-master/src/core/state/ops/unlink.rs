//! Removes a name.

use dfs_proto::ids::Ino;
use dfs_proto::meta::{FileVersion, Name};
use dfs_proto::protect::Cause;
use dfs_proto::status::Status;
use dfs_proto::units::Timespec;
use serde::{Deserialize, Serialize};

use super::NsOutcome;
use super::removal::{Victim, remove_name};
use crate::core::state::namespace::{Caller, Namespace, Removal, check_time};

/// Removes a name of anything but a directory.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Unlink {
    pub parent: Ino,
    pub name: Name,
    pub now: Timespec,
    pub by: Caller,
}

/// Removes an empty directory. The log stores it as an [`Unlink`], so a change of that type changes both records. `check_dir` validates it.
pub type Rmdir = Unlink;

impl Unlink {
    pub(super) fn check(&self, ns: &Namespace) -> Result<Victim, Status> {
        check_time(self.now)?;
        let victim = Victim::find(ns, self.parent, &self.name, &self.by)?;
        if victim.is_dir() { Err(Status::IsDir) } else { Ok(victim) }
    }

    pub(super) fn check_dir(&self, ns: &Namespace) -> Result<Victim, Status> {
        check_time(self.now)?;
        let victim = Victim::find(ns, self.parent, &self.name, &self.by)?;
        if victim.is_dir() { victim.check_empty(ns).map(|()| victim) } else { Err(Status::NotDir) }
    }

    pub(super) fn remove(&self, victim: Victim, ns: &mut Namespace) -> NsOutcome {
        let removal = Removal { parent: self.parent, cause: Cause::Deleted, now: self.now, uid: self.by.uid };
        NsOutcome::Removed(remove_name(ns, victim, &self.name, removal))
    }
}

/// The condition of an [`Unlink`], which fails with `Busy` unless the name still leads to an unchanged inode.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct UnlinkIf {
    /// The symlink that the name must refer to. Without one, it must refer to `ino`.
    pub link: Option<Ino>,
    pub ino: Ino,
    pub version: FileVersion,
}

impl UnlinkIf {
    /// Checks everything but the version.
    pub(crate) fn check_name(&self, unlink: &Unlink, ns: &Namespace) -> Result<(), Status> {
        match unlink.check(ns) {
            Ok(victim) if victim.ino == self.link.unwrap_or(self.ino) => Ok(()),
            Ok(_) | Err(Status::NotFound | Status::IsDir) => Err(Status::Busy),
            Err(status) => Err(status),
        }
    }

    pub(super) fn check(&self, unlink: &Unlink, ns: &Namespace) -> Result<(), Status> {
        self.check_name(unlink, ns)?;
        let is_same = ns.getattr(self.ino).is_ok_and(|attr| attr.nlink > 0 && attr.version() == self.version);
        if is_same { Ok(()) } else { Err(Status::Busy) }
    }
}
