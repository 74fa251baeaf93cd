//! Uploads in parts: directories whose files count against the quotas of the file that they will become.
//!
//! A *part* is a file that was created in such a directory after it became an upload. It counts neither in that directory
//! nor for its own owners. The parts are summed per upload, and the sum is charged to the upload's *payer*. Only totals
//! follow the payer, so listings, snapshots, the trash and exports see the parts where they are.
//!
//! A *draft* is an unnamed file that joins an upload's parts. Its publication ends the upload's charge.
//!
//! Invariant: an upload and its payer's directory both have a name.

use std::collections::BTreeSet;
use std::sync::Arc;

use dfs_proto::ids::Ino;
use dfs_proto::meta::FileKind;
use dfs_proto::protect::{Subject, Usage};
use dfs_proto::units::BLOCK_SIZE;
use serde::{Deserialize, Serialize};

use super::quotas::Growth;
use super::usage::{Charge, combine, excess};
use super::{Inode, Namespace};
use crate::core::state::table::CowTable;

/// An upload may have one part for each this many bytes, and one more. Each further part counts as an inode. It is the
/// least size of S3's parts, so any upload that can be completed counts as one inode. The log's meaning depends on it.
pub const BYTES_PER_PART: u64 = 5 << 20;

/// The directory and the owners of an upload's target.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Payer {
    pub(crate) dir: Ino,
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    /// The target exists, so the upload adds no inode.
    pub(crate) replaces: bool,
}

impl Payer {
    /// Returns the usage of the file that parts with this sum will become. It has no length yet.
    fn usage(self, parts: Usage) -> Usage {
        let inodes = parts.inodes.saturating_sub(parts.length / BYTES_PER_PART).max(1);
        // Each part is rounded up to blocks, but the file only once.
        let bytes =
            parts.bytes.min(parts.length.div_ceil(BLOCK_SIZE.into()).saturating_mul(BLOCK_SIZE.into()));
        Usage { inodes: inodes - u64::from(self.replaces), bytes, ..Usage::default() }
    }

