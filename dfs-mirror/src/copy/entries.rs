//! Copies the entries that are not directories, and keeps their hard links.

use std::rc::Rc;

use dfs_client::Error;
use dfs_proto::ids::Ino;
use dfs_proto::meta::{Attr, FileKind};

use super::{Copier, Entry};
use crate::failure::Result;

impl Copier {
    /// Copies one name. `found` is the target's entry of that name, which has the same kind.
    pub(super) async fn copy_leaf(self: &Rc<Self>, entry: Entry, found: Option<Attr>) -> Result<()> {
        let shared = (entry.source.nlink > 1)
            .then(|| Rc::clone(self.links.copies.borrow_mut().entry(entry.source.ino).or_default()));
        let mut copy = match &shared {
            Some(shared) => Some(shared.lock().await),
            None => None,
        };
        if let Some(ino) = copy.as_deref().copied().flatten() {
            return self.link(&entry, found, ino).await;
        }
        let mut found = self.place(&entry, found).await?;
        if let Some(attr) = found
            && !self.can_stand_for(&attr, &entry.source).await?
        {
            self.remove_name(entry.dir.target, &entry.name, &attr).await?;
            found = None;
        }
        let ino = match found {
            Some(attr) => self.update(&entry, attr).await?,
            None if self.had_inode(&entry) => {
                self.links.late.borrow_mut().push(entry);
                return Ok(());
            }
            None => self.create(&entry).await?,
        };
        if let Some(copy) = &mut copy {
            **copy = Some(ino);
        }
        Ok(())
    }

    /// Returns whether an inode of the target can be made equal to one of the source, and if so reserves it for that.
    async fn can_stand_for(&self, target: &Attr, source: &Attr) -> Result<bool> {
        let is_alike = match source.kind {
            FileKind::File => true,
            FileKind::Symlink => {
                self.source.readlink(source.ino).await? == self.target.readlink(target.ino).await?
            }
            _ => source.rdev == target.rdev,
        };
        Ok(is_alike && (target.nlink < 2 || self.links.claimed.borrow_mut().insert(target.ino)))
    }

    async fn create(self: &Rc<Self>, entry: &Entry) -> Result<Ino> {
        let (fs, dir, name, source) = (&self.target, entry.dir.target, &entry.name[..], entry.source);
        let attr = match source.kind {
            FileKind::File if source.size > 0 => {
                let (attr, file) = fs.force(&[dir], async || fs.create(dir, name).await).await?;
                self.fill_new_file(&source, attr, file).await?
            }
            FileKind::File => fs.force(&[dir], async || fs.mknod(dir, name, source.kind, 0).await).await?,
            FileKind::Symlink => {
                let text = self.source.readlink(source.ino).await?;
                fs.force(&[dir], async || fs.symlink(dir, name, &text).await).await?
            }
            kind => fs.force(&[dir], async || fs.mknod(dir, name, kind, source.rdev).await).await?,
        };
        self.copy_metadata(source, attr).await?;
        Ok(attr.ino)
    }

    async fn update(self: &Rc<Self>, entry: &Entry, mut attr: Attr) -> Result<Ino> {
        if attr.kind == FileKind::File {
            attr = self.update_file(entry, attr).await?;
        }
        // The removal of another name may be about to put the old flags back.
        let may_race = attr.nlink > 1 && attr.xattrs;
        let _turn = if may_race { Some(self.links.flags.lock().await) } else { None };
        self.copy_metadata(entry.source, attr).await?;
        Ok(attr.ino)
    }

    /// Makes the entry a further name of `ino`.
    async fn link(&self, entry: &Entry, found: Option<Attr>, ino: Ino) -> Result<()> {
        let (dir, name) = (entry.dir.target, &entry.name[..]);
        match found {
            Some(found) if found.ino == ino => return Ok(()),
            Some(found) => self.remove_name(dir, name, &found).await?,
            None => {}
        }
        let linked = Attr { ino, ..entry.source };
        self.change_name(dir, &linked, async || self.target.link(ino, dir, name).await).await
    }

    /// Adds the names that had to wait for another name of their file, and corrects their directories' metadata.
    pub(super) async fn link_late(&self) -> Result<()> {
        let mut entries = self.links.late.take();
        entries.sort_by_key(|entry| entry.dir.target);
        for siblings in entries.chunk_by(|a, b| a.dir.target == b.dir.target) {
            for entry in siblings {
                let copies = &self.links.copies;
                let copy = copies.borrow().get(&entry.source.ino).and_then(|copy| *copy.try_lock().ok()?);
                let linked = match copy {
                    Some(ino) => self.link(entry, None, ino).await,
                    None => Err(self.target.failure(Error::NotFound)),
                };
                linked.map_err(|failure| failure.at(|| entry.path().to_path()))?;
            }
            let dir = &siblings[0].dir;
            if !dir.path.is_root() {
                self.finish_directory(dir).await.map_err(|failure| failure.at(|| dir.path.to_path()))?;
            }
        }
        Ok(())
    }
}
