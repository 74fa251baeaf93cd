//! The checks after healing. The cluster must converge within a bound and serve every file. Each chunk must have its
//! goal of identical replicas, and `dfs fsck` must find nothing.

use std::fmt::Write as _;
use std::sync::Arc;

use bytes::Bytes;
use dfs_client::Client;
use dfs_client::net::{LinkId, Net, NetError};
use dfs_master::core::state::chunks::ChunkMeta;
use dfs_proto::admin::{
    ChunkReport, ClusterReport, ClusterStatus, FileInfo, FileReport, Finding, FindingKind, Fsck, FsckServer,
    ScrubNow, ScrubStatus, ServerList, ServerScrub, StripeReport,
};
use dfs_proto::checksum::digest_of;
use dfs_proto::conn::Role;
use dfs_proto::ids::{ChunkId, DiskId, Ino, ServerNum};
use dfs_sim_disk::Rng;

use super::Shared;
use super::client::SimNet;
use super::fabric::Node;
use super::protection::operator::past_losses;
use super::work::{self, ROOT};
use super::world::World;
use crate::model::names::NameOp;
use crate::model::stamp::SECTOR;
use crate::model::{Actor, FileNum};

/// The time limit for convergence after the programs have ended. It is ten times the longest single wait, a session
/// lease, because waits can follow one another.
const CONVERGE_LIMIT_US: u64 = 100_000_000;
/// The load policy's time limit for the removal of one replica, and its next step.
const LOWER_TIMEOUT_US: u64 = 31_000_000;
/// The master's scans that convergence can need: one finds work, one finds the work that this enables, and one counts none.
const CONVERGE_SCANS: u64 = 3;
/// The time that each slice adds to a scan: a tick of the simulated master, and twice that in the rest before the next scan.
const SCAN_SLICE_US: u64 = 3 * 100_000;
const POLL_US: u64 = 300_000;
/// The number of polls without a moving replica after which rebalancing counts as finished. They span more than three
/// of the master's scans of the chunks.
const STABLE_POLLS: u32 = 30;
/// The number of rechecks of a finding, as in `dfs fsck`.
const RECHECKS: u32 = 3;
const RECHECK_PAUSE_US: u64 = 1_200_000;
/// The time limit for reading everything.
const READ_LIMIT_US: u64 = 60_000_000;

/// Describes the writes and flushes that never returned.
#[must_use]
pub fn unfinished(world: &World) -> String {
    let writes = world.history.writes.iter().filter(|write| write.returned.is_none());
    let flushes = world.history.flushes.iter().filter(|flush| flush.returned.is_none());
    let alive = |actor: Actor| world.is_alive(Node::Client(actor.client));
    let mut text = String::new();
    for write in writes.filter(|write| alive(write.actor)) {
        let _ = write!(text, " {:?} writes {:?} of {:?};", write.actor, write.stamp, write.file);
    }
    for flush in flushes.filter(|flush| alive(flush.actor)) {
        let _ = write!(text, " {:?} {:?} of {:?};", flush.actor, flush.kind, flush.file);
    }
    if world.shape.masters > 1 {
        for (node, core) in world.masters.cores() {
            let _ = write!(text, " {node:?}: {:?};", core.group_report());
        }
    }
    if text.is_empty() { " no write or flush, but an open, a read or a name".to_owned() } else { text }
}

/// Returns the time limit for convergence. Some seeds scan one chunk per tick, and then need minutes for a few hundred.
fn converge_limit_us(world: &mut World) -> u64 {
    let chunks = world.masters.state().map_or(0, |state| state.chunks.len());
    let slices = chunks / world.shape.geometry.scan_slice as u64;
    // A replica without a file cannot withdraw, so a recovery removes it. The load policy notices that only at its timeout.
    let unwritten = world.masters.state().into_iter().flat_map(|state| state.chunks.iter_from(ChunkId(0)));
    let most = unwritten.filter(|(_, meta)| !meta.synced).map(|(_, meta)| meta.layout.replicas().len()).max();
    let surplus = most.unwrap_or(0).saturating_sub(usize::from(world.shape.goal)) as u64;
    CONVERGE_LIMIT_US + CONVERGE_SCANS * slices * SCAN_SLICE_US + surplus * LOWER_TIMEOUT_US
}

