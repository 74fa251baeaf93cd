//! Removes names from the target, and keeps renamed entries in the holding directory meanwhile.

use std::rc::Rc;

use dfs_client::Error;
use dfs_proto::ids::Ino;
use dfs_proto::meta::{Attr, FileKind, Name};
use dfs_proto::protect::Naming;

use super::Copier;
use super::plan::{Plan, children};
use crate::failure::Result;
use crate::tasks::Work;
use crate::trail::Trail;

impl Copier {
    /// Takes away every name that the plan removes, the deepest first. No name is added, so after an interruption each one that is
    /// left is still the old one.
    pub(crate) async fn remove_names(self: &Rc<Self>) -> Result<()> {
        self.load_holding().await?;
        if self.required_plan().has_moves() && self.holding.ino.borrow().is_none() {
            let mkdir = async || self.target.mkdir(self.root, self.holding.name.as_bytes()).await;
            let made = self.target.force(&[self.root], mkdir).await?;
            self.holding.ino.replace(Some(made.ino));
        }
        self.remove_below(0, self.root).await
    }

    fn required_plan(&self) -> &Plan {
        self.plan.as_ref().expect("only a run with a plan removes names first")
    }

    async fn remove_below(self: &Rc<Self>, node: usize, dir: Ino) -> Result<()> {
        let entries = children(self.required_plan().old_tree(), node).map(|(child, entry)| {
            let this = Rc::clone(self);
            let work = async move {
                let removed = this.remove_planned(child, dir).await;
                removed.map_err(|failure| failure.at(|| this.required_plan().old_tree().path(child)))
            };
            (Attr { size: 0, ..entry.attr }, Box::pin(work) as Work)
        });
        self.tasks.run(entries).await
    }

    async fn remove_planned(self: &Rc<Self>, node: usize, dir: Ino) -> Result<()> {
        let plan = self.required_plan();
        let entry = &plan.old_tree().nodes[node].entry;
        let found = match self.target.lookup(dir, &entry.name).await? {
            Some(found) if found.kind == entry.attr.kind => found,
            Some(_) => return Err(self.target.failure(Error::Exists)),
            None if entry.naming == Naming::Removed => return Ok(()),
            None => return Err(self.target.failure(Error::NotFound)),
        };
        if found.kind == FileKind::Dir {
            self.remove_below(node, found.ino).await?;
        }
        if entry.naming == Naming::Kept {
            return Ok(());
        }
        self.transfer.advance(1, 0);
        let holding = *self.holding.ino.borrow();
        if let Some(holding) = holding.filter(|_| plan.is_moved(entry)) {
            let name = entry.attr.ino.live().to_string();
            let rename = async || self.target.rename((dir, &entry.name), (holding, name.as_bytes())).await;
            match self.change_name(dir, &found, rename).await {
                // Another of its hard links is there already.
                Err(failure) if failure.error == Error::Exists => {}
                result => return result,
            }
        }
        self.remove_name(dir, &entry.name, &found).await
    }

    /// Changes a name in `dir` whatever the flags are. A file with further names keeps its own, because the run may not visit those.
    pub(super) async fn change_name(
        &self,
        dir: Ino,
        attr: &Attr,
        change: impl AsyncFn() -> Result<()>,
    ) -> Result<()> {
        if attr.kind == FileKind::Dir || attr.nlink < 2 || !attr.xattrs {
            return self.target.force(&[dir, attr.ino], change).await;
        }
        let _turn = self.links.flags.lock().await;
        match self.target.unprotected(attr.ino, self.target.force(&[dir], change)).await {
            // Its last name has gone.
            Err(failure) if failure.error == Error::Stale && self.target.getattr(attr.ino).await.is_err() => {
                Ok(())
            }
            result => result,
        }
    }

    pub(super) async fn remove_name(&self, dir: Ino, name: &[u8], attr: &Attr) -> Result<()> {
        self.change_name(dir, attr, async || self.target.remove(dir, name, attr.kind).await).await
    }

    /// Removes entries of a directory, with everything below them.
    pub(super) async fn remove_all(
        self: &Rc<Self>,
        dir: Ino,
        path: &Trail,
        entries: impl Iterator<Item = (Name, Attr)>,
    ) -> Result<()> {
        self.tasks
            .run(entries.map(|(name, attr)| (Attr { size: 0, ..attr }, self.removal(dir, path, name, attr))))
            .await
    }

    fn removal(self: &Rc<Self>, dir: Ino, path: &Trail, name: Name, attr: Attr) -> Work {
        let (this, path) = (Rc::clone(self), path.child(&name));
        Box::pin(async move {
            let removed = async {
                if attr.kind == FileKind::Dir {
                    this.remove_all(attr.ino, &path, this.target.list(attr.ino).await?.into_iter()).await?;
                }
                this.transfer.advance(1, 0);
                this.remove_name(dir, &name, &attr).await
            };
            removed.await.map_err(|failure| failure.at(|| path.to_path()))
        })
    }

    pub(super) async fn load_holding(&self) -> Result<()> {
        let Some(dir) = self.target.lookup(self.root, self.holding.name.as_bytes()).await? else {
            return Ok(());
        };
        let entries = self.target.list(dir.ino).await?.into_iter();
        let number = |name: &[u8]| Some(Ino(str::from_utf8(name).ok()?.parse().ok()?));
        let held = entries.filter_map(|(name, attr)| Some((number(&name)?, attr)));
        self.holding.entries.replace(held.collect());
        self.holding.ino.replace(Some(dir.ino));
        Ok(())
    }

    /// Removes the holding directory. Its remaining entries are surplus hard links, or were renamed in an abandoned plan.
    pub(super) async fn remove_holding(self: &Rc<Self>) -> Result<()> {
        let name = self.holding.name.as_bytes();
        let found = self.target.lookup(self.root, name).await?.map(|attr| (name.into(), attr));
        self.remove_all(self.root, &Trail::default(), found.into_iter()).await
    }
}
