//! `dfs support-bundle`: collects diagnostics into one archive. It changes nothing, bounds every wait, and lists the
//! items that it could not collect. Every file is redacted before it enters the archive.

mod redact;

use std::fs::{self, File};
use std::io::{Read, Seek, Write};
use std::net::TcpStream;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, anyhow, ensure};
use dfs_manage::progress::Progress;
use dfs_proto::admin::{
    ChunkChanges, ClusterStatus, Events, Heat, Policy, ScrubStatus, ServerList, SessionList,
};
use dfs_proto::conn::{Endpoint, host_name, port};
use dfs_proto::request::Request;
use dfs_proto::security::{DataPath, Mode, SecurityReport};
use dfs_proto::words::printable;
use serde::{Deserialize, Serialize};

use self::redact::redact;
use crate::clock::Deadline;
use crate::connect::{Connection, Target, Until};
use crate::doctor;
use crate::output::{bytes, say, shown};
use crate::programs::print_config;

/// A healthy program or port needs a fraction of this time. A program that touches a mount of an unreachable cluster
/// would block forever.
const TIMEOUT: Duration = Duration::from_secs(20);
/// The most bytes of a response from an admin port.
const RESPONSE_MAX: u64 = 16 << 20;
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

/// The directory that becomes the archive.
struct Bundle {
    dir: PathBuf,
    files: u64,
    /// The items that could not be collected, with the reasons.
    missing: Vec<String>,
}

pub(crate) fn run(target: &Target, args: &Args) -> anyhow::Result<()> {
    let host = host_name();
    let name = format!("dfs-support-{host}");
    let to = args.to.clone().unwrap_or_else(|| PathBuf::from(format!("{name}.tar.gz")));
    // The archive is private, because it has file and host names.
    let out = File::options().write(true).create_new(true).mode(0o600).open(&to);
    let out = out.with_context(|| shown(&to))?;
    // A partial archive is useless, and would block the name for the next attempt.
    let bundle = gather(target, args, &name, out).inspect_err(|_| _ = fs::remove_file(&to))?;
    let size = fs::metadata(&to)?.len();
    say!("{}: {} files, {}", shown(&to), bundle.files, bytes(size));
    say!(
        "The archive has host, mount and file names, configuration and logs, but no file contents or keys. Review it before sharing."
    );
    bundle.missing.iter().for_each(|item| say!("not collected: {item}"));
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
        bundle.bytes("missing.txt", Ok(missing));
    }
    let tar =
        Command::new("tar").args(["-cz", "-f", "-", "-C"]).arg(temp.path()).arg(name).stdout(out).status();
    let ended = tar.map_err(|error| anyhow!("tar: {error}"))?;
    ensure!(ended.success(), "tar: {ended}");
    Ok(bundle)
}

/// Collects the master's reports.
fn cluster(target: &Target, bundle: &mut Bundle) {
    let conn = match target.connection(None) {
        Ok(conn) => conn,
        Err(error) => {
            bundle.bytes("security.txt", Ok(security(target, None)));
            return bundle.missing.push(format!("cluster status: {error:#}"));
        }
    };
    let status = conn.call(&ClusterStatus {});
    let report = status.as_ref().ok().map(|status| status.security.clone());
    bundle.bytes("security.txt", Ok(security(target, report.as_ref())));
    bundle.json("cluster/status.json", status);
    bundle.call(&conn, "servers", &ServerList {});
    bundle.call(&conn, "sessions", &SessionList {});
    bundle.call(&conn, "policy", &Policy::default());
    bundle.call(&conn, "scrub", &ScrubStatus {});
    let heat = conn.call(&Heat { ino: None, most: CHUNKS });
    bundle.json("cluster/heat.json", heat.map(|report| report.shown()));
    bundle.call(&conn, "changes", &ChunkChanges { most: CHANGES });
    bundle.call(&conn, "events", &Events { most: EVENTS });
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

/// Collects the effective options of this machine's daemons, and the responses of their admin ports.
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
        let (binary, default_admin, default_port) = match name.split('-').next() {
            Some("master") => ("dfs-master", Some("127.0.0.1"), port::MASTER_ADMIN),
            Some("chunkserver") => ("dfs-chunkserver", Some("127.0.0.1"), port::CHUNK_SERVER_ADMIN),
            Some("fuse") => ("dfs-fuse", None, port::MOUNT_ADMIN),
            Some("gateway") => ("dfs-gateway", Some("127.0.0.1"), port::GATEWAY_ADMIN),
            _ => continue,
        };
        let file = etc.join("dfs").join(format!("{name}.toml"));
        let output = print_config(binary, &file)
            .and_then(|command| bundle.output(&format!("daemons/{name}/options.toml"), command));
        let options = output.and_then(|text| Ok(toml::from_str::<Options>(&String::from_utf8_lossy(&text))?));
        let Options { admin, data } = match options {
            Ok(options) => options,
            Err(error) => {
                bundle.missing.push(format!("configuration of {name}: {error:#}"));
                continue;
            }
        };
        if let Some(member) = data.map(|data| data.join("member.json")).filter(|file| file.exists()) {
            bundle.bytes(&format!("daemons/{name}/member.json"), fs::read(member).map_err(Into::into));
        }
        let Some(admin) = admin.as_deref().or(default_admin).filter(|it| *it != "off") else { continue };
        for page in ["metrics", "healthz", "readyz"] {
            let fetched = http_get(admin, default_port, page).with_context(|| format!("{name} at {admin}"));
            bundle.bytes(&format!("daemons/{name}/{page}.txt"), fetched);
        }
    }
}

