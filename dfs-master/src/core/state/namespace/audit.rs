//! Describes each change of the namespace for the audit log, with the paths as they are at that moment.
//!
//! Nothing here is replicated state: each master decides for itself whether it audits, and no command depends on that.

use dfs_proto::acl;
use dfs_proto::ids::Ino;
use dfs_proto::meta::{FileKind, InodeFlags, RenameMode};
use dfs_proto::protect::REPORTED_PATH_MAX;

use super::directory::cookies_of;
use super::{Label, Namespace, Trashed};
use crate::core::state::ops::{CopyStep, NsCommand, NsOutcome, Rename, Setattr, Unlink};
use crate::core::state::table::CowTable;

/// The index keeps the bits of a cookie above these.
const COOKIE_SHIFT: u32 = 31;
/// The most entries that are searched for a hard link whose indexed name is gone.
const SCAN_MAX: usize = 4096;

#[derive(Clone, Debug, Default)]
pub(crate) struct Audit {
    /// The high bits of the cookie of each inode's newest name. They lead to that name without a search, for 4 bytes.
    names: CowTable<u32>,
    changes: Vec<Change>,
}

/// A path from the root of the filesystem. If a name is unknown or the path is too long, it is the rest, without a leading `/`.
pub type AuditPath = Vec<u8>;

/// One line of the audit log.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Change {
    pub op: &'static str,
    /// `None` if the command names no user.
    pub uid: Option<u32>,
    pub ino: Ino,
    pub path: AuditPath,
    pub new_path: Option<AuditPath>,
    /// The inode that had the new name.
    pub replaced: Option<Ino>,
    pub mode: Option<u16>,
    /// The owner and the group.
    pub owner: Option<(u32, u32)>,
    pub size: Option<u64>,
    /// The event of an administrative change.
    pub message: Option<String>,
}

impl Change {
    /// Returns the size of this change, in ordinary lines of the audit log.
    #[must_use]
    pub fn lines(&self) -> usize {
        // JSON needs up to 8 bytes for a byte that is not printable ASCII.
        let paths = self.path.iter().chain(self.new_path.iter().flatten());
        let bytes = paths.chain(self.message.iter().flat_map(String::as_bytes));
        1 + bytes.map(|byte| if (b' '..=b'~').contains(byte) { 1 } else { 8 }).sum::<usize>() / 512
    }
}

impl Audit {
    fn index(&mut self, ino: Ino, cookie: u64) {
        self.names.insert(ino.0, u32::try_from(cookie >> COOKIE_SHIFT).unwrap_or(u32::MAX));
    }
}

fn creation(kind: FileKind) -> &'static str {
    match kind {
        FileKind::File => "create",
        FileKind::Dir => "mkdir",
        FileKind::Symlink => "symlink",
        FileKind::Fifo | FileKind::Socket | FileKind::BlockDev | FileKind::CharDev => "mknod",
    }
}

fn xattr_op(name: &[u8]) -> Option<&'static str> {
    let ops = [(acl::ACCESS, "acl"), (acl::DEFAULT, "default-acl"), (InodeFlags::XATTR, "chattr")];
    ops.into_iter().find(|(known, _)| *known == name).map(|(_, op)| op)
}

impl Namespace {
    /// Begins to collect changes. The first call reads all directories.
    pub fn start_audit(&mut self) {
        if self.audit.is_none() {
            let mut audit = Audit::default();
            let entries = self.directories.iter().flat_map(|(_, entries)| entries.from(0));
            entries.for_each(|entry| audit.index(entry.ino, entry.cookie));
            self.audit = Some(audit);
        }
    }

    /// Returns the changes since the last call.
    pub(crate) fn take_changes(&mut self) -> Vec<Change> {
        self.audit.as_mut().map(|audit| std::mem::take(&mut audit.changes)).unwrap_or_default()
    }

    /// Indexes an entry that may just have been added.
    pub(super) fn index_name(&mut self, dir: Ino, name: &[u8]) {
        if let Some(audit) = &mut self.audit
            && let Some(entry) = self.directories.get(dir.0).and_then(|entries| entries.find(name))
        {
            audit.index(entry.ino, *cookies_of(name).start());
        }
    }

    pub(crate) fn unindex_name(&mut self, ino: Ino) {
        self.audit.iter_mut().for_each(|audit| _ = audit.names.remove(ino.0));
    }

