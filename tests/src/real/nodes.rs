//! A cluster of masters, chunk servers and clients, each a [`Daemon`] on its [`Host`]. They can start in any order and
//! restart any number of times. Each keeps its first address, so that the others find it again.

mod group;
mod secure;

use std::fmt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, anyhow, bail};
use rustix::process::Signal;

use super::daemon::{Daemon, Host};
use super::volume::run;

/// Identifies a process of the cluster.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Hash)]
pub enum Who {
    /// The master that created the cluster.
    Master,
    /// A master that joined it, numbered from 0.
    Joined(u16),
    /// A chunk server, numbered from 0.
    Server(u16),
    Mount(u16),
}

impl Who {
    #[must_use]
    pub fn is_master(self) -> bool {
        matches!(self, Who::Master | Who::Joined(_))
    }
}

impl fmt::Display for Who {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Who::Master => f.write_str("master"),
            Who::Joined(n) => write!(f, "master{}", n + 2),
            Who::Server(n) => write!(f, "cs{}", n + 1),
            Who::Mount(n) => write!(f, "mount{}", n + 1),
        }
    }
}

/// The size and settings of a cluster.
#[derive(Clone, Debug)]
pub struct Shape {
    pub servers: u16,
    pub mounts: u16,
    pub replicas: u8,
    pub chunk_size: u32,
    /// Whether the daemons also listen on Unix sockets, for peers and clients on the same host.
    pub unix: bool,
    pub master_options: Vec<String>,
    pub server_options: Vec<String>,
}

/// The host, address and directory of a process.
#[derive(Clone, Debug)]
pub struct Place {
    pub host: Host,
    /// Its address as IP:PORT. Port 0 is replaced with the port that it gets at its first start.
    pub listen: String,
    /// The directory of its state, or the mount point.
    pub at: PathBuf,
}

/// A process and its startup parameters.
#[derive(Debug)]
struct Node {
    who: Who,
    daemon: Daemon,
    place: Place,
}

/// A cluster with its directory.
#[derive(Debug)]
pub struct Nodes {
    dir: PathBuf,
    bin: PathBuf,
    shape: Shape,
    nodes: Vec<Node>,
    is_secure: bool,
    /// Each is passed with `-o` to the mounts that start from now on.
    pub mount_options: Vec<String>,
    /// The directory in which each mount has a `cachedir`.
    pub disk_caches: Option<PathBuf>,
}

impl Nodes {
    /// Creates a cluster without starting it. Logs and port files go to `dir`, which the cluster needs for itself.
    ///
    /// # Errors
    /// When the directories cannot be created.
    pub fn new(dir: &Path, bin: &Path, shape: Shape, place: impl Fn(Who) -> Place) -> anyhow::Result<Nodes> {
        Nodes::with_masters(1, dir, bin, shape, place)
    }

    /// Like [`Nodes::new`], with a group of `masters`.
    ///
    /// # Errors
    /// When the directories cannot be created.
    pub fn with_masters(
        masters: u16,
        dir: &Path,
        bin: &Path,
        shape: Shape,
        place: impl Fn(Who) -> Place,
    ) -> anyhow::Result<Nodes> {
        for sub in ["run", "log"] {
            std::fs::create_dir_all(dir.join(sub))?;
        }
        let joined = (0..masters.saturating_sub(1)).map(Who::Joined);
        let servers = (0..shape.servers).map(Who::Server);
        let all =
            [Who::Master].into_iter().chain(joined).chain(servers).chain((0..shape.mounts).map(Who::Mount));
        let nodes = all.map(|who| {
            let name = who.to_string();
            let daemon = Daemon::new(&name, dir.join(format!("log/{name}.log")));
            Node { who, daemon, place: place(who) }
        });
        let nodes = nodes.collect();
        let mut nodes = Nodes {
            dir: dir.to_owned(),
            bin: bin.to_owned(),
            shape,
            nodes,
            is_secure: false,
            mount_options: Vec::new(),
            disk_caches: None,
        };
        if nodes.is_group() {
            nodes.choose_master_ports()?;
        }
        Ok(nodes)
    }

    #[must_use]
    pub fn shape(&self) -> &Shape {
        &self.shape
    }

    /// Returns all processes in start order.
    #[must_use]
    pub fn all(&self) -> Vec<Who> {
        self.nodes.iter().map(|node| node.who).collect()
    }

    fn node(&mut self, who: Who) -> anyhow::Result<&mut Node> {
        let node = self.nodes.iter_mut().find(|node| node.who == who);
        node.ok_or_else(|| anyhow!("no {who} in this cluster"))
    }

