//! A dev cluster: its directory, its specification and its processes.
//!
//! ```text
//! DIR/dev.json   the specification (Spec)
//! DIR/master     the master's log and checkpoints      DIR/csN/disk, disk2, ...  a chunk server's disks
//! DIR/run        pid files, port files, Unix sockets   DIR/log       the processes' logs
//! DIR/admin.credential   unless --open                 DIR/credentials/NAME      the credential of a process
//! DIR/gateway    the password, key and token file of the gateway's account
//! ```
//!
//! A group has `DIR/master1` to `DIR/masterN` in place of `DIR/master`.

mod credentials;
mod gateway;
mod masters;

use std::collections::hash_map::RandomState;
use std::ffi::{OsStr, OsString};
use std::hash::{BuildHasher, Hasher};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use dfs_proto::words::in_words;
use rustix::process::Signal;
use serde::{Deserialize, Serialize};

pub(crate) use self::gateway::Access;
use self::masters::is_created;
use crate::dev::member::{Member, Selector};
use crate::dev::process::{Daemon, write_atomically};
use crate::dev_dir::SPEC;

/// The time limit for startup, in which a master replays its log and a server reads its chunk headers.
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a process may take to stop after SIGTERM; each daemon's own bound is 10 s.
const STOP_TIMEOUT: Duration = Duration::from_secs(15);

/// The cluster's specification, from the options of `dfs dev up`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Spec {
    #[serde(default = "one")]
    pub(crate) masters: u16,
    pub(crate) servers: u16,
    #[serde(default = "one")]
    pub(crate) disks: u16,
    /// The storage classes of the servers, in turn.
    #[serde(default)]
    pub(crate) classes: Vec<String>,
    pub(crate) replicas: u8,
    #[serde(default, serialize_with = "store_path", deserialize_with = "load_path")]
    pub(crate) mount: Option<PathBuf>,
    pub(crate) base_port: Option<u16>,
    pub(crate) chunk_size: Option<u32>,
    pub(crate) mount_options: Option<String>,
    /// Whether it was created secure. An open cluster can also be converted.
    #[serde(default)]
    pub(crate) secure: bool,
    #[serde(default)]
    pub(crate) gateway: bool,
    pub(crate) tcp: bool,
    pub(crate) master_options: Vec<String>,
    pub(crate) cs_options: Vec<String>,
}

/// A path in `dev.json`. A JSON string can hold only UTF-8.
#[derive(Serialize, Deserialize)]
#[serde(untagged)]
enum StoredPath {
    Text(String),
    Bytes(OsString),
}

fn store_path<S: serde::Serializer>(path: &Option<PathBuf>, to: S) -> Result<S::Ok, S::Error> {
    let text = path.clone().map(|path| path.into_os_string().into_string());
    text.map(|text| text.map_or_else(StoredPath::Bytes, StoredPath::Text)).serialize(to)
}

fn load_path<'de, D: serde::Deserializer<'de>>(from: D) -> Result<Option<PathBuf>, D::Error> {
    Ok(Option::deserialize(from)?.map(|path| match path {
        StoredPath::Text(text) => text.into(),
        StoredPath::Bytes(bytes) => bytes.into(),
    }))
}

/// Returns the default number of masters, and of disks per server.
pub(crate) fn one() -> u16 {
    1
}

/// A cluster under a directory.
#[derive(Debug)]
pub(crate) struct Cluster {
    dir: PathBuf,
    pub(super) spec: Spec,
}

impl Cluster {
    /// Loads the cluster under `dir`.
    pub(crate) fn load(dir: &Path) -> anyhow::Result<Cluster> {
        let dir = std::path::absolute(dir)?;
        let file = dir.join(SPEC);
        let text = std::fs::read(&file).with_context(|| {
            format!("no dev cluster in {} (start one with `dfs dev up --dir ...`)", dir.display())
        })?;
        let spec = serde_json::from_slice(&text).with_context(|| file.display().to_string())?;
        Ok(Cluster { dir, spec })
    }

    /// Returns the stored specification, or `None` if no cluster was created in `dir`.
    pub(crate) fn stored_spec(dir: &Path) -> anyhow::Result<Option<Spec>> {
        // A cluster whose master could not be initialised counts as new.
        is_created(dir).then(|| Ok(Cluster::load(dir)?.spec)).transpose()
    }

