//! `dfs secure begin`: has the master's binary create a CA in the leader's directory, and waits until the leader has
//! logged it. That binary cannot see whether a running master leads, so the checks are here.

use std::io::Write;
use std::path::Path;
use std::process::{Command, ExitCode};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use dfs_auth::NONE;
use dfs_manage::progress::Progress;
use dfs_proto::admin::{ClusterReport, ClusterStatus};
use dfs_proto::security::Mode;

use super::report;
use crate::clock::Deadline;
use crate::connect::Target;
use crate::discover::LocalMaster;
use crate::master::health;
use crate::master_dir::MasterDir;
use crate::output::shown;

/// How long the leader may take to notice the files and log them.
const LOGGED_MAX: Duration = Duration::from_secs(15);
const POLL_PAUSE: Duration = Duration::from_millis(100);

pub(super) fn run(target: &Target, data: Option<&Path>) -> anyhow::Result<ExitCode> {
    let local = LocalMaster::all();
    let dir = match data {
        Some(data) => MasterDir(data.canonicalize().with_context(|| shown(data))?),
        None => local_leader(target, &local)?,
    };
    let cluster = dir.cluster().context("run this as root or as the master's user")?;
    let at = shown(&dir.0);
    let cluster = cluster.with_context(|| format!("{at} is not a master's data directory"))?;
    ensure!(
        dir.is_open(),
        "{at} already has a CA; `dfs status` shows the mode, and `dfs secure finish` ends a conversion"
    );
    let masters = match local.iter().find(|master| master.dir == dir) {
        Some(master) => master.address(),
        None => target.addr(None).context("the master must be running")?.to_string(),
    };
    let status = Target::at(&masters, Path::new(NONE)).call(&ClusterStatus {}, None)?;
    ensure!(
        status.cluster == cluster,
        "{at} belongs to cluster {cluster}, but {masters} serves cluster {}; start its master, or check --master",
        status.cluster
    );
    check(&status, &dir)?;

    let mut master = Command::new(crate::programs::find("dfs-master")?);
    master.args(["secure", "begin", "--data"]).arg(&dir.0).args(target.json.then_some("--json"));
    let created = master.output().context("cannot start dfs-master")?;
    std::io::stderr().write_all(&created.stderr)?;
    if !created.status.success() {
        return Ok(ExitCode::FAILURE);
    }
    wait_until_logged(&Target::at(&masters, &dir.files().admin_credential()))?;
    std::io::stdout().write_all(&created.stdout)?;
    Ok(ExitCode::SUCCESS)
}

/// Returns the directory of the selected cluster's master on this machine. Of several, returns the leader's.
fn local_leader(target: &Target, local: &[LocalMaster]) -> anyhow::Result<MasterDir> {
    const HINT: &str = "run this on the leader's machine, as root or as the master's user, or use --data";
    ensure!(!local.is_empty(), "no master is running here; {HINT}");
    let status = target.call(&ClusterStatus {}, None)?;
    let leader = status.group.as_ref().and_then(|group| group.leader);
    let own = local.iter().filter(|master| master.dir.cluster().is_ok_and(|id| id == Some(status.cluster)));
    let best = own.max_by_key(|master| master.dir.member().ok() == leader);
    let master =
        best.with_context(|| format!("found no master of cluster {} here; {HINT}", status.cluster))?;
    Ok(master.dir.clone())
}

fn check(status: &ClusterReport, dir: &MasterDir) -> anyhow::Result<()> {
    ensure!(
        status.security.mode == Mode::Open,
        "this cluster already has a CA; give this master its credential with `dfs token create --role master` and `dfs join`"
    );
    if let Some(why) = &status.hold {
        bail!("the master is on hold ({why}); run `dfs recover` first");
    }
    let own = dir.member()?;
    match status.group.as_ref().and_then(health::leader) {
        Some(leader) if leader.id != own => bail!(
            "this master is not the leader; run the command on {} at {}, or first run `dfs master hand-over {own}`",
            health::label(leader),
            leader.address
        ),
        Some(_) | None => Ok(()),
    }
}

fn wait_until_logged(admin: &Target) -> anyhow::Result<()> {
    let _waiting = Progress::show("waiting for the leader to log the CA");
    let deadline = Deadline::after(LOGGED_MAX);
    loop {
        // The master refuses TLS until it has noticed the files.
        let cause = match admin.connection(None).and_then(|conn| report(&conn)) {
            Ok(report) if report.mode != Mode::Open => return Ok(()),
            Ok(_) => String::new(),
            Err(error) => format!(" ({error:#})"),
        };
        ensure!(
            !deadline.passed(),
            "the CA was created, but is not in effect after {} s{cause}; it takes effect once this master leads and \
             a majority of the masters is running; see `dfs master list` and `dfs status`",
            LOGGED_MAX.as_secs()
        );
        std::thread::sleep(POLL_PAUSE);
    }
}