/// Runs all checks of the healed cluster.
pub(super) async fn verify(shared: &Arc<Shared>) {
    let new = shared.act(|world| world.new_client(Role::Tool, None));
    let net = SimNet::new(Arc::clone(shared), new.node);
    let Some(link) = corrupt(shared, &net).await else { return };
    if let Err(error) = scrub(shared, &net, link).await {
        return shared.act(|world| world.violate("alive", format!("no scrub begins: {error}")));
    }
    let read = work::within(shared, READ_LIMIT_US, read_all(shared)).await;
    if read.is_err() {
        shared
            .act(|world| world.violate("alive", format!("reading everything takes over {READ_LIMIT_US} us")));
        return;
    }
    // Wait for the repair of the corruption that the reads found.
    let Some(link) = await_convergence(shared, &net, "reading everything").await else { return };
    fsck(shared, &net, link).await;
    let files = shared.act(|world| {
        check_finalized(world);
        world.files.clone()
    });
    for (file, ino) in files {
        match net.request(link, &FileInfo { ino, from: dfs_proto::units::ChunkIndex(0) }).await {
            Ok(report) => shared.act(|world| check_replicas(world, file, &report)),
            Err(error) => {
                shared.act(|world| world.violate("alive", format!("no report of {file:?}: {error}")))
            }
        }
    }
}

/// Checks that a scrub and the repairs after it give every chunk its goal of intact replicas, and that fsck is clean.
pub(super) async fn converge(shared: &Arc<Shared>) {
    let new = shared.act(|world| world.new_client(Role::Tool, None));
    let net = SimNet::new(Arc::clone(shared), new.node);
    let Some(link) = await_convergence(shared, &net, "the lasting fault").await else { return };
    if let Err(error) = scrub(shared, &net, link).await {
        return shared.act(|world| world.violate("alive", format!("no scrub begins: {error}")));
    }
    let (mut last, limit_us) = (String::new(), shared.act(converge_limit_us));
    let repaired = work::within(shared, limit_us, async {
        poll_until_converged(shared, &net).await;
        while let Err(why) = shared.act(|world| all_intact(world)) {
            last = why;
            shared.sleep_us(POLL_US).await;
        }
    });
    if repaired.await.is_err() {
        return shared.act(|world| {
            let why = if last.is_empty() { pending_work(world) } else { last };
            world.violate("whole", format!("not repaired {limit_us} us after a scrub began: {why}"));
        });
    }
    let Some(link) = await_convergence(shared, &net, "the repairs").await else { return };
    fsck(shared, &net, link).await;
    shared.act(check_finalized);
}

/// Fails if a chunk is below its goal, or has a member with a damaged replica.
fn all_intact(world: &World) -> Result<(), String> {
    let state = world.masters.state().ok_or("no master has the newest state")?;
    for (chunk, meta) in state.chunks.iter_from(ChunkId(0)) {
        if !meta.is_active()
            || (!meta.is_coded() && meta.layout.replicas().len() < usize::from(world.shape.goal))
        {
            return Err(format!("chunk {chunk} is {meta:?}"));
        }
        pieces_intact(world, chunk, &meta)?;
    }
    Ok(())
}

fn pieces_intact(world: &World, chunk: ChunkId, meta: &ChunkMeta) -> Result<(), String> {
    let replicas = meta.layout.replicas().iter().map(|server| (chunk, server));
    for (id, server) in replicas.chain(meta.layout.fragments().map(|fragment| (fragment.id, fragment.server)))
    {
        if let Some(Node::Server(num)) = world.fabric.server_of(server) {
            super::rot::check_intact(world, num.into(), id).map_err(|why| format!("chunk {chunk}: {why}"))?;
        }
    }
    Ok(())
}

