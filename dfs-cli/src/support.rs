//! `dfs support-bundle`: what somebody who is to help needs to see, in one file. It changes nothing, waits for nothing without a
//! bound, and what can't be had is named instead. Every file is redacted before it enters the archive.

mod redact;

use std::fs::{self, File};
use std::io::{Read, Seek, Write};
use std::net::TcpStream;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use dfs_proto::admin::{
    ChunkChanges, ClusterStatus, Events, Heat, Policy, ScrubStatus, ServerList, SessionList,
};
use dfs_proto::conn::{Endpoint, port};
use dfs_proto::request::Request;
use dfs_proto::security::{DataPath, Mode, SecurityReport};
use dfs_proto::words::printable;
use serde::{Deserialize, Serialize};

use self::redact::redact;
use crate::clock::Deadline;
use crate::connect::{Line, Target, Until};
use crate::dev::print_config;
use crate::doctor;
use crate::output::{bytes, say, shown};
use crate::progress::Progress;

/// A program or a port that is well takes a fraction of it; one that looks at a mount whose cluster is away would wait on.
const PATIENCE: Duration = Duration::from_secs(20);
/// Of an answer on an admin port.
const ANSWER_MAX: u64 = 16 << 20;
const CHUNKS: u32 = 100;
const CHANGES: u32 = 1_000;
const EVENTS: u32 = 1_000;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Archive to create, which must not exist (default: dfs-support-HOST.tar.gz)
    #[arg(value_name = "FILE")]
    to: Option<PathBuf>,
    /// System configuration directory
    #[arg(long, value_name = "DIR", default_value = "/etc")]
    etc: PathBuf,
    /// Start of the journal extract: an age such as 2h, or a time in journalctl's format
    #[arg(long, value_name = "TIME", default_value = "2d", allow_hyphen_values = true, value_parser = crate::values::journal_time)]
    since: String,
}

/// The options that lead to further diagnostics of a daemon.
#[derive(Deserialize)]
struct Options {
    admin: Option<String>,
    /// Only a master has this.
    data: Option<PathBuf>,
}

/// The directory that becomes the file.
struct Bundle {
    dir: PathBuf,
    files: u64,
    /// What could not be had, and why.
    missing: Vec<String>,
}

pub(crate) fn run(target: &Target, args: &Args) -> anyhow::Result<()> {
    let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
    let name = format!("dfs-support-{host}");
    let to = args.to.clone().unwrap_or_else(|| PathBuf::from(format!("{name}.tar.gz")));
    // Names of files and machines are not for everybody.
    let out = File::options().write(true).create_new(true).mode(0o600).open(&to);
    let out = out.with_context(|| shown(&to))?;
    let made = gather(target, args, &name, out);
    if made.is_err() {
        // Of no use to anybody, and the next try is to find the name free.
        let _ = fs::remove_file(&to);
    }
    let bundle = made?;
    let size = fs::metadata(&to)?.len();
    say!("{}: {} files, {}", shown(&to), bundle.files, bytes(size));
    say!(
        "The archive has host, mount and file names, configuration and logs, but no file contents or keys. Review it before sharing."
    );
    bundle.missing.iter().for_each(|what| say!("not collected: {what}"));
    Ok(())
}

fn gather(target: &Target, args: &Args, name: &str, out: File) -> anyhow::Result<Bundle> {
    let temp = tempfile::tempdir().context("cannot create a temporary directory")?;
    let dir = temp.path().join(name);
    fs::create_dir(&dir)?;
    let mut bundle = Bundle { dir, files: 0, missing: Vec::new() };
    {
        let _waiting = Progress::show("collecting diagnostics");
        cluster(target, &mut bundle);
        masters(target, &mut bundle);
        bundle.json("doctor.json", Ok(doctor::findings(target, &args.etc)));
        daemons(&args.etc, &mut bundle);
        machine(&args.since, &mut bundle);
        let missing = bundle.missing.iter().map(|line| printable(line)).collect::<Vec<_>>().join("\n");
        bundle.keep("missing.txt", missing.as_bytes());
    }
    let tar =
        Command::new("tar").args(["-cz", "-f", "-", "-C"]).arg(temp.path()).arg(name).stdout(out).status();
    match tar {
        Ok(ended) if ended.success() => Ok(bundle),
        Ok(ended) => bail!("tar: {ended}"),
        Err(error) => bail!("tar: {error}"),
    }
}