/// Collects the state of the machine, its units and their logs.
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
        // Excludes dfs mounts, which block while their cluster is unreachable.
        ("df.txt", "df", &["-lT", "-x", "fuseblk.dfs", "-x", "fuse.dfs"]),
        ("df-inodes.txt", "df", &["-li", "-x", "fuseblk.dfs", "-x", "fuse.dfs"]),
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
    fn call(&mut self, conn: &Connection, name: &str, request: &impl Request<Reply: Serialize>) {
        self.json(&format!("cluster/{name}.json"), conn.call(request));
    }

    fn json<T: Serialize>(&mut self, file: &str, output: anyhow::Result<T>) {
        self.bytes(file, output.and_then(|output| Ok(serde_json::to_vec_pretty(&output)?)));
    }

    /// Adds a file to the archive, or records why it is missing.
    fn bytes(&mut self, file: &str, fetched: anyhow::Result<impl AsRef<[u8]>>) {
        let written = fetched.and_then(|bytes| {
            let path = self.dir.join(file);
            fs::create_dir_all(path.parent().unwrap_or(&self.dir))?;
            Ok(File::create_new(path)?.write_all(&redact(bytes.as_ref()))?)
        });
        match written {
            Ok(()) => self.files += 1,
            Err(error) => self.missing.push(format!("{file}: {error:#}")),
        }
    }

    /// Runs a program and returns its output. The output is archived even if the program fails.
    fn output(&mut self, file: &str, mut command: Command) -> anyhow::Result<Vec<u8>> {
        let mut raw = tempfile::tempfile()?;
        let mut child =
            command.stdin(Stdio::null()).stdout(raw.try_clone()?).stderr(raw.try_clone()?).spawn()?;
        let ended = Deadline::after(TIMEOUT).poll(|| Ok(child.try_wait()?))?;
        if ended.is_none() {
            child.kill()?;
        }
        let mut output = Vec::new();
        raw.rewind()?;
        raw.read_to_end(&mut output)?;
        self.bytes(file, Ok(&output));
        match ended {
            Some(status) if status.success() => Ok(output),
            Some(status) => Err(anyhow!("{status}; its output is in the archive")),
            None => Err(anyhow!("timed out after {} s", TIMEOUT.as_secs())),
        }
    }
}

/// Returns the HTTP response of an admin port on this machine.
fn http_get(admin: &str, default_port: u16, page: &str) -> anyhow::Result<Vec<u8>> {
    let mut connected = Err(std::io::ErrorKind::AddrNotAvailable.into());
    for addr in Endpoint::parse(admin, default_port)?.socket_addrs()? {
        connected = connected.or_else(|_: std::io::Error| TcpStream::connect_timeout(&addr, TIMEOUT));
    }
    let mut stream = connected?;
    let addr = stream.peer_addr()?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.write_all(format!("GET /{page} HTTP/1.0\r\nHost: {addr}\r\n\r\n").as_bytes())?;
    let mut response = Vec::new();
    stream.take(RESPONSE_MAX).read_to_end(&mut response)?;
    Ok(response)
}
