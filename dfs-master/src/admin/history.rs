//! A day of the cluster's load, one entry per minute. Every master keeps its own, and saves it in `history.json`.
//!
//! The file is only a convenience: a damaged one is ignored, and a restart loses the last few minutes.

use std::collections::VecDeque;
use std::path::{Path, PathBuf};

use dfs_disk::real::replace_file_at;
use dfs_proto::admin::ClusterReport;
use serde::{Deserialize, Serialize};

const FILE: &str = "history.json";
const FORMAT: u32 = 1;
const MINUTES: usize = 1440;
const SAVE_EVERY_MINUTES: u64 = 5;

/// The cluster's traffic at one moment.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(super) struct Load {
    pub(super) bytes_in_per_s: u64,
    pub(super) bytes_out_per_s: u64,
    pub(super) requests_per_s: u64,
    /// The p99 service time of the slowest server.
    pub(super) p99_us: u32,
}

/// One minute: the mean of its rates, its worst p99, and the cluster's state at its end.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(super) struct Minute {
    /// Its start.
    unix_s: u64,
    #[serde(flatten)]
    load: Load,
    used_bytes: u64,
    total_bytes: u64,
    servers_up: u32,
    chunks_below_goal: u64,
}

#[derive(Serialize, Deserialize)]
struct File {
    format: u32,
    day: VecDeque<Minute>,
}

#[derive(Debug)]
pub(super) struct Day {
    path: PathBuf,
    minutes: VecDeque<Minute>,
    /// The start and the samples of the minute in progress.
    current: (u64, Vec<Load>),
}

impl Day {
    pub(super) fn open(data: &Path) -> Day {
        let path = data.join(FILE);
        let file = std::fs::read(&path).ok().and_then(|bytes| serde_json::from_slice::<File>(&bytes).ok());
        let mut minutes = file.filter(|file| file.format == FORMAT).map(|file| file.day).unwrap_or_default();
        minutes.drain(..minutes.len().saturating_sub(MINUTES));
        Day { path, minutes, current: (0, Vec::new()) }
    }

    /// Returns the minutes of the last 24 hours, oldest first.
    pub(super) fn minutes(&self, now_s: u64) -> Vec<Minute> {
        let is_recent = |minute: &Minute| now_s.saturating_sub(minute.unix_s) <= MINUTES as u64 * 60;
        self.minutes.iter().copied().filter(is_recent).collect()
    }

    /// Adds a sample. Returns the finished minute before it, whose state the caller must supply to [`Day::push`].
    pub(super) fn sample(&mut self, now_s: u64, load: Load) -> Option<Minute> {
        let start = now_s - now_s % 60;
        if self.current.0 == start {
            self.current.1.push(load);
            return None;
        }
        let (unix_s, loads) = std::mem::replace(&mut self.current, (start, vec![load]));
        let mean = |of: fn(&Load) -> u64| {
            loads.iter().map(of).fold(0, u64::saturating_add) / loads.len().max(1) as u64
        };
        let load = Load {
            bytes_in_per_s: mean(|load| load.bytes_in_per_s),
            bytes_out_per_s: mean(|load| load.bytes_out_per_s),
            requests_per_s: mean(|load| load.requests_per_s),
            p99_us: loads.iter().map(|load| load.p99_us).max()?,
        };
        Some(Minute { unix_s, load, ..Minute::default() })
    }

    /// Appends a minute. Returns the work of saving the day, if that is due.
    pub(super) fn push(&mut self, minute: Minute) -> Option<impl FnOnce() + use<>> {
        // The clock may have been set back.
        self.minutes.retain(|earlier| earlier.unix_s < minute.unix_s);
        self.minutes.drain(..self.minutes.len().saturating_sub(MINUTES - 1));
        self.minutes.push_back(minute);
        let (path, file) = (self.path.clone(), File { format: FORMAT, day: self.minutes.clone() });
        (minute.unix_s / 60).is_multiple_of(SAVE_EVERY_MINUTES).then_some(move || {
            let saved = serde_json::to_vec(&file)
                .map_err(Into::into)
                .and_then(|bytes| replace_file_at(&path, &bytes));
            if let Err(error) = saved {
                log::info!("cannot save the status page's history in {}: {error}", path.display());
            }
        })
    }
}

impl Minute {
    pub(super) fn with_state(self, status: &ClusterReport) -> Minute {
        let ClusterReport { total_bytes, free_bytes, servers_up, chunks_below_goal, .. } = *status;
        let used_bytes = total_bytes.saturating_sub(free_bytes);
        Minute { used_bytes, total_bytes, servers_up, chunks_below_goal, ..self }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn load(rate: u32) -> Load {
        Load { bytes_in_per_s: rate.into(), p99_us: rate, ..Load::default() }
    }

    #[test]
    fn minute_has_the_mean_rate_and_the_worst_latency() {
        let mut day = Day::open(Path::new("/nonexistent"));
        assert_eq!([day.sample(60, load(10)), day.sample(119, load(30))], [None, None]);
        let minute = day.sample(120, load(99)).unwrap();
        assert_eq!((minute.unix_s, minute.load.bytes_in_per_s, minute.load.p99_us), (60, 20, 30));
    }

    #[test]
    fn day_is_bounded_and_survives_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let mut day = Day::open(dir.path());
        let saves =
            (0..=1500).filter_map(|minute| day.push(Minute { unix_s: minute * 60, ..Minute::default() }));
        saves.last().unwrap()();
        let kept = Day::open(dir.path()).minutes(1500 * 60);
        assert_eq!((kept.len(), kept[0].unix_s), (MINUTES, 61 * 60));
        assert_eq!(day.minutes(2940 * 60).len(), 1);
        drop(day.push(Minute { unix_s: 6000, ..Minute::default() }));
        assert_eq!(day.minutes(6000).len(), 40);
    }

    #[test]
    fn format_is_stable_and_other_files_are_ignored() {
        let golden = r#"{"format":1,"day":[{"unix_s":60,"bytes_in_per_s":1,"bytes_out_per_s":2,"requests_per_s":3,"p99_us":4,"used_bytes":5,"total_bytes":6,"servers_up":7,"chunks_below_goal":8}]}"#;
        let dir = tempfile::tempdir().unwrap();
        for (text, count) in [(golden, 1), (&golden[1..], 0), (&golden.replace(":1,\"day", ":2,\"day"), 0)] {
            replace_file_at(&dir.path().join(FILE), text.as_bytes()).unwrap();
            assert_eq!(Day::open(dir.path()).minutes(60).len(), count, "{text}");
        }
    }
}
