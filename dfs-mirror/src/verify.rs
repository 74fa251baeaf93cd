//! Compares a copy with the source's snapshot.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

use anyhow::{Context, ensure};
use dfs_manage::output::{shown, warn};
use dfs_proto::ids::Ino;
use dfs_proto::protect::SnapshotReport;

use crate::compare::{Comparison, Depth};
use crate::site::{Site, find_snapshot, id_of};
use crate::state::{Copy, is_unfinished};
use crate::transfer::Transfer;
use crate::{Mirror, Reading};

#[derive(Debug)]
pub struct VerifyOptions {
    /// Without a credential, the last run's is used.
    pub reading: Reading,
    /// The copy to compare. The default is the newest one whose snapshot the source still has.
    pub snapshot: Option<OsString>,
    pub metadata_only: bool,
}

#[derive(Debug)]
pub struct Verification {
    /// The copy that was compared.
    pub snapshot: String,
    /// The first differences, sorted by path.
    pub listed: Vec<(PathBuf, &'static str)>,
    /// The number of all differences.
    pub count: u64,
    pub entries: u64,
    pub bytes_read: u64,
}

impl Mirror {
    /// Compares a copy with the source's snapshot by reading both.
    pub fn verify(&self, args: &VerifyOptions) -> anyhow::Result<Verification> {
        let target = Site::target(self, None)?;
        let (mut copies, named) = (target.copies(&target.snapshots()?)?, args.snapshot.as_ref());
        copies.retain(|copy| named.is_none_or(|name| name.as_bytes() == &copy.snapshot.name[..]));
        let wanted = named.map_or("complete copy".to_owned(), |name| format!("copy named {}", shown(name)));
        let newest = &copies.last().with_context(|| format!("{} has no {wanted}", target.name))?.state.source;
        // The live state has the latest address.
        let origin =
            target.state()?.map(|it| it.source).filter(|it| it.id == newest.id).unwrap_or(newest.clone());
        let credential = args.reading.credential.clone().or(origin.credential.map(PathBuf::from));
        let source =
            Site::source(self, OsStr::new(&origin.address), Some(origin.id.ino), credential.as_deref())?;
        let name = &source.name;
        ensure!(source.id() == origin.id, "{name} is now another cluster than the one that was copied");
        let snapshots = source.snapshots_at_or_above()?;
        let mut pairs = copies.iter().rev().filter(|copy| copy.state.source.id == origin.id);
        let pair = pairs.find_map(|copy| Some((find_snapshot(&snapshots, copy.state.snapshot)?, copy)));
        let (snapshot, copy) = pair.with_context(|| {
            format!("the source has deleted the snapshot of every {wanted}; run the mirror first")
        })?;

        if let Some(last) = copies.last().filter(|last| last.snapshot.id != copy.snapshot.id) {
            warn(&format!(
                "dfs: the source no longer has the snapshot of the last copy {}; comparing an earlier one",
                last.state.next.name
            ));
        }

        let root = complete_root(&source, snapshot, copy)?;
        let depth = if args.metadata_only { Depth::Metadata } else { Depth::Data };
        let transfer = Transfer::new(args.reading.rate, snapshot.bytes);
        let comparison = Comparison::new([source.fs.clone(), target.fs.clone()], depth, transfer);
        let compared = self.driver.run(comparison.trees([root, copy.snapshot.ino]));
        let (entries, bytes_read) = (comparison.transfer.entries.get(), comparison.transfer.read.get());
        let (listed, count) = comparison.differences();
        drop(comparison);
        if compared.is_err() || count > 0 {
            require(&source, snapshot)?;
            require(&target, &copy.snapshot)?;
        }
        compared.with_context(|| format!("cannot compare the copy {}", copy.state.next.name))?;
        Ok(Verification { snapshot: copy.state.next.name.clone(), listed, count, entries, bytes_read })
    }
}

/// Returns the source's directory in the snapshot of a copy. Fails if it shows an unfinished run, which is no backup even if equal.
fn complete_root(source: &Site, snapshot: &SnapshotReport, copy: &Copy) -> anyhow::Result<Ino> {
    let name = &copy.state.next.name;
    let states = source.states(snapshot.ino.live(), std::slice::from_ref(snapshot))?;
    ensure!(
        !states.iter().flatten().any(is_unfinished),
        "the copy {name} is incomplete, because its snapshot at the source shows an unfinished run; run the mirror again"
    );
    source.root_in(snapshot)?.with_context(|| {
        format!("{} was moved after the copy {name}; take a snapshot of it, and run the mirror", source.name)
    })
}

/// Fails if the snapshot has been deleted.
fn require(site: &Site, snapshot: &SnapshotReport) -> anyhow::Result<()> {
    let is_gone =
        site.snapshots_at_or_above().is_ok_and(|all| find_snapshot(&all, id_of(snapshot)).is_none());
    let side = site.fs.side;
    ensure!(!is_gone, "the {side} has deleted the snapshot during the comparison; repeat the command");
    Ok(())
}
