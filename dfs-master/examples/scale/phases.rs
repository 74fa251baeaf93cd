//! The measurements. Each causes one event in the running cluster, and describes the result.

use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use dfs_proto::admin::ClusterReport;
use dfs_proto::ids::Ino;
use dfs_proto::meta::{CloseSession, Getattr, Statfs};
use dfs_proto::protect::{CreateSnapshot, DeleteSnapshot, SetTrash};
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::client::Client;
use crate::group::output;
use crate::rig::Rig;
use crate::writer::Closes;
use crate::{saturation, seed};

/// The master's default.
const REPAIR_DELAY: Duration = Duration::from_secs(25);
/// Clients that delete files at once.
const DELETERS: usize = 300;
/// The files in one request of a mount with `writebehind`.
const FILES_BEHIND: usize = 16;
/// Hot chunks on each server of the hot rack.
const HOT_PER_SERVER: usize = 16;

/// In the order in which they run by default.
#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
pub(crate) enum Phase {
    Inventories,
    CatchUp,
    Idle,
    Reports,
    Creates,
    CreatesBehind,
    Callbacks,
    Trash,
    Snapshot,
    Checkpoint,
    ServerLoss,
    HotRack,
    Failover,
    RackLoss,
    Restart,
    Unmount,
}

fn secs(since: Instant) -> String {
    format!("{:.1} s", since.elapsed().as_secs_f64())
}

impl Phase {
    /// Returns whether the steady load runs meanwhile.
    pub(crate) fn has_load(self) -> bool {
        !matches!(self, Phase::Idle | Phase::Creates | Phase::CreatesBehind | Phase::Restart)
    }

    pub(crate) fn needs_group(self) -> bool {
        matches!(self, Phase::CatchUp | Phase::Failover)
    }

    /// `span` is the duration of a measurement that has no natural end.
    pub(crate) async fn run(self, rig: &mut Rig, span: Duration) -> anyhow::Result<String> {
        match self {
            Phase::Inventories => inventories(rig).await,
            Phase::CatchUp => catch_up(rig).await,
            Phase::Idle => idle(rig, span).await,
            Phase::Reports => reports(rig).await,
            Phase::Creates => saturation::run(rig, span, Closes::Wait).await,
            Phase::CreatesBehind => saturation::run(rig, span, Closes::Behind(FILES_BEHIND)).await,
            Phase::Callbacks => callbacks(rig).await,
            Phase::Trash => trash(rig).await,
            Phase::Snapshot => snapshot(rig).await,
            Phase::Checkpoint => checkpoint(rig).await,
            Phase::ServerLoss => loss(rig, 1, span).await,
            Phase::HotRack => hot_rack(rig, span).await,
            Phase::Failover => failover(rig, span).await,
            Phase::RackLoss => loss(rig, usize::try_from(rig.fleet.layout.rack_size())?, span).await,
            Phase::Restart => restart(rig).await,
            Phase::Unmount => unmount(rig).await,
        }
    }
}

/// Runs `work` on each item at once, with its position.
pub(crate) async fn on_each<I, T: Send + 'static, F: Future<Output = anyhow::Result<T>> + Send + 'static>(
    items: impl IntoIterator<Item = I>,
    work: impl Fn(u64, I) -> F,
) -> anyhow::Result<Vec<T>> {
    let tasks: JoinSet<_> = (0..).zip(items).map(|(at, item)| work(at, item)).collect();
    tasks.join_all().await.into_iter().collect()
}

async fn inventories(rig: &mut Rig) -> anyhow::Result<String> {
    let (began, before) = (Instant::now(), rig.fleet.listed.load(Relaxed));
    rig.until(|rig, _| rig.fleet.inventories_complete() >= rig.running_servers()).await?;
    Ok(format!("{} replicas in {}", rig.fleet.listed.load(Relaxed) - before, secs(began)))
}

/// Adds the last master, which needs a new checkpoint from the leader.
async fn catch_up(rig: &mut Rig) -> anyhow::Result<String> {
    let (began, count) = (Instant::now(), rig.group.masters.len());
    rig.group.join(count - 1).await?;
    rig.await_voters(count).await?;
    let took = secs(began);
    // All machines connect to it, at the rate that it allows one address.
    let machines = u64::try_from(rig.clients.len() + rig.running_servers())?;
    sleep(Duration::from_millis(6 * machines)).await;
    Ok(format!("a new master votes after {took}"))
}

