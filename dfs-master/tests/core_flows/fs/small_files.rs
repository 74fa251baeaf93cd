//! Small files share requests and records: their staging, their releases and their finalization.

use std::collections::BTreeSet;

use dfs_master::core::state::command::{Command, Record};
use dfs_proto::ids::{ChunkId, ChunkVersion, Handle, Ino};
use dfs_proto::meta::{
    ApplyChanges, Commit, CreateStaged, Creds, FinalizeWritten, GrantKind, Opened, Release, STAGED_MAX,
    StageBatch, StagedFor, WrittenChunk, WrittenState,
};
use dfs_proto::previous::OneOrMany;
use dfs_proto::protect::{Limit, SetQuota, Subject};
use dfs_proto::status::Status;

use crate::cluster::{Client, Cluster, commit};
use crate::dir_site::{Site, batch};

const FIRST_HANDLE: u64 = 100;

fn request(parent: Ino, count: u8) -> StageBatch {
    let (mode, handle, creds) = (0o600.into(), Handle(FIRST_HANDLE), Creds::default());
    let (queued, count) = (Some(StagedFor::File), Some(count));
    StageBatch(CreateStaged { parent, name: None, mode, handle, creds, queued, count })
}

fn stage(site: &mut Site, count: u8) -> Result<Vec<Opened>, Status> {
    site.cluster.call(site.holder.conn, &request(site.dir, count)).map(|reply| reply.0)
}

fn handles(staged: &[Opened]) -> Vec<(Ino, Handle)> {
    staged.iter().zip(FIRST_HANDLE..).map(|(opened, id)| (opened.attr.ino, Handle(id))).collect()
}

fn existing(site: &Site, staged: &[Opened]) -> usize {
    staged.iter().filter(|opened| site.cluster.core.state().ns.getattr(opened.attr.ino).is_ok()).count()
}

#[test]
fn one_record_stages_a_batch_of_any_valid_size() {
    let mut site = Site::granted();
    for count in [1, 2, STAGED_MAX - 1, STAGED_MAX] {
        let logged = site.cluster.changes_logged();
        let staged = stage(&mut site, count).unwrap();
        assert_eq!(site.cluster.changes_logged(), logged + 1);
        let chunks: BTreeSet<ChunkId> = staged.iter().map(|it| it.first.as_ref().unwrap().chunk()).collect();
        assert_eq!(chunks.len(), usize::from(count));
        assert!(staged.iter().all(|opened| opened.grant.kind == GrantKind::Write));
    }
    assert_eq!([0, STAGED_MAX + 1].map(|count| stage(&mut site, count).err()), [Some(Status::Invalid); 2]);
    let unqueued = StageBatch(CreateStaged { queued: None, ..request(site.dir, 2).0 });
    assert_eq!(site.cluster.call(site.holder.conn, &unqueued).err(), Some(Status::Invalid));
}

#[test]
fn reply_of_a_master_without_batches_is_a_batch_of_one() {
    let mut site = Site::granted();
    let single = StageBatch(CreateStaged { count: None, ..request(site.dir, 1).0 });
    let OneOrMany(staged) = site.cluster.call(site.holder.conn, &single).unwrap();
    assert!(staged.len() == 1 && staged[0].first.is_some(), "{staged:?}");
}

#[test]
fn batches_stop_at_the_margin_and_racing_ones_at_the_limit() {
    let mut site = Site::new();
    let (subject, limit) = (Subject::Directory(site.dir), Limit { bytes: None, inodes: Some(80) });
    site.cluster.start(site.tool, &SetQuota { subject, limit });
    site.cluster.run(10_000);
    let room = 80 - site.cluster.core.state().ns.used_by(subject).inodes;
    let reserved = |site: &Site| site.cluster.core.state().ns.reservations().count(subject);
    let staged = stage(&mut site, STAGED_MAX).unwrap();
    assert_eq!(stage(&mut site, STAGED_MAX).unwrap().len() as u64, room - 64 - 10);
    assert_eq!((stage(&mut site, 1).err(), reserved(&site)), (Some(Status::Quota), room - 10));

    site.cluster.call(site.holder.conn, &Release { handles: handles(&staged), unsettled: vec![] }).unwrap();
    site.cluster.until(5_000, |cluster| cluster.core.state().ns.reservations().count(subject) == room - 74);
    let both = request(site.dir, STAGED_MAX);
    let second = site.cluster.send_both(site.holder, &both, &both);
    let reply = site.cluster.take_reply(site.holder.conn, second).unwrap();
    assert_eq!(rmp_serde::from_slice::<Vec<Opened>>(&reply.body).unwrap().len(), 10);
    assert_eq!(reserved(&site), room);
}

