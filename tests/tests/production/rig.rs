//! A production cluster in network and mount namespaces of its own, and the commands that its users run.
//!
//! Commands run in the cluster's local directory, where the mount is `mnt`. Paths in these tests are relative to it.

use std::fs::{self, Permissions};
use std::io::{self, Read};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::time::Duration;

use dfs_tests::admin;
use dfs_tests::cluster::{Cluster, binaries, scratch_dir};
use dfs_tests::real::daemon::{Daemon, Host};
use dfs_tests::real::net::DelayedLoopback;
use dfs_tests::real::{clock, mounts};
use serde_json::Value;

pub(crate) const MIB: usize = 1 << 20;
pub(crate) const MASTERS: [&str; 3] = ["master1", "master2", "master3"];
/// The users' directory, on the cluster's own mount.
pub(crate) const TEAM: &str = "mnt/team";
pub(crate) const TEAM_GID: u32 = 5000;
/// Just below nextest's backstop, which would leave the cluster running.
const LIMIT: Duration = Duration::from_secs(900);

/// The user who runs a command.
#[derive(Clone, Copy, Debug)]
pub(crate) enum User {
    /// Also has the administrator's credential.
    Root,
    /// Has the team as its only group.
    Nobody,
    /// Has a group with the same ID, and the team as a supplementary group.
    Member(u32),
}

impl User {
    /// Returns the words that make the rest of a command line run as this user.
    pub(crate) fn prefix(self) -> String {
        let ids = match self {
            User::Root => return "env".to_owned(),
            User::Nobody => format!("--reuid nobody --regid {TEAM_GID} --clear-groups"),
            User::Member(id) => format!("--reuid {id} --regid {id} --groups {TEAM_GID}"),
        };
        format!("env -u DFS_CREDENTIAL -u DFS_MASTER setpriv {ids}")
    }
}

pub(crate) struct Rig {
    pub(crate) cluster: Cluster,
    /// Comes last, because the cluster needs the network to go down.
    _network: DelayedLoopback,
}

impl Rig {
    /// Starts a cluster with a round trip of 1 ms; `args` go to `dfs dev up`.
    pub(crate) fn up(args: &str) -> Rig {
        Rig::up_with(1, LIMIT, args)
    }

    pub(crate) fn up_far(round_trip_ms: u32, args: &str) -> Rig {
        Rig::up_with(round_trip_ms, LIMIT, args)
    }