    /// Prepares the directory for `spec`.
    pub(crate) fn prepare(dir: &Path, spec: Spec) -> anyhow::Result<Cluster> {
        let cluster = Cluster { dir: std::path::absolute(dir)?, spec };
        let (run, log) = (cluster.dir.join("run"), cluster.dir.join("log"));
        std::fs::create_dir_all(&run).with_context(|| run.display().to_string())?;
        // Logs can name files, so only the owner may read them.
        dfs_auth::secret_file::create_dir(&log).with_context(|| log.display().to_string())?;
        // A cluster that is to become a group may still run its single master.
        let mut members = std::iter::once(Member::Master).chain(cluster.members());
        if let Some(member) = members.find(|m| matches!(cluster.daemon(*m).pid(), Ok(Some(_)))) {
            let dir = cluster.dir.display();
            bail!("{member} is already running in {dir}; run `dfs dev down --dir ...` first");
        }
        cluster.store(&cluster.spec)?;
        cluster.number_first_master()?;
        Ok(cluster)
    }

    fn store(&self, spec: &Spec) -> anyhow::Result<()> {
        write_atomically(&self.dir.join(SPEC), &serde_json::to_vec_pretty(spec)?)
    }

    /// Starts all processes. After a failure, stops those that have started. Unless the mount was among them, the mount
    /// point and its options revert to those of `before`, the previous specification.
    pub(crate) fn up(&self, before: Option<Spec>) -> anyhow::Result<()> {
        let mut has_mounted = false;
        let mut others = self.members().into_iter().filter(|member| !member.is_master());
        let started = self.start_masters().and_then(|()| {
            // The owner's other clients share the mount's credential.
            if self.spec.secure {
                self.enrol(Member::Mount)?;
            }
            others.try_for_each(|member| {
                self.start(member).inspect(|()| has_mounted |= member == Member::Mount)
            })
        });
        if started.is_err() {
            for member in self.members().into_iter().rev() {
                if matches!(self.daemon(member).pid(), Ok(Some(_))) {
                    self.stop(member)
                        .unwrap_or_else(|error| eprintln!("dfs: {member}: {}", in_words(error.as_ref())));
                }
            }
            if self.spec.mount.is_some() && !has_mounted {
                let (mount, mount_options) =
                    before.map(|old| (old.mount, old.mount_options)).unwrap_or_default();
                if let Err(error) = self.store(&Spec { mount, mount_options, ..self.spec.clone() }) {
                    eprintln!("dfs: cannot forget the mount point: {}", in_words(error.as_ref()));
                }
            }
        }
        started
    }

    pub(crate) fn down(&self, wipe: bool) -> anyhow::Result<()> {
        for member in self.members().into_iter().rev() {
            if self.daemon(member).pid()?.is_some() {
                self.stop(member)?;
            }
        }
        if let Some(at) = &self.spec.mount {
            clear_mount_point(at)?;
        }
        if wipe {
            std::fs::remove_dir_all(&self.dir).with_context(|| self.dir.display().to_string())?;
        }
        Ok(())
    }

    pub(crate) fn kill(&self, member: Member) -> anyhow::Result<()> {
        let daemon = self.known(member)?;
        daemon.signal(Signal::KILL)?;
        let is_gone = daemon.wait_gone(STOP_TIMEOUT)?;
        ensure!(is_gone, "{member} did not exit after SIGKILL; it may be blocked on disk I/O");
        Ok(())
    }

    pub(crate) fn stop(&self, member: Member) -> anyhow::Result<()> {
        let daemon = self.known(member)?;
        daemon.signal(Signal::TERM)?;
        // A paused process would never handle the signal.
        daemon.signal(Signal::CONT).ok();
        if daemon.wait_gone(STOP_TIMEOUT)? {
            return Ok(());
        }
        let problem = format!("did not stop within {STOP_TIMEOUT:?} and will be killed");
        eprintln!("dfs: {}", daemon.failure(&problem));
        self.kill(member)
    }

    pub(crate) fn signal(&self, member: Member, signal: Signal) -> anyhow::Result<()> {
        self.known(member)?.signal(signal)
    }

    pub(crate) fn start(&self, member: Member) -> anyhow::Result<()> {
        let daemon = self.known(member)?;
        ensure!(daemon.pid()?.is_none(), "{member} is already running");
        match member {
            Member::Master | Member::GroupMaster(_) => self.start_master(&daemon, member),
            Member::Server(n) => self.enrol(member).and_then(|()| self.start_server(&daemon, n)),
            Member::Mount => self.enrol(member).and_then(|()| self.start_mount(&daemon)),
            Member::Gateway => self.enrol(member).and_then(|()| self.start_gateway(&daemon)),
        }
    }