async fn idle(rig: &mut Rig, span: Duration) -> anyhow::Result<String> {
    let (inodes, leader) = (rig.until(|_, _| true).await?.inodes, rig.leader().await?);
    let leader = &rig.group.masters[leader];
    let before = leader.cpu_s()?;
    sleep(span).await;
    let (cores, bytes) = ((leader.cpu_s()? - before) / span.as_secs_f64(), leader.resident_bytes()?);
    Ok(format!("{cores:.3} of a core; {} MiB, or {} bytes per file", bytes >> 20, bytes / inodes))
}

async fn reports(rig: &mut Rig) -> anyhow::Result<String> {
    let mut times = Vec::new();
    for command in ["status", "server list", "session list", "heat list", "events", "policy show"] {
        let began = Instant::now();
        ensure!(
            !rig.group.dfs(&Vec::from_iter(command.split(' '))).await?.is_empty(),
            "`{command}` printed nothing"
        );
        times.push(format!("{command} {} ms", began.elapsed().as_millis()));
    }
    let (token, leader) = (rig.group.dfs(&["page", "--bearer"]).await?, rig.leader().await?);
    // The page's stream sends a view every second.
    for (route, end) in [
        ("metrics", "grep -c ^dfs_master_step_seconds_count"),
        ("api/v1/events", "grep -m1 -c '^data: {\"alerts'"),
    ] {
        let (began, mut fetch) = (Instant::now(), Command::new("sh"));
        let script = format!(
            "curl -skfN --noproxy '*' -m 30 -H \"Authorization: Bearer $1\" https://$2/{route} | {end}"
        );
        fetch.args(["-c", &script, "sh", token.trim(), &rig.group.masters[leader].admin]);
        ensure!(output(fetch).await?.trim() == "1", "no complete reply from {route}");
        times.push(format!("/{route} {} ms", began.elapsed().as_millis()));
    }
    let began = Instant::now();
    on_each(rig.clients.clone(), async |_, client| client.call(&Statfs {}).await).await?;
    Ok(format!("{}, `df` on all clients {} ms", times.join(", "), began.elapsed().as_millis()))
}

async fn callbacks(rig: &mut Rig) -> anyhow::Result<String> {
    let ino = seed::dir_of(0);
    on_each(rig.clients.clone(), |_, client| async move { client.call(&Getattr { ino }).await }).await?;
    let began = Instant::now();
    rig.clients[0].mkdir(ino).await?;
    Ok(format!("a change of a directory that all clients cache takes {} ms", began.elapsed().as_millis()))
}

/// Deletes the first or second fiftieth of the files, into a trash that keeps them for `keep_s`. Returns their number.
async fn delete(rig: &mut Rig, part: u64, keep_s: u64) -> anyhow::Result<u64> {
    rig.call(&SetTrash { dir: Ino::ROOT, keep_s: Some(keep_s) }).await?;
    let workers = &rig.clients[..rig.clients.len().min(DELETERS)];
    let (each, count) = (rig.fleet.layout.files / 50 / workers.len() as u64, workers.len() as u64);
    let work = |at: u64, client: Arc<Client>| async move {
        for file in 0..each {
            client.unlink((part * count + at) * each + file).await?;
        }
        Ok(())
    };
    on_each(workers.to_vec(), work).await?;
    Ok(each * count)
}

async fn trash(rig: &mut Rig) -> anyhow::Result<String> {
    let before = rig.until(|_, _| true).await?.tombstones;
    let (files, began) = (delete(rig, 0, 10).await?, Instant::now());
    rig.until(|_, status| status.tombstones >= before + files).await?;
    Ok(format!("{files} files with a retention of 10 s are freed {} after the last deletion", secs(began)))
}

async fn snapshot(rig: &mut Rig) -> anyhow::Result<String> {
    let created = rig.call(&CreateSnapshot { root: Ino::ROOT, name: Some("all".into()), token: 1 }).await?;
    let files = delete(rig, 1, 0).await?;
    let (before, began) = (rig.until(|_, _| true).await?.tombstones, Instant::now());
    rig.call(&DeleteSnapshot { id: created.snapshot.id }).await?;
    rig.until(|_, status| status.tombstones >= before + files).await?;
    Ok(format!("deleting a snapshot frees its {files} files in {}", secs(began)))
}