/// Returns whether a chunk has the layout in which the run ends: its goal of replicas, or a whole stripe alone.
fn has_final_layout(world: &World, chunk: &ChunkReport) -> bool {
    let is_whole = |stripe: &StripeReport| {
        world.shape.coding.is_some_and(|it| it.code == stripe.code)
            && stripe.redundancy == Some(stripe.code.parity)
    };
    let meta = world.masters.state().and_then(|state| state.chunks.get(chunk.chunk));
    // Snapshots and the trash may share the chunk, with the settings that their files had.
    let is_shared = chunk.places > 1;
    match &chunk.stripe {
        Some(stripe) => chunk.members.is_empty() && (is_shared || (world.stays_cold() && is_whole(stripe))),
        None if world.stays_cold()
            && !is_shared
            && meta.is_some_and(|meta| meta.written && meta.digest != digest_of(&[]).0) =>
        {
            false
        }
        None => !chunk.recovering && chunk.members.len() == usize::from(world.shape.goal),
    }
}

/// Waits for convergence, then flips bits in the files' chunks.
async fn corrupt(shared: &Arc<Shared>, net: &SimNet) -> Option<LinkId> {
    let link = await_convergence(shared, net, "healing").await?;
    let files = shared.act(|world| world.files.clone());
    for (_, ino) in files {
        if let Ok(report) = net.request(link, &FileInfo { ino, from: dfs_proto::units::ChunkIndex(0) }).await
        {
            shared.act(|world| super::rot::flip(world, &report));
        }
    }
    Some(link)
}

/// Starts a scrub on all servers. Convergence then requires that each has finished it.
async fn scrub(shared: &Arc<Shared>, net: &SimNet, link: LinkId) -> Result<(), NetError> {
    let before = net.request(link, &ScrubStatus {}).await?;
    let passes =
        |server: &ServerScrub| server.scrub.disks.iter().map(|disk| (disk.disk, disk.passes + 1)).collect();
    let due = before.servers.iter().map(|server| (server.server, passes(server))).collect();
    net.request(link, &ScrubNow { server: None }).await?;
    shared.act(|world| world.scrubs_due = due);
    Ok(())
}

/// The Whole oracle: sends the requests of `dfs fsck` over the network.
async fn fsck(shared: &Arc<Shared>, net: &SimNet, link: LinkId) {
    let checked = work::within(shared, READ_LIMIT_US, fsck_findings(shared, net, link)).await;
    shared.act(|world| match checked {
        Ok(Ok(found)) => {
            // Replicas outlive their records if the log loses its tail, or a clock that jumps ahead expires tombstones.
            let may_be_unknown = world.tails_lost > 0 || world.shape.wrong_clocks;
            let explained = |finding: &&Finding| finding.kind == FindingKind::Unknown && may_be_unknown;
            let wrong: Vec<String> =
                found.iter().filter(|finding| !explained(finding)).map(ToString::to_string).collect();
            wrong.into_iter().for_each(|finding| world.violate("whole", format!("fsck: {finding}")));
        }
        Ok(Err(why)) => world.violate("alive", format!("fsck: {why}")),
        Err(_) => world.violate("alive", format!("fsck takes over {READ_LIMIT_US} us")),
    });
}

/// Returns the findings in the master's own metadata.
async fn fsck_metadata(net: &SimNet, link: LinkId) -> Result<Vec<Finding>, String> {
    let mut found = Vec::new();
    let mut begin = true;
    loop {
        let part = net.request(link, &Fsck { begin }).await.map_err(|error| error.to_string())?;
        begin = false;
        found.extend(part.found);
        if part.done {
            return Ok(found);
        }
    }
}

