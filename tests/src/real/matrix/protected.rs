//! The rows that cross snapshots, clones, the trash and quotas with a bad replica and a failover.
//!
//! One chunk server gets a fault that lasts until all changes have ended. Every chunk keeps a good replica and the other
//! servers have space, so a change that fails or waits for the end of the fault fails the row.

mod files;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Context, anyhow, ensure};
use rustix::process::Signal;

use super::rig::{Rig, VERIFIER};
use super::rows::seconds;
use super::{Bounds, Needs, Row, disks};
use crate::model::Actor;
use crate::model::sample::{Feature, Sample, samples};
use crate::real::faulty::Fault;
use crate::real::look::with_timeout;
use crate::real::nodes::Who;
use crate::real::work::{CHUNK_BYTES, PACKED_BYTES, give_to_user};
use crate::real::{clock, threads};
use crate::rot;

/// The server with the fault.
const BAD: Who = Who::Server(0);
const WRITER: Who = Who::Mount(0);
/// Has none of the samples cached.
const READER: Who = Who::Mount(1);
/// The liveness bound of one call: a failover, the exclusion of a server, and a copy of a chunk.
const CALL_LIMIT: Duration = seconds(20);
/// Lets the background workload reach a full disk while the samples are in the trash. The master must not purge them.
const PURGE_WINDOW: Duration = seconds(4);
/// Far above the samples' data, and far below one chunk.
const QUOTA_BYTES: u64 = 8 << 20;
/// The first stream number that the background workload does not use.
const FIRST_STREAM: u8 = 10;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Bad {
    Dead,
    Paused,
    /// Needs a faulty disk.
    Disk(Fault),
    CorruptData,
    CorruptHeaders,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Leader {
    Stays,
    /// It is killed as the first changes begin, and stays down until the last have ended.
    Dies,
}

pub(super) const ROWS: &[Row] = &[
    Row {
        name: "protected-dead",
        fault: "protected files change while a server is dead",
        needs: Needs::Nothing,
        inject: |rig| cross(rig, Bad::Dead, Leader::Stays),
    },
    Row {
        name: "protected-paused",
        fault: "protected files change while a server is stopped with SIGSTOP",
        needs: Needs::Nothing,
        inject: |rig| cross(rig, Bad::Paused, Leader::Stays),
    },
    Row {
        name: "protected-full",
        fault: "protected files change while a disk is full",
        needs: Needs::FaultyDisk,
        inject: |rig| cross(rig, Bad::Disk(Fault::Full), Leader::Stays),
    },
    Row {
        name: "protected-eio",
        fault: "protected files change while all reads of a disk fail",
        needs: Needs::FaultyDisk,
        inject: |rig| cross(rig, Bad::Disk(Fault::Read), Leader::Stays),
    },
    Row {
        name: "protected-corrupt",
        fault: "protected files change while one replica has corrupt data",
        needs: Needs::Nothing,
        inject: |rig| cross(rig, Bad::CorruptData, Leader::Stays),
    },
    Row {
        name: "protected-headers",
        fault: "protected files change while one replica has two corrupt headers",
        needs: Needs::Nothing,
        inject: |rig| cross(rig, Bad::CorruptHeaders, Leader::Stays),
    },
    Row {
        name: "failover-dead",
        fault: "protected-dead with kill -9 of the leader",
        needs: Needs::Nothing,
        inject: |rig| cross(rig, Bad::Dead, Leader::Dies),
    },
    Row {
        name: "failover-full",
        fault: "protected-full with kill -9 of the leader",
        needs: Needs::FaultyDisk,
        inject: |rig| cross(rig, Bad::Disk(Fault::Full), Leader::Dies),
    },
    Row {
        name: "failover-headers",
        fault: "protected-headers with kill -9 of the leader",
        needs: Needs::Nothing,
        inject: |rig| cross(rig, Bad::CorruptHeaders, Leader::Dies),
    },
];

/// A directory, from the root of the filesystem, and its expected contents.
#[derive(Clone, Debug)]
struct Dir {
    path: PathBuf,
    samples: Vec<Sample>,
}

#[derive(Debug)]
struct Scene {
    /// The directories that are changed, one for each feature.
    live: Vec<Dir>,
    /// Snapshots, and the source of the clone.
    frozen: Vec<Dir>,
}

const TOP: &str = "protected";

/// Returns the bound for a step of many calls, such as one round of changes.
fn step_limit(rig: &Rig) -> Duration {
    3 * (CALL_LIMIT + rig.report.slack)
}

fn path_of(feature: Feature) -> PathBuf {
    Path::new(TOP).join(feature.dir())
}

fn cross(rig: &mut Rig, bad: Bad, leader: Leader) -> anyhow::Result<Bounds> {
    let mut scene = Scene::prepare(rig)?;
    let corrupts = matches!(bad, Bad::CorruptData | Bad::CorruptHeaders);
    let needed = if corrupts { scene.needed_bytes(rig)? } else { Vec::new() };
    let trash = rig.nodes.at(WRITER).join(path_of(Feature::Trash));
    with_timeout("a tree is deleted", step_limit(rig), move || Ok(std::fs::remove_dir_all(trash)?))?;
    let doomed = (leader == Leader::Dies).then(|| rig.nodes.leader(VERIFIER)).transpose()?;
    begin_fault(rig, bad, &needed)?;
    if bad == Bad::Disk(Fault::Full) {
        std::thread::sleep(PURGE_WINDOW);
    }
    run_on(rig, &["trash", "restore"], &path_of(Feature::Trash), &[])?;
    let writers = scene.start_changes(rig, 1)?;
    doomed.into_iter().try_for_each(|who| rig.nodes.kill(who))?;
    wait_for(rig, writers)?;
    // Its barrier meets the chunks that are now open, and the second round copies all of them.
    run_on(rig, &["snapshot", "create"], Path::new(TOP), &["during"])?;
    let frozen = Feature::ALL.iter().zip(&scene.live).map(|(feature, dir)| Dir {
        path: Path::new(TOP).join(".snapshots/during").join(feature.dir()),
        samples: dir.samples.clone(),
    });
    scene.frozen.extend(frozen);
    let writers = scene.start_changes(rig, 2)?;
    wait_for(rig, writers)?;
    let filler = rig.nodes.at(WRITER).join(path_of(Feature::Quota)).join("filler");
    with_timeout("a writer reaches the quota", step_limit(rig), move || {
        files::exceed_quota(&filler, QUOTA_BYTES)
    })?;
    scene.check(rig, READER).context("during the fault")?;
    end_fault(rig, bad)?;
    rig.checks_with_fsck = true;
    // On the slow faulty disk, a pass does not catch up with the replicas that rebalancing adds.
    if corrupts {
        disks::scrub(rig)?;
    }
    scene.check(rig, WRITER).context("after the fault")?;
    Ok(Bounds { idle: CALL_LIMIT, others: CALL_LIMIT })
}

/// Runs `dfs COMMAND PATH REST` with a path on the writer's mount.
fn run_on(rig: &Rig, command: &[&str], path: &Path, rest: &[&str]) -> anyhow::Result<String> {
    let path = rig.nodes.at(WRITER).join(path).display().to_string();
    rig.nodes.dfs(WRITER, &[command, &[path.as_str()], rest].concat())
}

impl Scene {
    /// Creates the samples of each feature, finalized.
    fn prepare(rig: &Rig) -> anyhow::Result<Scene> {
        let (mount, top) = (rig.nodes.at(WRITER), Path::new(TOP));
        let dir = |path| Dir { path, samples: samples(CHUNK_BYTES, PACKED_BYTES) };
        let live = Feature::ALL.map(|feature| dir(path_of(feature))).to_vec();
        let (original, clone) = (dir(top.join("original")), path_of(Feature::Clone));
        let created: Vec<Dir> =
            live.iter().filter(|dir| dir.path != clone).chain([&original]).cloned().collect();
        std::fs::create_dir(mount.join(top))?;
        give_to_user(&mount.join(top))?;
        let clone = mount.join(clone);
        let creators = created.into_iter().map(|dir| {
            let mount = mount.clone();
            threads::spawn("creator".to_owned(), move || {
                threads::become_user()?;
                files::create(&mount, &dir)
            })
        });
        wait_for(rig, creators.collect::<Result<_, _>>()?).context("creating the samples")?;
        run_on(rig, &["snapshot", "create"], top, &["finalize"])?;
        run_on(rig, &["snapshot", "delete"], top, &["finalize"])?;
        run_on(rig, &["clone"], &original.path, &[&clone.display().to_string()])?;
        run_on(rig, &["snapshot", "create"], &path_of(Feature::Snapshot), &["before"])?;
        run_on(rig, &["quota", "set"], &path_of(Feature::Quota), &["--bytes", &QUOTA_BYTES.to_string()])?;
        Ok(Scene { live, frozen: vec![original, dir(path_of(Feature::Snapshot).join(".snapshots/before"))] })
    }

    /// Returns the samples' chunks on the bad server, each with the offset of a byte that a change needs.
    fn needed_bytes(&self, rig: &Rig) -> anyhow::Result<Vec<(u64, u64)>> {
        let mut needed = Vec::new();
        for dir in &self.live {
            let before = needed.len();
            for (sample, path) in dir.samples.iter().zip(files::paths(dir)) {
                let info: serde_json::Value =
                    serde_json::from_str(&run_on(rig, &["--json", "file", "info"], &path, &[])?)?;
                for chunk in info["chunks"].as_array().context("no chunks")? {
                    let members = chunk["members"].as_array().context("no members")?;
                    if members.iter().any(|member| member["name"] == BAD.to_string().as_str()) {
                        let id = u64::from_str_radix(chunk["chunk"].as_str().context("no id")?, 16)?;
                        let index = chunk["index"].as_u64().context("no index")?;
                        needed.push((id, sample.needed_byte(index, CHUNK_BYTES)));
                    }
                }
            }
            ensure!(needed.len() > before, "{BAD} has no replica in {}", dir.path.display());
        }
        Ok(needed)
    }

    /// Starts one writer for each feature.
    fn start_changes(&mut self, rig: &Rig, round: u64) -> anyhow::Result<Vec<Writer>> {
        let mut writers = Vec::new();
        for (stream, dir) in (FIRST_STREAM..).zip(&mut self.live) {
            let (shared, at) = (Arc::clone(&rig.shared), rig.nodes.at(WRITER).join(&dir.path));
            let changes = dir
                .samples
                .iter_mut()
                .filter_map(|sample| Some((at.join(&sample.name), sample.change(round)?)));
            let changes: Vec<_> = changes.collect();
            writers.push(threads::spawn(format!("0-{stream}"), move || {
                threads::become_user()?;
                let actor = Actor { client: 0, stream };
                changes.iter().try_for_each(|(path, change)| files::change(&shared, actor, path, change))
            })?);
        }
        Ok(writers)
    }

    fn check(&self, rig: &Rig, through: Who) -> anyhow::Result<()> {
        let (mount, dirs) = (rig.nodes.at(through), [&self.live[..], &self.frozen].concat());
        with_timeout("the samples are read", step_limit(rig), move || {
            threads::become_user()?;
            dirs.iter().try_for_each(|dir| files::check(&mount, dir))
        })
    }
}

type Writer = JoinHandle<anyhow::Result<()>>;

fn wait_for(rig: &Rig, writers: Vec<Writer>) -> anyhow::Result<()> {
    let ended =
        clock::poll(step_limit(rig), || Ok(writers.iter().all(JoinHandle::is_finished).then_some(())))?;
    ended.with_context(|| format!("alive: writers hang: {}", rig.shared.calls_in_flight()))?;
    writers.into_iter().try_for_each(|writer| writer.join().map_err(|_| anyhow!("a writer panicked"))?)
}

fn begin_fault(rig: &mut Rig, bad: Bad, needed: &[(u64, u64)]) -> anyhow::Result<()> {
    match bad {
        Bad::Dead => rig.nodes.kill(BAD),
        Bad::Paused => rig.nodes.signal(BAD, Signal::STOP),
        Bad::Disk(fault) => {
            rig.set_fault(fault);
            Ok(())
        }
        Bad::CorruptData | Bad::CorruptHeaders => {
            // No scrub is then due, and the new process has no header in memory, as for any old replica.
            disks::scrub(rig)?;
            rig.nodes.signal(BAD, Signal::TERM)?;
            rig.nodes.wait_gone(BAD)?;
            rig.start_all()?;
            rig.wait_for_servers()?;
            corrupt(&rig.disk_under(0), bad, needed)
        }
    }
}

fn corrupt(disk: &Path, bad: Bad, needed: &[(u64, u64)]) -> anyhow::Result<()> {
    /// Inside the checksummed part of a header.
    const IN_HEADER: u64 = 40;
    let (packed, mut flipped) = (rot::packs::packed(disk), 0);
    for (chunk, byte) in needed {
        let own = rot::chunk_file_on(disk, *chunk);
        let (file, offsets) = match (packed.get(chunk).filter(|_| !own.exists()), bad == Bad::CorruptData) {
            (Some(record), true) => (&record.data_file, vec![record.data_at + byte]),
            (Some(record), false) => (
                &record.head_file,
                [0, record.head_len].map(|copy| record.head_at + copy + IN_HEADER).to_vec(),
            ),
            (None, true) => (&own, vec![rot::DATA_AT + byte]),
            (None, false) => (&own, rot::SLOTS_AT.map(|slot| slot + IN_HEADER).to_vec()),
        };
        // A replica may have moved since the listing, or its pack was compacted.
        flipped += usize::from(offsets.iter().all(|at| rot::flip(file, *at, 0).is_ok()));
    }
    ensure!(flipped > needed.len() / 2, "only {flipped} of {} replicas could be corrupted", needed.len());
    Ok(())
}

fn end_fault(rig: &mut Rig, bad: Bad) -> anyhow::Result<()> {
    rig.set_fault(Fault::None);
    ensure!(rig.faulty.iter().all(|disk| disk.failed() > 0), "the disk was not used while it was broken");
    match bad {
        Bad::Paused => rig.nodes.signal(BAD, Signal::CONT)?,
        // A disk that failed stays failed for its process.
        Bad::Disk(Fault::Read) => rig.nodes.kill(BAD)?,
        Bad::Dead | Bad::Disk(_) | Bad::CorruptData | Bad::CorruptHeaders => {}
    }
    rig.start_all()?;
    rig.wait_for_servers()
}
