//! A run in which a client's virtual machine is paused together with its monotonic clock, while another client changes its files.
//!
//! The seed decides whether the pause outlasts the session or only the metadata lease, and whether the time of day is set afterwards.
//! If it is, no call of the woken client may return anything stale. If not, that holds from its first contact with the master. In both
//! cases, no write of an ended session may reach a file.

use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use dfs_client::{CachedAttr, Client, FileHandle, Queueing, SetAttrs};
use dfs_proto::conn::Role;
use dfs_proto::ids::Ino;
use dfs_proto::locks::LockKind;

use super::{BOTH, READ, ROOT, connect, mount, within};
use crate::sim::Shared;
use crate::sim::client::SimNet;
use crate::sim::fabric::Node;
use crate::sim::kernel::Kernel;

const LIMIT_US: u64 = 120_000_000;
/// The master has forgotten a metadata lease by then, and sends no callback for it.
const SHORT_US: u64 = 6_000_000;
/// Longer than the simulated session lease.
const LONG_US: u64 = 12_000_000;
/// The client invalidates its kernel's caches within this time, which is less than a single master's metadata lease.
const INVALIDATION_US: u64 = 600_000;
const OLD: &[u8] = b"before the pause";
const NEW: &[u8] = b"written during the pause, by the other client";
const LATE: &[u8] = b"must be lost";
const NEW_MODE: u16 = 0o600;
const NO_WAIT: Option<std::future::Pending<()>> = None;

/// The client that is paused, with what it has cached and holds.
struct Sleeper {
    node: Node,
    client: Client<SimNet>,
    kernel: Arc<Kernel>,
    /// A file that is not open.
    seen: CachedAttr,
    read: FileHandle,
    locked: FileHandle,
    /// It has buffered data.
    written: FileHandle,
}

pub(super) async fn run(shared: &Arc<Shared>) {
    let ended = within(shared, LIMIT_US, all_steps(shared)).await;
    shared.act(|world| match ended {
        Ok(Ok(())) => world.end(),
        Ok(Err(error)) => world.violate("stall", format!("{error:#}")),
        Err(late) => world.violate("alive", format!("the paused client has not recovered after {late} us")),
    });
}

async fn all_steps(shared: &Arc<Shared>) -> Result<()> {
    let (new, sets_time, ends_session) = shared.act(|world| {
        (world.new_client(Role::Client, None), world.fabric.rng.coin(), !world.fabric.one_in(3))
    });
    let other = connect(shared, &new, false).await.context("no session")?;
    let sleeper = Sleeper::prepare(shared, &other).await?;
    let Sleeper { node, client, read, locked, written, .. } = &sleeper;
    let session = client.session();
    shared.act(|world| {
        world.count_fault("paused with a stopped clock");
        world.note([143, u64::from(sets_time), u64::from(ends_session)], || {
            format!("{node:?} stalls; sets its time {sets_time}, loses its session {ends_session}")
        });
        world.fabric.stall_client(*node, sets_time);
    });
    shared.sleep_us(if ends_session { LONG_US } else { SHORT_US }).await;
    other
        .setattr(sleeper.seen.ino, None, SetAttrs { mode: Some(NEW_MODE), ..SetAttrs::default() }, ROOT)
        .await?;
    if ends_session {
        let is_live = shared.act(|world| world.masters.state().map(|it| it.sessions.get(session).is_some()));
        ensure!(is_live == Some(false), "the session has not ended");
        for file in [read, locked, written] {
            overwrite(&other, file.ino()).await?;
        }
    }
    shared.act(|world| world.fabric.resume(*node));
    if sets_time {
        sleeper.check_caches(ends_session).await.context("on waking")?;
    }
    if ends_session {
        sleeper.check_writes_fail().await?;
    } else {
        client.mkdir(Ino::ROOT, b"contact", 0o755, ROOT).await?;
    }
    sleeper.check_caches(ends_session).await.context("after a reply of the master")?;
    shared.sleep_us(INVALIDATION_US).await;
    let mode = sleeper.kernel.attributes(client, sleeper.seen.ino).await?.mode;
    ensure!(mode == NEW_MODE, "the kernel has kept the mode {mode:o}");
    if !ends_session {
        client.fsync(written, false).await.context("the session has lasted, but its data is lost")?;
    }
    // Any write of the old session has had time to land by then.
    shared.sleep_us(LONG_US).await;
    let expected =
        if ends_session { [NEW.to_vec(), NEW.to_vec()] } else { [OLD.to_vec(), [OLD, LATE].concat()] };
    for (file, expected) in [locked, written].into_iter().zip(expected) {
        let found = other.read(&other.open(file.ino(), READ, false, ROOT).await?, 0, 4096).await?;
        ensure!(found == expected, "file {} ends up as {found:?}", file.ino());
    }
    Ok(())
}