/// Returns all findings. A finding about replicas counts only if it persists, because fsck also reports commands that a
/// server is about to receive, and repairs since the master's last scan.
async fn fsck_findings(shared: &Arc<Shared>, net: &SimNet, link: LinkId) -> Result<Vec<Finding>, String> {
    let failed = |error: &dyn std::fmt::Display| error.to_string();
    let mut found = fsck_metadata(net, link).await?;
    let is_short = |finding: &Finding| finding.kind == FindingKind::BelowGoal;
    for _ in 0..RECHECKS {
        if !found.iter().any(is_short) {
            break;
        }
        shared.sleep_us(RECHECK_PAUSE_US).await;
        let again = fsck_metadata(net, link).await?;
        found.retain(|finding| !is_short(finding) || again.contains(finding));
    }
    let servers = net.request(link, &ServerList {}).await.map_err(|error| failed(&error))?.servers;
    for server in servers {
        let num = server.addr.num;
        let mut left = fsck_server(shared, net, link, num).await?;
        for _ in 0..RECHECKS {
            if left.is_empty() {
                break;
            }
            shared.sleep_us(RECHECK_PAUSE_US).await;
            let again = fsck_server(shared, net, link, num).await?;
            left.retain(|finding| again.contains(finding));
        }
        found.extend(left);
    }
    Ok(found)
}

/// Returns the findings on one server. It retries a failure, as a user would after `dfs fsck` has named an unchecked
/// server.
async fn fsck_server(
    shared: &Arc<Shared>,
    net: &SimNet,
    link: LinkId,
    server: ServerNum,
) -> Result<Vec<Finding>, String> {
    let (mut found, mut from, mut failures) = (Vec::new(), Some(ChunkId(0)), 0);
    while let Some(at) = from {
        let part = match net.request(link, &FsckServer { server, from: at }).await {
            // The request may have used a connection that the faults broke without either end noticing.
            Err(_) if failures < RECHECKS => {
                failures += 1;
                shared.sleep_us(RECHECK_PAUSE_US).await;
                continue;
            }
            part => part.map_err(|error| format!("server {server}: {error}"))?,
        };
        found.extend(part.found);
        from = part.next;
    }
    Ok(found)
}

/// Waits until the cluster has converged. On timeout, records a violation and returns `None`.
async fn await_convergence(shared: &Arc<Shared>, net: &SimNet, after: &str) -> Option<LinkId> {
    let limit_us = shared.act(converge_limit_us);
    let link = work::within(shared, limit_us, poll_until_converged(shared, net)).await.ok();
    if link.is_none() {
        shared.act(|world| {
            let last = pending_work(world);
            world.violate("whole", format!("not at rest {limit_us} us after {after}: {last}"));
        });
    }
    link
}

/// Polls the master until no work is left.
async fn poll_until_converged(shared: &Arc<Shared>, net: &SimNet) -> LinkId {
    let mut link = None;
    loop {
        let on = match link {
            Some(link) => Ok(link),
            None => net.dial_master(Arc::new(drop)).await,
        };
        if let Ok(on) = on {
            match net.request(on, &ClusterStatus {}).await {
                Ok(report) => {
                    if shared.act(|world| check_status(world, report))
                        && replicas_converged(shared, net, on).await
                    {
                        return on;
                    }
                    link = Some(on);
                }
                Err(_) => link = None,
            }
        }
        shared.sleep_us(POLL_US).await;
    }
}

