//! The log commands for uploads in parts. `namespace/uploads.rs` has their accounting.

use dfs_proto::ids::Ino;
use dfs_proto::meta::{FileKind, Name};
use dfs_proto::status::Status;
use serde::{Deserialize, Serialize};

use super::State;
use super::command::CommandResult;
use super::namespace::{Namespace, Payer, S_ISGID};
use super::ops::{NsCommand, Stage};

/// Variants and fields are append-only.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum UploadCommand {
    Charge(Target),
    /// Creates the draft of the upload `dir`. It gets no first chunk, because it may share one.
    Join {
        dir: Ino,
        stage: Stage,
    },
}

/// The file that the upload `dir` will become: see [`ChargeUpload`](dfs_proto::meta::ChargeUpload).
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Target {
    pub dir: Ino,
    pub parent: Ino,
    pub name: Option<Name>,
    /// The user who will create it.
    pub uid: u32,
    pub gid: u32,
}

impl Target {
    /// Returns the payer, and the inode from which the file will inherit its settings. Both follow the rules of `Publish`.
    pub(crate) fn resolve(&self, ns: &Namespace) -> Result<(Payer, Ino), Status> {
        ns.live_dir(self.dir)
            .map_err(|status| if status == Status::Stale { Status::NotFound } else { status })?;
        let parent = ns
            .live_dir(self.parent)
            .map_err(|status| if status == Status::NotFound { Status::Stale } else { status })?;
        let dir = self.parent;
        match self.name.as_ref().and_then(|name| ns.child(dir, name)) {
            Some((_, FileKind::Symlink)) => Err(Status::Loop),
            Some((ino, FileKind::File)) => {
                let old = ns.inode(ino)?;
                Ok((Payer { dir, uid: old.uid, gid: old.gid, replaces: true }, ino))
            }
            Some(_) | None => {
                let gid = if parent.mode & S_ISGID == 0 { self.gid } else { parent.gid };
                Ok((Payer { dir, uid: self.uid, gid, replaces: false }, dir))
            }
        }
    }

    fn apply(&self, ns: &mut Namespace) -> Result<(), Status> {
        let (payer, like) = self.resolve(ns)?;
        ns.check_growth(ns.payer_growth(self.dir, payer, 0))?;
        ns.set_payer(self.dir, Some(payer));
        ns.tracked([self.dir, Ino(0)], [Ino(0); 2], |ns| ns.inherit_settings(self.dir, like));
        Ok(())
    }
}

impl State {
    pub(super) fn apply_upload(&mut self, command: &UploadCommand) -> Result<CommandResult, Status> {
        // Checkpoints have the uploads in the protection section.
        self.ns.uses_protection = true;
        match command {
            UploadCommand::Charge(target) => target.apply(&mut self.ns).map(|()| CommandResult::Done),
            // The upload has paid for the inode.
            UploadCommand::Join { dir, stage } => {
                let attr = self.ns.apply_without_quotas(&NsCommand::Stage(stage.clone()))?.into_attr();
                self.ns.uploads.drafts.insert(attr.ino.0, *dir);
                Ok(CommandResult::Attr(attr))
            }
        }
    }
}
