//! Operations on names. Each is one request; what they change of cached attributes is forgotten.

use dfs_proto::ids::{Ino, LogIndex};
use dfs_proto::meta::{
    Creds, FileKind, FsStats, Link, Lookup, Mkdir, Mknod, Name, NewMode, Readlink, Removed, Rename,
    RenameMode, Renamed, Rmdir, Statfs, Symlink, Unlink,
};
use dfs_proto::request::Request;

use crate::call::{Answer, Scope};
use crate::client::Client;
use crate::config::Caller;
use crate::error::{Error, Result};
use crate::net::Net;
use crate::promises::{Found, ToldAttr};
use crate::shared::{Shared, lock};

impl<N: Net> Shared<N> {
    /// Asks for a change of names. The answer tells what became of the directories, or nothing is believed of
    /// them any more.
    async fn change_names<R: Request>(
        &self,
        caller: Caller,
        dirs: &[Ino],
        make: impl Fn(Creds) -> R + Send,
    ) -> Result<Answer<R::Reply>> {
        let answer = self.ask_as(caller, Scope::Any, self.patience(), make).await;
        if let Ok(answer) = &answer {
            dirs.iter().for_each(|dir| self.dir_was_changed(*dir, answer.index));
        }
        if !answer.as_ref().is_ok_and(|answer| answer.dirs_told.is_some()) {
            dirs.iter().for_each(|dir| self.changed_attrs(*dir));
        }
        answer
    }

    /// The directory was changed by the record at this index.
    pub(crate) fn dir_was_changed(&self, dir: Ino, index: LogIndex) {
        let durable = self.session.log_seen().1;
        if index > durable {
            lock(&self.dir_changes).note(dir, index, durable);
        }
    }
}

impl<N: Net> Client<N> {
    pub async fn lookup(&self, parent: Ino, name: &[u8], caller: Caller) -> Result<ToldAttr> {
        match self.find(parent, name, caller).await? {
            Found::Inode(attr) => Ok(attr),
            Found::Nothing(_) => Err(Error::NotFound),
        }
    }

    /// [`Client::lookup`] for who remembers names that are not there, too.
    pub async fn find(&self, parent: Ino, name: &[u8], caller: Caller) -> Result<Found> {
        let shared = &self.shared;
        if let Some(told) = self.told_absent(parent, name) {
            return Ok(Found::Nothing(told));
        }
        let count = lock(&shared.promises).count();
        let make = |creds| Lookup { parent, name: Name::from(name), creds };
        let answer = match shared.ask_as(caller, Scope::Any, shared.patience(), make).await {
            Ok(answer) => answer,
            Err(Error::NotFound) => {
                return Ok(Found::Nothing(lock(&shared.promises).nothing_found(parent, count)));
            }
            Err(error) => return Err(error),
        };
        let Answer { body: attr, told, .. } = answer;
        {
            let mut promises = lock(&shared.promises);
            let now = shared.now();
            promises.told_of_dir(parent, told, now);
            if attr.kind == FileKind::Dir {
                promises.told_of_dir(attr.ino, told, now);
            }
        }
        let Some(inode) = shared.inode(attr.ino) else {
            lock(&shared.attrs).note(&attr, told);
            return Ok(Found::Inode(ToldAttr { attr, told }));
        };
        let waits = inode.lock().attrs_wait();
        if waits {
            return self.getattr(attr.ino).await.map(Found::Inode);
        }
        lock(&shared.attrs).note(&attr, told);
        let attr = inode.lock().show(attr);
        Ok(Found::Inode(ToldAttr { attr, told }))
    }

    pub async fn mkdir(
        &self,
        parent: Ino,
        name: &[u8],
        mode: impl Into<NewMode>,
        caller: Caller,
    ) -> Result<ToldAttr> {
        let shared = &self.shared;
        shared.may_come(parent, name);
        let (name, mode) = (Name::from(name), mode.into());
        let (mode, umasked) = (mode.masked(), mode.taken());
        let make = |creds| Mkdir { parent, name: name.clone(), mode, umasked, creds };
        let _making = shared.make_dir();
        let made = shared.change_names(caller, &[parent], make).await?;
        if made.body.watched {
            shared.made_dir(made.body.attr.ino, made.link);
        }
        let new = shared.told_of_new(&made, made.body.attr);
        lock(&shared.attrs).note(&new.attr, new.told);
        Ok(new)
    }

