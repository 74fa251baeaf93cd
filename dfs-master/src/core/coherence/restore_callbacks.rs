//! Invalidates the names and attributes that restores, clones and snapshot commands change.

use dfs_proto::ids::Ino;
use dfs_proto::meta::Name;
use dfs_proto::protect::{SNAPSHOTS_DIR, SnapshotKind};

use super::metadata_leases::Invalidation;
use crate::core::Core;
use crate::core::engine::request::RequestKey;
use crate::core::state::command::Command;
use crate::core::state::namespace::snapshots_dir;
use crate::core::state::ops::CopyStep;
use crate::core::state::protect::ProtectCommand;

/// Returns the two names that appear and disappear with a snapshot.
fn names_of(root: Ino, name: &Name, kind: SnapshotKind) -> Vec<(Ino, Name)> {
    let names = [(root, Name::from(SNAPSHOTS_DIR)), (snapshots_dir(root), name.clone())];
    names.into_iter().filter(|_| kind != SnapshotKind::Temporary).collect()
}

impl Core {
    /// Returns the names of the snapshots that a command deletes. Call it before the command is applied.
    pub(crate) fn entries_removed_by(&self, command: &Command) -> Vec<(Ino, Name)> {
        let Command::Protect(ProtectCommand::DeleteSnapshots { ids }) = command else { return Vec::new() };
        let snapshots = ids.iter().filter_map(|id| self.state.ns.snapshots().get(*id));
        snapshots.flat_map(|snapshot| names_of(snapshot.root, &snapshot.name, snapshot.kind)).collect()
    }

    /// Calls back the lease holders of the metadata that an applied command may have changed. `names` is from
    /// [`Core::entries_removed_by`].
    pub(crate) fn call_back_protect(
        &mut self,
        command: &ProtectCommand,
        mut names: Vec<(Ino, Name)>,
        request_key: Option<RequestKey>,
    ) {
        let mut inos = Vec::new();
        match command {
            ProtectCommand::CreateSnapshot(new)
            | ProtectCommand::CreateUserSnapshot(new, _)
            | ProtectCommand::CreateAdminSnapshot(new) => {
                names.extend(names_of(new.root, &new.name, new.kind));
            }
            ProtectCommand::DeleteSnapshots { .. } => self.end_snapshot_leases(request_key),
            ProtectCommand::Undelete { entries, .. } => {
                inos.extend(entries.iter().map(|entry| entry.ino));
                names.extend(entries.iter().map(|entry| (entry.parent, entry.name.clone())));
            }
            ProtectCommand::Copy { steps, .. } => {
                for step in steps {
                    let (ino, name) = match step {
                        CopyStep::Remove { parent, name, ino } => (Some(*ino), Some((*parent, name.clone()))),
                        CopyStep::Create { parent, name, .. } | CopyStep::Restore { parent, name, .. } => {
                            (None, Some((*parent, name.clone())))
                        }
                        CopyStep::Link { parent, name, .. } => (
                            self.state.ns.child(*parent, name).map(|(ino, _)| ino),
                            Some((*parent, name.clone())),
                        ),
                        CopyStep::Finish { dir, .. } => (Some(*dir), None),
                    };
                    inos.extend(ino);
                    names.extend(name);
                }
            }
            _ => {}
        }
        self.call_holders(Invalidation::of(inos, names), request_key);
    }
}
