//! The masters of a dev cluster: creating the cluster, joining further masters, and finding the leader.

use std::path::Path;

use anyhow::{Context, ensure};
use dfs_manage::progress::Progress;
use dfs_proto::group::{GroupReport, MasterReport};

use super::{Cluster, START_TIMEOUT, words};
use crate::clock::Deadline;
use crate::connect::{NoLeader, Target};
use crate::dev::SERVERS_MAX;
use crate::dev::member::Member;
use crate::dev::process::{Daemon, write_atomically};
use crate::dev_dir::master_dirs;
use crate::master::health::fault;
use crate::master::leader_report;
use crate::master_dir::MasterDir;

/// Returns whether any master under `dir` has metadata.
pub(super) fn is_created(dir: &Path) -> bool {
    master_dirs(dir).any(|data| has_metadata(&data))
}

fn has_metadata(data: &MasterDir) -> bool {
    data.0.join("cluster.json").exists()
}

impl Cluster {
    pub(super) fn masters(&self) -> Vec<Member> {
        match self.spec.masters {
            1 => vec![Member::Master],
            count => (1..=count).map(Member::GroupMaster).collect(),
        }
    }

    /// Returns the comma-separated addresses of the masters that have been started at least once.
    pub(crate) fn master_addr(&self) -> anyhow::Result<String> {
        let known: Vec<String> = self.masters().into_iter().filter_map(|master| self.addr(master)).collect();
        ensure!(!known.is_empty(), "the master has never been started in {}", self.dir.display());
        Ok(known.join(","))
    }

    pub(crate) fn target(&self) -> anyhow::Result<Target> {
        let credential = self.admin_credential().unwrap_or_else(|| dfs_auth::NONE.into());
        Ok(Target::at(&self.master_addr()?, &credential))
    }

    /// Returns the master that leads. During an election, waits for its result.
    pub(crate) fn leader(&self) -> anyhow::Result<Member> {
        if let [only] = self.masters()[..] {
            return Ok(only);
        }
        let addr = self.target()?.connection(None)?.addr().to_string();
        let leader = self.masters().into_iter().find(|master| self.addr(*master).as_ref() == Some(&addr));
        leader.with_context(|| format!("the leader at {addr} was not started by `dfs dev`"))
    }

    /// Renames the files of a single master when the cluster grows to a group.
    pub(super) fn number_first_master(&self) -> anyhow::Result<()> {
        if self.spec.masters == 1 {
            return Ok(());
        }
        for suffixed in ["run/{}.addr", "log/{}.log", "{}"] {
            let [old, new] = ["master", "master1"].map(|name| self.dir.join(suffixed.replace("{}", name)));
            if old.exists() && !new.exists() {
                std::fs::rename(&old, &new).with_context(|| format!("cannot rename {}", old.display()))?;
            }
        }
        Ok(())
    }

    /// Starts the masters, and waits until they have formed their group.
    pub(super) fn start_masters(&self) -> anyhow::Result<()> {
        let mut masters = self.masters();
        masters.retain(|master| {
            let is_retired = self.is_retired(*master);
            if is_retired {
                eprintln!("dfs: {master} has left the group; delete its directory to let it join again");
            }
            !is_retired
        });
        // A join needs a quorum of the existing members.
        masters.sort_by_key(|master| !has_metadata(&self.data(*master)));
        masters.iter().try_for_each(|master| self.start(*master))?;
        if self.spec.masters > 1 { self.wait_for_group(&masters) } else { Ok(()) }
    }

    pub(super) fn start_master(&self, daemon: &Daemon, master: Member) -> anyhow::Result<()> {
        let port_offset = match master {
            Member::GroupMaster(n @ 2..) => SERVERS_MAX + n - 1,
            _ => 0,
        };
        let (data, listen) = (self.data(master), self.listen(&daemon.name, port_offset)?);
        if !has_metadata(&data) {
            self.create_master(daemon, master, &listen)?;
        }
        let mut args = words(&[&"run", &"--data", &data.0, &"--listen", &listen]);
        if master != Member::Master {
            args.extend(words(&[&"--name", &daemon.name]));
        }
        args.extend(self.sockets(&daemon.name));
        self.serve(daemon, args, &self.spec.master_options)
    }

    /// Creates a master's directory: by joining the cluster if another master has one, or else as a new cluster.
    fn create_master(&self, daemon: &Daemon, master: Member, listen: &str) -> anyhow::Result<()> {
        let data = self.data(master);
        std::fs::create_dir_all(&data.0).with_context(|| data.0.display().to_string())?;
        let joins = is_created(&self.dir);
        let mut args = words(&[if joins { &"join" } else { &"init" }, &"--data", &data.0]);
        if joins {
            self.enrol(master)?;
            let others = self.master_addr()?;
            args.extend(words(&[&"--master", &others, &"--advertise", &listen, &"--name", &daemon.name]));
        } else {
            args.extend(words(&[&"--replicas", &self.spec.replicas.to_string()]));
            if self.spec.secure {
                // Port 0 is left if no free one was found.
                args.extend((!listen.ends_with(":0")).then(|| format!("--advertise={listen}").into()));
            } else {
                args.push("--open".into());
            }
            if let Some(size) = self.spec.chunk_size {
                args.extend(words(&[&"--chunk-size", &size.to_string()]));
            }
        }
        let status = daemon.spawn(&args)?.wait()?;
        if !status.success() {
            let verb = if joins { "join" } else { "create" };
            return Err(daemon.failure(&format!("could not {verb} the cluster ({status})")));
        }
        if self.spec.secure && !joins {
            self.adopt_admin_credential(&data)?;
        }
        // The group knows this address from now on.
        if joins { write_atomically(&self.port_file(&daemon.name), listen.as_bytes()) } else { Ok(()) }
    }

    fn wait_for_group(&self, masters: &[Member]) -> anyhow::Result<()> {
        let _waiting = Progress::show("forming the group of masters");
        let addrs: Vec<String> = masters.iter().filter_map(|master| self.addr(*master)).collect();
        let target = self.target()?;
        let formed = Deadline::after(START_TIMEOUT).wait_for(|| {
            match target.connection(None).and_then(|conn| leader_report(&conn)) {
                Err(error) if error.is::<NoLeader>() => Ok(false),
                report => Ok(is_formed(&report?, &addrs)),
            }
        })?;
        let log = self.dir.join("log");
        ensure!(formed, "the masters have not formed a group after {START_TIMEOUT:?}; see {}", log.display());
        Ok(())
    }

    /// Returns whether this master's directory was removed from the group or rolled back.
    fn is_retired(&self, master: Member) -> bool {
        let text = std::fs::read(self.data(master).0.join("member.json")).unwrap_or_default();
        serde_json::from_slice::<serde_json::Value>(&text).is_ok_and(|member| member["retired"].is_string())
    }

    pub(super) fn data(&self, master: Member) -> MasterDir {
        MasterDir(self.dir.join(master.to_string()))
    }
}

/// Returns whether the masters at `addrs` have caught up, and all learners that can be promoted have been.
fn is_formed(report: &GroupReport, addrs: &[String]) -> bool {
    let is_ready = |member: &MasterReport, addr: &String| member.address == *addr && fault(member).is_none();
    let voters = report.voters().count();
    let learners = report.masters.len() - voters;
    report.serving
        && addrs.iter().all(|addr| report.masters.iter().any(|member| is_ready(member, addr)))
        && (learners == 0 || (learners == 1 && !voters.is_multiple_of(2)))
}