    /// Makes a node of any kind but directory and symlink.
    pub async fn mknod(
        &self,
        parent: Ino,
        name: &[u8],
        kind: FileKind,
        mode: impl Into<NewMode>,
        rdev: u32,
        caller: Caller,
    ) -> Result<ToldAttr> {
        let shared = &self.shared;
        shared.may_come(parent, name);
        let (name, mode) = (Name::from(name), mode.into());
        shared
            .change_names(caller, &[parent], |creds| Mknod {
                parent,
                name: name.clone(),
                kind,
                mode: mode.masked(),
                umasked: mode.taken(),
                rdev,
                creds,
            })
            .await
            .map(|made| shared.told_of_new(&made, made.body))
    }

    pub async fn symlink(&self, parent: Ino, name: &[u8], target: &[u8], caller: Caller) -> Result<ToldAttr> {
        let shared = &self.shared;
        shared.may_come(parent, name);
        let (name, target) = (Name::from(name), Name::from(target));
        shared
            .change_names(caller, &[parent], |creds| Symlink {
                parent,
                name: name.clone(),
                target: target.clone(),
                creds,
            })
            .await
            .map(|made| shared.told_of_new(&made, made.body))
    }

    pub async fn readlink(&self, ino: Ino) -> Result<Vec<u8>> {
        Ok(self.shared.ask(&Readlink { ino }).await?.target.into_vec())
    }

    pub async fn link(&self, ino: Ino, parent: Ino, name: &[u8], caller: Caller) -> Result<ToldAttr> {
        let shared = &self.shared;
        shared.may_come(parent, name);
        let name = Name::from(name);
        let Answer { body: attr, told, .. } = shared
            .change_names(caller, &[parent], |creds| Link { ino, parent, name: name.clone(), creds })
            .await?;
        shared.changed_attrs(ino);
        let shown = shared.inode(ino).map(|inode| inode.lock().show(attr));
        Ok(ToldAttr { attr: shown.unwrap_or(attr), told })
    }

    pub async fn unlink(&self, parent: Ino, name: &[u8], caller: Caller) -> Result<Removed> {
        let shared = &self.shared;
        let name = Name::from(name);
        let removed = shared
            .change_names(caller, &[parent], |creds| Unlink { parent, name: name.clone(), creds })
            .await?
            .body;
        shared.changed_attrs(removed.ino);
        if removed.nlink == 0 {
            lock(&shared.owed).forget(removed.ino);
            shared.was_removed(removed.ino);
        }
        Ok(removed)
    }

    pub async fn rmdir(&self, parent: Ino, name: &[u8], caller: Caller) -> Result<Removed> {
        let shared = &self.shared;
        let name = Name::from(name);
        let removed = shared
            .change_names(caller, &[parent], |creds| Rmdir { parent, name: name.clone(), creds })
            .await?
            .body;
        shared.dir_gone(removed.ino);
        Ok(removed)
    }

    pub async fn rename(
        &self,
        from: (Ino, &[u8]),
        to: (Ino, &[u8]),
        mode: RenameMode,
        caller: Caller,
    ) -> Result<Renamed> {
        let shared = &self.shared;
        shared.may_come(to.0, to.1);
        let (parent, name) = (from.0, Name::from(from.1));
        let (new_parent, new_name) = (to.0, Name::from(to.1));
        let make = |creds| {
            let (name, new_name) = (name.clone(), new_name.clone());
            Rename { parent, name, new_parent, new_name, mode, creds }
        };
        let mut renamed = shared.change_names(caller, &[parent, new_parent], make).await?.body;
        shared.changed_attrs(renamed.ino);
        if mode == RenameMode::Exchange {
            // The answer does not name the other one, whose ctime has moved as well. It has our name now.
            let other = self.lookup(from.0, from.1, Caller::default()).await.ok();
            renamed.replaced = other.map(|other| Removed { ino: other.attr.ino, nlink: other.attr.nlink });
        }
        if let Some(replaced) = renamed.replaced {
            shared.changed_attrs(replaced.ino);
        }
        Ok(renamed)
    }

    pub async fn statfs(&self) -> Result<FsStats> {
        Ok(self.shared.ask(&Statfs {}).await?)
    }
}