async fn overwrite(client: &Client<SimNet>, ino: Ino) -> Result<()> {
    let file = client.open(ino, BOTH, false, ROOT).await?;
    client.flock(&file, 1, LockKind::Write, NO_WAIT).await?;
    client.write(&file, 0, NEW.into(), false).await?;
    client.fsync(&file, false).await?;
    client.release(file);
    Ok(())
}

impl Sleeper {
    async fn prepare(shared: &Arc<Shared>, other: &Client<SimNet>) -> Result<Sleeper> {
        let mut inos = [Ino::ROOT; 4];
        for (ino, name) in inos.iter_mut().zip(["seen", "read", "locked", "written"]) {
            let (attr, file) =
                other.create(Ino::ROOT, name.as_bytes(), 0o644, BOTH, true, false, ROOT).await?;
            other.write(&file, 0, OLD.into(), false).await?;
            other.fsync(&file, false).await?;
            other.release(file);
            *ino = attr.ino;
        }
        let (new, leases_dirs) =
            shared.act(|world| (world.new_client(Role::Client, None), world.fabric.rng.coin()));
        let kernel = Kernel::new(SimNet::new(Arc::clone(shared), new.node));
        let client = mount(shared, &new, false, Arc::<Kernel>::clone(&kernel)).await.context("no session")?;
        if leases_dirs {
            client.lease_directories(Queueing::Changes);
        }
        let read = client.open(inos[1], READ, false, ROOT).await?;
        let locked = client.open(inos[2], BOTH, false, ROOT).await?;
        let written = client.open(inos[3], BOTH, false, ROOT).await?;
        client.flock(&locked, 1, LockKind::Write, NO_WAIT).await?;
        client.read(&read, 0, 4096).await?;
        let seen = client.lookup(Ino::ROOT, b"seen", ROOT).await?;
        kernel.attributes(&client, seen.ino).await?;
        client.write(&written, OLD.len() as u64, LATE.into(), false).await?;
        Ok(Sleeper { node: new.node, client, kernel, seen, read, locked, written })
    }

    async fn check_caches(&self, has_new_data: bool) -> Result<()> {
        let Sleeper { client, seen, read, .. } = self;
        let left = client.trust(seen.ino, seen.told);
        ensure!(left.is_zero(), "attributes from before the pause are valid for another {left:?}");
        let data = client.read(read, 0, 4096).await?;
        ensure!(data == if has_new_data { NEW } else { OLD }, "a read returns {data:?}");
        let mode = client.getattr(seen.ino).await?.mode;
        ensure!(mode == NEW_MODE, "stat returns the mode {mode:o}");
        Ok(())
    }

    /// Writes through the descriptors whose lock or buffered data ended with the session.
    async fn check_writes_fail(&self) -> Result<()> {
        for file in [&self.locked, &self.written] {
            let wrote = self.client.write(file, 0, LATE.into(), false).await;
            let synced = self.client.fsync(file, false).await;
            ensure!(wrote.is_err() || synced.is_err(), "a write to file {} is acknowledged", file.ino());
        }
        Ok(())
    }
}