    /// Returns a process's state directory or mount point.
    #[must_use]
    pub fn at(&self, who: Who) -> PathBuf {
        let node = self.nodes.iter().find(|node| node.who == who);
        node.map(|node| node.place.at.clone()).unwrap_or_default()
    }

    /// Returns the masters' addresses, separated by commas.
    #[must_use]
    pub fn master_addr(&self) -> String {
        let masters = self.nodes.iter().filter(|node| node.who.is_master());
        masters.map(|node| node.place.listen.as_str()).collect::<Vec<_>>().join(",")
    }

    /// Starts a process and waits until it is ready.
    ///
    /// # Errors
    /// When it fails to start.
    pub fn start(&mut self, who: Who) -> anyhow::Result<()> {
        match who {
            Who::Master | Who::Joined(_) => self.start_master(who),
            Who::Server(_) => self.start_server(who),
            Who::Mount(_) => self.start_mount(who),
        }
    }

    /// Kills a process with SIGKILL. For a client, also removes its stale mount.
    ///
    /// # Errors
    /// When it does not exit.
    pub fn kill(&mut self, who: Who) -> anyhow::Result<()> {
        let node = self.node(who)?;
        node.daemon.kill()?;
        if matches!(who, Who::Mount(_)) {
            clear_mount(&node.place.at)?;
        }
        Ok(())
    }

    /// Unmounts a client with umount(8), which ends its session.
    ///
    /// # Errors
    /// When a file is still open on the mount, or the client does not exit.
    pub fn unmount(&mut self, who: Who) -> anyhow::Result<()> {
        let node = self.node(who)?;
        run("umount", &[&node.place.at.display().to_string()])?;
        node.daemon.wait_gone()
    }

    /// Sends a signal if the process is running.
    ///
    /// # Errors
    /// When kill(2) fails.
    pub fn signal(&mut self, who: Who, signal: Signal) -> anyhow::Result<()> {
        self.node(who)?.daemon.signal(signal)
    }

    /// Waits until a process has exited.
    ///
    /// # Errors
    /// When that takes over a minute.
    pub fn wait_gone(&mut self, who: Who) -> anyhow::Result<()> {
        self.node(who)?.daemon.wait_gone()
    }

    /// Returns whether a process is running.
    pub fn is_running(&mut self, who: Who) -> bool {
        self.node(who).is_ok_and(|node| node.daemon.is_running())
    }

    /// Runs `dfs --json ARGS` on the host of `from`, and parses its output.
    ///
    /// # Errors
    /// When it fails, or prints no JSON.
    pub fn tool(&self, from: Who, args: &[&str]) -> anyhow::Result<serde_json::Value> {
        let printed = self.dfs(from, &[&["--json"], args].concat())?;
        serde_json::from_str(&printed).with_context(|| format!("dfs {}", args.join(" ")))
    }

    /// Runs `dfs ARGS` as an admin on the host of `from`, and returns its output.
    ///
    /// # Errors
    /// When it fails.
    pub fn dfs(&self, from: Who, args: &[&str]) -> anyhow::Result<String> {
        let (masters, admin) = (self.master_addr(), self.admin_credential().display().to_string());
        let credential: &[&str] = if self.is_secure { &["--credential", &admin] } else { &[] };
        self.run_on(from, "dfs", &[&["--master", &masters], credential, args].concat())
    }

    /// Runs one of the dfs programs in the network namespace of `who`, and returns its output.
    fn run_on(&self, who: Who, program: &str, args: &[&str]) -> anyhow::Result<String> {
        let host = self.nodes.iter().find(|node| node.who == who).map(|node| &node.place.host);
        let mut words = Vec::new();
        if let Some(name) = host.and_then(|host| host.netns.as_ref()) {
            words.extend(["nsenter".to_owned(), format!("--net=/run/netns/{name}")]);
        }
        words.push(self.bin.join(program).display().to_string());
        let output = Command::new(&words[0]).args(&words[1..]).args(args).output()?;
        if !output.status.success() {
            let message = [output.stdout, output.stderr].concat();
            bail!("{program} {}: {}", args.join(" "), String::from_utf8_lossy(&message).trim());
        }
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }

    /// Returns the last `count` lines of every process's log.
    #[must_use]
    pub fn logs(&self, count: usize) -> String {
        let tail = |node: &Node| format!("== {}\n{}", node.who, node.daemon.log_tail(count));
        self.nodes.iter().map(tail).collect::<Vec<_>>().join("\n")
    }

    fn start_master(&mut self, who: Who) -> anyhow::Result<()> {
        let data = self.at(who).join("data");
        if !data.join("cluster.json").exists() {
            std::fs::create_dir_all(&data)?;
            let at = data.display().to_string();
            if who == Who::Master {
                self.create_cluster(&at)?;
            } else {
                self.join(who, &at)?;
            }
        }
        let mut args = words(&["run", "--data", &data.display().to_string()]);
        if self.is_group() {
            args.extend(words(&["--name", &who.to_string()]));
        }
        args.extend(self.shape.master_options.clone());
        self.serve(who, "dfs-master", args)
    }

