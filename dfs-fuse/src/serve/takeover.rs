//! Serves a mount that a predecessor has handed over, or has left by crashing.
//!
//! The successor serves requests before it connects, so calls wait for the cluster as in any outage: they can be interrupted,
//! and they time out on a `soft` mount.

use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow};
use dfs_client::fs::common::{explain, successor_setup};
use dfs_client::net::Net;
use dfs_client::net::tcp::{Identity, open_keyring_for};
use dfs_client::{Client, Successor, client::ConnectError};
use dfs_proto::conn::Keyring;
use dfs_proto::ids::Ino;
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::{Base, Live, connect};
use crate::adapter::{Handover, Handshake, Inherited, Session, Shared};
use crate::admin;
use crate::config::{Config, Options};
use crate::device::Device;
use crate::mount::{Mount, Tripwire};
use crate::saved::Saved;

/// The output of a binary that can take over.
pub(super) const CHECK_PASSED: &str = "ready to take over";
/// The time that the check gives an election.
const DIAL_LIMIT: Duration = Duration::from_secs(5);
/// The time for which a crashed client's pages delay the new session. Pages that a waiting read holds take longer.
const PAGES_WAIT: Duration = Duration::from_millis(200);
const RECHECK: Duration = Duration::from_millis(5);
/// The interval between attempts to open the admin port. A thread of a killed client can keep it until its mount is served.
const ADMIN_RETRY: Duration = Duration::from_secs(1);

/// The facts of a mount that never change.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Setup {
    pub(crate) mount: Mount,
    pub(super) root: Ino,
    pub(super) identity: Identity,
    /// The masters that the first client knew.
    pub(super) masters: Vec<String>,
    pub(super) handshake: Handshake,
    /// Finding this out again would unmount submounts.
    pub(super) supports_epoch: bool,
    /// Locks are cluster-wide, which the handshake has fixed.
    pub(super) locks: bool,
}

/// The descriptors that keep a mount alive between two clients.
pub(crate) struct Held {
    pub(crate) device: Device,
    pub(crate) saved: Saved,
    pub(crate) tripwire: Option<Tripwire>,
}

impl Held {
    /// Takes the descriptors of [`mount_fds`].
    pub(crate) fn new(fds: Vec<OwnedFd>, survives_crash: bool) -> std::io::Result<Held> {
        let mut fds = fds.into_iter();
        let (device, saved) = fds.next().zip(fds.next()).ok_or(std::io::ErrorKind::InvalidInput)?;
        let tripwire = fds.next().zip(fds.next()).map(|pair| Tripwire::new(pair.into())).transpose()?;
        Ok(Held { device: Device::of(device)?, saved: Saved::open(saved, survives_crash)?, tripwire })
    }

    pub(crate) fn fds(&self) -> Vec<BorrowedFd<'_>> {
        mount_fds(&self.device, &self.saved, self.tripwire.as_ref())
    }
}

/// Lists the descriptors in the order in which they are passed on.
pub(crate) fn mount_fds<'a>(
    device: &'a Device,
    saved: &'a Saved,
    tripwire: Option<&'a Tripwire>,
) -> Vec<BorrowedFd<'a>> {
    [device.as_fd(), saved.as_fd()].into_iter().chain(tripwire.into_iter().flat_map(Tripwire::fds)).collect()
}

