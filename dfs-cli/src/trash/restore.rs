//! `dfs trash restore`: plans and executes a restore, and reports the entries that it could not restore.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use dfs_manage::progress::Progress;
use dfs_manage::restore::plan::{Found, Item, LeftOut, Obstacle, Request, Scope, journals_of, plan};
use dfs_manage::restore::{Action, Restore, name_of};
use dfs_manage::retry;
use dfs_proto::meta::FileKind;
use dfs_proto::protect::RestoreTrash;
use dfs_proto::security::CROSS_EXPORT;
use dfs_proto::status::Status;
use dfs_proto::units::NAME_MAX;
use dfs_proto::words::{in_words, shell_word};

use super::entries::Listing;
use crate::clock::Deadline;
use crate::connect::Target;
use crate::location::{Location, Resolver, make_dir_like};
use crate::output::{counted, print_json, say, shown};

/// How long a batch is repeated while the master defers some of its entries.
const DEFERRED_MAX: Duration = Duration::from_secs(30);
/// The most skipped paths that are named without `--json`.
const NAMED_MAX: usize = 10;
/// The most paths that are named as examples of each reason for leaving paths out.
const EXAMPLES_MAX: usize = 3;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// A deleted file or directory, or an existing directory to restore its latest deletion
    path: PathBuf,
    /// Only entries deleted within this time, such as 10m. An existing directory gets back all deletions of that time
    #[arg(long, value_name = "DURATION", value_parser = crate::values::age)]
    since: Option<Duration>,
    /// Restore under this new path instead
    #[arg(long, value_name = "NEW")]
    to: Option<PathBuf>,
    /// Restore this entry of `dfs trash list PATH` instead of the newest. A directory brings its contents
    #[arg(long, value_name = "N")]
    id: Option<u64>,
    /// Restore every name that has an entry, including journals, locks and earlier deletions. An old SQLite journal gets
    /// the suffix .old. Other programs' old files can mislead them, so combine this with --to
    #[arg(long)]
    all: bool,
}

struct Outcome<'a> {
    destination: &'a Location<'a>,
    restored: u64,
    skipped: Vec<(PathBuf, Status)>,
    left_out: Vec<(&'a Item, LeftOut)>,
    renamed: Vec<PathBuf>,
}

pub(super) fn run(target: &Target, args: &Args) -> anyhow::Result<()> {
    let mut resolver = Resolver::new(target);
    let source = resolver.entry(&args.path)?;
    let to = args.to.as_deref().map(|to| resolver.entry(to)).transpose()?;
    if let Some(to) = &to {
        to.require_cluster_of(&source)?;
        to.require_parent()?;
    }
    // Missing directories above the path are restored too, so list from the first of them.
    let first_missing = source.rest.first().filter(|_| to.is_none());
    let top = first_missing.map_or_else(|| source.path(), |name| source.dir.join(name));
    let mut listing = Listing::fetch(&source, &top, args.since)?;
    let path = select(&source, &listing, args.id)?;
    if top == path && listing.items.iter().any(|item| item.path == path && item.entry.kind == FileKind::File)
    {
        for journal in journals_of(&path).iter().filter(|journal| name_of(journal).len() <= NAME_MAX) {
            listing.items.extend(Listing::fetch(&source, journal, None)?.items);
        }
        listing.items.sort_by_key(|item| item.entry.id);
    }

    let (destination, to) = (to.as_ref().unwrap_or(&source), to.as_ref().map(Location::path));
    let scope = match (args.all, args.since) {
        (true, _) => Scope::Everything,
        (false, Some(_)) => Scope::AllDeletions,
        (false, None) => Scope::LatestDeletion,
    };
    let request = Request { path: &path, id: args.id, to: to.as_deref(), existing: &destination.dir, scope };
    let plan = plan(&listing.items, &request, probe);
    let status = |obstacle| if obstacle == Obstacle::Exists { Status::Exists } else { Status::NotFound };
    let mut restore = Restore::new(&plan.steps);
    restore.skipped.extend(plan.skipped.into_iter().map(|(path, obstacle)| (path, status(obstacle))));
    execute(&mut restore, destination).map_err(|error| {
        let hint = format!("; continue with `dfs trash restore {}`", shell_word(&destination.given));
        let hint = if restore.restored > 0 { hint.as_str() } else { "" };
        anyhow!("cannot restore {}: {}{hint}", shown(&args.path), in_words(error.as_ref()))
    })?;
    let Restore { restored, skipped, .. } = restore;
    let outcome = Outcome { destination, restored, skipped, left_out: plan.left_out, renamed: plan.renamed };
    let top = to.as_deref().unwrap_or(&path);
    outcome.report(target.json, (&source, &path), top)?;
    if !target.json && restored > 0 {
        say_what_remains(&mut resolver, &destination.spell(top), to.is_some());
    }
    Ok(())
}

