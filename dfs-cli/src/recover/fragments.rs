//! `dfs recover --adopt-fragments`: gives damaged chunks the fragments and replicas that were made after the restored metadata.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, bail};
use dfs_manage::adoption::Copies;
use dfs_manage::progress::Progress;
use dfs_proto::admin::{AdoptedCopy, ClusterStatus, DamagedChunk, ExamineChunk, ServerList, UnknownChunk};
use dfs_proto::ids::{ChunkId, Ino, ServerNum};
use dfs_proto::status::Status;
use serde_json::json;

use super::unknown::fetch;
use crate::clock::Deadline;
use crate::connect::{Connection, Target, status_of};
use crate::damaged::{losses, titles};
use crate::output::{counted, print_json, say};

/// The master finds damage in the background. The command ends when it has adopted nothing for this long, or when every
/// unavailable chunk is listed as damaged.
const QUIET: Duration = Duration::from_secs(10);
const ROUND: Duration = Duration::from_millis(500);

/// Has the servers verify the replicas and fragments that may hold the data of damaged chunks.
struct Search<'a> {
    conn: &'a Connection,
    unknown: Vec<UnknownChunk>,
    copies: Copies,
    examined: BTreeSet<(ChunkId, ServerNum)>,
    unresponsive: BTreeSet<ServerNum>,
}

impl Search<'_> {
    fn new(conn: &Connection) -> anyhow::Result<Search<'_>> {
        let (examined, unresponsive) = Default::default();
        Ok(Search { conn, unknown: fetch(conn)?, copies: Copies::default(), examined, unresponsive })
    }

    fn examine_for(&mut self, damaged: &[&DamagedChunk]) -> anyhow::Result<()> {
        let slots: BTreeSet<_> = damaged.iter().map(|it| (it.index, it.ino)).collect();
        let indexes: BTreeSet<_> = damaged.iter().map(|it| it.index).collect();
        // A fragment is on one server. That of a shared chunk names only one of its files.
        let may_fit = |it: &&UnknownChunk| {
            slots.contains(&(it.index, it.ino)) || (it.servers.len() == 1 && indexes.contains(&it.index))
        };
        let unknown = self.unknown.iter().filter(may_fit).map(|it| (it.chunk, &it.servers));
        let stale = damaged.iter().filter_map(|it| Some((it.chunk, it.stale.as_ref()?)));
        let all = unknown
            .chain(stale)
            .flat_map(|(chunk, servers)| servers.iter().map(move |server| (chunk, *server)));
        let wanted: Vec<_> = all.filter(|piece| self.examined.insert(*piece)).collect();
        let progress = Progress::show("verifying the unknown replicas");
        for (done, &(chunk, server)) in wanted.iter().enumerate() {
            progress.say(format!("verifying the unknown replicas: {done} of {}", wanted.len()));
            if !self.unresponsive.contains(&server) {
                self.examine(chunk, server)?;
            }
        }
        Ok(())
    }

    fn examine(&mut self, chunk: ChunkId, server: ServerNum) -> anyhow::Result<()> {
        match self.conn.call(&ExamineChunk { chunk, server }) {
            Ok(examined) => self.copies.add(server, &examined),
            // The other pieces may suffice, unless it is the master that has failed.
            Err(error) => {
                self.conn.call(&ClusterStatus {}).context("cannot verify the unknown replicas")?;
                eprintln!("dfs: warning: cannot verify replica {chunk} on {server}: {error:#}");
                if matches!(status_of(&error), Some(Status::Deadline | Status::Disconnected)) {
                    eprintln!("dfs: warning: skipping the other unknown replicas on {server}");
                    self.unresponsive.insert(server);
                }
            }
        }
        Ok(())
    }

    /// Offers the master the copies of a chunk, and returns the chunk that it has accepted.
    fn offer(
        &self,
        damaged: &DamagedChunk,
        allow_older: bool,
        is_trial: bool,
    ) -> anyhow::Result<Option<ChunkId>> {
        for offer in self.copies.offers(damaged, allow_older, is_trial) {
            let adopted = offer.copy.age().0;
            let result = match &offer.copy {
                AdoptedCopy::Stripe(stripe) if adopted == damaged.chunk && !is_trial => {
                    self.conn.call(stripe)
                }
                // The master knows no other kind of adoption.
                _ if damaged.stale.is_none() => continue,
                _ => self.conn.call(&offer),
            };
            let Err(error) = result else { return Ok(Some(adopted)) };
            // There are too few pieces, the chunk may have newer data, or it is no longer damaged.
            use Status::{Busy, NoChunk, NoSource, NotSupported, WrongChunkVersion};
            if !matches!(
                status_of(&error),
                Some(NoSource | Busy | NoChunk | WrongChunkVersion | NotSupported)
            ) {
                return Err(error).context(format!("cannot adopt a copy of chunk {}", damaged.chunk));
            }
        }
        Ok(None)
    }
}

