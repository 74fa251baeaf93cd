//! Runs the masters as real processes on loopback ports, and reads their CPU time, memory and long steps.

use std::collections::BTreeMap;
use std::io::{Read, Seek};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};

use anyhow::{Context, ensure};
use dfs_auth::MasterFiles;
use dfs_proto::conn::{Keyring, MasterList};
use dfs_proto::security::Token;

#[derive(Debug)]
pub(crate) struct Master {
    pub(crate) address: String,
    pub(crate) admin: String,
    pub(crate) data: PathBuf,
    process: Option<Child>,
    /// The length of its log that was already searched for long steps.
    examined: u64,
}

#[derive(Debug)]
pub(crate) struct Group {
    pub(crate) masters: Vec<Master>,
    /// The directory of `dfs` and `dfs-master`.
    bin: PathBuf,
}

/// Runs a program without blocking the simulated machines, and returns its output.
pub(crate) async fn output(mut command: Command) -> anyhow::Result<String> {
    let shown = format!("{command:?}");
    let output = tokio::task::spawn_blocking(move || command.output()).await?.context(shown.clone())?;
    // `dfs status` exits with an error for a degraded cluster, after its report.
    ensure!(
        output.status.success() || output.stderr.is_empty(),
        "{shown}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(String::from_utf8(output.stdout)?)
}

impl Group {
    /// Creates a secure cluster in the directory of the first master. None runs yet.
    pub(crate) async fn create(dir: &Path, bin: &Path, masters: usize) -> anyhow::Result<Group> {
        // These are below the ephemeral ports, so no outgoing connection takes that of a stopped master.
        let addresses =
            (10_000 + std::process::id() % 20_000..32_768).map(|port| format!("127.0.0.1:{port}"));
        let mut free = addresses.filter(|address| TcpListener::bind(address).is_ok());
        let master = |at| {
            let data = dir.join(format!("master{at}"));
            Some(Master { address: free.next()?, admin: free.next()?, data, process: None, examined: 0 })
        };
        let masters: Vec<Master> = (0..masters).map(master).collect::<Option<_>>().context("no free port")?;
        let mut init = Command::new(bin.join("dfs-master"));
        init.args(["init", "--secure", "--advertise", &masters[0].address, "--data"]).arg(&masters[0].data);
        output(init).await?;
        Ok(Group { masters, bin: bin.to_owned() })
    }

    pub(crate) fn list(&self) -> MasterList {
        MasterList::of(self.masters.iter().map(|master| master.address.as_str())).expect("they are addresses")
    }

    pub(crate) fn admin_credential(&self) -> PathBuf {
        MasterFiles::new(&self.masters[0].data).admin_credential()
    }

    /// Runs `dfs` as an admin.
    pub(crate) async fn dfs(&self, args: &[&str]) -> anyhow::Result<String> {
        let mut dfs = Command::new(self.bin.join("dfs"));
        dfs.args(["--master", &self.list().to_string(), "--credential"])
            .arg(self.admin_credential())
            .args(args);
        output(dfs).await
    }

    /// Returns a master's metrics, by name and labels.
    pub(crate) async fn metrics(&self, at: usize) -> anyhow::Result<BTreeMap<String, f64>> {
        let (token, mut fetch) = (self.dfs(&["page", "--bearer"]).await?, Command::new("curl"));
        fetch.args(["-sSkf", "--noproxy", "*", "-m", "30", "--oauth2-bearer", token.trim()]);
        fetch.arg(format!("https://{}/metrics", self.masters[at].admin));
        let page = output(fetch).await?;
        let samples = page.lines().filter_map(|line| line.rsplit_once(' '));
        Ok(samples.filter_map(|(name, value)| Some((name.to_owned(), value.parse().ok()?))).collect())
    }

    async fn token(&self, role: &str, name: &str) -> anyhow::Result<PathBuf> {
        let file = self.masters[0].data.with_file_name(format!("{name}.token"));
        self.dfs(&["token", "create", "--role", role, "--output", &file.to_string_lossy()]).await?;
        Ok(file)
    }

    /// Returns a credential, which all simulated machines of the role share.
    pub(crate) async fn keyring(&self, role: &str) -> anyhow::Result<Keyring> {
        let token = Token::decode(std::fs::read_to_string(self.token(role, role).await?)?.trim())?;
        Ok(Keyring::fixed(dfs_auth::join(&token, &self.list(), role).await?.credential)?)
    }

    /// Adds a master to the group, and starts it.
    pub(crate) async fn join(&mut self, at: usize) -> anyhow::Result<()> {
        let (name, master) = (format!("master{at}"), &self.masters[at]);
        let mut join = Command::new(self.bin.join("dfs"));
        join.args([
            "--master",
            &self.list().to_string(),
            "join",
            "--name",
            &name,
            "--advertise",
            &master.address,
        ]);
        join.arg("--data").arg(&master.data).arg("--token-file").arg(self.token("master", &name).await?);
        output(join).await?;
        self.start(at)
    }

    /// Starts a master with the default settings, except that it deletes replicas soon.
    pub(crate) fn start(&mut self, at: usize) -> anyhow::Result<()> {
        let master = &mut self.masters[at];
        let log = std::fs::File::options().create(true).append(true).open(master.log())?;
        let mut run = Command::new(self.bin.join("dfs-master"));
        run.args(["run", "--listen", &master.address, "--admin", &master.admin, "--gc-delay", "5"]);
        run.args(["--log-level", "info,dfs_master::driver::stats=debug", "--data"]).arg(&master.data);
        master.process = Some(run.stderr(log).spawn()?);
        Ok(())
    }
}

impl Master {
    fn log(&self) -> PathBuf {
        self.data.with_extension("log")
    }

    pub(crate) fn kill(&mut self) {
        if let Some(mut process) = self.process.take() {
            _ = process.kill();
            // Freeing gigabytes takes a while, and the simulated machines must continue.
            std::thread::spawn(move || process.wait());
        }
    }

    /// Fails if the process has ended by itself.
    pub(crate) fn check(&mut self) -> anyhow::Result<()> {
        let ended = self.process.as_mut().map(Child::try_wait).transpose()?.flatten();
        ended.map_or(Ok(()), |status| {
            Err(anyhow::anyhow!("the master at {} has ended: {status}", self.address))
        })
    }

    fn proc_path(&self, name: &str) -> anyhow::Result<String> {
        Ok(format!("/proc/{}/{name}", self.process.as_ref().context("the master is not running")?.id()))
    }

    fn proc_file(&self, name: &str) -> anyhow::Result<String> {
        Ok(std::fs::read_to_string(self.proc_path(name)?)?)
    }

    /// Returns the CPU time of each running thread, by its ID.
    pub(crate) fn threads_cpu_s(&self) -> anyhow::Result<BTreeMap<String, f64>> {
        let read = |thread: std::fs::DirEntry| {
            let stat = std::fs::read_to_string(thread.path().join("schedstat")).ok()?;
            Some((thread.file_name().into_string().ok()?, stat.split(' ').next()?.parse::<f64>().ok()? / 1e9))
        };
        Ok(std::fs::read_dir(self.proc_path("task")?)?.flatten().filter_map(read).collect())
    }

    /// Sets the priority of all its threads. Raising it needs root.
    pub(crate) async fn set_nice(&self, nice: i8) -> anyhow::Result<()> {
        let mut renice = Command::new("renice");
        renice.arg(nice.to_string()).arg("-p").args(self.threads_cpu_s()?.keys());
        output(renice).await.map(drop)
    }

    /// Returns the user and system time of all its threads.
    pub(crate) fn cpu_s(&self) -> anyhow::Result<f64> {
        let stat = self.proc_file("stat")?;
        Ok(stat.split(' ').skip(13).take(2).map(str::parse::<f64>).sum::<Result<f64, _>>()? / 100.0)
    }

    pub(crate) fn resident_bytes(&self) -> anyhow::Result<u64> {
        let status = self.proc_file("status")?;
        let kib = status.lines().find_map(|line| line.strip_prefix("VmRSS:")?.split_whitespace().next());
        Ok(kib.context("the master has exited")?.parse::<u64>()? << 10)
    }

    /// Returns the milliseconds and the cause of the longest step since the last call, if any took 10 ms.
    pub(crate) fn longest_step(&mut self) -> Option<(u64, String)> {
        let (mut log, mut text) = (std::fs::File::open(self.log()).ok()?, String::new());
        log.seek(std::io::SeekFrom::Start(self.examined)).ok()?;
        self.examined += log.read_to_string(&mut text).ok()? as u64;
        let steps = text.lines().filter_map(|line| line.split_once("a step took ")?.1.split_once(" ms for "));
        steps.filter_map(|(ms, cause)| Some((ms.parse().ok()?, cause.to_owned()))).max()
    }
}

impl Drop for Master {
    fn drop(&mut self) {
        self.kill();
    }
}