/// Points to entries that the user may miss after a restore to `path`. The restore has succeeded, so errors are ignored.
fn say_what_remains(resolver: &mut Resolver, path: &Path, is_renamed: bool) {
    let Ok(restored) = path.symlink_metadata() else { return };
    // The master does not list the entries of other owners. An ACL that lets them write shows in the group's bits.
    if restored.is_dir() && restored.mode() & 0o022 != 0 && !rustix::process::geteuid().is_root() {
        say!("Only your own files were restored. If others had files there, they or root can restore those.");
    }
    if restored.is_file() && is_renamed {
        let listing = resolver.entry(path).and_then(|file| Listing::fetch(&file, &file.path(), None));
        if listing.is_ok_and(|listing| !listing.items.is_empty()) {
            say!("Its earlier versions have followed it; see `dfs trash list {}`.", shell_word(path));
        }
    }
}

/// Returns the path to restore: that of the entry `id`, or else the one that was named.
fn select(source: &Location, listing: &Listing, id: Option<u64>) -> anyhow::Result<PathBuf> {
    let path = source.path();
    let mut items = listing.items.iter().filter(|item| item.path.starts_with(&path)).peekable();
    if items.peek().is_none() {
        bail!("nothing was restored. {}", listing.explain_empty(source)?);
    }
    let Some(id) = id else { return Ok(path.clone()) };
    let item = items.find(|item| item.entry.id == id).with_context(|| {
        let word = shell_word(&source.given);
        format!("the trash has no entry {id} for {}; see `dfs trash list {word}`", source.name())
    })?;
    ensure!(!item.entry.is_abbreviated, "the path of entry {id} is too long; restore a directory above it");
    Ok(item.path.clone())
}

/// Returns the kind of entry at a path. An inaccessible path counts as free, which is safe because the master never overwrites.
fn probe(path: &Path) -> Found {
    path.symlink_metadata()
        .map_or(Found::Nothing, |found| if found.is_dir() { Found::Directory } else { Found::Other })
}

fn execute(restore: &mut Restore, destination: &Location) -> anyhow::Result<()> {
    let total = restore.steps.len();
    let progress = Progress::of("restoring", total as u64);
    while let Some(action) = restore.next_action(|dir| destination.inode_at(dir).ok()) {
        match action {
            Action::MakeDir { model, at } => make_dir_like(at, model)?,
            Action::Send(entries) => restore.record(send(destination, &RestoreTrash { entries })?),
        }
        progress.at((total - restore.steps.len()) as u64);
    }
    Ok(())
}

fn send(destination: &Location, batch: &RestoreTrash) -> anyhow::Result<Vec<Status>> {
    let deadline = Deadline::after(DEFERRED_MAX);
    loop {
        let results = destination.conn.call_protect(batch)?.results;
        if !results.contains(&Status::Recovering) || deadline.passed() {
            ensure!(results.len() == batch.entries.len(), "the master's reply is incomplete");
            return Ok(results);
        }
        std::thread::sleep(retry::PAUSE);
    }
}