/// Returns one of these chunks that has a complete and current copy.
pub(crate) fn recoverable(conn: &Connection, damaged: &[&DamagedChunk]) -> anyhow::Result<Option<ChunkId>> {
    if damaged.iter().all(|chunk| chunk.stale.is_none()) {
        return Ok(None);
    }
    let mut search = Search::new(conn)?;
    search.examine_for(damaged)?;
    let servers =
        if search.unresponsive.is_empty() { Vec::new() } else { conn.call(&ServerList {})?.servers };
    if let Some(server) = servers.iter().find(|it| it.up && search.unresponsive.contains(&it.addr.num)) {
        let num = server.addr.num;
        bail!("server {num} may have a copy of the data, but does not respond; repeat this command later");
    }
    for chunk in damaged {
        if search.offer(chunk, false, true)?.is_some() {
            return Ok(Some(chunk.chunk));
        }
    }
    Ok(None)
}

/// Fails if an unknown or stale copy can recover any damaged chunk, also one that only a snapshot or a clone has.
pub(super) fn check_none_recoverable(conn: &Connection) -> anyhow::Result<()> {
    let (limit, mut listed) = (Deadline::after(QUIET), losses(conn, None)?);
    while !limit.passed() && conn.call(&ClusterStatus {})?.chunks_unavailable > listed.len() as u64 {
        std::thread::sleep(ROUND);
        listed = losses(conn, None)?;
    }
    let damaged: Vec<_> = listed.iter().map(|loss| &loss.chunk).filter(|it| !it.conflict).collect();
    if let Some(chunk) = recoverable(conn, &damaged)? {
        bail!(
            "nothing was deleted, because the servers still have the data of the damaged chunk {chunk}; run `dfs recover --adopt-fragments`"
        );
    }
    Ok(())
}

pub(super) fn adopt(target: &Target, allow_older: bool) -> anyhow::Result<()> {
    let conn = target.connection(None)?;
    let mut search = Search::new(&conn)?;
    // Each adopted chunk, and the files that now have a later one.
    let (mut adopted, mut newer) = (BTreeSet::<ChunkId>::new(), BTreeSet::<Ino>::new());
    let (mut offered, mut quiet) = (BTreeSet::new(), Deadline::after(QUIET));
    let left = loop {
        let listed = losses(&conn, None)?;
        // An adopted chunk is listed as damaged until its servers have reported their pieces.
        let damaged = || listed.iter().map(|loss| &loss.chunk).filter(|it| !it.conflict);
        let new: Vec<&DamagedChunk> = damaged().filter(|it| offered.insert((it.chunk, it.ino))).collect();
        search.examine_for(&new)?;
        let before = adopted.len();
        for chunk in new {
            if !adopted.contains(&chunk.chunk)
                && let Some(copy) = search.offer(chunk, allow_older, false)?
            {
                adopted.insert(copy);
                newer.extend((copy != chunk.chunk).then_some(chunk.ino));
            }
        }
        let left: BTreeSet<ChunkId> =
            damaged().map(|it| it.chunk).filter(|it| !adopted.contains(it)).collect();
        if adopted.len() > before {
            quiet = Deadline::after(QUIET);
        } else if conn.call(&ClusterStatus {})?.chunks_unavailable <= left.len() as u64 {
            break left.len();
        } else if quiet.passed() {
            eprintln!(
                "dfs: warning: some unavailable chunks have not been examined yet; repeat this command later"
            );
            break left.len();
        }
        std::thread::sleep(ROUND);
    };
    if target.json {
        return print_json(&json!({ "adopted": adopted.len(), "damaged": left, "newer_inodes": newer }));
    }
    print_result(adopted.len() as u64, &titles(&conn, newer.into_iter()), left, allow_older);
    Ok(())
}

fn print_result(adopted: u64, newer: &[String], left: usize, allow_older: bool) {
    say!("Recovered {} from unknown fragments and replicas.", counted(adopted, "chunk", "chunks"));
    if !newer.is_empty() {
        say!(
            "These files were written after the restored metadata. They have their earlier size, with the later contents:"
        );
        newer.iter().for_each(|file| say!("  {file}"));
    }
    if left > 0 {
        say!(
            "Still damaged: {left}; see `dfs damaged`. If servers are down, start or remove them, and repeat this command. Data that was deleted since the backup needs `dfs discard-damaged`."
        );
        if !allow_older {
            say!(
                "If the newest data is lost for good, --allow-older also uses copies that may lack the last writes."
            );
        }
    }
}