    /// Records the change that `describe` returns, if this master audits.
    pub(crate) fn audit(&mut self, describe: impl FnOnce(&Namespace) -> Option<Change>) {
        let change = self.audit.as_ref().and_then(|_| describe(self));
        if let Some(audit) = &mut self.audit {
            audit.changes.extend(change);
        }
    }

    /// Returns a name that an inode has, or had when it went to the trash, and its directory.
    fn entry_naming(&self, ino: Ino) -> Option<(Ino, &[u8])> {
        let inode = self.inodes.get(ino)?;
        if inode.nlink == 0 {
            return match self.trash.entry_of(ino)? {
                Trashed { parent, label: Label::Name(name), .. } => Some((*parent, name)),
                Trashed { label: Label::VersionOf(_), .. } => None,
            };
        }
        let first = u64::from(*self.audit.as_ref()?.names.get(ino.0)?) << COOKIE_SHIFT;
        let search = |dir: Ino, from, below| {
            let entries = self.directories.get(dir.0)?.from(from).take_while(|entry| entry.cookie < below);
            entries.take(SCAN_MAX).find(|entry| entry.ino == ino).map(|entry| (dir, entry.name))
        };
        let mut dirs = self.parents(ino, &inode).take(SCAN_MAX);
        dirs.find_map(|dir| search(dir, first, first + (1 << COOKIE_SHIFT)))
            .or_else(|| search(inode.parent, 0, u64::MAX))
    }

    /// Returns the path of an entry, which need not exist.
    pub(crate) fn audit_path(&self, mut dir: Ino, name: &[u8]) -> AuditPath {
        let (mut names, mut len) = (Vec::with_capacity(16), name.len() + 1);
        names.push(name);
        while dir != Ino::ROOT {
            let Some((above, name)) =
                self.entry_naming(dir).filter(|it| len + it.1.len() < REPORTED_PATH_MAX)
            else {
                break;
            };
            names.push(name);
            (dir, len) = (above, len + name.len() + 1);
        }
        names.extend((dir == Ino::ROOT).then_some(&b""[..]));
        names.reverse();
        names.join(&b'/')
    }

    /// Returns a path of an inode, or an empty one if none is known.
    pub(crate) fn audit_path_of(&self, ino: Ino) -> AuditPath {
        match self.entry_naming(ino) {
            _ if ino == Ino::ROOT => b"/".to_vec(),
            Some((dir, name)) => self.audit_path(dir, name),
            None => Vec::new(),
        }
    }

    /// Describes a name that was just added.
    pub(crate) fn added(&self, op: Option<&'static str>, uid: u32, dir: Ino, name: &[u8]) -> Option<Change> {
        let attr = self.getattr(self.child(dir, name)?.0).ok()?;
        let entry = self.entry_change(op.unwrap_or(creation(attr.kind)), uid, attr.ino, dir, name);
        Some(Change { mode: Some(attr.mode), owner: Some((attr.uid, attr.gid)), ..entry })
    }

    /// Describes a change of an inode, unless that is outside the namespace and the trash.
    fn changed(&self, op: &'static str, uid: u32, ino: Ino) -> Option<Change> {
        let inode = self.inodes.get(ino).filter(|inode| inode.nlink > 0 || self.trash.holds(ino))?;
        let (path, mode, owner) = (self.audit_path_of(ino), Some(inode.mode), Some((inode.uid, inode.gid)));
        Some(Change { op, uid: Some(uid), ino, path, mode, owner, ..Change::default() })
    }

    fn entry_change(&self, op: &'static str, uid: u32, ino: Ino, dir: Ino, name: &[u8]) -> Change {
        Change { op, uid: Some(uid), ino, path: self.audit_path(dir, name), ..Change::default() }
    }

