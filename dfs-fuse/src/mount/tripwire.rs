//! Notices sync(2) and syncfs(2) on kernels that send no SYNCFS.
//!
//! Both write the dirty pages of a filesystem's block device, and wait for them. The device's first sector is therefore kept dirty,
//! and its backing file is a second FUSE filesystem. The reply to a write of that file waits for a sync of the mount.

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::FileExt;
use std::sync::{Arc, OnceLock, Weak};

use dfs_daemon::kernel::Kernel;

use super::FUSE_DEVICE;
use super::block::{BYTES, detached};
use crate::device::Device;
use crate::saved::Saved;

/// Opcodes of `linux/fuse.h`.
const FORGET: u32 = 2;
const GETATTR: u32 = 3;
const OPEN: u32 = 14;
const READ: u32 = 15;
const WRITE: u32 = 16;
const INIT: u32 = 26;
const INTERRUPT: u32 = 36;
/// The offsets of the opcode, the ID, and the length of a read or write in a request.
const OPCODE_AT: usize = 4;
const ID_AT: usize = 8;
const LENGTH_AT: usize = 56;
/// The kernel's distance between two request IDs.
const ID_STEP: u64 = 2;
/// The kernel refuses to deliver a request into less than 8 KiB.
const REQUEST_MAX: usize = 16 << 10;
const SECTOR: usize = 512;
const DIRTY_WAIT: std::time::Duration = std::time::Duration::from_secs(1);
/// Above the descriptors that a client has when it mounts.
const HIGH_FD: i32 = 512;

/// The state for syncing the mount when the kernel writes back the tripwire's sector.
struct Duty {
    /// Weak, so that [`Tripwire`] alone decides the order in which the descriptors are closed.
    tripwire: Weak<Tripwire>,
    mount: Device,
    saved: Saved,
    /// Syncs the mount, and returns whether that has succeeded. With `true`, a loss counts as a failure, and as reported.
    sync: Box<dyn Fn(bool) -> bool + Send + Sync>,
}

/// The descriptors that a successor needs.
pub(crate) struct Tripwire {
    /// Closing the block device can wait for a write, which only the closing of this one ends. It therefore comes first, and has
    /// the higher number, because an exit releases those first.
    requests: File,
    block: File,
    /// Set if a thread of this process serves the requests.
    server: Option<Arc<Server>>,
}

/// Serves the backing file. It has no duty until the mount is served.
#[derive(Default)]
struct Server(OnceLock<Duty>);

impl Tripwire {
    /// Returns whether the kernel sends no SYNCFS. In debug builds, `DFS_TEST_NO_SYNCFS` simulates such a kernel, also for the adapter.
    pub(crate) fn is_needed() -> bool {
        !Kernel::running().sends_syncfs()
            || (cfg!(debug_assertions) && std::env::var_os("DFS_TEST_NO_SYNCFS").is_some())
    }

    /// Returns the backing file, and a function that completes the tripwire with its block device.
    pub(super) fn create() -> io::Result<(File, impl FnOnce(File) -> io::Result<Tripwire>)> {
        let requests = File::options().read(true).write(true).open(FUSE_DEVICE)?;
        let options = [
            ("fd", requests.as_raw_fd().to_string()),
            ("rootmode", format!("{:o}", libc::S_IFREG)),
            ("user_id", "0".to_owned()),
            ("group_id", "0".to_owned()),
        ];
        let root = detached("fuse", &options)?;
        let server = Arc::new(Server::default());
        Arc::clone(&server).spawn(&requests)?;
        let backing =
            File::options().read(true).write(true).open(format!("/proc/self/fd/{}", root.as_raw_fd()))?;
        // Earlier kernels give a loop device the size that they have cached of its file, which is 0 until a stat.
        backing.metadata()?;
        let complete = move |block: File| {
            let tripwire = Tripwire::new([requests.into(), block.into()])?;
            Ok(Tripwire { server: Some(server), ..tripwire })
        };
        Ok((backing, complete))
    }

    /// Takes the descriptors of [`Tripwire::fds`].
    pub(crate) fn new([requests, block]: [OwnedFd; 2]) -> io::Result<Tripwire> {
        let requests = rustix::io::fcntl_dupfd_cloexec(requests, block.as_raw_fd())?.into();
        Ok(Tripwire { requests, block: block.into(), server: None })
    }

    pub(crate) fn fds(&self) -> [BorrowedFd<'_>; 2] {
        [self.requests.as_fd(), self.block.as_fd()]
    }

