//! `dfs trash restore`: carries out a plan in batches, and reports what it could not restore.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use dfs_proto::ids::Ino;
use dfs_proto::meta::FileKind;
use dfs_proto::protect::restore::{Found, Item, LeftOut, Obstacle, Request, Scope, Step, journals_of, plan};
use dfs_proto::protect::{RestoreTrash, TRASH_BATCH, Undelete};
use dfs_proto::security::CROSS_EXPORT;
use dfs_proto::status::Status;
use dfs_proto::units::NAME_MAX;
use dfs_proto::words::{in_words, shell_word};

use super::entries::Listing;
use crate::clock::Deadline;
use crate::connect::Target;
use crate::location::{Location, Resolver, make_dir_like, name_of};
use crate::output::{counted, print_json, say, shown};
use crate::progress::Progress;

/// How long a batch is repeated while the master defers some of its entries.
const DEFERRED_MAX: Duration = Duration::from_secs(30);
const DEFERRED_PAUSE: Duration = Duration::from_millis(100);
/// The most skipped paths that are named without `--json`.
const NAMED_MAX: usize = 10;
/// The same for each kind of path that is left out.
const EXAMPLES_MAX: usize = 3;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// A deleted file or directory, or an existing directory to restore its latest deletion
    path: PathBuf,
    /// Only entries deleted within this time, such as 10m. An existing directory gets back all deletions of that time
    #[arg(long, value_name = "DURATION", value_parser = super::age)]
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

struct Restorer<'a> {
    destination: &'a Location<'a>,
    /// The inodes of the destination directories; `None` if the restore of one has failed.
    dirs: HashMap<PathBuf, Option<Ino>>,
    batch: Vec<(PathBuf, Undelete)>,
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
    let top = source
        .rest
        .first()
        .filter(|_| to.is_none())
        .map_or_else(|| source.path(), |name| source.dir.join(name));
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
    let skipped = plan.skipped.into_iter().map(|(path, obstacle)| (path, status(obstacle))).collect();
    let mut restorer = Restorer {
        destination,
        dirs: HashMap::new(),
        batch: Vec::new(),
        restored: 0,
        skipped,
        left_out: plan.left_out,
        renamed: plan.renamed,
    };
    restorer.run(&plan.steps).map_err(|error| {
        let hint = format!("; continue with `dfs trash restore {}`", shell_word(&destination.given));
        let hint = if restorer.restored > 0 { hint.as_str() } else { "" };
        anyhow!("cannot restore {}: {}{hint}", shown(&args.path), in_words(error.as_ref()))
    })?;
    restorer.report(target.json, (&source, &path), to.as_deref().unwrap_or(&path))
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

/// An inaccessible path counts as free, because the master never overwrites.
fn probe(path: &Path) -> Found {
    path.symlink_metadata()
        .map_or(Found::Nothing, |found| if found.is_dir() { Found::Directory } else { Found::Other })
}

impl Restorer<'_> {
    fn run(&mut self, steps: &[Step]) -> anyhow::Result<()> {
        let progress = Progress::of("restoring", steps.len() as u64);
        for (done, step) in (0..).zip(steps) {
            progress.at(done);
            match step {
                Step::MakeDir { model, at } => {
                    self.flush()?;
                    make_dir_like(at, model)?;
                }
                Step::Restore { item, to } => {
                    let parent = self.parent_of(to);
                    if item.entry.kind == FileKind::Dir {
                        self.dirs.insert(to.clone(), parent.map(|_| item.entry.ino));
                    }
                    let Some(parent) = parent else { continue };
                    let undelete =
                        Undelete { id: item.entry.id, ino: item.entry.ino, parent, name: name_of(to) };
                    self.batch.push((to.clone(), undelete));
                }
                Step::RestoreInPlace { item: Item { path, entry } } => {
                    let undelete =
                        Undelete { id: entry.id, ino: entry.ino, parent: entry.parent, name: name_of(path) };
                    self.batch.push((path.clone(), undelete));
                }
            }
            if self.batch.len() == TRASH_BATCH {
                self.flush()?;
            }
        }
        self.flush()
    }

    /// Returns `None` if the directory is unavailable. That is reported once, for the directory.
    fn parent_of(&mut self, path: &Path) -> Option<Ino> {
        let dir = path.parent()?;
        if let Some(known) = self.dirs.get(dir) {
            return *known;
        }
        let ino = self.destination.inode_at(dir).ok();
        if ino.is_none() {
            self.skipped.push((dir.to_owned(), Status::Access));
        }
        self.dirs.insert(dir.to_owned(), ino);
        ino
    }

    fn flush(&mut self) -> anyhow::Result<()> {
        if self.batch.is_empty() {
            return Ok(());
        }
        let (paths, entries): (Vec<_>, Vec<_>) = self.batch.drain(..).unzip();
        let (request, give_up) = (RestoreTrash { entries }, Deadline::after(DEFERRED_MAX));
        let results = loop {
            let results = self.destination.line.call(&request)?.results;
            if !results.contains(&Status::Recovering) || give_up.passed() {
                break results;
            }
            std::thread::sleep(DEFERRED_PAUSE);
        };
        ensure!(results.len() == paths.len(), "the master's reply is incomplete");
        for (path, status) in paths.into_iter().zip(results) {
            if status == Status::Ok {
                self.restored += 1;
                continue;
            }
            if let Some(dir) = self.dirs.get_mut(&path) {
                *dir = None;
            }
            if path.parent().and_then(|dir| self.dirs.get(dir)) != Some(&None) {
                self.skipped.push((path, status));
            }
        }
        Ok(())
    }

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
            say!(
                "Left out {} {text}: {}{more}",
                counted(items.len() as u64, "name", "names"),
                names.join(", ")
            );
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