/// Waits for the checkpoint that the earlier deletions need, and for the deletion of their replicas.
async fn checkpoint(rig: &mut Rig) -> anyhow::Result<String> {
    let began = Instant::now();
    rig.until(|_, status| status.data.deleting_chunks == 0).await?;
    Ok(format!("a checkpoint is written and the replicas are deleted after {}", secs(began)))
}

/// Stops the first `count` servers.
async fn loss(rig: &mut Rig, count: usize, span: Duration) -> anyhow::Result<String> {
    rig.server_tasks[..count].iter().for_each(tokio::task::JoinHandle::abort);
    // The delay counts from the last heartbeat.
    sleep(REPAIR_DELAY - Duration::from_secs(1)).await;
    let (began, before) = (Instant::now(), rig.fleet.repaired.load(Relaxed));
    let lost = rig.until(|_, _| true).await?.replicas_away;
    let repaired = |rig: &Rig| rig.fleet.repaired.load(Relaxed) - before;
    rig.until(|rig, _| repaired(rig) > 0).await?;
    let first = secs(began);
    rig.until(|rig, _| repaired(rig) >= lost || began.elapsed() > 3 * span).await?;
    Ok(format!(
        "first repair {first} after the delay; {} of {lost} replicas in {}",
        repaired(rig),
        secs(began)
    ))
}

async fn hot_rack(rig: &mut Rig, span: Duration) -> anyhow::Result<String> {
    let (layout, began) = (rig.fleet.layout, Instant::now());
    let rack = layout.servers - layout.rack_size()..layout.servers;
    // The first server may be lost, and a small cluster must keep idle ones.
    let files = |server| {
        layout.files_on(server).filter(move |file| !layout.holders(*file).contains(&0)).take(HOT_PER_SERVER)
    };
    let chunks = rig.fleet.set_hot(rack.flat_map(files).take(usize::try_from(layout.servers / 4)?));
    rig.until(|rig, _| rig.fleet.unraised() == 0).await?;
    let took = secs(began);
    sleep(span).await;
    rig.fleet.set_hot(std::iter::empty());
    Ok(format!(
        "{chunks} hot chunks are raised after {took}, with {} copies in all",
        rig.fleet.raised.load(Relaxed)
    ))
}

async fn failover(rig: &mut Rig, span: Duration) -> anyhow::Result<String> {
    let (term, leader) = (rig.until(|_, _| true).await?.term, rig.leader().await?);
    rig.group.masters[leader].kill();
    let began = Instant::now();
    rig.until(|_, status| status.term > term).await?;
    rig.await_machines().await?;
    let took = secs(began);
    sleep(span).await;
    Ok(format!("all machines are back after {took}"))
}

async fn restart(rig: &mut Rig) -> anyhow::Result<String> {
    rig.server_tasks.drain(..).chain(rig.client_tasks.drain(..)).for_each(|task| task.abort());
    rig.group.masters.iter_mut().for_each(crate::group::Master::kill);
    sleep(Duration::from_secs(5)).await;
    let began = Instant::now();
    (0..rig.group.masters.len()).try_for_each(|at| rig.group.start(at))?;
    rig.leader().await?;
    let leads = secs(began);
    rig.start_machines().await?;
    let client = rig.clients.last().context("no client")?;
    client.create(&rig.fleet).await?;
    client.read(rig.fleet.layout.files / 2).await?;
    let listed = rig.fleet.inventories_complete();
    Ok(format!(
        "a master leads after {leads}; the last client writes and reads after {}, with {listed} inventories complete",
        secs(began)
    ))
}

/// Ends the second half of the clients at once. Every second one crashes.
async fn unmount(rig: &mut Rig) -> anyhow::Result<String> {
    let (kept, began) = (rig.clients.len() / 2, Instant::now());
    let leaving: Vec<_> = rig.clients.split_off(kept).into_iter().step_by(2).collect();
    on_each(leaving.clone(), async |_, client| client.call(&CloseSession { settled: true }).await).await?;
    let closed = secs(began);
    rig.client_tasks.drain(kept..).for_each(|task| task.abort());
    rig.until(|_, status: &ClusterReport| status.sessions <= kept as u64).await?;
    Ok(format!(
        "{} clients unmount in {closed}; as many crash, and have expired after {}",
        leaving.len(),
        secs(began)
    ))
}