#[test]
fn retried_batch_is_staged_once_and_freed_after_its_connection() {
    let mut site = Site::granted();
    let (rid, logged) = (site.cluster.last_rid(site.holder) + 1, site.cluster.changes_logged());
    let request = request(site.dir, 8);
    let retry = |site: &mut Site| {
        let req = site.cluster.send(site.holder.conn, &request, rid, rid);
        site.cluster.log_held = false;
        site.cluster.write_log();
        let reply = site.cluster.take_reply(site.holder.conn, req).unwrap();
        (reply.status, rmp_serde::from_slice::<Vec<Opened>>(&reply.body).unwrap_or_default())
    };
    site.cluster.log_held = true;
    site.cluster.send(site.holder.conn, &request, rid, rid);
    let (_, staged) = retry(&mut site);
    assert_eq!(staged.len(), 8, "while its record is in flight");
    assert_eq!(handles(&retry(&mut site).1), handles(&staged), "from the reply cache");
    assert_eq!(site.cluster.changes_logged(), logged + 1);
    site.cluster.restart_from_checkpoint();
    site.cluster.rejoin_all();
    site.holder = site.cluster.resume(site.holder, Vec::new());
    site.other = site.cluster.resume(site.other, Vec::new());
    site.cluster.run(10_000);
    assert_eq!(retry(&mut site).0, Status::Stale, "from a checkpoint");
    site.cluster.run(60_000);
    assert_eq!(existing(&site, &staged), 0);
}

#[test]
fn chunks_of_a_batch_share_servers_only_in_a_large_cluster() {
    for (large_above, is_shared) in [(7, true), (8, false)] {
        let mut cluster = Cluster::with(8, 2, |config| config.large_above = large_above);
        let client = cluster.client();
        cluster.run(2_000);
        let OneOrMany(staged) = cluster.call(client.conn, &request(Ino::ROOT, STAGED_MAX)).unwrap();
        let sets: BTreeSet<Vec<_>> = staged
            .iter()
            .map(|it| it.first.as_ref().unwrap().members.iter().map(|member| member.server).collect())
            .collect();
        assert!(sets.len() > 1 && (sets.len() <= 4) == is_shared, "{sets:?}");
    }
}

#[test]
fn commits_and_batches_close_the_handles_that_they_carry() {
    let mut site = Site::granted();
    let (staged, conn) = (stage(&mut site, 4).unwrap(), site.holder.conn);
    let all = handles(&staged);
    // Handles belong to their session.
    site.cluster.call(site.other.conn, &Commit { released: all.clone(), ..commit(Ino::ROOT) }).unwrap();
    site.cluster.call(conn, &ApplyChanges { released: all[..1].to_vec(), ..batch([]) }).unwrap();
    site.cluster.run(5_000);
    assert_eq!(existing(&site, &staged), 3);
    site.cluster.call(conn, &Commit { released: all[..3].to_vec(), ..commit(Ino::ROOT) }).unwrap();
    site.cluster.run(5_000);
    assert_eq!(existing(&site, &staged), 1);
}

/// Writes and closes files on many primaries.
fn written(count: usize) -> (Cluster, Client, Vec<WrittenChunk>) {
    let mut cluster = Cluster::new(8, 2);
    let chunks = cluster.idle_files("f", count);
    let of = |chunk| WrittenChunk { ino: cluster.meta(chunk).ino, chunk, since: ChunkVersion(1) };
    let chunks = chunks.into_iter().map(of).collect();
    let client = cluster.client();
    (cluster, client, chunks)
}

/// Returns the number of chunks in each record that finalizes some.
fn finalizations(cluster: &Cluster) -> Vec<usize> {
    let records = cluster.entries.iter().filter_map(|entry| Record::decode(&entry.data).ok());
    let count = |record: Record| match record.command {
        Command::FinalizeChunks { chunks } => Some(chunks.len()),
        _ => None,
    };
    records.filter_map(count).collect()
}

#[test]
fn announced_chunks_of_all_primaries_are_finalized_in_one_record() {
    let (mut cluster, client, chunks) = written(100);
    for part in chunks.chunks(10) {
        cluster.call(client.conn, &FinalizeWritten { chunks: part.to_vec(), is_advance: true }).unwrap();
    }
    cluster.run(1_000);
    assert_eq!(finalizations(&cluster), [100]);
    let reply = cluster.call(client.conn, &FinalizeWritten { chunks, is_advance: false }).unwrap();
    assert!(reply.states.iter().all(|state| matches!(state, WrittenState::Durable(_))), "{reply:?}");
}

#[test]
fn sync_waits_for_no_tick() {
    let (mut cluster, client, chunks) = written(20);
    cluster.start(client.conn, &FinalizeWritten { chunks, is_advance: false });
    assert_eq!(finalizations(&cluster).iter().sum::<usize>(), 20);
}

#[test]
fn chunk_that_is_reopened_before_its_record_stays_open() {
    let (mut cluster, client, chunks) = written(2);
    cluster.call(client.conn, &FinalizeWritten { chunks: chunks.clone(), is_advance: true }).unwrap();
    cluster.input(dfs_master::core::Input::Tick);
    let is_closed = |it: &WrittenChunk| {
        cluster.members(it.chunk).iter().all(|server| cluster.server(server).replicas[&it.chunk].closed)
    };
    assert!(chunks.iter().all(is_closed) && finalizations(&cluster).is_empty());
    cluster.open(client, chunks[0].ino, 1, crate::cluster::RW).unwrap();
    cluster.map_write(client, chunks[0].ino, 0).unwrap();
    cluster.run(1_000);
    assert_eq!([0, 1].map(|nth| cluster.meta(chunks[nth].chunk).open), [true, false]);
}