    pub(crate) fn up_with(round_trip_ms: u32, limit: Duration, args: &str) -> Rig {
        // Otherwise a container that starts meanwhile would copy the mounts, and their clients would outlive `umount`.
        mounts::enter_private_namespace(&scratch_dir()).unwrap();
        let network = DelayedLoopback::enter(round_trip_ms).unwrap();
        let rig = Rig { cluster: Cluster::production_for(limit, &words(args)), _network: network };
        open_to_users(&rig.cluster);
        // The users may be unable to reach the build directory.
        rig.sh(r#"mkdir -m 755 bin; ln -L "$(command -v dfs)" bin || cp "$(command -v dfs)" bin"#);
        rig.sh(&format!(
            "install -d -g {TEAM_GID} -m 2775 {TEAM}; setfacl -m d:g:{TEAM_GID}:rwx,d:g:5001:rx {TEAM}
             dfs quota set {TEAM} --bytes 100G --inodes 5M; dfs quota set --user nobody --bytes 200G --inodes 10M
             dfs trash set mnt --keep inherit"
        ));
        rig
    }

    /// Returns the absolute form of a path, for a program's configuration or output.
    pub(crate) fn absolute(&self, path: &str) -> String {
        self.cluster.local(path).display().to_string()
    }

    pub(crate) fn read(&self, path: &str) -> Vec<u8> {
        fs::read(self.cluster.local(path)).unwrap_or_else(|error| panic!("{path}: {error}"))
    }

    /// Returns the arguments with which `env` runs a bash script.
    fn env_args(&self, user: User, script: &str) -> Vec<String> {
        let programs = std::path::absolute(binaries()).unwrap();
        let path =
            format!("{}:{}:{}", programs.display(), self.absolute("bin"), std::env::var("PATH").unwrap());
        let mut args = vec![
            format!("--chdir={}", self.absolute("")),
            format!("PATH={path}"),
            format!("DFS_MASTER={}", self.cluster.master_addrs()),
            format!("DFS_CREDENTIAL={}", self.cluster.admin_credential().display()),
            "LC_ALL=C".to_owned(),
        ];
        let prefix = user.prefix();
        args.extend(prefix.split(' ').chain(["bash", "-euo", "pipefail", "-c", script]).map(str::to_owned));
        args
    }

    fn command(&self, user: User, script: &str) -> Command {
        let mut command = Command::new("env");
        command.args(self.env_args(user, script));
        command
    }

    /// Runs a script. Returns its standard output, or all its output as the error.
    pub(crate) fn attempt(&self, user: User, script: &str) -> Result<String, String> {
        let output = self.command(user, script).output().unwrap();
        let [out, err] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
        if output.status.success() {
            Ok(out.into_owned())
        } else {
            Err(format!("{}: {out}{err}", output.status))
        }
    }

    /// Runs a script that must succeed, and returns its output.
    #[track_caller]
    pub(crate) fn sh_as(&self, user: User, script: &str) -> String {
        match self.attempt(user, script) {
            Ok(output) => output,
            Err(error) => panic!("{user:?}: {script}: {error}"),
        }
    }

    #[track_caller]
    pub(crate) fn sh(&self, script: &str) -> String {
        self.sh_as(User::Root, script)
    }

    /// Runs a script as root, whose output must contain `text`.
    #[track_caller]
    pub(crate) fn prints(&self, script: &str, text: &str) {
        assert_contains(&self.sh(script), text);
    }

    /// Runs a script that must fail, and whose output must contain `text`.
    #[track_caller]
    pub(crate) fn fails(&self, user: User, script: &str, text: &str) {
        assert_contains(&self.attempt(user, script).expect_err(script), text);
    }

    /// Repeats a script until it succeeds.
    #[track_caller]
    pub(crate) fn retry(&self, seconds: u64, user: User, script: &str) -> String {
        clock::retry(Duration::from_secs(seconds), script, || self.attempt(user, script))
    }

    /// Starts a script in the background.
    pub(crate) fn start(&self, user: User, script: &str) -> Job {
        let child = self.command(user, script).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        Job { child, script: script.to_owned() }
    }

    /// Starts a daemon as root. It appends to the log that [`Cluster::log_of`] finds under `name`.
    pub(crate) fn daemon(&self, name: &str, command: &str) -> Daemon {
        let mut daemon = Daemon::new(name, self.cluster.local(&format!("cluster/log/{name}.log")));
        let args = self.env_args(User::Root, &format!("exec env {command}"));
        daemon.spawn(&Host::default(), Path::new("env"), &args).unwrap();
        daemon
    }

    /// Mounts the cluster on the directory `name`, with a new log. `state` is the client's state directory.
    pub(crate) fn mount(&self, name: &str, state: &str, options: &str) -> Daemon {
        self.sh(&format!("rm -f cluster/log/{name}.log"));
        let (state, at) = (self.absolute(state), self.absolute(name));
        let command = format!("-u DFS_CREDENTIAL DFS_STATE_DIR={state} dfs-fuse -f -o nosupervise {options}");
        let mut client = self.daemon(name, &format!("{command} --master $DFS_MASTER {at}"));
        client.wait_ready(|| self.cluster.log_of(name).contains("mounted").then_some(())).unwrap();
        client
    }

    /// Runs `dfs --json ARGS`.
    #[track_caller]
    pub(crate) fn json(&self, args: &str) -> Value {
        serde_json::from_str(&self.sh(&format!("dfs --json {args}"))).unwrap()
    }

    /// Repeats `dfs --json ARGS`, which may fail meanwhile, until its output satisfies `holds`. Returns that output.
    #[track_caller]
    pub(crate) fn wait_for(&self, seconds: u64, args: &str, holds: impl Fn(&Value) -> bool) -> Value {
        clock::retry(Duration::from_secs(seconds), args, || {
            let text = self.attempt(User::Root, &format!("dfs --json {args}"))?;
            let report = serde_json::from_str(&text).unwrap();
            if holds(&report) { Ok(report) } else { Err(report.to_string()) }
        })
    }

    #[track_caller]
    pub(crate) fn wait_for_servers(&self, seconds: u64, holds: impl Fn(&Value) -> bool) {
        self.wait_for(seconds, "server list", |report| list(&report["servers"]).iter().all(&holds));
    }

    #[track_caller]
    pub(crate) fn wait_until_servers_are_up(&self) {
        self.wait_for_servers(60, |server| server["up"] == true);
    }

    #[track_caller]
    pub(crate) fn wait_until_finalized(&self, seconds: u64) {
        self.wait_for(seconds, "status", |status| status["chunks_open"] == 0);
    }

    /// Waits until every chunk of the file satisfies `holds`.
    #[track_caller]
    pub(crate) fn wait_for_chunks(&self, seconds: u64, path: &str, holds: impl Fn(&Value) -> bool) {
        self.wait_for(seconds, &format!("file show {path}"), |file| {
            !list(&file["chunks"]).is_empty() && list(&file["chunks"]).iter().all(&holds)
        });
    }

    /// Converts a file with two replicas to erasure coding.
    #[track_caller]
    pub(crate) fn encode(&self, path: &str, layout: &str) {
        self.sh(&format!("dfs goal set {path} 2 --cold {layout} --cold-after 0"));
        self.wait_for_chunks(120, path, |chunk| !chunk["stripe"].is_null() && replicas(chunk) == 0);
    }

    /// Kills the leading master, and returns its name.
    pub(crate) fn kill_leader(&self) -> String {
        let leader = self.cluster.leader();
        self.cluster.dev("kill", &[&leader]);
        leader
    }

    /// Revokes the credential of the cluster's own mount.
    pub(crate) fn revoke_client(&self) {
        let id = find(&self.json("credential list")["credentials"], "role", "client")["id"].to_string();
        self.sh(&format!("dfs credential revoke {id}"));
    }

    /// Returns the TCP port of a chunk server.
    pub(crate) fn port_of(&self, server: &str) -> String {
        let report = self.json("server list");
        let address = find(&report["servers"], "name", server)["addr"]["tcp"].as_str().unwrap();
        address.rsplit_once(':').unwrap().1.to_owned()
    }

    /// Returns the values of these members' samples that start with one of the prefixes. There must be some.
    #[track_caller]
    pub(crate) fn samples(&self, members: &[&str], prefixes: &[&str]) -> Vec<f64> {
        let of_member = |member: &&str| samples_at(self.cluster.dev("admin", &[member]).trim(), prefixes);
        let values: Vec<f64> = members.iter().flat_map(of_member).collect();
        assert!(!values.is_empty(), "{members:?} have no sample {prefixes:?}");
        values
    }
}

impl Drop for Rig {
    fn drop(&mut self) {
        let (dir, mount) = (self.cluster.local(""), self.cluster.mount());
        mounts::detach(|at| at.starts_with(&dir) && at != mount);
    }
}

/// A script in the background. Dropping it kills its first process.
pub(crate) struct Job {
    child: Child,
    script: String,
}

impl Job {
    pub(crate) fn input(&mut self) -> &mut ChildStdin {
        self.child.stdin.as_mut().unwrap()
    }