    /// Describes a command that was just applied.
    pub(crate) fn describe_command(&self, command: &NsCommand, outcome: &NsOutcome) -> Option<Change> {
        let (ino, replaced) = match outcome {
            NsOutcome::Removed(removed) => (removed.ino, None),
            NsOutcome::Renamed(renamed) => (renamed.ino, renamed.replaced.map(|removed| removed.ino)),
            _ => (Ino(0), None),
        };
        let truncated =
            |uid, ino, size| Some(Change { size: Some(size), ..self.changed("truncate", uid, ino)? });
        let removed = |op, it: &Unlink| Some(self.entry_change(op, it.by.uid, ino, it.parent, &it.name));
        let renamed = |op, it: &Rename| {
            let old = self.entry_change(op, it.by.uid, ino, it.parent, &it.name);
            Some(Change { new_path: Some(self.audit_path(it.new_parent, &it.new_name)), replaced, ..old })
        };
        match command {
            NsCommand::Create(op) => self.added(None, op.by.uid, op.parent, &op.name),
            NsCommand::Mkdir(op) => self.added(None, op.by.uid, op.parent, &op.name),
            NsCommand::Mknod(op) => self.added(None, op.by.uid, op.parent, &op.name),
            NsCommand::Symlink(op) => self.added(None, op.by.uid, op.parent, &op.name),
            NsCommand::Bind(op) => self.added(None, op.by.uid, op.parent, &op.name),
            NsCommand::LinkUnnamed(op) => self.added(None, op.by.uid, op.parent, &op.name),
            NsCommand::Link(op) => self.added(Some("link"), op.by.uid, op.parent, &op.name),
            NsCommand::Publish(op) => {
                Some(Change { replaced, ..self.added(None, op.by.uid, op.parent, &op.name)? })
            }
            NsCommand::Unlink(op) | NsCommand::UnlinkIf(op, _) => removed("unlink", op),
            NsCommand::Rmdir(op) => removed("rmdir", op),
            NsCommand::Rename(op) if op.mode == RenameMode::Exchange => renamed("exchange", op),
            // A rename between two names of one inode changes nothing.
            NsCommand::Rename(op) if self.child(op.parent, &op.name).is_some() => None,
            NsCommand::Rename(op) => renamed("rename", op),
            NsCommand::RenameWhiteout(op) => renamed("rename-whiteout", op),
            NsCommand::Setattr(Setattr { uid: None, gid: None, mode, ino, by, .. }) => {
                mode.and_then(|_| self.changed("chmod", by.uid, *ino))
            }
            NsCommand::Setattr(op) => self.changed("chown", op.by.uid, op.ino),
            NsCommand::Truncate(op) => truncated(op.by.caller.uid, op.ino, op.size),
            NsCommand::TruncateIntent(op) => truncated(op.by.caller.uid, op.ino, op.size),
            NsCommand::Setxattr(op) => self.changed(xattr_op(&op.name)?, op.by.uid, op.ino),
            NsCommand::Removexattr(op) => self.changed(xattr_op(&op.name)?, op.by.uid, op.ino),
            NsCommand::TruncateFinal(_)
            | NsCommand::Trim(_)
            | NsCommand::Commit(_)
            | NsCommand::SetChunk(_)
            | NsCommand::ClearChunk(_)
            | NsCommand::FreeInodes(_)
            | NsCommand::Share(_)
            | NsCommand::CreateUnnamed(_)
            | NsCommand::Stage(_) => None,
        }
    }

    /// Describes a step of a clone or of a snapshot's restore that was just applied.
    pub(crate) fn describe_copy(&self, step: &CopyStep, uid: u32) -> Option<Change> {
        match step {
            CopyStep::Remove { parent, name, ino } => {
                Some(self.entry_change("snapshot-remove", uid, *ino, *parent, name))
            }
            CopyStep::Create { parent, name, .. } => self.added(Some("clone"), uid, *parent, name),
            CopyStep::Restore { parent, name, .. } => {
                self.added(Some("snapshot-restore"), uid, *parent, name)
            }
            CopyStep::Link { parent, name, .. } => self.added(Some("link"), uid, *parent, name),
            CopyStep::Finish { dir, .. } => self.changed("copy-attributes", uid, *dir),
        }
    }

    /// Describes the purge of a trash entry that still exists.
    pub(crate) fn describe_purge(&self, id: u64) -> Option<Change> {
        let entry = self.trash.get(id)?;
        let (op, path) = match &entry.label {
            Label::Name(name) => ("purge", self.audit_path(entry.parent, name)),
            Label::VersionOf(file) => ("purge-version", self.audit_path_of(*file)),
        };
        Some(Change { op, ino: entry.ino, path, ..Change::default() })
    }

    /// Describes a change of a snapshot that exists, unless it is a temporary one.
    pub(crate) fn describe_snapshot(&self, op: &'static str, id: u64) -> Option<Change> {
        let snapshot = self.snapshots.get(id).filter(|snapshot| !snapshot.name.is_empty())?;
        let name = [dfs_proto::protect::SNAPSHOTS_DIR, b"/", &snapshot.name[..]].concat();
        let path = self.audit_path(snapshot.root, &name);
        Some(Change { op, ino: snapshot.root, path, ..Change::default() })
    }
}