/// Records a status report, and returns whether it shows no work left.
fn check_status(world: &mut World, report: ClusterReport) -> bool {
    if report.replicas_diverged > 0 {
        world.violate(
            "equal",
            format!("{} replicas differed when they were closed", report.replicas_diverged),
        );
    }
    if let Some(conflict) =
        world.masters.state().and_then(|state| state.comparison.conflicts.first_key_value())
    {
        world.violate("equal", format!("replicas with the same writes differed: {conflict:?}"));
    }
    let servers = u32::from(world.shape.servers);
    world.stable_polls = if report.moving > 0 { 0 } else { world.stable_polls.saturating_add(1) };
    let stable = !world.shape.small_disks || world.stable_polls > STABLE_POLLS;
    let done = stable
        && report.hold.is_none()
        && report.servers_up == servers
        && report.chunks_below_goal == 0
        && report.chunks_recovering == 0
        && report.chunks_unavailable == 0
        && report.chunks_open == 0
        && !report.comparison.forced
        && report.comparison.uncompared == 0
        && (report.storage.converting == 0 || !report.storage.blocked.is_empty());
    world.pending_work = String::new();
    world.last_report = Some(report);
    done
}

/// Describes why the last poll found that the cluster had not converged.
fn pending_work(world: &mut World) -> String {
    if !world.pending_work.is_empty() {
        return std::mem::take(&mut world.pending_work);
    }
    let chunks = world.masters.state().into_iter().flat_map(|state| state.chunks.iter_from(ChunkId(0)));
    let open = chunks.filter(|(_, meta)| meta.open);
    let truncations = world.masters.state().into_iter().flat_map(|state| state.ns.intents());
    format!(
        "{:?}; open: {:?}; being cut: {:?}",
        world.last_report,
        open.collect::<Vec<_>>(),
        truncations.map(|(ino, _)| ino).collect::<Vec<_>>()
    )
}

/// Returns whether scrubs and drains have finished, and every chunk of the files has its goal of identical replicas.
/// The status report is not enough. Its counts come from the last scan, which may predate the last fault, and an
/// abandoned write may still be in flight to a member that was partitioned.
async fn replicas_converged(shared: &Arc<Shared>, net: &SimNet, link: LinkId) -> bool {
    match net.request(link, &ScrubStatus {}).await {
        Ok(reports) => {
            let due = shared.act(|world| world.scrubs_due.clone());
            let is_due = |server: &ServerScrub| {
                let has_ended = |(id, due): (&DiskId, &u64)| {
                    server.scrub.disks.iter().any(|disk| disk.disk == *id && disk.passes >= *due)
                };
                due.get(&server.server)
                    .is_some_and(|due| server.scrub.disks.is_empty() || !due.iter().all(has_ended))
            };
            if let Some(server) = reports.servers.iter().find(|server| is_due(server)) {
                shared.act(|world| world.pending_work = format!("still scrubbing: {server:?}"));
                return false;
            }
        }
        Err(_) => return false,
    }
    match net.request(link, &ServerList {}).await {
        Ok(list) => {
            let full = list.servers.into_iter().find(|server| server.draining && server.replicas > 0);
            if let Some(server) = full {
                shared.act(|world| world.pending_work = format!("not drained: {server:?}"));
                return false;
            }
        }
        Err(_) => return false,
    }
    let files = shared.act(|world| world.files.clone());
    for (file, ino) in files {
        let Ok(report) = net.request(link, &FileInfo { ino, from: dfs_proto::units::ChunkIndex(0) }).await
        else {
            return false;
        };
        let odd = shared.act(|world| report.chunks.iter().find(|chunk| !has_final_layout(world, chunk)));
        if let Some(chunk) = odd {
            shared.act(|world| world.pending_work = format!("{file:?}: {chunk:?}"));
            return false;
        }
        let unequal = |world: &mut World| {
            let mut whys = report.chunks.iter().filter_map(|chunk| equal(world, chunk, false).err());
            whys.next().map(|why| world.pending_work = format!("{file:?}: {why}"))
        };
        if shared.act(unequal).is_some() {
            return false;
        }
    }
    true
}

