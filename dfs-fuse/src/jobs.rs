//! Finds the job of a calling thread in its cgroup: a Slurm job, a Kubernetes pod or a systemd unit.

use std::time::{Duration, Instant};

use dfs_client::Client;
use dfs_client::net::tcp::TcpNet;
use dfs_proto::actor::JobTag;
use parking_lot::Mutex;

use crate::{clock, procfs};

/// The threads whose jobs are remembered, and for how long. The master needs a job's name again about this often.
const CACHED: usize = 4096;
const VALID: Duration = Duration::from_secs(1);
/// The length of a pod's UID.
const POD_UID_LEN: usize = 36;

/// Each slot has a thread, the start of its last lookup, and its job.
static KNOWN: [Mutex<Option<(u32, Instant, JobTag)>>; CACHED] = [const { Mutex::new(None) }; CACHED];

/// Returns the last known job of a thread, or none, and starts a lookup if one is due. It never waits for the lookup.
pub(crate) fn job_of(pid: u32, client: &Client<TcpNet>) -> JobTag {
    let (now, slot) = (clock::now(), &KNOWN[pid as usize % CACHED]);
    let job = {
        let mut slot = slot.lock();
        match slot.filter(|(cached, ..)| *cached == pid) {
            Some((_, since, job)) if now.duration_since(since) < VALID => return job,
            last => slot.insert((pid, now, last.map(|(.., job)| job).unwrap_or_default())).2,
        }
    };
    let client = client.clone();
    procfs::blocking::cgroups(pid, move |text| {
        let found = text.and_then(|text| parse(&text)).map(|name| client.job_tag(&name)).unwrap_or_default();
        if let Some((.., job)) = slot.lock().as_mut().filter(|(cached, ..)| *cached == pid) {
            *job = found;
        }
    });
    job
}

/// Parses `/proc/PID/cgroup`, which has one line for cgroup v2 and one for each hierarchy of v1.
fn parse(text: &str) -> Option<String> {
    let paths = || text.lines().filter_map(|line| line.splitn(3, ':').nth(2));
    paths().find_map(slurm_job).or_else(|| paths().find_map(pod)).or_else(|| paths().rev().find_map(unit))
}

/// Finds the Slurm job in a cgroup path: `job_ID`, or since Slurm 26.05 the opaque ID that is the parent of the `step_` cgroup.
fn slurm_job(path: &str) -> Option<String> {
    let below: Vec<_> = path.split('/').skip_while(|part| !part.contains("slurm")).skip(1).collect();
    let opaque = || below.array_windows().find(|[_, step]| step.starts_with("step_")).map(|[job, _]| *job);
    below.iter().find_map(|part| part.strip_prefix("job_")).or_else(opaque).map(|id| format!("slurm:{id}"))
}

/// Finds the Kubernetes pod in a cgroup path: `podUID` with the cgroupfs driver, or `kubepods-CLASS-podUID.slice` with systemd's.
fn pod(path: &str) -> Option<String> {
    path.split('/').find_map(|part| {
        let uid = part.trim_end_matches(".slice").rsplit_once("pod")?.1.replace('_', "-");
        let is_uid = uid.len() == POD_UID_LEN && uid.chars().all(|it| it.is_ascii_hexdigit() || it == '-');
        is_uid.then(|| format!("pod:{uid}"))
    })
}

fn unit(path: &str) -> Option<String> {
    path.rsplit('/').find(|part| part.ends_with(".service") || part.ends_with(".scope")).map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn job_is_found_in_either_cgroup_version() {
        let uid = "0f3c5a1e-7b2d-4c8e-9a61-5d4e3f2a1b0c";
        let (pod, slice) = (format!("pod:{uid}"), uid.replace('-', "_"));
        for (text, job) in [
            ("0::/system.slice/slurmstepd.scope/job_42/step_0/user/task_0\n".to_owned(), Some("slurm:42")),
            (
                "0::/system.slice/n1_slurmstepd.scope/sEKNKTV3WPV500/step_extern/slurm\n".to_owned(),
                Some("slurm:sEKNKTV3WPV500"),
            ),
            ("0::/system.slice/slurmstepd.scope/system\n".to_owned(), Some("slurmstepd.scope")),
            (
                "4:memory:/slurm_n1/uid_7/job_42/step_batch\n0::/system.slice/slurmd.service\n".to_owned(),
                Some("slurm:42"),
            ),
            (
                format!("0::/kubepods.slice/kubepods-besteffort-pod{slice}.slice/cri-containerd-1a.scope\n"),
                Some(&pod),
            ),
            (format!("0::/../../pod{uid}/1a\n"), Some(&pod)),
            (
                "0::/user.slice/user-7.slice/user@7.service/app.slice/train.service\n".to_owned(),
                Some("train.service"),
            ),
            ("0::/system.slice/podman.service/job_1\n".to_owned(), Some("podman.service")),
            ("0::/user.slice/user-7.slice/session-3.scope\n".to_owned(), Some("session-3.scope")),
            ("0::/\n".to_owned(), None),
        ] {
            assert_eq!(parse(&text).as_deref(), job, "{text}");
        }
    }
}
