//! Resolves the paths of a command to inodes and to a connection to their master. A path need not exist.

mod walk;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::{DirBuilder, Permissions};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::path::{Component, Path, PathBuf};
use std::rc::Rc;

use anyhow::{Context, bail, ensure};
use dfs_proto::ids::Ino;

use crate::connect::{Connection, Target};
use crate::mounts::{self, Mount};
use crate::output::shown;

/// Keeps one connection per mount.
pub(crate) struct Resolver<'a> {
    target: &'a Target,
    connections: BTreeMap<Option<PathBuf>, Rc<Connection>>,
}

/// A path on a dfs mount.
pub(crate) struct Location<'a> {
    target: &'a Target,
    pub(crate) conn: Rc<Connection>,
    /// The path as it was typed.
    pub(crate) given: PathBuf,
    /// The mount point, or `dir` if that is unknown.
    pub(crate) top: PathBuf,
    /// The path itself if it is a directory, or else the deepest directory above it. Absolute, without symbolic links.
    pub(crate) dir: PathBuf,
    /// The names below `dir`.
    pub(crate) rest: Vec<OsString>,
}

impl<'a> Resolver<'a> {
    pub(crate) fn new(target: &'a Target) -> Resolver<'a> {
        Resolver { target, connections: BTreeMap::new() }
    }

    /// Resolves a path, following all symbolic links.
    pub(crate) fn follow(&mut self, path: &Path) -> anyhow::Result<Location<'a>> {
        self.resolve(path, |_| true)
    }

    /// Resolves a directory entry. A final symbolic link is followed only before a slash, or to reach a mount.
    pub(crate) fn entry(&mut self, path: &Path) -> anyhow::Result<Location<'a>> {
        let text = path.as_os_str().as_bytes();
        let has_slash = text.ends_with(b"/") || text.ends_with(b"/.");
        self.resolve(path, |dir| has_slash || mounts::containing(dir).is_err())
    }

    fn resolve(&mut self, path: &Path, follows: impl Fn(&Path) -> bool) -> anyhow::Result<Location<'a>> {
        let absolute = walk::absolute(path).with_context(|| shown(path))?;
        // Connect first: a stat would block for as long as the master is down.
        let start: PathBuf = absolute.components().take_while(|part| *part != Component::ParentDir).collect();
        let mounts = mounts::of_dfs()?;
        if let Some(mount) = mounts::innermost(&mounts, &start) {
            self.connection(&start, Some(mount))?;
        }
        let (dir, rest) = walk::split(&absolute, follows).with_context(|| shown(path))?;
        // The table lacks the mounts of other namespaces, which `--master` makes usable.
        let mount = mounts::innermost(&mounts, &dir);
        let is_usable = mount.is_some() || (self.target.master.is_some() && mounts::is_fuse(&dir));
        ensure!(is_usable, "{} is not on a dfs mount", shown(path));
        let (conn, top) = (self.connection(&dir, mount)?, mount.map_or(&dir, |mount| &mount.at).clone());
        Ok(Location { target: self.target, conn, given: path.to_owned(), top, dir, rest })
    }

    fn connection(&mut self, path: &Path, mount: Option<&Mount>) -> anyhow::Result<Rc<Connection>> {
        let key = mount.map(|mount| mount.at.clone());
        if let Some(conn) = self.connections.get(&key) {
            return Ok(Rc::clone(conn));
        }
        let conn = Rc::new(self.target.connection(Some(path))?);
        // In another cluster, the mount's inode numbers would select unrelated files.
        if let Some((master, mount)) = self.target.master.as_ref().zip(mount)
            && *master != mount.master()
            && let Ok(own) = self.target.without_master().connection(Some(path))
        {
            ensure!(
                own.cluster() == conn.cluster(),
                "{} belongs to another cluster than {master}; omit --master and unset DFS_MASTER",
                shown(&mount.at)
            );
        }
        self.connections.insert(key, Rc::clone(&conn));
        Ok(conn)
    }
}

impl Location<'_> {
    /// Returns the path for a message: as it was typed, unless that is `.` or ends in `..`.
    pub(crate) fn name(&self) -> String {
        shown(self.spell(&self.path()))
    }

    /// Returns the absolute path.
    pub(crate) fn path(&self) -> PathBuf {
        let mut path = self.dir.clone();
        path.extend(&self.rest);
        path
    }

    /// Returns the inode at the path, which must exist.
    pub(crate) fn inode(&self) -> anyhow::Result<Ino> {
        self.path().symlink_metadata().with_context(|| shown(&self.given))?;
        self.inode_at(&self.path())
    }

    /// Returns the inode at the path, which must be a directory outside snapshots.
    pub(crate) fn directory(&self) -> anyhow::Result<Ino> {
        let ino = self.inode()?;
        ensure!(self.rest.is_empty(), "{} is not a directory", shown(&self.given));
        self.require_live()?;
        Ok(ino)
    }

    /// Fails if the path is in a snapshot.
    pub(crate) fn require_live(&self) -> anyhow::Result<()> {
        let is_live = !Ino(self.dir.metadata().with_context(|| self.name())?.ino()).is_in_snapshot();
        ensure!(is_live, "{} is in a snapshot; name a path outside .snapshots", self.name());
        Ok(())
    }

    /// Returns the inode at another path of the same mount.
    pub(crate) fn inode_at(&self, path: &Path) -> anyhow::Result<Ino> {
        self.target.mounted_inode(path)
    }

    /// Fails unless the path's parent is an existing directory outside snapshots.
    pub(crate) fn require_parent(&self) -> anyhow::Result<()> {
        if let [first, _, ..] = &self.rest[..] {
            let missing = shown(self.dir.join(first));
            bail!("cannot create {}: there is no directory {missing}", shown(&self.given));
        }
        self.require_live()
    }

    /// Fails unless both paths are in one cluster.
    pub(crate) fn require_cluster_of(&self, other: &Location) -> anyhow::Result<()> {
        // A restored copy shares the cluster ID, so compare the leading processes.
        let is_same = self.conn.cluster() == other.conn.cluster() && self.conn.boot() == other.conn.boot();
        ensure!(is_same, "{} and {} are in different clusters", shown(&other.given), shown(&self.given));
        Ok(())
    }

    /// Spells an absolute path at or below this one as the user would.
    pub(crate) fn spell(&self, path: &Path) -> PathBuf {
        match path.strip_prefix(self.path()) {
            Ok(below) if !below.as_os_str().is_empty() => self.given.join(below),
            Ok(_) if self.given.file_name().is_some() => self.given.clone(),
            _ => path.to_owned(),
        }
    }
}

/// Creates a directory with the mode of `model` and, for root, its owner. Without a model, it is private.
pub(crate) fn make_dir_like(path: &Path, model: &Path) -> anyhow::Result<()> {
    let make = || {
        DirBuilder::new().mode(0o700).create(path)?;
        let Some(model) = model.symlink_metadata().ok().filter(|model| model.is_dir()) else { return Ok(()) };
        match std::os::unix::fs::chown(path, Some(model.uid()), Some(model.gid())) {
            // The model's mode was meant for another owner or group.
            Err(error) if error.kind() == std::io::ErrorKind::PermissionDenied => Ok(()),
            Err(error) => Err(error),
            Ok(()) => std::fs::set_permissions(path, Permissions::from_mode(model.mode() & 0o7777 | 0o700)),
        }
    };
    make().with_context(|| format!("cannot create the directory {}", shown(path)))
}