    fn create_cluster(&mut self, data: &str) -> anyhow::Result<()> {
        let (replicas, size) = (self.shape.replicas.to_string(), self.shape.chunk_size.to_string());
        let options = ["--data", data, "--replicas", &replicas, "--chunk-size", &size];
        if !self.is_secure {
            return self
                .run_on(Who::Master, "dfs-master", &[&["init", "--open"], &options[..]].concat())
                .map(drop);
        }
        let own = self.node(Who::Master)?.place.listen.clone();
        self.run_on(
            Who::Master,
            "dfs",
            &[&["cluster", "create", "--advertise", &own], &options[..]].concat(),
        )?;
        std::fs::copy(Path::new(data).join("security/admin.credential"), self.admin_credential())?;
        Ok(())
    }

    fn start_server(&mut self, who: Who) -> anyhow::Result<()> {
        let disk = self.at(who).join("disk");
        std::fs::create_dir_all(&disk)?;
        let master = self.master_addr();
        let mut args = words(&["--master", &master, "--name", &who.to_string()]);
        args.extend(words(&["--disk", &disk.display().to_string(), "--label", &format!("host={who}")]));
        args.extend(self.credential_options(who, "chunkserver")?);
        args.extend(self.shape.server_options.clone());
        self.serve(who, "dfs-chunkserver", args)
    }

    /// Starts a daemon, and waits until it writes its address to its port file.
    fn serve(&mut self, who: Who, binary: &str, mut args: Vec<String>) -> anyhow::Result<()> {
        let port_file = self.dir.join(format!("run/{who}.addr"));
        if port_file.exists() {
            std::fs::remove_file(&port_file)?;
        }
        if self.shape.unix {
            args.extend(words(&["--unix", &self.dir.join(format!("run/{who}.sock")).display().to_string()]));
        }
        let binary = self.bin.join(binary);
        let node = self.node(who)?;
        args.extend(words(&[
            "--admin",
            "off",
            "--listen",
            &node.place.listen,
            "--port-file",
            &port_file.display().to_string(),
        ]));
        node.daemon.spawn(&node.place.host, &binary, &args)?;
        node.place.listen = node.daemon.wait_ready(|| {
            let text = std::fs::read_to_string(&port_file).unwrap_or_default();
            (!text.trim().is_empty()).then(|| text.trim().to_owned())
        })?;
        Ok(())
    }

    fn start_mount(&mut self, who: Who) -> anyhow::Result<()> {
        let at = self.at(who);
        std::fs::create_dir_all(&at)?;
        let mut args = words(&["--master", &self.master_addr(), &at.display().to_string(), "--foreground"]);
        // Faults must strike the client itself.
        args.extend(words(&["-o", "nosupervise"]));
        args.extend(self.credential_options(who, "client")?);
        if !self.shape.unix {
            args.extend(words(&["-o", "tcp"]));
        }
        args.extend(self.mount_options.iter().flat_map(|option| words(&["-o", option])));
        if let Some(caches) = &self.disk_caches {
            args.extend(words(&["-o", &format!("cachedir={}/{who}", caches.display())]));
        }
        let binary = self.bin.join("dfs-fuse");
        let node = self.node(who)?;
        node.daemon.spawn(&node.place.host, &binary, &args)?;
        node.daemon.wait_ready(|| is_mounted(&at).then_some(()))
    }
}

impl Drop for Nodes {
    fn drop(&mut self) {
        for node in self.nodes.iter_mut().rev() {
            let mut left = node.daemon.kill();
            if matches!(node.who, Who::Mount(_)) {
                left = left.and(clear_mount(&node.place.at));
            }
            if let Err(error) = left {
                eprintln!("left behind: {error:#}");
            }
        }
    }
}

fn words(list: &[&str]) -> Vec<String> {
    list.iter().map(|word| (*word).to_owned()).collect()
}

/// Returns whether `at` is a mount point.
pub(crate) fn is_mounted(at: &Path) -> bool {
    let table = std::fs::read_to_string("/proc/thread-self/mounts").unwrap_or_default();
    let at = at.display().to_string();
    table.lines().any(|line| line.split(' ').nth(1) == Some(at.as_str()))
}

/// Lazily unmounts the stale mount of a killed client. Applications that still use it get ENOTCONN.
pub(crate) fn clear_mount(at: &Path) -> anyhow::Result<()> {
    while is_mounted(at) {
        run("umount", &["--lazy", &at.display().to_string()])?;
    }
    Ok(())
}
