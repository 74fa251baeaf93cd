//! Connects to the cluster and makes a new mount.
//!
//! The order matters. Local checks come first, then the connection to the cluster, and only then the mount, so that an
//! application never sees a mount whose first request fails.

use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use dfs_admin::Bound;
use dfs_client::net::tcp::TcpNet;
use dfs_client::{Client, Error};
use dfs_daemon::mount_point::WriteProtection;
use dfs_proto::conn::Keyring;
use dfs_proto::ids::{Ino, SessionId};
use dfs_proto::meta::FileKind;
use tokio::runtime::Runtime;

use super::connect::connect;
use super::stop::Signals;
use super::takeover::mount_fds;
use super::{Base, Live, Setup};
use crate::adapter::Session;
use crate::admin;
use crate::config::Config;
use crate::device::Device;
use crate::mount::{self, Mount, MountPoint, UnmountMode};

/// The timeout for closing the session after a failed mount.
const CLOSE_SESSION_LIMIT: Duration = Duration::from_secs(2);

/// Makes the local checks. Returns the mount point and the admin port.
pub(super) fn check(config: &Config) -> anyhow::Result<(MountPoint, Option<Bound>)> {
    if config.options.timeo_ignored {
        crate::print_error(&"warning: timeo has no effect without soft; a hard mount retries indefinitely");
    }
    let admin_port = config.admin.bind(None)?;
    let (at, non_empty) = (&config.mount_point, config.options.non_empty);
    let point = if config.replace_dead {
        MountPoint::check_or_replace(at, non_empty, config.dead_device)?
    } else {
        MountPoint::check(at, non_empty)?
    };
    if let Some(dir) = config.options.cache_dir.as_ref().filter(|dir| dir.starts_with(&point.path)) {
        bail!("cachedir {} is inside the mount point; choose a directory on a local disk", dir.display());
    }
    Ok((point, admin_port))
}

/// Returns `None` if it has only detached a stale mount, because the automount under it will trigger a new one.
pub(super) fn start(
    config: &Config,
    base: Base,
    keyring: &Keyring,
    (point, admin_port): (MountPoint, Option<Bound>),
    (runtime, signals): (&Runtime, &mut Signals),
) -> anyhow::Result<Option<Live>> {
    let covered = mount::Device::at(&point.path);
    if covered.is_none() && std::fs::read_dir(&point.path).is_ok_and(|mut entries| entries.next().is_some()) {
        log::warn!("the mount hides the local files in {}", point.path.display());
    }
    // A stale mount refuses writes by itself.
    let warn = |error: &_| log::warn!("cannot write-protect the mount point: {error}");
    let protects = covered.is_none() && !config.wait.is_zero();
    let protection = protects.then(|| WriteProtection::begin(&point.path).inspect_err(warn).ok()).flatten();
    let client = runtime.block_on(async {
        tokio::select! {
            connected = connect(config, &point, &base.recalls, keyring) => connected,
            () = signals.any() => Err(anyhow!("interrupted")),
        }
    })?;
    // Closing the crashed client's session frees its grants and locks, also for this mount's applications.
    if let Some(session) = config.dead_session
        && let Err(error) = runtime.block_on(client.end_session_of_dead(SessionId(session)))
    {
        log::warn!("cannot close the crashed client's session: {error}; it will expire");
    }
    // A second mount would cover the one that the automounter creates for a concurrent access.
    if config.dead_device.is_some() && mount::is_automounted(&point.path) {
        close_session(runtime, &client);
        mount::clear_dead(&point)?;
        return Ok(None);
    }
    let config = Config { options: config.options.limited_to(client.export()), ..config.clone() };
    let live = runtime.block_on(root(&client, &config)).and_then(|root| {
        let shared = base.shared(client.clone(), root, &config);
        // The log has the warning too, and in the foreground it is on the terminal.
        if let Some(cache) = shared.disk_cache.as_ref().filter(|_| !config.foreground)
            && let Some(problem) = runtime.block_on(cache.failure_at_start())
        {
            crate::print_error(&format!("warning: disk cache: {problem}; reads fall back to the servers"));
        }
        if let Some(port) = admin_port {
            admin::serve(port, runtime.handle().clone(), &shared, keyring)?;
        }
        // fusermount3 needs a writable directory.
        let protection = protection.filter(|_| rustix::process::geteuid().is_root());
        let excluded = mount::exclude_others();
        if !config.replace_dead && mount::Device::at(&point.path).is_some() {
            bail!("another filesystem was mounted on {} meanwhile", point.path.display());
        }
        let (mount, device, tripwire) = Mount::new(point, &config.options, config.options.allows_others())?;
        drop((protection, excluded));
        let serve = || {
            config.options.flags.check_applied(mount.initial_flags)?;
            let device = Device::of(device)?;
            let session =
                Session::start(&device, &shared, None).context("the handshake with the kernel failed")?;
            let setup = Setup {
                mount: mount.clone(),
                root,
                identity: client.identity(),
                masters: client.masters(),
                handshake: session.handshake.clone(),
                supports_epoch: device.invalidate_all_entries().is_ok(),
                locks: config.options.locks,
            };
            shared.saved.write_setup(&setup).context("cannot save the mount's state")?;
            if let Some(channel) = &base.channel {
                channel.deposit(&mount_fds(&device, &shared.saved, tripwire.as_ref()));
            }
            base.serve(config, (setup.mount, device, tripwire), &shared, session, setup.supports_epoch)
        };
        // Do not leave an unserved mount behind.
        serve().inspect(|_| mount.tune()).inspect_err(|_| drop(mount.unmount(UnmountMode::Forced)))
    });
    live.map(Some).inspect_err(|_| close_session(runtime, &client))
}

/// Closes the session. Otherwise other clients would wait until its lease expires.
fn close_session(runtime: &Runtime, client: &Client<TcpNet>) {
    if let Err(error) = runtime.block_on(client.shutdown(CLOSE_SESSION_LIMIT)) {
        log::info!("cannot close the session: {error}");
    }
}

/// Walks from the export's root to the directory to mount, with as many rights as the export gives.
async fn root(client: &Client<TcpNet>, config: &Config) -> anyhow::Result<Ino> {
    let mut at = client.export().root;
    if at != Ino::ROOT
        && matches!(client.getattr(at).await.map(|dir| dir.attr.nlink), Ok(0) | Err(Error::Stale))
    {
        bail!(
            "the credential's exported directory was removed; get a token for another one, and run `dfs join --force`"
        );
    }
    let path = String::from_utf8_lossy(&config.spec.sub);
    for name in config.spec.sub_names() {
        let lookup = async {
            client.lookup(at, name, client.privileged_caller(&client.getattr(at).await?.attr)).await
        };
        let attr = match lookup.await {
            Ok(attr) => attr,
            Err(Error::NotFound | Error::NotDir) => {
                let tree = if client.export().root == Ino::ROOT { "cluster" } else { "credential's export" };
                bail!("directory {path} does not exist in the {tree}; mount the root and create it first")
            }
            Err(error) => return Err(anyhow!(error).context(format!("cannot look up {path} in the cluster"))),
        };
        if attr.kind != FileKind::Dir {
            bail!("cannot mount {path} of the cluster: not a directory");
        }
        at = attr.ino;
    }
    Ok(at)
}
