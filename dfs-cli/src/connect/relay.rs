//! Sends requests through a mount, for a user who has no credential. [`dfs_proto::relay`] has the protocol.

use std::cell::Cell;
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, anyhow};
use dfs_manage::retry::CONNECT_TIMEOUT;
use dfs_proto::conn::{CallError, Welcome};
use dfs_proto::frame::{DecodeError, Outgoing, decode_message};
use dfs_proto::ids::BootId;
use dfs_proto::relay::{self, Part, RelayReply, RelayRequest};
use dfs_proto::request::Request;
use dfs_proto::status::Status;
use rustix::fs::XattrFlags;

use super::NoLeader;
use crate::clock;
use crate::mounts::Mount;
use crate::output::shown;

/// The mount that relays, and the command's path on it.
#[derive(Clone, Debug)]
pub(super) struct Way {
    pub(super) mount: Mount,
    pub(super) path: PathBuf,
}

/// A mount's connection to the leader.
#[derive(Debug)]
pub(super) struct Relay {
    dir: File,
    pub(super) boot: BootId,
    pub(super) is_group: bool,
    pub(super) is_closed: Cell<bool>,
}

impl Way {
    /// Connects to the leader.
    pub(super) fn connect(&self) -> anyhow::Result<(Relay, Welcome)> {
        let failed = || format!("cannot reach the master through the mount {}", shown(&self.mount.at));
        let dir = self.open().with_context(failed)?;
        let explain = |error: io::Error| match error.raw_os_error() {
            Some(libc::EMFILE) => anyhow!("too many commands are using it at once; try again"),
            Some(libc::EPERM) => {
                anyhow!("root needs CAP_SYS_ADMIN for that; run the command as the files' owner")
            }
            _ => error.into(),
        };
        let sent = ioctl(&dir, relay::SEND, Part::of(&[], 0));
        let number = sent.map_err(explain).with_context(failed)?.0.to_string();
        // This call always fails. On a read-only mount it does not reach the client, and the master then refuses changes.
        let _ = rustix::fs::fsetxattr(&dir, relay::WRITABLE_XATTR, number.as_bytes(), XattrFlags::empty());
        match exchange(&dir, &RelayRequest::Connect).with_context(failed)? {
            RelayReply::Connected { welcome, is_group } => {
                Ok((Relay { dir, boot: welcome.boot, is_group, is_closed: Cell::new(false) }, *welcome))
            }
            RelayReply::NoLeader(why) => Err(anyhow!(NoLeader(why))),
            RelayReply::NotConnected(why) => Err(anyhow!(why).context(failed())),
            _ => Err(anyhow!("the mount's reply is invalid").context(failed())),
        }
    }

    /// Opens the highest readable directory on the way to the path. Requests can name only what lies below it.
    fn open(&self) -> anyhow::Result<File> {
        let way = self.clone();
        // On another thread, because the mount's calls wait while the cluster is down.
        let opened = clock::within(CONNECT_TIMEOUT, move || {
            let path = std::path::absolute(&way.path).ok().filter(|path| path.starts_with(&way.mount.at));
            let path = path.or_else(|| way.path.canonicalize().ok()).unwrap_or_default();
            let mut dirs: Vec<&Path> =
                path.ancestors().filter(|dir| dir.starts_with(&way.mount.at)).collect();
            dirs.push(&way.mount.at);
            let open = |dir: &Path| File::options().read(true).custom_flags(libc::O_DIRECTORY).open(dir).ok();
            let is_on_mount = |dir: &File| dir.metadata().is_ok_and(|stat| stat.dev() == way.mount.device);
            dirs.into_iter().rev().filter_map(open).find(is_on_mount)
        });
        let dir = opened.context("it does not respond; the cluster may be down")?;
        dir.context("you may not read any directory on the way to the path")
    }
}

impl Relay {
    pub(super) fn call<R: Request>(&self, request: &R, timeout: Duration) -> Result<R::Reply, CallError> {
        let (op, timeout_ms) = (R::OP, u32::try_from(timeout.as_millis()).unwrap_or(u32::MAX));
        let call =
            RelayRequest::Call { op: op as u16, body: Outgoing::request(request)?.meta.into(), timeout_ms };
        match exchange(&self.dir, &call) {
            Ok(RelayReply::Done(body)) => {
                Ok(decode_message(&body).map_err(|source| DecodeError { op, source })?)
            }
            Ok(RelayReply::Failed(status, detail)) => Err(CallError::Status(status, detail)),
            Ok(RelayReply::TimedOut) => Err(CallError::Deadline),
            Ok(RelayReply::Unsent) => Err(CallError::Status(Status::NotLeader, String::new())),
            Ok(_) | Err(_) => Err(CallError::Closed),
        }
    }
}

fn exchange(dir: &File, request: &RelayRequest) -> io::Result<RelayReply> {
    let (request, mut next) = (relay::encode(request), Some(0));
    while let Some(offset) = next {
        let part = Part::of(&request, offset);
        ioctl(dir, relay::SEND, part)?;
        next = part.next();
    }
    let mut reply = Vec::new();
    loop {
        let (_, argument) = ioctl(dir, relay::RECEIVE, Part::of(&[], reply.len()))?;
        let part = Part::parse(&argument).ok_or(io::ErrorKind::InvalidData)?;
        reply.extend(part.bytes);
        if part.next().is_none() {
            return relay::decode(&reply).ok_or_else(|| io::ErrorKind::InvalidData.into());
        }
    }
}

/// Returns the result, and the argument as the call has left it.
fn ioctl(dir: &File, command: u32, part: Part<'_>) -> io::Result<(i32, Vec<u8>)> {
    let mut argument = part.to_argument();
    assert_eq!(argument.len(), relay::PART_LEN);
    loop {
        // SAFETY: both commands access `PART_LEN` bytes at the pointer, and only during the call.
        let result = unsafe { libc::ioctl(dir.as_raw_fd(), command as libc::Ioctl, argument.as_mut_ptr()) };
        if result != -1 {
            return Ok((result, argument));
        }
        let error = io::Error::last_os_error();
        if error.kind() != io::ErrorKind::Interrupted {
            return Err(error);
        }
    }
}
