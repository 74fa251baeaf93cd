//! Saturates the leader with small files, and predicts its ceiling from the serial time for each.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context;
use dfs_proto::protect::{Limit, SetQuota, Subject};

use crate::phases::on_each;
use crate::rig::Rig;
use crate::writer::{self, Closes, Writer};

/// The most mounts that write at once. Each always has a request in flight.
const MOUNTS: usize = 128;
/// The requests of writers, as the metrics name them.
const REQUESTS: [&str; 5] = ["create_staged", "apply_changes", "release", "grant_back", "finalize_written"];

/// The leader's counters at one moment.
#[derive(Debug)]
struct Counters {
    at: Instant,
    metrics: BTreeMap<String, f64>,
    /// CPU seconds, by thread.
    threads: BTreeMap<String, f64>,
}

impl Counters {
    async fn read(rig: &Rig, leader: usize) -> anyhow::Result<Counters> {
        let metrics = rig.group.metrics(leader).await?;
        Ok(Counters { at: Instant::now(), metrics, threads: rig.group.masters[leader].threads_cpu_s()? })
    }

    fn growth(&self, before: &Counters, metric: &str) -> Option<f64> {
        Some(self.metrics.get(metric)? - before.metrics.get(metric).unwrap_or(&0.0))
    }

    /// Returns the CPU seconds of the busiest thread, and of all.
    fn cpu_s(&self, before: &Counters) -> (f64, f64) {
        let spent = self.threads.iter().map(|(id, seconds)| seconds - before.threads.get(id).unwrap_or(&0.0));
        (spent.clone().fold(0.0, f64::max), spent.sum())
    }
}

pub(crate) async fn run(rig: &mut Rig, span: Duration, closes: Closes) -> anyhow::Result<String> {
    // The files of earlier phases must not count.
    rig.until(|rig, _| rig.fleet.open_replicas() == 0).await?;
    let (team, leader) = (writer::make_team_directory(&rig.clients[0]).await?, rig.leader().await?);
    for subject in [Subject::Directory(team), Subject::User(writer::USER)] {
        rig.call(&SetQuota { subject, limit: Limit { bytes: Some(1 << 50), inodes: Some(1 << 32) } }).await?;
    }
    let mounts = rig.clients.iter().take(MOUNTS).cloned();
    let writers = on_each(mounts, |_, client| Writer::new(client, team)).await?;
    // The serial time is elapsed time, so no other process should interrupt the leader.
    let is_preferred = rig.group.masters[leader].set_nice(-20).await.is_ok();
    let start = Counters::read(rig, leader).await?;
    let write = |_, mut writer: Writer| {
        let (fleet, began) = (Arc::clone(&rig.fleet), start.at);
        async move {
            // Inodes that are staged in vain would count against the few files of a short run.
            while began.elapsed() < span || writer.has_staged() {
                writer.write(&fleet, closes).await?;
            }
            writer.finish().await.map(|()| writer)
        }
    };
    let writers = on_each(writers, write).await?;
    let written = Counters::read(rig, leader).await?;
    let writers = on_each(writers, async |_, writer| writer.announce().await.map(|()| writer)).await?;
    rig.until(|rig, _| rig.fleet.open_replicas() == 0).await?;
    let counts =
        on_each(writers, async |_, writer| writer.sync().await.map(|()| writer.written.len())).await?;
    let end = Counters::read(rig, leader).await?;
    let mut result = describe(u32::try_from(counts.iter().sum::<usize>())?.into(), [&start, &written, &end])?;
    if is_preferred {
        rig.group.masters[leader].set_nice(0).await?;
    } else {
        result += "; without root, the serial time includes interruptions";
    }
    Ok(result)
}

fn describe(files: f64, [start, written, end]: [&Counters; 3]) -> anyhow::Result<String> {
    let [writing_s, finalizing_s] =
        [written.at - start.at, end.at - written.at].map(|took| took.as_secs_f64());
    let of_op = |op| end.growth(start, &format!("dfs_master_request_seconds_count{{op=\"{op}\"}}"));
    let requests: f64 = REQUESTS.into_iter().filter_map(of_op).sum();
    let records =
        end.growth(start, "dfs_master_log_appended_records_total").context("no count of records")?;
    let ((thread_s, all_s), us) = (end.cpu_s(start), 1e6 / files);
    let mut text = format!(
        "{:.0} files/s, with the busiest thread {:.0} % busy; finalized in {finalizing_s:.1} s more. Each file: {:.2} requests, \
         {:.2} records, {:.0} µs in all, {:.0} µs of that thread (predicts {:.0} files/s)",
        files / writing_s,
        100.0 * written.cpu_s(start).0 / writing_s,
        requests / files,
        records / files,
        all_s * us,
        thread_s * us,
        files / thread_s,
    );
    // In 0.5.0, that thread does all serial work.
    if let Some(serial_s) = end.growth(start, "dfs_master_core_busy_seconds_total") {
        write!(text, ", {:.0} µs serial (predicts {:.0} files/s)", serial_s * us, files / serial_s)?;
    }
    Ok(text)
}