    /// Returns the process that `selector` names. A single master is also `master1` and `leader`.
    pub(crate) fn select(&self, selector: Selector) -> anyhow::Result<Member> {
        match selector {
            Selector::Leader => self.leader(),
            Selector::Named(Member::GroupMaster(1)) if self.spec.masters == 1 => Ok(Member::Master),
            Selector::Named(member) => self.known(member).map(|_| member),
        }
    }

    /// Returns the address at which a process listens or last listened.
    pub(crate) fn addr(&self, member: Member) -> Option<String> {
        self.addr_of(&member.to_string())
    }

    fn addr_of(&self, name: &str) -> Option<String> {
        let text = std::fs::read_to_string(self.port_file(name)).ok()?;
        Some(text.trim().to_owned())
    }

    /// Returns the address of a process's admin port.
    pub(crate) fn admin_addr(&self, member: Member) -> anyhow::Result<String> {
        let file = self.admin_file(&self.known(member)?.name);
        let text = std::fs::read_to_string(&file).with_context(|| {
            format!(
                "no admin address is recorded for {member} in {}; it was never started, or was given --admin",
                self.dir.display()
            )
        })?;
        Ok(text.trim().to_owned())
    }

    /// Returns the processes in start order.
    pub(crate) fn members(&self) -> Vec<Member> {
        let mut all = self.masters();
        all.extend((1..=self.spec.servers).map(Member::Server));
        all.extend(self.spec.mount.is_some().then_some(Member::Mount));
        all.extend(self.spec.gateway.then_some(Member::Gateway));
        all
    }

    fn known(&self, member: Member) -> anyhow::Result<Daemon> {
        if !self.members().contains(&member) {
            let all: Vec<String> = self.members().iter().map(Member::to_string).collect();
            bail!("no {member} in this cluster; it has {}", all.join(", "));
        }
        Ok(self.daemon(member))
    }

    pub(crate) fn daemon(&self, member: Member) -> Daemon {
        let name = member.to_string();
        Daemon {
            binary: match member {
                Member::Master | Member::GroupMaster(_) => "dfs-master",
                Member::Server(_) => "dfs-chunkserver",
                Member::Mount => "dfs-fuse",
                Member::Gateway => crate::programs::GATEWAY,
            },
            pid_file: self.dir.join(format!("run/{name}.pid")),
            supervisor_file: (member == Member::Mount).then(|| self.dir.join("run/mount-supervisor.pid")),
            log_file: self.dir.join(format!("log/{name}.log")),
            state_dir: self.state_dir(member),
            name,
        }
    }

    fn port_file(&self, name: &str) -> PathBuf {
        self.dir.join(format!("run/{name}.addr"))
    }

    fn admin_file(&self, name: &str) -> PathBuf {
        self.dir.join(format!("run/{name}.admin"))
    }

    /// Returns the options for an admin port, unless `options` already has them.
    fn admin(&self, name: &str, options: &[String]) -> Vec<OsString> {
        if options.iter().any(|option| option.starts_with("--admin")) {
            return Vec::new();
        }
        let file = self.admin_file(name);
        words(&[&"--admin", &"127.0.0.1:0", &"--admin-port-file", &file])
    }

    /// Returns a process's listen address. In order of preference: its previous one, which its peers know; the port `n`
    /// above the base port; a free port.
    fn listen(&self, name: &str, n: u16) -> anyhow::Result<String> {
        if let Some(addr) = self.addr_of(name) {
            return Ok(addr);
        }
        let Some(base) = self.spec.base_port else { return Ok(format!("127.0.0.1:{}", free_port())) };
        let too_high = || format!("--base-port {base} is too high: {name} needs the port {n} above it");
        let port = base.checked_add(n).with_context(too_high)?;
        Ok(format!("127.0.0.1:{port}"))
    }

    fn sockets(&self, name: &str) -> Vec<OsString> {
        let path = self.dir.join(format!("run/{name}.sock"));
        // Peers receive the path as text, and the kernel limits its length. Without a socket they use TCP.
        let is_usable = path.to_str().is_some_and(|text| !text.contains(char::is_control))
            && std::os::unix::net::SocketAddr::from_pathname(&path).is_ok();
        if is_usable && !self.spec.tcp { words(&[&"--unix", &path]) } else { Vec::new() }
    }

