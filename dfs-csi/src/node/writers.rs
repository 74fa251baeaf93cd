//! Lets one node at a time write a volume with a single-writer access mode.
//!
//! The node's *record* is a symlink in [`WRITERS`], with the text `NODE:DEVICE:ROOT`. It is durable before the node mounts the volume,
//! and only that node removes it, once its mount table has no writable mount of `ROOT`. A record never expires: the pods of a
//! node that is cut off keep running, and write again when it reconnects.

use std::collections::{BTreeMap, BTreeSet};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use dfs_daemon::mountinfo::Entry;
use rustix::fs::{AtFlags, Dir, Mode, OFlags};
use rustix::io::Errno;
use tokio::sync::{Mutex, OwnedMutexGuard};
use tonic::{Result, Status};

use super::health::{Prober, unhealthy};
use super::source::Source;
use super::table;
use crate::capability::flags_of;
use crate::layout::{WRITERS, hashed};

/// The pause between two attempts to remove the records that a failed call or a reboot has left.
const RELEASE_EVERY: Duration = Duration::from_secs(5);

pub(super) struct Writers {
    node: String,
    mount: PathBuf,
    /// The names of the records that this node may have, with their roots.
    own: BTreeMap<String, String>,
    /// The devices of the export's mount and of its predecessors. Another driver's volumes can have the same roots.
    devices: BTreeSet<String>,
    /// `own` includes the records of earlier processes.
    is_loaded: bool,
}

/// Its lock is held from the creation of a record until the volume is mounted.
#[derive(Clone)]
pub(super) struct Shared(Arc<Mutex<Writers>>);

impl Shared {
    pub(super) fn start(node: String, mount: PathBuf, prober: Prober) -> Shared {
        let writers =
            Writers { node, mount, own: BTreeMap::new(), devices: BTreeSet::new(), is_loaded: false };
        let shared = Shared(Arc::new(Mutex::new(writers)));
        let background = shared.clone();
        tokio::spawn(async move {
            loop {
                background.release(&prober).await;
                tokio::time::sleep(RELEASE_EVERY).await;
            }
        });
        shared
    }

    /// Makes this node the writer of `source`, or fails. This blocks while the mount hangs.
    pub(super) fn acquire(&self, source: &Source, dir: &Path) -> Result<OwnedMutexGuard<Writers>> {
        let mut writers = Arc::clone(&self.0).blocking_lock_owned();
        let name = hashed(&dir.to_string_lossy());
        let root = source.root.components().as_path().to_string_lossy().into_owned();
        match rustix::fs::mkdirat(&source.mount.fd, WRITERS, Mode::RWXU) {
            // No pod can write through a read-only mount.
            Err(Errno::ROFS) => return Ok(writers),
            Ok(()) | Err(Errno::EXIST) => {}
            Err(errno) => return Err(unhealthy(errno)),
        }
        let (records, device) = (open(source).map_err(unhealthy)?, device(&source.mount.entry));
        let text = format!("{}:{device}:{root}", writers.node);
        writers.own.insert(name.clone(), root);
        writers.devices.insert(device);
        match rustix::fs::symlinkat(&text, &records, &name) {
            Err(Errno::ROFS) => return Ok(writers),
            Ok(()) | Err(Errno::EXIST) => {}
            Err(errno) => return Err(unhealthy(errno)),
        }
        // The client may only have queued the change.
        rustix::fs::fsync(&records).map_err(unhealthy)?;
        match read(&records, &name).map_err(unhealthy)? {
            Some([node, ..]) if node == writers.node => Ok(writers),
            Some([node, ..]) => Err(Status::failed_precondition(format!(
                "its access mode allows one writing node, and that is {node}; if that node is lost, revoke its credential, \
                 and then remove {WRITERS}/{name} from the export"
            ))),
            None => Err(Status::aborted("its previous writer has just released it; try again")),
        }
    }

    /// Removes the records that this node no longer needs. After a failure, the background task does that.
    pub(super) async fn release(&self, prober: &Prober) {
        let mut writers = Arc::clone(&self.0).lock_owned().await;
        if let Err(error) = prober.run(move || writers.release()).await {
            log::debug!("cannot release this node's volumes yet: {}", error.message());
        }
    }
}

impl Writers {
    fn load(&mut self, source: &Source) -> Result<(), Errno> {
        self.devices.insert(device(&source.mount.entry));
        let records = match open(source) {
            Err(Errno::NOENT) => return Ok(()),
            records => records?,
        };
        for entry in Dir::read_from(&records)? {
            let name = entry?.file_name().to_string_lossy().into_owned();
            if let Some([_, device, root]) = read(&records, &name)?.filter(|[node, ..]| *node == self.node) {
                self.own.insert(name, root);
                self.devices.insert(device);
            }
        }
        Ok(())
    }

    fn release(&mut self) -> Result<()> {
        if !self.is_loaded {
            self.load(&Source::open(&self.mount, Path::new(""))?).map_err(unhealthy)?;
            self.is_loaded = true;
        }
        let mut mounts = table::entries()?;
        mounts.retain(|it| {
            self.devices.contains(&device(it))
                && it.at != self.mount
                && flags_of(&it.options) & libc::MOUNT_ATTR_RDONLY == 0
        });
        // The kernel adds the suffix while the client has invalidated the directory's name.
        let is_mounted = |root: &str| mounts.iter().any(|it| it.root.trim_end_matches("//deleted") == root);
        if self.own.values().all(|root| is_mounted(root)) {
            return Ok(());
        }
        let records = open(&Source::open(&self.mount, Path::new(""))?).map_err(unhealthy)?;
        for (name, _) in self.own.iter().filter(|(_, root)| !is_mounted(root)) {
            if read(&records, name).map_err(unhealthy)?.is_some_and(|[node, ..]| node == self.node) {
                rustix::fs::unlinkat(&records, name, AtFlags::empty()).map_err(unhealthy)?;
            }
        }
        rustix::fs::fsync(&records).map_err(unhealthy)?;
        self.own.retain(|_, root| is_mounted(root));
        Ok(())
    }
}

fn device(mount: &Entry) -> String {
    format!("{}.{}", mount.device.0, mount.device.1)
}

fn open(source: &Source) -> Result<OwnedFd, Errno> {
    let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    rustix::fs::openat(&source.mount.fd, WRITERS, flags, Mode::empty())
}

/// Returns the node, the device and the root in a record, or `None` if there is no such record.
fn read(records: &OwnedFd, name: &str) -> Result<Option<[String; 3]>, Errno> {
    let parse = |text: &str| {
        let (writer, root) = text.split_once(":/")?;
        let (node, device) = writer.rsplit_once(':')?;
        Some([node.to_owned(), device.to_owned(), format!("/{root}")])
    };
    match rustix::fs::readlinkat(records, name, Vec::new()) {
        Ok(text) => Ok(parse(&text.to_string_lossy())),
        Err(Errno::NOENT | Errno::INVAL) => Ok(None),
        Err(errno) => Err(errno),
    }
}
