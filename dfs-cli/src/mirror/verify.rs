//! `dfs mirror verify`: compares a copy with the source's snapshot.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context, ensure};
use dfs_proto::ids::Ino;
use dfs_proto::protect::SnapshotReport;

use super::compare::{Comparison, Depth};
use super::driver::Driver;
use super::site::{Site, find_snapshot, id_of};
use super::state::{Copy, is_unfinished};
use super::transfer::Transfer;
use super::{SourceArgs, VerifyArgs};
use crate::connect::Target;
use crate::output::{bytes, counted, print_json, say, shown, warn};

pub(super) fn run(driver: &Driver, options: &Target, args: &VerifyArgs) -> anyhow::Result<ExitCode> {
    let target = Site::target(driver, options, &args.target, None)?;
    let mut copies = target.copies(&target.snapshots()?)?;
    copies
        .retain(|copy| args.snapshot.as_ref().is_none_or(|name| name.as_bytes() == &copy.snapshot.name[..]));
    let wanted = args
        .snapshot
        .as_ref()
        .map_or("complete copy".to_owned(), |name| format!("copy named {}", shown(name)));
    let newest = &copies.last().with_context(|| format!("{} has no {wanted}", target.name))?.state.source;
    // The live state has the latest address.
    let origin =
        target.state()?.map(|it| it.source).filter(|it| it.id == newest.id).unwrap_or(newest.clone());
    let source_credential = args.reading.source_credential.clone().or(origin.credential.map(PathBuf::from));
    let reading = SourceArgs { source_credential, ..args.reading };
    let source = Site::source(
        driver,
        (OsStr::new(&origin.address), Some(origin.id.ino)),
        &reading,
        args.target.timeout,
    )?;
    ensure!(source.id() == origin.id, "{} is now another cluster than the one that was copied", source.name);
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
    let comparison = Comparison::new(
        [source.fs.clone(), target.fs.clone()],
        depth,
        Transfer::new(reading.bwlimit, snapshot.bytes),
    );
    let compared = driver.run(comparison.trees([root, copy.snapshot.ino]));
    let (entries, read) = (comparison.transfer.entries.get(), comparison.transfer.read.get());
    let (listed, count) = comparison.differences();
    drop(comparison);
    if compared.is_err() || count > 0 {
        require(&source, snapshot)?;
        require(&target, &copy.snapshot)?;
    }
    compared.with_context(|| format!("cannot compare the copy {}", copy.state.next.name))?;
    report(options.json, copy, (&listed, count), (entries, read), depth)?;
    Ok(if count == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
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
    ensure!(
        !is_gone,
        "the {} has deleted the snapshot during the comparison; repeat the command",
        site.fs.side
    );
    Ok(())
}

fn report(
    json: bool,
    copy: &Copy,
    (listed, count): (&[(PathBuf, &str)], u64),
    (entries, read): (u64, u64),
    depth: Depth,
) -> anyhow::Result<()> {
    let name = &copy.state.next.name;
    if json {
        let listed = listed
            .iter()
            .map(|(path, what)| serde_json::json!({ "path": path.to_string_lossy(), "difference": what }));
        return print_json(&serde_json::json!({
            "snapshot": name,
            "equal": count == 0,
            "entries": entries,
            "bytes_read": read,
            "difference_count": count,
            "differences": Vec::from_iter(listed),
        }));
    }
    listed.iter().for_each(|(path, what)| say!("{}: {what}", shown(path)));
    let data = if depth == Depth::Data {
        format!("and {} compared", bytes(read))
    } else {
        "compared, without their data".to_owned()
    };
    if count == 0 {
        say!("The copy {name} equals the source: {} {data}.", counted(entries, "entry", "entries"));
    } else {
        let count = counted(count, "difference", "differences");
        say!("The copy {name} has {count}. `dfs mirror run --repair` makes a new, correct one.");
    }
    Ok(())
}
