//! Runs the daemons' binaries on the disks of stopped servers. `dfs-chunkserver` prints a listing of the disks, and
//! `dfs-master` reads it and writes a data directory.

use std::io::Write;
use std::os::fd::IntoRawFd;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, ExitStatus, Output, Stdio};
use std::time::Duration;

use anyhow::{Context, bail};
use dfs_manage::progress::Progress;
use dfs_proto::control::MIRROR_LIST_FILE;
use dfs_proto::listing::Line;

use crate::connect::Target;
use crate::output::shown;

/// How often another program's progress is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Returns the command `dfs-chunkserver headers` for these disks, and its program for messages.
fn headers(disks: &[PathBuf], options: &[&str]) -> anyhow::Result<(Command, String)> {
    let reader = crate::programs::find("dfs-chunkserver")?;
    let mut headers = Command::new(&reader);
    headers.arg("headers").args(options).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    for disk in disks {
        headers.arg("--disk").arg(utf8_alias(disk)?);
    }
    Ok((headers, reader.display().to_string()))
}

/// Pipes `dfs-chunkserver headers` for these disks into `master`, and returns the master's exit code.
pub(crate) fn pipe(disks: &[PathBuf], options: &[&str], mut master: Command) -> anyhow::Result<ExitCode> {
    let (mut headers, reader) = headers(disks, options)?;
    let progress = Progress::show("reading the disks");
    let mut headers = headers.spawn().with_context(|| format!("cannot start {reader}"))?;
    let listing = headers.stdout.take().context("cannot read the output of dfs-chunkserver")?;
    let result = master.stdin(Stdio::from(listing)).stderr(Stdio::piped()).spawn();
    let result = result.and_then(std::process::Child::wait_with_output);
    let writer = Path::new(master.get_program()).display().to_string();
    // Closes this process's read end of the pipe. Otherwise the listing would block forever once the master has exited.
    drop(master);
    let read = headers.wait_with_output().context(reader)?;
    let result = result.with_context(|| format!("cannot start {writer}"))?;
    drop(progress);
    // If the disks cannot be read, the master's complaint about a truncated listing adds nothing.
    let message = if read.stderr.is_empty() { &result.stderr } else { &read.stderr };
    std::io::stderr().write_all(message)?;
    if read.status.success() { exit_code_of(&writer, result.status) } else { Ok(ExitCode::FAILURE) }
}

/// Returns the output of `dfs-chunkserver headers` for these disks, without its final line.
pub(crate) fn lines(disks: &[PathBuf], options: &[&str]) -> anyhow::Result<Vec<Line>> {
    if disks.is_empty() {
        return Ok(Vec::new());
    }
    let (mut headers, reader) = headers(disks, options)?;
    let _progress = Progress::show("reading the disks");
    let read = headers.output().with_context(|| format!("cannot start {reader}"))?;
    if !read.status.success() {
        bail!("{}", String::from_utf8_lossy(&read.stderr).trim_end().trim_start_matches("dfs-chunkserver: "));
    }
    let invalid = "invalid output from `dfs-chunkserver headers`";
    let text = std::str::from_utf8(&read.stdout).context(invalid)?;
    let mut lines = text.lines().map(serde_json::from_str).collect::<Result<Vec<_>, _>>().context(invalid)?;
    match lines.pop() {
        Some(Line::Done { .. }) => Ok(lines),
        Some(_) | None => bail!("incomplete output from `dfs-chunkserver headers`"),
    }
}

/// Writes a listing to `master`, and returns its exit code.
pub(crate) fn feed(lines: &[Line], mut master: Command) -> anyhow::Result<ExitCode> {
    let name = Path::new(master.get_program()).display().to_string();
    let started = master.stdin(Stdio::piped()).spawn();
    let mut running = started.with_context(|| format!("cannot start {name}"))?;
    if let Some(pipe) = running.stdin.take() {
        // A master that refuses its input stops reading and prints the reason.
        let _ = write_lines(&mut std::io::BufWriter::new(pipe), lines);
    }
    let status = running.wait().with_context(|| name.clone())?;
    exit_code_of(&name, status)
}

/// Runs `dfs-master` with the arguments that `options` adds, and returns its exit code.
pub(crate) fn run_master(
    target: &Target,
    activity: &'static str,
    options: impl FnOnce(&mut Command),
) -> anyhow::Result<ExitCode> {
    run_master_watched(target, Progress::show(activity), |_| {}, options)
}

/// Like [`run_master`], and calls `update` periodically to refresh the progress.
pub(crate) fn run_master_watched(
    target: &Target,
    progress: Progress,
    update: impl Fn(&Progress),
    options: impl FnOnce(&mut Command),
) -> anyhow::Result<ExitCode> {
    let program = crate::programs::find("dfs-master")?;
    let mut master = Command::new(&program);
    options(&mut master);
    master.args(target.json.then_some("--json"));
    master.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let running = master.spawn().with_context(|| format!("cannot start {}", program.display()))?;
    // The output is printed after the progress line has been cleared.
    let ended = std::thread::scope(|scope| {
        let ended = scope.spawn(|| running.wait_with_output());
        while progress.is_visible() && !ended.is_finished() {
            update(&progress);
            std::thread::sleep(POLL_INTERVAL);
        }
        ended.join()
    });
    drop(progress);
    let Ok(ended) = ended else { bail!("cannot collect the output of {}", program.display()) };
    let Output { status, stdout, stderr } = ended.with_context(|| program.display().to_string())?;
    std::io::stdout().write_all(&stdout)?;
    std::io::stderr().write_all(&stderr)?;
    exit_code_of(&program.display().to_string(), status)
}

fn exit_code_of(name: &str, status: ExitStatus) -> anyhow::Result<ExitCode> {
    let code = status.code().and_then(|code| u8::try_from(code).ok());
    code.map(ExitCode::from).with_context(|| format!("{name} was terminated ({status})"))
}

fn write_lines(to: &mut impl Write, lines: &[Line]) -> std::io::Result<()> {
    for line in lines {
        serde_json::to_writer(&mut *to, line)?;
        to.write_all(b"\n")?;
    }
    to.flush()
}

/// Returns the addresses that these disks list as those of the chosen log mirrors.
pub(crate) fn listed_mirrors(disks: &[PathBuf]) -> Vec<String> {
    let lists = disks.iter().filter_map(|disk| std::fs::read_to_string(disk.join(MIRROR_LIST_FILE)).ok());
    let mut addresses: Vec<String> = lists.collect::<String>().lines().map(str::to_owned).collect();
    addresses.sort();
    addresses.dedup();
    addresses
}

/// Counts the log mirrors on these disks, from file names alone.
pub(crate) fn count_mirrors(disks: &[PathBuf]) -> usize {
    let dirs = disks.iter().filter_map(|disk| std::fs::read_dir(disk.join("master-copy")).ok());
    dirs.flatten().flatten().filter(|mirror| mirror.path().join("copy.json").is_file()).count()
}

/// Returns a UTF-8 path to `dir`, because listings carry paths as JSON strings. An alias is valid until this process exits.
pub(crate) fn utf8_alias(dir: &Path) -> anyhow::Result<PathBuf> {
    if std::path::absolute(dir)?.to_str().is_some() {
        return Ok(dir.to_owned());
    }
    let descriptor = std::fs::File::open(dir).with_context(|| shown(dir))?.into_raw_fd();
    Ok(format!("/proc/{}/fd/{descriptor}", std::process::id()).into())
}