/// Checks that this binary could take over the mount whose saved state is the standard input.
pub(crate) fn check(config: &Config) -> anyhow::Result<()> {
    let saved = Saved::open(crate::exec::adopt(libc::STDIN_FILENO)?, false)?;
    let setup: Setup = saved.setup()?;
    saved.assume_addresses();
    let keyring = open_keyring_for(config.credential.as_deref(), &config.spec.masters)?;
    // This shows the running client whether any file that a successor opens is on its mount.
    let files = [&config.log_file, &config.pid_file, &config.admin.admin_port_file];
    files.into_iter().flatten().for_each(|file| _ = file.metadata());
    let masters = &config.spec.masters;
    let dial = async {
        let (_, net) = successor_setup(masters.clone(), &setup.identity, !config.options.tcp_only, keyring)?;
        let deadline = Instant::now() + DIAL_LIMIT;
        loop {
            match net.dial_master(Arc::new(drop)).await {
                Ok(_) => return anyhow::Ok(()),
                Err(_) if Instant::now() < deadline => sleep(PAGES_WAIT).await,
                Err(error) => {
                    return Err(anyhow!(explain(masters, "connection", &ConnectError::NoMaster(error))));
                }
            }
        }
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let dialled = runtime.block_on(dial);
    runtime.shutdown_background();
    dialled.map(|()| println!("{CHECK_PASSED}"))
}

/// Starts to serve the mount. Must be called within the runtime.
pub(super) fn start(
    config: &Config,
    base: Base,
    keyring: &Keyring,
    (device, tripwire): (Device, Option<Tripwire>),
    is_restart: bool,
) -> anyhow::Result<Live> {
    let saved = base.recalls.saved.clone();
    let setup: Setup = saved.setup().context("cannot read the mount's state")?;
    let handover = saved.handover::<Handover>().unwrap_or_else(|error| {
        log::error!("cannot read the handover: {error}; continuing as after a crash");
        None
    });
    let mut masters = config.spec.masters.clone();
    for master in handover.as_ref().map_or(&setup.masters, |handover| &handover.masters) {
        masters.extend((!masters.contains(master)).then(|| master.clone()));
    }
    let (settings, net) =
        successor_setup(masters, &setup.identity, !config.options.tcp_only, keyring.clone())
            .context("cannot read the kernel's boot id")?;
    let (inherited, state) = Inherited::read(&saved, handover);
    let has_crashed = inherited.has_crashed;
    let upcalls = Arc::new(base.recalls.clone());
    let Successor { client, files } =
        Client::inherit(connect::with_options(settings, config), net, upcalls, state);
    let options = Options { locks: setup.locks, ..config.options.limited_to(client.export()) };
    let config = Config { options, ..config.clone() };
    let shared = base.shared(client, setup.root, &config);
    let unanswered = shared.restore(inherited, files);
    shared.control.continues();

    let session =
        Session::start(&device, &shared, Some(setup.handshake)).context("cannot replay the handshake")?;
    if session.handshake.can_resend {
        device.resend().context("cannot get the unanswered requests from the kernel")?;
    } else if has_crashed || !is_restart {
        shared.fail_unanswered(&device, &unanswered).context("cannot fail the unanswered requests")?;
    }
    let cached = saved.cached();
    let live = base.serve(config, (setup.mount, device, tripwire), &shared, session, setup.supports_epoch)?;
    shared.finish_restore(unanswered);
    tokio::spawn(open_admin_port(live.config.clone(), Arc::clone(&shared), keyring.clone()));
    tokio::spawn(async move {
        // The kernel may have pages that the predecessor was about to invalidate, or that hold its lost writes.
        let invalidate = |ino| {
            let pages = shared.pages.clone();
            async move { pages.invalidator.invalidate(ino).await }
        };
        let invalidations: JoinSet<()> = shared.open_inodes().into_iter().map(invalidate).collect();
        let pages = tokio::spawn(invalidations.join_all());
        if has_crashed {
            _ = tokio::join!(shared.callbacks.drop_inherited(cached), timeout(PAGES_WAIT, pages));
        }
        reconnect(&shared, has_crashed, is_restart).await;
    });
    Ok(live)
}

/// Connects, and tells a waiting `dfs-fuse --restart` the result.
async fn reconnect(shared: &Shared, has_crashed: bool, is_restart: bool) {
    let session = shared.saved.session();
    shared.client.reconnect();
    while !has_crashed && shared.client.session_left().is_none() {
        sleep(RECHECK).await;
    }
    let error = match shared.saved.session() {
        _ if has_crashed => "its client crashed, and another one has taken over",
        now if now != session => "the new client runs, but the session expired and its locks are lost",
        _ if is_restart => return shared.control.end(None),
        _ => "the installed binary failed, and the previous one has taken over; see the client's log",
    };
    shared.control.end(Some(error.to_owned()));
}

async fn open_admin_port(config: Config, shared: Arc<Shared>, keyring: Keyring) {
    let mut has_failed = false;
    let port = loop {
        match config.admin.bind(None) {
            Ok(port) => break port,
            Err(error) if !std::mem::replace(&mut has_failed, true) => log::warn!("{error}; retrying"),
            Err(_) => {}
        }
        sleep(ADMIN_RETRY).await;
    };
    let runtime = tokio::runtime::Handle::current();
    if let Some(Err(error)) = port.map(|port| admin::serve(port, runtime, &shared, &keyring)) {
        log::error!("cannot serve the admin port: {error}");
    }
}

#[cfg(test)]
mod tests {
    use serde::de::DeserializeOwned;
    use serde_json::Value;

    use super::*;

    /// Returns whether `now` differs from `then` only by added fields.
    fn extends(now: &Value, then: &Value) -> bool {
        match (now, then) {
            (_, Value::Object(fields)) => fields.iter().all(|(name, field)| extends(&now[name], field)),
            (Value::Array(now), Value::Array(then)) => {
                now.len() == then.len() && now.iter().zip(then).all(|(now, then)| extends(now, then))
            }
            _ => now == then,
        }
    }

    fn assert_read_whole<T: Serialize + DeserializeOwned>(stored: &Value) {
        let read = serde_json::to_value(T::deserialize(stored).unwrap()).unwrap();
        assert!(extends(&read, stored), "{stored} was read as {read}");
    }

    #[test]
    fn state_of_version_1_is_read_whole() {
        let stored: Value = serde_json::from_str(include_str!("../../tests/fixtures/state-1.json")).unwrap();
        assert_read_whole::<Setup>(&stored["setup"]);
        assert_read_whole::<Handover>(&stored["handover"]);
        assert_read_whole::<crate::exec::Inheritance>(&stored["inheritance"]);
    }
}
