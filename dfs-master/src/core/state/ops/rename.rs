//! Renames a directory entry, optionally replacing the target or exchanging with it.

use dfs_proto::ids::Ino;
use dfs_proto::meta::{Name, RenameMode, Renamed};
use dfs_proto::protect::Cause;
use dfs_proto::status::Status;
use dfs_proto::units::Timespec;
use serde::{Deserialize, Serialize};

use super::node::may_add;
use super::removal::{Victim, lose_name};
use crate::core::state::namespace::{
    Caller, Inode, Namespace, Removal, SEARCH, WRITE, check_name, check_time,
};

/// Moves a name.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Rename {
    pub parent: Ino,
    pub name: Name,
    pub new_parent: Ino,
    pub new_name: Name,
    pub mode: RenameMode,
    pub now: Timespec,
    pub by: Caller,
}

/// The effect of a validated rename.
#[derive(Clone, Copy)]
pub(super) enum Plan {
    /// Both names refer to one inode, so POSIX requires that nothing changes.
    Nothing(Ino),
    Move {
        source: Victim,
        target: Option<Victim>,
    },
    Exchange {
        source: Victim,
        target: Victim,
    },
}

impl Rename {
    /// Validates the rename, in the same order as the kernel.
    pub(super) fn check(&self, ns: &Namespace) -> Result<Plan, Status> {
        check_time(self.now)?;
        check_name(&self.name)?;
        check_name(&self.new_name)?;
        let (dir, new_dir) = (ns.dir(self.parent)?, ns.dir(self.new_parent)?);
        ns.may(&self.by, self.parent, &dir, SEARCH)?;
        ns.may(&self.by, self.new_parent, &new_dir, SEARCH)?;
        let (source, _) = ns.child(self.parent, &self.name).ok_or(Status::NotFound)?;
        let target = ns.child(self.new_parent, &self.new_name).map(|(ino, _)| ino);
        let exchange = match self.mode {
            RenameMode::NoReplace if target.is_some() => return Err(Status::Exists),
            RenameMode::Exchange if target.is_none() => return Err(Status::NotFound),
            RenameMode::NoReplace | RenameMode::Replace => false,
            RenameMode::Exchange => true,
        };
        if is_or_holds(ns, source, self.new_parent) {
            return Err(Status::Invalid);
        }
        if target.is_some_and(|target| is_or_holds(ns, target, self.parent)) {
            return Err(if exchange { Status::Invalid } else { Status::NotEmpty });
        }
        if target == Some(source) {
            return Ok(Plan::Nothing(source));
        }
        let source = Victim::find(ns, self.parent, &self.name, &self.by)?;
        let Some(_) = target else {
            may_add(ns, self.new_parent, &new_dir, &self.new_name, &self.by)?;
            self.check_parents(ns, source, None, &new_dir)?;
            return Ok(Plan::Move { source, target: None });
        };
        let target = Victim::find(ns, self.new_parent, &self.new_name, &self.by)?;
        if exchange {
            self.check_parents(ns, source, Some(target), &new_dir)?;
            return Ok(Plan::Exchange { source, target });
        }
        match (source.is_dir(), target.is_dir()) {
            (true, false) => return Err(Status::NotDir),
            (false, true) => return Err(Status::IsDir),
            (true, true) | (false, false) => {}
        }
        self.check_parents(ns, source, None, &new_dir)?;
        target.check_empty(ns)?;
        Ok(Plan::Move { source, target: Some(target) })
    }

    /// Checks a move between directories. A moved directory's `..` changes, so the caller needs write permission on it.
    /// The parents' link counts must not overflow.
    fn check_parents(
        &self,
        ns: &Namespace,
        source: Victim,
        exchanged: Option<Victim>,
        new_dir: &Inode,
    ) -> Result<(), Status> {
        if self.parent == self.new_parent {
            return Ok(());
        }
        for moved in [Some(source), exchanged].into_iter().flatten().filter(Victim::is_dir) {
            ns.may(&self.by, moved.ino, &moved.inode, WRITE)?;
        }
        if new_dir.nlink == u32::MAX || source.dir.nlink == u32::MAX {
            return Err(Status::TooManyLinks);
        }
        Ok(())
    }

    pub(super) fn apply(&self, ns: &mut Namespace) -> Result<Renamed, Status> {
        match self.check(ns)? {
            Plan::Nothing(ino) => Ok(Renamed { ino, replaced: None }),
            Plan::Move { source, target } => Ok(self.move_name(ns, source, target)),
            Plan::Exchange { source, target } => Ok(self.exchange(ns, source, target)),
        }
    }

    fn move_name(&self, ns: &mut Namespace, source: Victim, target: Option<Victim>) -> Renamed {
        let (ino, kind) = (source.ino, source.inode.kind);
        ns.edit_entry(self.new_parent, &self.new_name, |entries| match target {
            Some(_) => entries.replace(&self.new_name, ino, kind),
            None => entries.insert(&self.new_name, ino, kind),
        });
        ns.edit_entry(self.parent, &self.name, |entries| entries.remove(&self.name));
        self.arrive(ns, ino, self.parent, self.new_parent);
        ns.touch_dir(self.parent, self.now, false, source.is_dir());
        ns.touch_dir(self.new_parent, self.now, source.is_dir(), target.is_some_and(|it| it.is_dir()));
        let removal =
            Removal { parent: self.new_parent, cause: Cause::Replaced, now: self.now, uid: self.by.uid };
        let replaced = target.map(|target| lose_name(ns, target, &self.new_name, removal));
        ns.tracked_files.pass_on(replaced, ino);
        Renamed { ino, replaced }
    }

    fn exchange(&self, ns: &mut Namespace, source: Victim, target: Victim) -> Renamed {
        for (dir, name, new) in [(self.new_parent, &self.new_name, source), (self.parent, &self.name, target)]
        {
            ns.edit_entry(dir, name, |entries| entries.replace(name, new.ino, new.inode.kind));
        }
        self.arrive(ns, source.ino, self.parent, self.new_parent);
        self.arrive(ns, target.ino, self.new_parent, self.parent);
        ns.touch_dir(self.parent, self.now, target.is_dir(), source.is_dir());
        ns.touch_dir(self.new_parent, self.now, source.is_dir(), target.is_dir());
        Renamed { ino: source.ino, replaced: None }
    }

    fn arrive(&self, ns: &mut Namespace, ino: Ino, from: Ino, parent: Ino) {
        ns.move_link(ino, from, parent);
        ns.update(ino, |inode| (inode.ctime, inode.parent) = (self.now, parent));
    }
}

/// Returns whether `dir` is `ino` or lies below it.
fn is_or_holds(ns: &Namespace, ino: Ino, dir: Ino) -> bool {
    let mut at = dir;
    // A depth above the number of directories would mean a cycle, which no command creates.
    for _ in 0..=ns.directory_count {
        if at == ino {
            return true;
        }
        match ns.inode(at) {
            // An orphan has no ancestors. Its `parent` is only its former directory.
            Ok(inode) if at != Ino::ROOT && inode.nlink > 0 => at = inode.parent,
            Ok(_) | Err(_) => return false,
        }
    }
    true
}