    fn charge(self, parts: Usage) -> Charge {
        let (Payer { dir, uid, gid, .. }, own) = (self, self.usage(parts));
        Charge { dir: Some(dir), uid, gid, own, tree: own, ..Charge::default() }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Upload {
    /// The lowest inode number of a part.
    pub(crate) first: Ino,
    /// `None` once the upload is complete. Its parts then count against nothing until they are deleted.
    pub(crate) payer: Option<Payer>,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Uploads {
    table: CowTable<Upload>,
    /// Each payer's directory, paired with the upload.
    by_payer: Arc<BTreeSet<(Ino, Ino)>>,
    /// The upload of each draft. It may have been removed since.
    pub(crate) drafts: CowTable<Ino>,
}

impl Uploads {
    pub(crate) fn get(&self, dir: Ino) -> Option<Upload> {
        self.table.get(dir.0).copied()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (Ino, Upload)> + '_ {
        self.table.iter().map(|(dir, upload)| (Ino(dir), *upload))
    }

    pub(crate) fn payer(&self, dir: Ino) -> Option<Payer> {
        self.get(dir)?.payer
    }

    /// Changes a row without regard to the totals.
    pub(super) fn set(&mut self, dir: Ino, upload: Option<Upload>) {
        if let Some(old) = self.payer(dir) {
            Arc::make_mut(&mut self.by_payer).remove(&(old.dir, dir));
        }
        if let Some(new) = upload.and_then(|upload| upload.payer) {
            Arc::make_mut(&mut self.by_payer).insert((new.dir, dir));
        }
        self.table.set(dir.0, upload);
    }
}

impl Namespace {
    /// Returns whether an inode with this number is a part if it is a file in `dir`.
    pub(super) fn is_part_in(&self, dir: Ino, ino: Ino) -> bool {
        self.uploads.get(dir).is_some_and(|upload| ino >= upload.first)
    }

    /// Returns the upload of a part, also while that has no name.
    pub(crate) fn upload_of(&self, ino: Ino, inode: &Inode) -> Option<Ino> {
        let is_possible = inode.kind == FileKind::File && !self.uploads.table.is_empty();
        is_possible.then(|| self.charged_dir(ino, inode)).filter(|dir| self.is_part_in(*dir, ino))
    }

    /// Returns the directory and the owners whose quotas limit an inode. The unnamed files of an upload have none: they
    /// replace a part or the whole upload, and are checked when they do.
    pub(super) fn payer_of(&self, ino: Ino, inode: &Inode) -> Option<(Ino, u32, u32)> {
        match self.upload_of(ino, inode) {
            Some(_) if inode.nlink == 0 => None,
            Some(upload) => self.uploads.payer(upload).map(|payer| (payer.dir, payer.uid, payer.gid)),
            None if inode.nlink == 0 && self.uploads.drafts.contains(ino.0) => None,
            None => Some((self.charged_dir(ino, inode), inode.uid, inode.gid)),
        }
    }

    fn parts_of(&self, upload: Ino) -> Usage {
        self.totals.parts.get(upload.0).copied().unwrap_or_default()
    }

    pub(super) fn upload_charge(&self, upload: Ino) -> Option<Charge> {
        Some(self.uploads.payer(upload)?.charge(self.parts_of(upload)))
    }

    /// Returns the charges of all uploads, given the sums of their parts.
    pub(crate) fn upload_charges(&self, parts: &CowTable<Usage>) -> Vec<Charge> {
        let sum = |dir: Ino| parts.get(dir.0).copied().unwrap_or_default();
        self.uploads.iter().filter_map(|(dir, upload)| Some(upload.payer?.charge(sum(dir)))).collect()
    }

    /// Returns the usage of a directory or file without that of the uploads to it.
    pub(crate) fn without_uploads(&self, ino: Ino, usage: Usage) -> Usage {
        let inside = self.uploads.by_payer.iter().filter(|(dir, _)| self.is_below(ino, *dir));
        inside
            .filter_map(|(_, upload)| self.upload_charge(*upload))
            .fold(usage, |rest, it| excess(rest, it.own))
    }

    /// Makes a directory an upload, or changes its payer.
    pub(crate) fn set_payer(&mut self, dir: Ino, payer: Option<Payer>) {
        let first = self.uploads.get(dir).map_or(self.next_ino(), |upload| upload.first);
        let before = self.upload_charge(dir);
        self.uploads.set(dir, Some(Upload { first, payer }));
        self.recharge(before, self.upload_charge(dir));
    }

    /// Moves the charge of a draft's upload to the draft, which has got its name.
    pub(crate) fn complete_upload(&mut self, draft: Ino) {
        if let Some(upload) =
            self.uploads.drafts.remove(draft.0).filter(|dir| self.uploads.payer(*dir).is_some())
        {
            self.set_payer(upload, None);
        }
    }

    /// Follows the removal of a directory, whose own charge is booked already. Its upload ends, and the uploads to it
    /// pass to its parent.
    pub(super) fn release_uploads(&mut self, dir: Ino, parent: Ino) {
        if self.uploads.get(dir).is_some() {
            self.set_payer(dir, None);
            self.uploads.set(dir, None);
        }
        let paid = self.uploads.by_payer.range((dir, Ino(0))..=(dir, Ino(u64::MAX)));
        let paid: Vec<Ino> = paid.map(|(_, upload)| *upload).collect();
        let mut moved = Usage::default();
        for at in paid {
            let Some(Upload { first, payer: Some(payer) }) = self.uploads.get(at) else { continue };
            moved = combine(moved, payer.usage(self.parts_of(at)), u64::wrapping_add);
            self.uploads.set(at, Some(Upload { first, payer: Some(Payer { dir: parent, ..payer }) }));
        }
        // One walk up the tree serves all of them.
        self.move_usage(moved, dir, parent);
    }

    /// Takes from a growth what the upload is charged for already.
    pub(super) fn net_of_upload(&self, upload: Ino, mut growth: Growth) -> Growth {
        if let Some(payer) = self.uploads.payer(upload) {
            let charged: Vec<Subject> = self.quotas_on(payer.dir, payer.uid, payer.gid).collect();
            for (_, more) in growth.iter_mut().filter(|(subject, _)| charged.contains(subject)) {
                *more = excess(*more, payer.usage(self.parts_of(upload)));
            }
        }
        growth
    }

    /// Returns the growth if the upload had this payer, and parts with this sum.
    fn upload_growth(&self, upload: Ino, payer: Payer, parts: Usage) -> Growth {
        let subjects = self.quotas_on(payer.dir, payer.uid, payer.gid);
        self.net_of_upload(upload, subjects.map(|subject| (subject, payer.usage(parts))).collect())
    }

    /// Returns the growth if the upload had this payer, and `more` further bytes.
    pub(crate) fn payer_growth(&self, upload: Ino, payer: Payer, more: u64) -> Growth {
        let more = Usage { length: more, bytes: more, ..Usage::default() };
        self.upload_growth(upload, payer, combine(self.parts_of(upload), more, u64::saturating_add))
    }

    /// Returns the growth if a part of this size got a name in the upload.
    pub(super) fn part_growth(&self, upload: Ino, name: &[u8], size: Usage) -> Growth {
        let Some(payer) = self.uploads.payer(upload) else { return Growth::new() };
        let replaced = self.child(upload, name).and_then(|(ino, _)| {
            let inode = self.inodes.get(ino).filter(|inode| inode.nlink == 1)?;
            self.upload_of(ino, &inode).map(|_| self.size_of(ino, &inode))
        });
        let kept = excess(self.parts_of(upload), replaced.unwrap_or_default());
        self.upload_growth(upload, payer, combine(kept, size, u64::saturating_add))
    }
}