/// What the master says.
fn cluster(target: &Target, bundle: &mut Bundle) {
    let line = match target.line(None) {
        Ok(line) => line,
        Err(error) => {
            bundle.keep("security.txt", security(target, None).as_bytes());
            return bundle.missing.push(format!("cluster status: {error:#}"));
        }
    };
    let status = line.ask(&ClusterStatus {});
    // A master that reports no mode predates secure clusters.
    let report = status.as_ref().ok().map(|status| status.security.clone().unwrap_or_default());
    bundle.keep("security.txt", security(target, report.as_ref()).as_bytes());
    bundle.json("cluster/status.json", status);
    bundle.ask(&line, "servers", &ServerList {});
    bundle.ask(&line, "sessions", &SessionList {});
    bundle.ask(&line, "policy", &Policy::default());
    bundle.ask(&line, "scrub", &ScrubStatus {});
    let heat = line.ask(&Heat { ino: None, most: CHUNKS });
    bundle.json("cluster/heat.json", heat.map(|report| report.shown()));
    bundle.ask(&line, "changes", &ChunkChanges { most: CHANGES });
    // Last, because a 0.2.0 master closes the connection on this request.
    bundle.ask(&line, "events", &Events { most: EVENTS });
}

/// Describes the cluster's security mode, and the identity with which the bundle was collected.
fn security(target: &Target, report: Option<&SecurityReport>) -> String {
    let mode = match report.map(|report| (report.mode, report.data_path)) {
        None => "unknown, because the cluster's status is unavailable",
        Some((Mode::Open, _)) => "open",
        Some((Mode::Mixed, _)) => "mixed",
        Some((Mode::Secure, DataPath::Encrypt)) => "secure",
        Some((Mode::Secure, DataPath::AuthenticateOnly)) => "secure, with an authenticate-only data path",
    };
    let credential = match target.credential().map(|credential| credential.keyring.identity()) {
        Ok(identity) => identity.map_or_else(|| "none".to_owned(), |identity| identity.to_uri()),
        Err(error) => format!("{error:#}"),
    };
    format!("mode: {mode}\ncredential: {credential}\n")
}

/// Collects each master's own view of the group. This needs no leader.
fn masters(target: &Target, bundle: &mut Bundle) {
    // `cluster` has already recorded why no master can be asked.
    let Ok(survey) = target.survey(Until::All) else { return };
    let Some(report) = survey.report() else { return };
    bundle.json("cluster/masters.json", Ok(&report));
    for member in report.masters.iter().filter(|_| report.masters.len() > 1) {
        let view = match survey.at(member) {
            Some(Ok(reply)) => Ok(&reply.report),
            Some(Err(why)) => Err(anyhow!("{why}")),
            None => Err(anyhow!("its address is unknown")),
        };
        bundle.json(&format!("cluster/master-{}.json", member.id), view);
    }
}

/// The options of this machine's daemons as they hold, and what their admin ports say.
fn daemons(etc: &Path, bundle: &mut Bundle) {
    let entries = fs::read_dir(etc.join("dfs")).into_iter().flatten().flatten();
    let mut names: Vec<String> = entries
        .filter_map(|entry| Some(entry.file_name().to_str()?.strip_suffix(".toml")?.to_owned()))
        .collect();
    names.sort();
    if names.is_empty() {
        bundle.missing.push(format!("daemon configuration: no files in {}", etc.join("dfs").display()));
    }
    for name in names {
        let (binary, usual, default_port) = match name.split('-').next() {
            Some("master") => ("dfs-master", Some("127.0.0.1"), port::MASTER_ADMIN),
            Some("chunkserver") => ("dfs-chunkserver", Some("127.0.0.1"), port::CHUNK_SERVER_ADMIN),
            Some("fuse") => ("dfs-fuse", None, port::MOUNT_ADMIN),
            Some("gateway") => ("dfs-gateway", Some("127.0.0.1"), port::GATEWAY_ADMIN),
            _ => continue,
        };
        let file = etc.join("dfs").join(format!("{name}.toml"));
        let said = print_config(binary, &file)
            .and_then(|command| bundle.output(&format!("daemons/{name}/options.toml"), command));
        let options = said.and_then(|text| Ok(toml::from_str::<Options>(&String::from_utf8_lossy(&text))?));
        match options {
            Ok(Options { admin, data }) => {
                if let Some(member) = data.map(|data| data.join("member.json")).filter(|file| file.exists()) {
                    bundle
                        .bytes(&format!("daemons/{name}/member.json"), fs::read(member).map_err(Into::into));
                }
                let Some(admin) = admin.as_deref().or(usual).filter(|admin| *admin != "off") else {
                    continue;
                };
                for page in ["metrics", "healthz", "readyz"] {
                    let got = http_get(admin, default_port, page);
                    bundle.bytes(
                        &format!("daemons/{name}/{page}.txt"),
                        got.with_context(|| format!("{name} at {admin}")),
                    );
                }
            }
            Err(error) => bundle.missing.push(format!("configuration of {name}: {error:#}")),
        }
    }
}

