//! Keeps a second command out of a target, from any machine.
//!
//! A command creates a file without a name, which exists until its session ends, and names that file in an attribute of the target.
//! It has the lock if no other such attribute names an existing file. A lock file with a name would change the tree.

use std::rc::Rc;
use std::time::Duration;

use anyhow::{anyhow, bail};
use dfs_client::Error;
use dfs_manage::output::warn;
use dfs_proto::conn::host_name;
use dfs_proto::ids::Ino;
use dfs_proto::units::Timespec;
use rustix::process::{Pid, test_kill_process};
use serde::{Deserialize, Serialize};

use crate::failure::Result;
use crate::fs::File;
use crate::site::Site;

/// The start of the attributes' names. The file's inode number follows.
const PREFIX: &str = "trusted.dfs.mirror-lock.";
/// How often a long step checks that it still has the lock.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// The value of an attribute.
#[derive(Serialize, Deserialize)]
pub(crate) struct Holder {
    pub(crate) host: String,
    pub(crate) pid: i32,
    /// The boot and the namespace in which `pid` is valid.
    pid_space: Option<String>,
    /// The file's birth time, because a restored cluster can issue its number again.
    born: Timespec,
}

fn pid_space() -> Option<String> {
    let boot = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
    Some(format!("{} {}", boot.trim(), std::fs::read_link("/proc/self/ns/pid").ok()?.display()))
}

impl Holder {
    /// Returns whether its process has certainly ended, although its session may not have yet.
    fn has_exited(&self) -> bool {
        let is_gone = |pid| test_kill_process(pid) == Err(rustix::io::Errno::SRCH);
        self.pid_space.is_some()
            && self.pid_space == pid_space()
            && Pid::from_raw(self.pid).is_some_and(is_gone)
    }

    async fn is_alive(&self, site: &Site<'_>, ino: Ino) -> Result<bool> {
        match site.fs.getattr(ino).await {
            Ok(attr) => Ok(attr.btime == self.born && attr.nlink == 0),
            Err(failure) if matches!(failure.error, Error::Stale | Error::NotFound) => Ok(false),
            Err(failure) => Err(failure),
        }
    }
}

/// Returns the names of the lock attributes, each with its holder if that still has a session.
async fn attributes(site: &Site<'_>) -> Result<Vec<(Vec<u8>, Option<Holder>)>> {
    let mut found = Vec::new();
    for name in site.fs.xattr_names(site.root).await? {
        let number = str::from_utf8(&name).ok().and_then(|name| name.strip_prefix(PREFIX)?.parse().ok());
        let Some(ino) = number.map(Ino) else { continue };
        let value = site.fs.xattr(site.root, &name).await?;
        let holder = match value.and_then(|value| serde_json::from_slice::<Holder>(&value).ok()) {
            Some(holder) if holder.is_alive(site, ino).await? => Some(holder),
            _ => None,
        };
        found.push((name, holder));
    }
    Ok(found)
}

/// Returns the command that has the lock, if any.
pub(crate) fn holder(site: &Site) -> anyhow::Result<Option<Holder>> {
    let found = site.driver.run(attributes(site))?;
    Ok(found.into_iter().find_map(|(_, holder)| holder.filter(|it| !it.has_exited())))
}

pub(crate) struct Lock<'s> {
    site: &'s Site<'s>,
    ino: Ino,
    holder: Holder,
    _file: Rc<File>,
}

impl<'s> Lock<'s> {
    pub(crate) fn take(site: &'s Site) -> anyhow::Result<Lock<'s>> {
        site.require_writable()?;
        holder(site)?.map_or(Ok(()), |other| Err(busy(site, &other)))?;
        let (attr, file) =
            site.driver.run(site.fs.unprotected(site.root, site.fs.create_unnamed(site.root)))?;
        let pid = rustix::process::getpid().as_raw_pid();
        let holder = Holder { host: host_name(), pid, pid_space: pid_space(), born: attr.btime };
        let lock = Lock { site, ino: attr.ino, holder, _file: file };
        lock.announce()?;
        Ok(lock)
    }

    fn name(&self) -> Vec<u8> {
        format!("{PREFIX}{}", self.ino.0).into_bytes()
    }

    /// Sets the attribute, and removes those of ended commands. Call it again after a restore has replaced the attributes.
    pub(crate) fn announce(&self) -> anyhow::Result<()> {
        let (site, own, value) = (self.site, self.name(), serde_json::to_vec(&self.holder)?);
        let announce = async {
            site.fs.set_xattr(site.root, &own, &value).await?;
            for (name, holder) in attributes(site).await?.into_iter().filter(|(name, _)| *name != own) {
                match holder {
                    Some(holder) if !holder.has_exited() => return Ok(Some(holder)),
                    Some(_) => warn(
                        "An earlier run was killed. Its files can stay blocked until its session expires.",
                    ),
                    None => {}
                }
                site.fs.remove_xattr(site.root, &name).await?;
            }
            Ok(None)
        };
        let rival = site.driver.run(site.fs.unprotected(site.root, announce))?;
        rival.map_or(Ok(()), |other| Err(busy(site, &other)))
    }

    async fn verify(&self) -> anyhow::Result<()> {
        if !self.holder.is_alive(self.site, self.ino).await? {
            bail!("the session with the target's cluster has expired; check the link to it");
        }
        if self.site.fs.xattr(self.site.root, &self.name()).await?.is_none() {
            bail!("the lock is gone, probably because {} was restored from a snapshot", self.site.name);
        }
        Ok(())
    }

    /// Runs a step, and abandons it if the lock is lost.
    pub(crate) fn guard<T>(&self, step: impl Future<Output = Result<T>>) -> anyhow::Result<T> {
        let lost = async {
            loop {
                tokio::time::sleep(CHECK_INTERVAL).await;
                if let Err(error) = self.verify().await {
                    return error;
                }
            }
        };
        self.site.driver.run(async {
            let result = tokio::select! {
                result = Box::pin(step) => result?,
                error = lost => return Err(error),
            };
            self.verify().await.map(|()| result)
        })
    }
}

impl Drop for Lock<'_> {
    fn drop(&mut self) {
        let (site, name) = (self.site, self.name());
        site.driver.clean_up(site.fs.unprotected(site.root, site.fs.remove_xattr(site.root, &name)));
    }
}

fn busy(site: &Site, Holder { host, pid, .. }: &Holder) -> anyhow::Error {
    anyhow!(
        "{} is in use by process {pid} on {host}; wait until that ends, or if it has crashed, until its session expires",
        site.name
    )
}