    /// Runs `sync` for each sync of the kernel from now on, until `mount` is gone.
    pub(crate) fn arm(
        self: &Arc<Self>,
        mount: Device,
        saved: &Saved,
        sync: impl Fn(bool) -> bool + Send + Sync + 'static,
    ) -> io::Result<()> {
        let duty = Duty { tripwire: Arc::downgrade(self), mount, saved: saved.clone(), sync: Box::new(sync) };
        match &self.server {
            Some(server) => _ = server.0.set(duty),
            None => Arc::new(Server(duty.into())).spawn(&self.requests)?,
        }
        self.dirty()
    }

    /// Dirties the device's first sector, waiting only briefly. A sync that finds the page both dirty and under writeback waits with the
    /// page locked. The write is needless then, and must not hold up the reply that this sync waits for.
    fn dirty(self: &Arc<Self>) -> io::Result<()> {
        let (tripwire, (done, result)) = (Arc::clone(self), std::sync::mpsc::channel());
        std::thread::Builder::new().spawn(move || done.send(tripwire.block.write_all_at(&[0; SECTOR], 0)))?;
        result.recv_timeout(DIRTY_WAIT).unwrap_or(Ok(()))
    }
}

impl Server {
    fn spawn(self: Arc<Self>, requests: &File) -> io::Result<()> {
        // The highest number again, whichever the block device has or gets.
        let requests =
            File::from(rustix::io::fcntl_dupfd_cloexec(requests, HIGH_FD.max(requests.as_raw_fd()))?);
        std::thread::Builder::new().name("dfs-sync".into()).spawn(move || self.serve(&requests)).map(drop)
    }

    /// Returns when the block device has gone away.
    fn serve(&self, mut requests: &File) {
        // A successor does not know the length that its predecessor's request needs as a reply. It fails that request, but only after
        // a sync, because sync(2) discards the error. The predecessor may have read one more request than it has recorded.
        if let Some(duty) = self.0.get() {
            let last = duty.saved.tripwire_request();
            (duty.sync)(false);
            for id in [last, last + ID_STEP].into_iter().filter(|id| *id != 0) {
                _ = reply(requests, id, Err(libc::EIO));
            }
        }
        let mut request = vec![0; REQUEST_MAX];
        loop {
            match requests.read(&mut request) {
                Err(error) if matches!(error.raw_os_error(), Some(libc::EINTR | libc::ENOENT)) => continue,
                Err(_) => return,
                Ok(_) => {}
            }
            let word = |at: usize| request[at..].first_chunk().map_or(0, |bytes| u32::from_ne_bytes(*bytes));
            let id = request[ID_AT..].first_chunk().map_or(0, |bytes| u64::from_ne_bytes(*bytes));
            if matches!(word(OPCODE_AT), FORGET | INTERRUPT) {
                continue;
            }
            self.0.get().inspect(|duty| duty.saved.set_tripwire_request(id));
            _ = reply(requests, id, self.answer(word(OPCODE_AT), word(LENGTH_AT)));
        }
    }

    fn answer(&self, opcode: u32, length: u32) -> Result<Vec<u8>, i32> {
        let words = |len: usize, set: &[(usize, u32)]| {
            let word = |at| set.iter().find(|(index, _)| *index == at).map_or(0, |(_, value)| *value);
            (0..len).flat_map(|at| word(at).to_ne_bytes()).collect::<Vec<u8>>()
        };
        match opcode {
            // Version 7.31, and the largest write.
            INIT => Ok(words(16, &[(0, 7), (1, 31), (5, 4096)])),
            GETATTR => {
                // The mode and the link count follow the validity, the number, the size and the times.
                let mut attr = words(26, &[(19, libc::S_IFREG | 0o600), (20, 1)]);
                attr[24..32].copy_from_slice(&BYTES.to_ne_bytes());
                Ok(attr)
            }
            OPEN => Ok(words(4, &[])),
            READ => Ok(vec![0; length as usize]),
            WRITE => self.sync().then(|| words(2, &[(0, length)])).ok_or(libc::EIO),
            _ => Err(libc::ENOSYS),
        }
    }

    fn sync(&self) -> bool {
        let Some(duty) = self.0.get().filter(|duty| !duty.mount.is_disconnected()) else { return true };
        // This comes first, so that a sync that begins during this one gets a write of its own.
        duty.tripwire.upgrade().is_none_or(|tripwire| tripwire.dirty().is_ok()) && (duty.sync)(true)
    }
}

fn reply(mut requests: &File, id: u64, answer: Result<Vec<u8>, i32>) -> io::Result<usize> {
    let (errno, body) = answer.map_or_else(|errno| (errno, Vec::new()), |body| (0, body));
    let mut message = crate::device::header(-errno, body.len());
    message[ID_AT..].copy_from_slice(&id.to_ne_bytes());
    requests.write(&[&message[..], &body].concat())
}