    pub(crate) fn output(&mut self) -> &mut ChildStdout {
        self.child.stdout.as_mut().unwrap()
    }

    pub(crate) fn is_running(&mut self) -> bool {
        self.child.try_wait().unwrap().is_none()
    }

    /// Ends the input, waits for success, and returns the rest of the output.
    #[track_caller]
    pub(crate) fn finish(mut self) -> Vec<u8> {
        drop(self.child.stdin.take());
        let mut output = Vec::new();
        self.output().read_to_end(&mut output).unwrap();
        let status = self.child.wait().unwrap();
        assert!(status.success(), "{}: {status}", self.script);
        output
    }
}

impl Drop for Job {
    fn drop(&mut self) {
        // It may hang on a mount until the cluster is down, so this does not wait for it.
        let _ended: io::Result<()> = self.child.kill();
    }
}

/// Lets users other than root reach a cluster's mounts.
pub(crate) fn open_to_users(cluster: &Cluster) {
    fs::set_permissions(cluster.local(""), Permissions::from_mode(0o755)).unwrap();
}

/// Returns the values of an admin port's samples that start with one of the prefixes.
pub(crate) fn samples_at(address: &str, prefixes: &[&str]) -> Vec<f64> {
    let page = admin::get(address, "/metrics").unwrap();
    assert_eq!(page.status, 200, "{}", page.body);
    let lines = page.body.lines().filter(|line| prefixes.iter().any(|prefix| line.starts_with(prefix)));
    lines.map(|line| line.rsplit_once(' ').unwrap().1.parse().unwrap()).collect()
}

#[track_caller]
pub(crate) fn assert_contains(output: &str, text: &str) {
    assert!(output.contains(text), "{text:?} is not in: {output}");
}

pub(crate) fn words(text: &str) -> Vec<&str> {
    text.split_whitespace().collect()
}

#[track_caller]
pub(crate) fn list(value: &Value) -> &[Value] {
    value.as_array().unwrap_or_else(|| panic!("not a list: {value}"))
}

/// Returns the element of a list whose `key` has this text.
#[track_caller]
pub(crate) fn find<'a>(elements: &'a Value, key: &str, text: &str) -> &'a Value {
    let found = list(elements).iter().find(|element| element[key] == text);
    found.unwrap_or_else(|| panic!("no {key} is {text}: {elements}"))
}

/// Returns whether the value is a number above `bound`.
pub(crate) fn exceeds(value: &Value, bound: u32) -> bool {
    value.as_f64().is_some_and(|number| number > f64::from(bound))
}

/// Returns the number of replicas of a chunk in `dfs file show`.
pub(crate) fn replicas(chunk: &Value) -> usize {
    list(&chunk["members"]).len()
}
