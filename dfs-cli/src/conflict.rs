//! `dfs conflict`: lists the blocks in which replicas differed, exports each server's version, and resolves the conflict.

mod export;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{anyhow, bail, ensure};
use clap::Subcommand;
use dfs_manage::progress::Progress;
use dfs_proto::admin::{
    ClusterStatus, ComparisonReport, ConflictId, ConflictReport, ConflictState, ConflictVersion,
    ListConflicts, ReadConflict, Resolution, ResolveConflict, ServerList, ServerReport,
};
use dfs_proto::contents::{BLOCK_DATA_MAX, BlockData};
use dfs_proto::ids::{ChunkId, Ino};
use dfs_proto::status::Status;

use crate::clock::Deadline;
use crate::connect::{Connection, Target, status_of};
use crate::damaged::{byte_ranges, format_ranges};
use crate::output::{Pairs, Tone, confirm, counted, print_json, say, shown, warn};
use crate::server;

pub(crate) const ADVICE: &str = "Where replicas differ without a majority, `dfs conflict export PATH --from SERVER --to FILE` writes a \
    server's version, and `dfs conflict choose PATH --from SERVER` makes it the file's data.";
/// The limit for the repair of one chunk. The master retries a failed one after 30 s.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(90);
/// The most byte ranges on a line. `--json` has them all.
const RANGES_SHOWN: usize = 8;

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// List the conflicts, and the servers that keep a version of each
    List {
        /// List only those of this file on a dfs mount
        path: Option<PathBuf>,
    },
    /// Write a copy of the file that has one server's version of the conflicting blocks
    ///
    /// With --chunk and no path, the copy has only those blocks, at their offsets.
    Export {
        #[command(flatten)]
        selection: Selection,
        #[command(flatten)]
        source: Source,
        /// The file to create
        #[arg(long, value_name = "FILE")]
        to: PathBuf,
    },
    /// Copy one server's version of the undecided blocks to all replicas
    ///
    /// The choice is final, and also applies to snapshots and clones that share the chunk. The other versions can be exported until `dfs conflict release`.
    Choose {
        #[command(flatten)]
        selection: Selection,
        #[command(flatten)]
        source: Source,
    },
    /// Delete the kept versions of resolved conflicts
    Release {
        #[command(flatten)]
        selection: Selection,
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
    },
}

#[derive(Debug, clap::Args)]
#[group(required = true, multiple = true)]
pub(crate) struct Selection {
    /// A file on a dfs mount, or in a snapshot
    path: Option<PathBuf>,
    /// Only this chunk from `dfs conflict list`. It needs no path, so it also works for a deleted file
    #[arg(long, value_name = "ID", value_parser = parse_chunk)]
    chunk: Option<ChunkId>,
}

#[derive(Debug, clap::Args)]
pub(crate) struct Source {
    /// The server's name or number. If several are given, each chunk takes the first that has a version
    #[arg(long, value_name = "SERVER", required = true, value_delimiter = ',')]
    from: Vec<String>,
}

fn parse_chunk(text: &str) -> Result<ChunkId, &'static str> {
    u64::from_str_radix(text, 16).map(ChunkId).map_err(|_| "expected a chunk ID of 16 hexadecimal digits")
}

pub(crate) fn run(target: &Target, command: &Command) -> anyhow::Result<()> {
    match command {
        Command::List { path } => list(target, path.as_deref()),
        Command::Export { selection, source, to } => {
            let (conn, mut conflicts) = selection.find(target)?;
            if conflicts.iter().any(is_unresolved) {
                // The copy shows the result of a choice, which leaves repaired blocks alone.
                conflicts.retain(is_unresolved);
            }
            export::write(&conn, &source.assign(&conn, conflicts)?, selection.path.as_deref(), to)
        }
        Command::Choose { selection, source } => choose(target, selection, source),
        Command::Release { selection, yes } => release(target, selection, *yes),
    }
}

/// Returns the conflicts of one file, or of all.
fn fetch(conn: &Connection, ino: Option<Ino>) -> anyhow::Result<Vec<ConflictReport>> {
    let (mut all, mut next) = (Vec::new(), Some(ConflictId::default()));
    while let Some(from) = next {
        let part = conn.call(&ListConflicts { ino, from })?;
        all.extend(part.conflicts);
        next = part.next;
    }
    all.sort_by(|left, right| (&left.path, left.offset).cmp(&(&right.path, right.offset)));
    Ok(all)
}