impl Outcome<'_> {
    /// Prints the result. Fails if nothing was restored, or if an entry was skipped although its name is free.
    fn report(mut self, json: bool, (origin, path): (&Location, &Path), top: &Path) -> anyhow::Result<()> {
        let source = &origin.spell(path);
        self.skipped.sort_by_key(|(_, status)| *status == Status::Exists);
        let name = |path: &Path| shown(self.destination.spell(path));
        if json {
            let skipped = self.skipped.iter().map(|(path, status)| {
                serde_json::json!({ "path": path.to_string_lossy(), "reason": reason(*status).0 })
            });
            let left_out = self.left_out.iter().map(|(Item { path, entry }, why)| {
                let reason = if *why == LeftOut::Routine { "routine" } else { "other-deletion" };
                serde_json::json!({ "id": entry.id, "path": path.to_string_lossy(), "reason": reason })
            });
            let (skipped, left_out) = (Vec::from_iter(skipped), Vec::from_iter(left_out));
            let renamed = Vec::from_iter(self.renamed.iter().map(|path| path.to_string_lossy()));
            print_json(&serde_json::json!({
                "restored": self.restored, "skipped": skipped, "left_out": left_out, "renamed": renamed
            }))?;
        }
        if let ([(path, status)], 0) = (&self.skipped[..], self.restored)
            && path == top
        {
            let (word, is_renamed) = (shell_word(source), self.destination.spell(top) != *source);
            ensure!(*status != Status::Exists || !is_renamed, "{} exists; give --to a new path", name(top));
            ensure!(
                *status != Status::Exists,
                "{} exists and is never overwritten; see its versions with `dfs trash list {word}`, and restore one \
                 under a new name with `dfs trash restore {word} --id N --to NEW`",
                name(top)
            );
            bail!("cannot restore {}: {}", name(top), reason(*status).1);
        }
        if !json {
            if self.restored > 0 {
                say!("Restored {} to {}.", counted(self.restored, "entry", "entries"), name(top));
            }
            for (path, status) in self.skipped.iter().take(NAMED_MAX) {
                say!("Skipped {}: {}.", name(path), reason(*status).1);
            }
            if self.skipped.len() > NAMED_MAX {
                say!("Skipped {} more; --json names all.", self.skipped.len() - NAMED_MAX);
            }
            if let Some(first) = self.renamed.first() {
                let journals = counted(self.renamed.len() as u64, "old journal", "old journals");
                say!("Renamed {journals} that could damage a database, as in {}.", name(first));
            }
            say_left_out(origin, &self.left_out);
        }
        let failed = self.skipped.iter().filter(|(_, status)| *status != Status::Exists).count();
        ensure!(failed == 0, "{} not restored", counted(failed as u64, "path was", "paths were"));
        ensure!(
            self.restored > 0 || !self.skipped.is_empty(),
            "nothing was restored: the trash has no deletion there; see `dfs trash list {}`",
            shell_word(source)
        );
        ensure!(
            self.restored > 0,
            "nothing was restored: every name exists; use --to NEW for earlier versions, or --id N for another directory"
        );
        Ok(())
    }
}

fn say_left_out(origin: &Location, left_out: &[(&Item, LeftOut)]) {
    let kinds = [
        (LeftOut::Routine, "that programs removed in the course of their work"),
        (LeftOut::OtherDeletion, "of other deletions"),
    ];
    for (kind, text) in kinds {
        let mut items: Vec<&Item> =
            left_out.iter().filter(|(_, why)| *why == kind).map(|(item, _)| *item).collect();
        items.sort_unstable_by_key(|item| std::cmp::Reverse(item.entry.id));
        let names: Vec<String> =
            items.iter().take(EXAMPLES_MAX).map(|item| shown(origin.spell(&item.path))).collect();
        let more = if items.len() > EXAMPLES_MAX { ", ..." } else { "" };
        if !items.is_empty() {
            let count = counted(items.len() as u64, "name", "names");
            say!("Left out {count} {text}: {}{more}", names.join(", "));
        }
    }
    if !left_out.is_empty() {
        say!(
            "To restore those too, name them, or add --since for other deletions or --all for everything. An old \
             journal or lock can damage its program's data."
        );
    }
}

/// Returns the JSON value and the explanation for a skipped entry.
fn reason(status: Status) -> (&'static str, &'static str) {
    match status {
        Status::Exists => ("exists", "it exists; use --to NEW for the version in the trash"),
        Status::Quota => ("quota", "quota exceeded; see `dfs quota list`"),
        Status::Access | Status::NotPermitted => {
            ("access", "you may not write to its directory; use --to NEW")
        }
        Status::NotFound => {
            ("missing", "it has expired, or its directory is gone and not in your trash; try --to NEW")
        }
        CROSS_EXPORT => ("export", "it cannot cross the boundary of an export"),
        Status::Recovering => ("busy", "it is still in use; repeat the command"),
        other => ("failed", other.text()),
    }
}
