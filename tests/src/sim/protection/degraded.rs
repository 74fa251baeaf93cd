//! The degraded phase: one chunk server of a healthy cluster gets a fault that does not end, and a client changes files in
//! snapshots, clones, the trash and under a quota. Every chunk keeps a good replica and the other servers have space, so every
//! call must succeed within a bound while the fault lasts. The chaos phase cannot show that, because its faults end.

mod fault;
mod files;

use std::sync::Arc;

use anyhow::{Context, ensure};
use dfs_client::Client;
use dfs_proto::conn::Role;
use dfs_proto::ids::Ino;
use dfs_proto::meta::FileKind;
use dfs_proto::protect::{
    CopyTree, CreateSnapshot, DeleteSnapshot, Limit, ListTrash, RestoreTrash, SNAPSHOTS_DIR, SetQuota,
    SetTrash, Subject, TrashEntry, Undelete,
};
use dfs_proto::status::Status;
use dfs_sim_disk::Rng;
use tokio::task::JoinSet;

use self::fault::BadServer;
use super::finish;
use super::operator::{Tool, name_of};
use crate::model::sample::{Feature, Sample, samples};
use crate::sim::client::SimNet;
use crate::sim::faults::Fault;
use crate::sim::masters::LEADER;
use crate::sim::work::{self, ROOT, within};
use crate::sim::{Shared, verify};

/// The liveness bound of one step. It covers the 30 s after which a chunk excludes a member whose disk hangs, and a failover.
const STEP_LIMIT_US: u64 = 90_000_000;
/// Ends a step that retries without a pause, long before its time is up. An idle cluster has about 100 events per second.
const STEP_EVENTS_MAX: u64 = 100_000;
const RETRY_US: u64 = 300_000;
/// Far above the samples' data, and below two chunks of the larger sizes.
const QUOTA_BYTES: u64 = 8 << 20;
/// The samples that a run draws for each feature, besides the source of copies.
const SAMPLES: usize = 2;
/// The samples' size unit in a run without packs.
const UNPACKED_BYTES: u32 = 16 << 10;

/// A directory and its expected contents.
#[derive(Clone, Debug)]
struct Dir {
    ino: Ino,
    samples: Vec<Sample>,
}

struct Phase {
    shared: Arc<Shared>,
    tool: Tool,
    client: Client<SimNet>,
    rng: Rng,
    top: Ino,
    /// The directories that are changed.
    live: Vec<(Feature, Dir)>,
    /// Snapshots, and the source of the clone.
    frozen: Vec<Dir>,
}

pub(in crate::sim) async fn run(shared: &Arc<Shared>) {
    let mut during = "without a fault".to_owned();
    if let Err(error) = run_phase(shared, &mut during).await {
        shared.act(|world| world.violate("degraded", format!("{during}: {error:#}")));
    }
}