fn conflicts_of(target: &Target, path: Option<&Path>) -> anyhow::Result<(Connection, Vec<ConflictReport>)> {
    if let Some(dir) = path.filter(|path| path.is_dir()) {
        bail!("{} is a directory; name a file, or run `dfs conflict list` without a path", shown(dir));
    }
    if let Some(missing) = path.filter(|path| matches!(path.try_exists(), Ok(false))).map(shown) {
        bail!("{missing} does not exist; give the file's path on a mount, or only --chunk if it was deleted");
    }
    let ino = path.map(|path| target.inode_of(path)).transpose()?;
    let conn = target.connection(path)?;
    let conflicts = fetch(&conn, ino)?;
    Ok((conn, conflicts))
}

impl Selection {
    fn find(&self, target: &Target) -> anyhow::Result<(Connection, Vec<ConflictReport>)> {
        let (conn, mut conflicts) = conflicts_of(target, self.path.as_deref())?;
        conflicts.retain(|conflict| self.chunk.is_none_or(|chunk| chunk == conflict.id.chunk));
        let chunk = self.chunk.map(|chunk| format!("chunk {chunk}"));
        let names = Vec::from_iter(chunk.into_iter().chain(self.path.as_ref().map(shown)));
        ensure!(
            !conflicts.is_empty(),
            "{} has no conflict; see `dfs conflict list`, and give only --chunk for a file that was deleted or replaced",
            names.join(" of ")
        );
        Ok((conn, conflicts))
    }
}

/// One server's version of a conflict's blocks.
struct Version {
    conflict: ConflictReport,
    server: ServerReport,
}

impl Source {
    fn assign(&self, conn: &Connection, conflicts: Vec<ConflictReport>) -> anyhow::Result<Vec<Version>> {
        let known = conn.call(&ServerList {})?;
        let servers =
            self.from.iter().map(|name| server::find(&known, name)).collect::<anyhow::Result<Vec<_>>>()?;
        let assign = |conflict: ConflictReport| {
            let keeps = |server: &&ServerReport| {
                conflict.versions.iter().any(|version| version.server == server.addr.num)
            };
            // The master knows whether another server has a replica to offer instead.
            let server = servers.iter().find(keeps).unwrap_or(&servers[0]).clone();
            Version { conflict, server }
        };
        Ok(conflicts.into_iter().map(assign).collect())
    }
}

impl Version {
    fn blocks(&self) -> impl Iterator<Item = u32> + '_ {
        self.conflict.runs.iter().flat_map(|(first, count)| *first..first + count)
    }

    fn read(
        &self,
        conn: &Connection,
        mut take: impl FnMut(BlockData) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let (id, name) = (self.conflict.id, &self.server.name);
        ensure!(self.server.up, "{name} is down; start it, or name another server");
        for blocks in self.blocks().collect::<Vec<_>>().chunks(BLOCK_DATA_MAX) {
            let request = ReadConflict { id, server: self.server.addr.num, blocks: blocks.to_vec() };
            let reply = conn.call(&request).map_err(|error| match status_of(&error) {
                Some(Status::NotFound) => anyhow!(
                    "{name} has no version of chunk {}; add one of {} to --from",
                    id.chunk,
                    keepers(&self.conflict)
                ),
                _ => error.context(format!("cannot read the version of chunk {} on {name}", id.chunk)),
            })?;
            reply.blocks.into_iter().try_for_each(&mut take)?;
        }
        Ok(())
    }
}

fn is_unresolved(conflict: &ConflictReport) -> bool {
    matches!(conflict.state, ConflictState::Undecided | ConflictState::Repairing)
}

fn keepers(conflict: &ConflictReport) -> String {
    let label = |ConflictVersion { name, lost, up, .. }: &ConflictVersion| match (lost, up) {
        (false, true) => name.clone(),
        (false, false) => format!("{name} (down)"),
        (true, true) => format!("{name} (rejected)"),
        (true, false) => format!("{name} (rejected, down)"),
    };
    conflict.versions.iter().map(label).collect::<Vec<_>>().join(", ")
}

fn print(conflicts: &[ConflictReport]) {
    for of_file in conflicts.chunk_by(|left, right| left.path == right.path) {
        say!("{}", of_file[0].path);
        for conflict in of_file {
            let (runs, more) = conflict.runs.split_at(conflict.runs.len().min(RANGES_SHOWN));
            let ranges = format_ranges(&byte_ranges(conflict.offset, runs, u64::MAX));
            let more = if more.is_empty() { String::new() } else { format!(" and {} more", more.len()) };
            let state = match conflict.state {
                ConflictState::Undecided => "undecided",
                ConflictState::Repairing => "being repaired",
                ConflictState::Repaired => "repaired",
                ConflictState::Deleted => "no longer in use",
            };
            let (chunk, keepers) = (conflict.id.chunk, keepers(conflict));
            say!("  {ranges}{more} (chunk {chunk}): {state}; versions on {keepers}");
        }
    }
}