/// Reads every file and looks up every name through a new client.
async fn read_all(shared: &Arc<Shared>) {
    let new = shared.act(|world| world.new_client(Role::Client, None));
    let Some(client) = work::connect(shared, &new, false).await else {
        return shared.act(|world| world.violate("alive", "no session after healing".to_owned()));
    };
    let Node::Client(number) = new.node else { return };
    let actor = Actor { client: number, stream: 0 };
    let files = shared.act(|world| world.files.clone());
    for (file, ino) in files {
        read_file(shared, &client, actor, file, ino).await;
    }
    let homes = shared.act(|world| world.homes.clone());
    let mut rng = Rng::new(new.seed);
    for (owner, home) in homes {
        look_up_all(shared, &client, owner, home, &mut rng).await;
    }
}

async fn read_file(shared: &Arc<Shared>, client: &Client<SimNet>, actor: Actor, file: FileNum, ino: Ino) {
    let handle = match client.open(ino, work::READ, false, ROOT).await {
        Ok(handle) => handle,
        Err(error) => {
            return shared.act(|world| world.violate("alive", format!("{file:?} does not open: {error:?}")));
        }
    };
    let sectors = shared.act(|world| world.shape.geometry.file_sectors());
    let invoke = shared.act(|world| world.history.tick());
    let len = u32::try_from(sectors * SECTOR as u64).unwrap_or(u32::MAX);
    let read = past_losses(shared, || client.read(&handle, 0, len)).await;
    client.release(handle);
    shared.act(|world| match read {
        Ok(bytes) => {
            let found = work::data::found_in(&bytes, file, 0, sectors);
            world.note([60, u64::from(file.0), bytes.len() as u64], || {
                format!("{file:?} at last: {}", work::data::brief(&found))
            });
            let size = bytes.len() / SECTOR;
            let last = size.checked_sub(1).and_then(|last| found.get(last)).copied();
            if let Some(wrong) = crate::model::size::check(&world.history, file, size as u64, last) {
                world.violate("size", format!("{file:?} {wrong}"));
            }
            world.history.read(actor, file, 0, found, invoke, true);
        }
        Err(error) => world.violate("alive", format!("{file:?} is not readable after healing: {error:?}")),
    });
}

async fn look_up_all(shared: &Arc<Shared>, client: &Client<SimNet>, owner: Actor, home: Ino, rng: &mut Rng) {
    let start = rng.below(5);
    for step in 0..5 {
        let name = u8::try_from((start + step) % 5).unwrap_or(0);
        let found = client.lookup(home, work::names::text(name).as_bytes(), ROOT).await;
        let Some(outcome) = work::names::outcome_of(found.map(|attr| Some(attr.ino))) else {
            return shared
                .act(|world| world.violate("alive", format!("name {name} of {owner:?}: {found:?}")));
        };
        shared.act(|world| {
            let at = world.history.tick();
            let directory = world.directories.get_mut(&owner);
            let wrong =
                directory.and_then(|directory| directory.check_outcome(at, NameOp::Lookup(name), outcome));
            if let Some(wrong) = wrong {
                world.violate(wrong.oracle, format!("{owner:?} after healing: {}", wrong.what));
            }
        });
    }
}