    fn start_server(&self, daemon: &Daemon, n: u16) -> anyhow::Result<()> {
        let listen = self.listen(&daemon.name, n)?;
        let mut args =
            words(&[&"--master", &self.master_addr()?, &"--listen", &listen, &"--name", &daemon.name]);
        for at in 1..=self.spec.disks {
            let name = if at == 1 { "disk".to_owned() } else { format!("disk{at}") };
            let disk = self.dir.join(&daemon.name).join(name);
            std::fs::create_dir_all(&disk).with_context(|| disk.display().to_string())?;
            args.extend(words(&[&"--disk", &disk]));
        }
        args.extend(self.sockets(&daemon.name));
        // Each server stands for a host, as erasure coding requires.
        let is_host_label = |option: &String| option.trim_start_matches("--label=").starts_with("host=");
        if !self.spec.cs_options.iter().any(is_host_label) {
            args.extend(words(&[&"--label", &format!("host={}", daemon.name)]));
        }
        if let Some(class) = self.spec.classes.iter().cycle().nth(usize::from(n - 1)) {
            args.extend(words(&[&"--label", &format!("{}={class}", dfs_proto::admin::CLASS_LABEL)]));
        }
        self.serve(daemon, args, &self.spec.cs_options)
    }

    /// Starts a daemon that writes its address to a file once it is ready.
    fn serve(&self, daemon: &Daemon, mut args: Vec<OsString>, more: &[String]) -> anyhow::Result<()> {
        let ready_file = self.dir.join(format!("run/{}.ready", daemon.name));
        if ready_file.exists() {
            std::fs::remove_file(&ready_file)?;
        }
        args.extend(words(&[&"--port-file", &ready_file]));
        args.extend(self.admin(&daemon.name, more));
        args.extend(more.iter().map(OsString::from));
        let child = daemon.spawn(&args)?;
        let addr = daemon.wait_ready(child, START_TIMEOUT, || {
            let text = std::fs::read_to_string(&ready_file).unwrap_or_default();
            Ok((!text.trim().is_empty()).then_some(text))
        })?;
        write_atomically(&self.port_file(&daemon.name), addr.trim().as_bytes())
    }

    fn start_mount(&self, daemon: &Daemon) -> anyhow::Result<()> {
        let at = self.spec.mount.as_ref().context("this cluster was started without --mount")?;
        clear_mount_point(at)?;
        std::fs::create_dir_all(at).with_context(|| at.display().to_string())?;
        let mut args = words(&[&"--master", &self.master_addr()?, &at, &"--foreground"]);
        args.extend(words(&[&"--pid-file", &daemon.pid_file]));
        let tcp = self.spec.tcp.then_some("tcp");
        let options = Vec::from_iter(self.spec.mount_options.as_deref().into_iter().chain(tcp));
        if !options.is_empty() {
            args.extend(["-o".into(), options.join(",").into()]);
        }
        args.extend(self.admin(&daemon.name, &[]));
        let child = daemon.spawn(&args)?;
        // The client writes its pid once it has mounted.
        daemon.wait_ready(child, START_TIMEOUT, || daemon.pid_in(&daemon.pid_file)).map(drop)
    }
}

/// Lower ports conventionally belong to other services.
const PORTS_FROM: u16 = 10_000;
/// The start of the kernel's default range of ephemeral ports.
const EPHEMERAL_FROM: u16 = 32_768;
/// The most ports that are tried.
const PORTS_TRIED: u64 = 200;

/// Returns a free port, or 0 (any port) if none is found. It avoids the ephemeral range, where an outgoing connection
/// could take the port of a process that is restarting.
fn free_port() -> u16 {
    let draw = |_| RandomState::new().build_hasher().finish() % u64::from(EPHEMERAL_FROM - PORTS_FROM);
    let ports = (0..PORTS_TRIED).map(draw).filter_map(|at| PORTS_FROM.checked_add(u16::try_from(at).ok()?));
    ports.into_iter().find(|port| TcpListener::bind(("127.0.0.1", *port)).is_ok()).unwrap_or(0)
}

fn words(list: &[&dyn AsRef<OsStr>]) -> Vec<OsString> {
    list.iter().map(OsString::from).collect()
}

/// Returns whether `at` is a FUSE mount point.
fn is_mounted(at: &Path) -> anyhow::Result<bool> {
    Ok(crate::mounts::all()?.iter().any(|mount| mount.at == at && mount.fs_type.starts_with("fuse")))
}

/// Unmounts the dead mount that a killed client leaves behind.
fn clear_mount_point(at: &Path) -> anyhow::Result<()> {
    let at: PathBuf = std::path::absolute(at)?.components().collect();
    while is_mounted(&at)? {
        if rustix::mount::unmount(&at, rustix::mount::UnmountFlags::DETACH).is_err() {
            let status = Command::new("fusermount3").arg("-uz").arg(&at).status();
            ensure!(status.is_ok_and(|status| status.success()), "cannot unmount {}", at.display());
        }
    }
    Ok(())
}