/// The machine, its units and their logs.
fn machine(since: &str, bundle: &mut Bundle) {
    for file in [
        "/etc/os-release",
        "/proc/mounts",
        "/proc/meminfo",
        "/proc/loadavg",
        "/proc/cpuinfo",
        "/proc/diskstats",
    ] {
        let read = fs::read(file).map_err(anyhow::Error::from);
        bundle.bytes(&format!("machine/{}", file.trim_start_matches('/').replace('/', "-")), read);
    }
    let of_dfs = ["--all", "--no-pager", "dfs-*"];
    let programs: [(&str, &str, &[&str]); 10] = [
        ("uname.txt", "uname", &["-a"]),
        // Without mounts of dfs: one whose cluster is away would keep it waiting.
        ("df.txt", "df", &["-lT", "-x", "fuse.dfs"]),
        ("df-inodes.txt", "df", &["-li", "-x", "fuse.dfs"]),
        ("lsblk.txt", "lsblk", &["-o", "NAME,SIZE,TYPE,FSTYPE,MOUNTPOINT,MODEL,ROTA,RO"]),
        ("links.txt", "ip", &["-s", "addr"]),
        ("sockets.txt", "ss", &["-tinp"]),
        ("kernel.txt", "dmesg", &["--ctime", "--level", "err,warn"]),
        ("units.txt", "systemctl", &[&["status", "--lines=0"], &of_dfs[..]].concat()),
        (
            "unit-files.txt",
            "systemctl",
            &["cat", "--no-pager", "dfs-master", "dfs-chunkserver@", "dfs-fuse@", "dfs-gateway"],
        ),
        (
            "journal.txt",
            "journalctl",
            &["--no-pager", "-o", "short-iso-precise", "-u", "dfs-*", "--since", since],
        ),
    ];
    for (file, program, args) in programs {
        let mut command = Command::new(program);
        command.args(args);
        let file = format!("machine/{file}");
        if let Err(error) = bundle.output(&file, command) {
            bundle.missing.push(format!("{file}: {program}: {error:#}"));
        }
    }
}

impl Bundle {
    fn ask<R: Request>(&mut self, line: &Line, name: &str, request: &R)
    where
        R::Reply: Serialize,
    {
        let said = line.ask(request);
        self.json(&format!("cluster/{name}.json"), said);
    }

    fn json<T: Serialize>(&mut self, file: &str, said: anyhow::Result<T>) {
        self.bytes(file, said.and_then(|said| Ok(serde_json::to_vec_pretty(&said)?)));
    }

    fn bytes(&mut self, file: &str, got: anyhow::Result<Vec<u8>>) {
        match got {
            Ok(bytes) => self.keep(file, &bytes),
            Err(error) => self.missing.push(format!("{file}: {error:#}")),
        }
    }

    fn keep(&mut self, file: &str, bytes: &[u8]) {
        match self.create(file).and_then(|mut to| Ok(to.write_all(&redact(bytes))?)) {
            Ok(()) => self.files += 1,
            Err(error) => self.missing.push(format!("{file}: {error:#}")),
        }
    }

    fn create(&self, file: &str) -> anyhow::Result<File> {
        let path = self.dir.join(file);
        fs::create_dir_all(path.parent().unwrap_or(&self.dir))?;
        Ok(File::create_new(path)?)
    }

    /// What a program prints, which is kept also where it fails.
    fn output(&mut self, file: &str, mut command: Command) -> anyhow::Result<Vec<u8>> {
        let mut raw = tempfile::tempfile()?;
        let mut child =
            command.stdin(Stdio::null()).stdout(raw.try_clone()?).stderr(raw.try_clone()?).spawn()?;
        let ended = Deadline::after(PATIENCE).poll(|| Ok(child.try_wait()?))?;
        if ended.is_none() {
            child.kill()?;
        }
        let mut said = Vec::new();
        raw.rewind()?;
        raw.read_to_end(&mut said)?;
        self.keep(file, &said);
        match ended {
            Some(status) if status.success() => Ok(said),
            Some(status) => Err(anyhow!("{status}; its output is in the archive")),
            None => Err(anyhow!("timed out after {} s", PATIENCE.as_secs())),
        }
    }
}

/// What an admin port of this machine answers.
fn http_get(admin: &str, default_port: u16, page: &str) -> anyhow::Result<Vec<u8>> {
    let mut connected = Err(std::io::ErrorKind::AddrNotAvailable.into());
    for addr in Endpoint::parse(admin, default_port)?.socket_addrs()? {
        connected = connected.or_else(|_: std::io::Error| TcpStream::connect_timeout(&addr, PATIENCE));
    }
    let mut stream = connected?;
    let addr = stream.peer_addr()?;
    stream.set_read_timeout(Some(PATIENCE))?;
    stream.write_all(format!("GET /{page} HTTP/1.0\r\nHost: {addr}\r\n\r\n").as_bytes())?;
    let mut answer = Vec::new();
    stream.take(ANSWER_MAX).read_to_end(&mut answer)?;
    Ok(answer)
}