/// Runs a step under the liveness bound.
async fn step<T>(
    shared: &Shared,
    what: &str,
    step: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<T> {
    shared.act(|world| world.note([110, 0, 0], || format!("degraded phase: {what}")));
    let events = || shared.act(|world| world.fabric.trace.events() - world.fabric.hang_polls);
    let most = events() + STEP_EVENTS_MAX;
    let livelock = async {
        while events() < most {
            shared.sleep_us(RETRY_US).await;
        }
    };
    let result = tokio::select! {
        biased;
        result = within(shared, STEP_LIMIT_US, step) => result,
        () = livelock => anyhow::bail!("{what}: no end within {STEP_EVENTS_MAX} events"),
    };
    result.ok().with_context(|| format!("{what}: no end within {STEP_LIMIT_US} us"))?.context(what.to_owned())
}

async fn connect(shared: &Arc<Shared>) -> anyhow::Result<Client<SimNet>> {
    let new = shared.act(|world| world.new_client(Role::Client, None));
    work::connect(shared, &new, false).await.context("no session")
}

async fn run_phase(shared: &Arc<Shared>, during: &mut String) -> anyhow::Result<()> {
    let mut phase = step(shared, "create the samples", Phase::prepare(shared)).await?;
    let bad = step(shared, "choose the fault", BadServer::choose(&mut phase)).await?;
    step(shared, "fill the trash", phase.fill_trash()).await?;
    bad.inject(shared);
    *during = bad.to_string();
    if phase.rng.below(3) == 0 {
        during.push_str(", with a restart of the leader");
        let (delay_us, down_us) = (phase.rng.below(50_000), phase.rng.below(4_000_000));
        shared.act(|world| world.plan.add(&mut world.fabric, delay_us, Fault::Kill(LEADER, down_us)));
    }
    step(shared, "restore from the trash", phase.restore_trash()).await?;
    phase.change_all(1).await?;
    // Its barrier meets the chunks that are now open, and the second round copies all of them.
    step(shared, "take a snapshot", phase.freeze_all()).await?;
    phase.change_all(2).await?;
    step(shared, "read everything", phase.check_all()).await?;
    during.insert_str(0, "after ");
    shared.act(|world| {
        world.servers.iter().for_each(|server| server.disk().heal());
        world.heal();
    });
    verify::converge(shared).await;
    step(shared, "read everything again", phase.check_all()).await?;
    finish::check_leaks(shared, &mut phase.tool).await;
    Ok(())
}

impl Phase {
    /// Creates the samples of each feature, finalized.
    async fn prepare(shared: &Arc<Shared>) -> anyhow::Result<Phase> {
        let new = shared.act(|world| world.new_client(Role::Tool, None));
        let (tool, client) = (Tool::new(shared, &new), connect(shared).await?);
        let top = client.mkdir(Ino::ROOT, b"degraded", 0o755, ROOT).await?.ino;
        let (rng, live, frozen) = (Rng::new(!new.seed), Vec::new(), Vec::new());
        let mut phase = Phase { shared: Arc::clone(shared), tool, client, rng, top, live, frozen };
        for feature in Feature::ALL {
            let name = if feature == Feature::Clone { "original" } else { feature.dir() };
            let ino = phase.client.mkdir(top, name.as_bytes(), 0o755, ROOT).await?.ino;
            let dir = Dir { ino, samples: phase.draw_samples() };
            files::create(&phase.client, &dir).await?;
            phase.live.push((feature, dir));
        }
        let (id, view) = phase.snapshot(top).await?;
        for (at, (feature, dir)) in phase.live.clone().into_iter().enumerate() {
            match feature {
                Feature::None => {}
                Feature::Snapshot => {
                    let (_, ino) = phase.snapshot(dir.ino).await?;
                    phase.frozen.push(Dir { ino, ..dir });
                }
                Feature::Clone => {
                    phase.live[at].1.ino = phase.clone_original(view).await?;
                    phase.frozen.push(dir);
                }
                Feature::Trash => {
                    _ = phase.tool.request(&SetTrash { dir: dir.ino, keep_s: Some(86_400) }).await?
                }
                Feature::Quota => {
                    let limit = Limit { bytes: Some(QUOTA_BYTES), inodes: None };
                    phase.tool.request(&SetQuota { subject: Subject::Directory(dir.ino), limit }).await?;
                }
            }
        }
        phase.tool.request(&DeleteSnapshot { id }).await?;
        Ok(phase)
    }

    fn draw_samples(&mut self) -> Vec<Sample> {
        let geometry = self.shared.act(|world| world.shape.geometry);
        let packed = if geometry.pack_limit == 0 { UNPACKED_BYTES } else { geometry.pack_limit };
        let mut all = samples(geometry.chunk_size.bytes().into(), packed.into());
        while all.len() > 1 + SAMPLES {
            all.remove(1 + usize::try_from(self.rng.below(all.len() as u64 - 1)).unwrap_or(0));
        }
        all
    }

    /// Takes a snapshot, and returns its id and root. A refusal is retried, since a failover or a hung disk may cause one.
    async fn snapshot(&mut self, root: Ino) -> anyhow::Result<(u64, Ino)> {
        loop {
            let token = self.rng.bits();
            let name = format!("s{token}");
            if let Ok(created) =
                self.tool.request(&CreateSnapshot { root, name: Some(name_of(&name)), token }).await
            {
                let snapshots = self.client.lookup(root, SNAPSHOTS_DIR, ROOT).await?.ino;
                let view = self.client.lookup(snapshots, name.as_bytes(), ROOT).await?.ino;
                return Ok((created.snapshot.id, view));
            }
            self.shared.sleep_us(RETRY_US).await;
        }
    }

    async fn clone_original(&mut self, view: Ino) -> anyhow::Result<Ino> {
        let (from, name) = (self.client.lookup(view, b"original", ROOT).await?.ino, Feature::Clone.dir());
        let request = CopyTree {
            token: self.rng.bits(),
            from,
            parent: self.top,
            name: Some(name_of(name)),
            exclusive: false,
        };
        while !self.tool.request(&request).await?.done {}
        Ok(self.client.lookup(self.top, name.as_bytes(), ROOT).await?.ino)
    }

    fn trash_dir(&self) -> anyhow::Result<&Dir> {
        self.live
            .iter()
            .find(|(feature, _)| *feature == Feature::Trash)
            .map(|(_, dir)| dir)
            .context("no trash")
    }

    async fn fill_trash(&self) -> anyhow::Result<()> {
        let dir = self.trash_dir()?;
        for sample in &dir.samples {
            self.client.unlink(dir.ino, sample.name.as_bytes(), ROOT).await?;
        }
        Ok(())
    }

    async fn restore_trash(&mut self) -> anyhow::Result<()> {
        let dir = self.trash_dir()?.ino;
        loop {
            let listed = self.tool.request(&ListTrash { dir, rest: Vec::new(), from: 0 }).await?.entries;
            let files = listed.into_iter().filter(|entry| entry.kind == FileKind::File);
            let undelete = |entry: TrashEntry| {
                let name = entry.path.rsplit(|byte| *byte == b'/').next().unwrap_or_default().to_vec().into();
                Undelete { id: entry.id, ino: entry.ino, parent: dir, name }
            };
            let entries: Vec<_> = files.map(undelete).collect();
            if entries.is_empty() {
                return Ok(());
            }
            let results = self.tool.request(&RestoreTrash { entries }).await?.results;
            // A request that is repeated after a failover no longer finds its entries.
            let is_expected =
                |status: &Status| matches!(*status, Status::Ok | Status::Recovering | Status::NotFound);
            ensure!(results.iter().all(is_expected), "{results:?}");
            if results.contains(&Status::Recovering) {
                self.shared.sleep_us(RETRY_US).await;
            }
        }
    }

    /// Changes all samples concurrently.
    async fn change_all(&mut self, round: u64) -> anyhow::Result<()> {
        let mut writers = JoinSet::new();
        for (feature, dir) in &mut self.live {
            for sample in &mut dir.samples {
                let Some(change) = sample.change(round) else { continue };
                let what = format!("change {round} of {}/{}", feature.dir(), sample.name);
                let (shared, client) = (Arc::clone(&self.shared), self.client.clone());
                let (dir, name) = (dir.ino, sample.name.clone());
                writers.spawn(async move {
                    step(&shared, &what, files::change(&client, dir, &name, change)).await
                });
            }
        }
        while let Some(result) = writers.join_next().await {
            result??;
            self.shared.act(|world| world.protection.judged.degraded_changes += 1);
        }
        Ok(())
    }

    async fn freeze_all(&mut self) -> anyhow::Result<()> {
        let (_, view) = self.snapshot(self.top).await?;
        for (feature, dir) in &self.live {
            let ino = self.client.lookup(view, feature.dir().as_bytes(), ROOT).await?.ino;
            self.frozen.push(Dir { ino, ..dir.clone() });
        }
        Ok(())
    }

    /// Reads all directories through a new client, which has nothing cached.
    async fn check_all(&self) -> anyhow::Result<()> {
        let client = connect(&self.shared).await?;
        for (feature, dir) in &self.live {
            files::check(&client, dir).await.context(feature.dir())?;
        }
        for (at, dir) in self.frozen.iter().enumerate() {
            files::check(&client, dir).await.with_context(|| format!("unchanged directory {at}"))?;
        }
        Ok(())
    }
}
