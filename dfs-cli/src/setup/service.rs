//! Enables and starts systemd units, and explains why one does not come up.

use std::ffi::OsStr;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, SystemTime};

use anyhow::{Context, bail, ensure};

use super::Plan;
use crate::clock::Deadline;

/// How long a service may take to work. It keeps trying afterwards.
pub(super) const READY_WITHIN: Duration = Duration::from_secs(60);

/// Runs a program until it succeeds or fails, for at most [`READY_WITHIN`]. Returns its standard output.
pub(super) fn run(program: impl AsRef<OsStr>, args: &[impl AsRef<OsStr>]) -> anyhow::Result<String> {
    let name = program.as_ref().to_string_lossy();
    // A pipe would stay open in a daemon that the program leaves behind.
    let [stdout, stderr] = [tempfile::tempfile()?, tempfile::tempfile()?];
    let mut command = Command::new(&program);
    command.args(args).stdin(Stdio::null()).stdout(stdout.try_clone()?).stderr(stderr.try_clone()?);
    let mut child = command.spawn().with_context(|| format!("cannot start {name}"))?;
    let Some(status) = Deadline::after(READY_WITHIN).poll(|| Ok(child.try_wait()?))? else {
        drop(child.kill().and_then(|()| child.wait()));
        bail!("it was not ready within {} s", READY_WITHIN.as_secs());
    };
    let read = |mut file: std::fs::File| {
        std::io::Seek::rewind(&mut file).and_then(|()| std::io::read_to_string(file))
    };
    ensure!(status.success(), "{}", read(stderr)?.lines().next().unwrap_or(&format!("{name} failed")));
    Ok(read(stdout)?)
}

pub(super) fn systemctl(args: &[&str]) -> anyhow::Result<String> {
    run("systemctl", args)
}

/// Starts or restarts a unit, and waits until it is ready. A failure quotes the service's last message.
pub(super) fn bring_up(verb: &str, unit: &str) -> anyhow::Result<()> {
    let Err(error) = systemctl(&[verb, unit]) else { return Ok(()) };
    // The journal may not have stored the service's last line yet. Without that line, the unit's status is quoted.
    drop(run("journalctl", &["--sync"]));
    // Beside `--since`, `--lines` would select the oldest lines.
    let log = run("journalctl", &["--unit", unit, "--since=-2min", "--output=cat"]).unwrap_or_default();
    let is_complaint = |line: &&str| {
        ["dfs-", "mount.dfs"].iter().any(|name| line.starts_with(name)) && !line.contains(".service")
    };
    let status = systemctl(&["show", "--property=StatusText", "--value", unit]).unwrap_or_default();
    let cause = log.lines().rfind(is_complaint).or(Some(status.trim()).filter(|text| !text.is_empty()));
    let cause = cause.map_or_else(|| error.to_string(), str::to_owned);
    bail!("{cause}; see `journalctl -u {unit}`, and repeat this command once that is solved")
}

/// Fails unless the program of this package is installed, and systemd knows its unit.
pub(super) fn require(program: &str, unit: &str, plan: &Plan<'_>) -> anyhow::Result<()> {
    ensure!(
        crate::programs::find(program).is_ok(),
        "{program} is not installed; install the package of that name, or run the tarball's install.sh"
    );
    ensure!(
        !plan.starts || systemctl(&["cat", unit]).is_ok(),
        "systemd is not running, or lacks the unit {unit}; install the package {program}, run the tarball's install.sh, or add --no-start"
    );
    Ok(())
}

/// Plans the start of a service. One that runs is restarted only if its configuration has changed, now or since it started.
pub(super) fn plan_start(unit: String, (config, is_changed): (&Path, bool), plan: &mut Plan<'_>) {
    if !plan.starts {
        return plan.note(format!("nothing was started; run `systemctl enable --now {unit}`"));
    }
    let is = |verb, state| systemctl(&[verb, &unit]).is_ok_and(|text| text.trim() == state);
    let (is_enabled, is_active) = (is("is-enabled", "enabled"), is("is-active", "active"));
    let is_changed = is_changed || (is_active && was_edited_since_start(&unit, config) == Some(true));
    if is_enabled && is_active && !is_changed {
        return plan.found(format!("{unit} enabled and running"));
    }
    let verb = if is_changed && is_active { "restart" } else { "start" };
    plan.step(format!("enable and {verb} {unit}"), move || {
        systemctl(&["daemon-reload"])?;
        systemctl(&["enable", "--quiet", &unit])?;
        // A service that is still starting has read the former configuration.
        bring_up(if is_changed { "restart" } else { "start" }, &unit)
    });
}

fn was_edited_since_start(unit: &str, config: &Path) -> Option<bool> {
    // Such as `Sun 2027-01-03 14:01:41 UTC`. The option --timestamp=unix needs systemd 251.
    let show = ["TZ=UTC", "systemctl", "show", "--property=ExecMainStartTimestamp", "--value", unit];
    let text = run("env", &show).ok()?;
    let started = text.trim().split_once(' ')?.1.replace(" UTC", "Z").parse::<jiff::Timestamp>().ok()?;
    let edited = config.metadata().ok()?.modified().ok()?;
    Some(edited >= SystemTime::try_from(started).ok()? + Duration::from_secs(1))
}

/// Returns the IDs of a service's user, or `None` without its package, if nothing is to be started.
pub(super) fn user(name: &str, plan: &Plan<'_>) -> anyhow::Result<Option<(u32, u32)>> {
    let user = nix::unistd::User::from_name(name)?.map(|user| (user.uid.as_raw(), user.gid.as_raw()));
    ensure!(
        user.is_some() || !plan.starts,
        "there is no user {name}; install the package of that name, or run the tarball's install.sh"
    );
    Ok(user)
}