fn list(target: &Target, path: Option<&Path>) -> anyhow::Result<()> {
    let (conn, conflicts) = conflicts_of(target, path)?;
    if conn.call(&ClusterStatus {})?.comparison.uncompared > 0 {
        warn("some chunks have not been compared yet, so this list may be incomplete; see `dfs status`");
    }
    if target.json {
        return print_json(&conflicts);
    }
    print(&conflicts);
    if conflicts.is_empty() {
        say!("no conflicts");
    } else if conflicts.iter().any(|conflict| conflict.state == ConflictState::Undecided) {
        say!("{ADVICE}");
    }
    Ok(())
}

fn choose(target: &Target, selection: &Selection, source: &Source) -> anyhow::Result<()> {
    let (conn, mut conflicts) = selection.find(target)?;
    conflicts.retain(is_unresolved);
    ensure!(
        !conflicts.is_empty(),
        "the conflict is already resolved, and the file may have been written since; to use another version, export it and copy it over the file"
    );
    conflicts.retain(|conflict| conflict.state == ConflictState::Undecided || selection.chunk.is_some());
    ensure!(
        !conflicts.is_empty(),
        "a version has already won, and awaits its repair; to override that, add --chunk with the ID from `dfs conflict list`"
    );
    let versions = source.assign(&conn, conflicts)?;
    // Nothing is decided unless every chosen version is readable.
    versions.iter().try_for_each(|version| version.read(&conn, |_| Ok(())))?;
    for Version { conflict, server } in &versions {
        let is_undecided = conflict.state == ConflictState::Undecided;
        let choice = if is_undecided { Resolution::Choose } else { Resolution::Override };
        conn.call(&ResolveConflict { id: conflict.id, resolution: choice(server.addr.num) })?;
    }
    let progress = Progress::show("repairing the replicas");
    for id in versions.iter().map(|version| version.conflict.id) {
        let repaired = Deadline::after(REPAIR_TIMEOUT).wait_for(|| {
            let now = conn.call(&ListConflicts { ino: None, from: id })?.conflicts;
            Ok(now.iter().all(|conflict| conflict.id != id || !is_unresolved(conflict)))
        })?;
        ensure!(
            repaired,
            "the choice is recorded, but chunk {} is not repaired yet; the master keeps trying: check `dfs status`",
            id.chunk
        );
    }
    drop(progress);
    let path = &versions[0].conflict.path;
    say!("resolved the conflict in {path}; the other versions are kept until `dfs conflict release`");
    Ok(())
}

fn release(target: &Target, selection: &Selection, yes: bool) -> anyhow::Result<()> {
    let (_, conflicts) = selection.find(target)?;
    if let Some(conflict) = conflicts.iter().find(|conflict| is_unresolved(conflict)) {
        bail!(
            "the conflict in chunk {} is not resolved, so its versions are still needed; see `dfs conflict list`",
            conflict.id.chunk
        );
    }
    if !yes {
        print(&conflicts);
        say!("This permanently deletes the kept versions. The file does not change.");
        confirm("the word", "release")?;
    }
    // The master may have closed the idle connection during the prompt.
    let conn = target.connection(selection.path.as_deref())?;
    for ConflictReport { id, versions, .. } in &conflicts {
        conn.call(&ResolveConflict { id: *id, resolution: Resolution::Release })?;
        let file = format!("conflicts/{}-{}.blocks", id.chunk, id.version.0);
        for version in versions.iter().filter(|version| !version.up) {
            warn(&format!("{} is down; you can delete {file} on its disk", version.name));
        }
    }
    say!("released {}", counted(conflicts.len() as u64, "conflict", "conflicts"));
    Ok(())
}

/// Warns if a drained server still keeps versions of resolved conflicts, which a drain does not move.
pub(crate) fn warn_of_versions_on(target: &Target, server: &ServerReport) -> anyhow::Result<()> {
    let conflicts = fetch(&target.connection(None)?, None)?;
    let versions = conflicts.iter().flat_map(|conflict| &conflict.versions);
    let count = versions.filter(|version| version.server == server.addr.num).count();
    if count > 0 {
        warn(&format!(
            "it keeps its versions of {}; export those that you need first: see `dfs conflict list`",
            counted(count as u64, "conflict", "conflicts")
        ));
    }
    Ok(())
}

/// Adds the lines of `dfs status` about the comparison of a cluster's `chunks`.
pub(crate) fn describe_comparison(report: &ComparisonReport, chunks: u64, page: &mut Pairs) {
    let &ComparisonReport { uncompared, unresolved, resolved, .. } = report;
    if uncompared > 0 {
        let text = format!("{uncompared} of {chunks}; their replicas are being compared by content");
        page.toned("  not compared", text, Tone::Bad);
    }
    if unresolved + resolved > 0 {
        let text = format!("{unresolved} unresolved, {resolved} resolved; see `dfs conflict list`");
        page.toned("  conflicts", text, Tone::bad_if(unresolved > 0));
    }
}