/// Checks that every member's disk matches the log's record of each finalized chunk (I10), and has the chunk's bytes.
fn check_finalized(world: &mut World) {
    use dfs_chunkserver::store::StoreError;
    let finalized: Vec<_> = match world.masters.state() {
        Some(state) => state.chunks.iter_from(ChunkId(0)).filter(|(_, meta)| !meta.open).collect(),
        None => return,
    };
    for (chunk, meta) in finalized {
        world.compare_again(chunk, &meta);
        if let Some(Err(why)) = meta.layout.stripe().map(|stripe| {
            world.check_stripe(chunk, &meta, stripe).and_then(|()| pieces_intact(world, chunk, &meta))
        }) {
            world.violate("closed", format!("chunk {chunk} is coded as {meta:?}: {why}"));
        }
        for server in meta.layout.replicas().iter() {
            let Some(Node::Server(num)) = world.fabric.server_of(server) else { continue };
            let Some(store) = world.servers[usize::from(num)].store_of(chunk) else { continue };
            let logged = store.header(chunk).map(|header| (header.open, header.open_num, header.digest.0));
            let computed = store.table(chunk).map(|table| table.digest.0);
            // A chunk that was lost entirely before its first sync has no file, or an empty one.
            let empty = digest_of(&[]).0;
            let none = matches!(computed, Ok(digest) if digest == empty)
                || matches!(computed, Err(StoreError::NoChunk(_)));
            let nothing = none && meta.digest == empty;
            let right = nothing
                || matches!(logged, Ok(logged) if logged == (false, meta.open_num, meta.digest))
                    && matches!(computed, Ok(computed) if computed == meta.digest);
            if !right {
                let what =
                    format!("chunk {chunk} is closed as {meta:?}; server {num}: {logged:?}, {computed:?}");
                world.violate("closed", what);
            }
        }
        // An empty chunk is kept if it may have lost data, because it must keep reporting that to its writers. It is
        // also kept if it was immutable when it was finalized, because a snapshot or the trash had it.
        let has_snapshots = world.shape.protection.snapshots || world.shape.protection.degraded;
        let may_stay = meta.lossy.0 > 0 || meta.made_for.is_some() || has_snapshots;
        if meta.digest == digest_of(&[]).0 && !may_stay {
            world.violate("holes", format!("chunk {chunk} has nothing but holes, and is kept as {meta:?}"));
        }
    }
}

/// Checks that each chunk has its goal of identical replicas.
fn check_replicas(world: &mut World, file: FileNum, report: &FileReport) {
    let goal = usize::from(world.shape.goal);
    for chunk in &report.chunks {
        let members = chunk.members.len();
        if !has_final_layout(world, chunk) {
            world.violate("whole", format!("{file:?}: {chunk:?} has {members} members, goal {goal}"));
        }
        if let Err(why) = equal(world, chunk, true) {
            world.violate("equal", format!("{file:?} chunk {}: {why}", chunk.chunk));
        }
    }
}

fn equal(world: &World, chunk: &ChunkReport, scrubbed: bool) -> Result<(), String> {
    let mut first: Option<(usize, Bytes)> = None;
    for member in &chunk.members {
        let Some(Node::Server(num)) = world.fabric.server_of(member.server) else {
            return Err(format!("member {} is nobody", member.server));
        };
        let num = usize::from(num);
        let bytes = stored(world, num, chunk.chunk)?;
        if scrubbed {
            super::rot::check_intact(world, num, chunk.chunk)?;
        }
        match &first {
            None => first = Some((num, bytes)),
            Some((other, expected)) if *expected != bytes => {
                let at = expected.iter().zip(&bytes).position(|(a, b)| a != b);
                let (left, right) = (expected.len(), bytes.len());
                return Err(format!(
                    "chunk {}: servers {other} and {num} differ, first at {at:?} of {left} and {right}",
                    chunk.chunk
                ));
            }
            Some(_) => {}
        }
    }
    Ok(())
}

/// Reads a replica, which verifies its checksums, and strips trailing zeros.
fn stored(world: &World, num: usize, chunk: ChunkId) -> Result<Bytes, String> {
    use dfs_chunkserver::store::{ReadMode, StoreError};
    let store = world.servers[num].store_of(chunk).ok_or_else(|| format!("server {num} is down"))?;
    let read = store.read(chunk, 0, world.shape.geometry.chunk_size.bytes(), ReadMode::MayBlock);
    let mut bytes = match read {
        Ok(blocks) => blocks.data,
        // The chunk was never written.
        Err(StoreError::NoChunk(_)) => Bytes::new(),
        Err(error) => return Err(format!("server {num}: {error}")),
    };
    let used = bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
    bytes.truncate(used);
    Ok(bytes)
}
