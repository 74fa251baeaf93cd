//! Keeps a process's descriptors in another process, so that its replacement can take them over.
//!
//! The store listens on a Unix socket and serves one depositor at a time:
//! 1. The store greets the depositor with the descriptors that it holds, or with `BUSY`.
//! 2. Each message of the depositor replaces them. A message without descriptors empties the store.
//!
//! The store never uses the descriptors. Both ends require the same user or root.

use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage,
    SendFlags,
};

/// The most descriptors in a message.
const FDS_MAX: usize = 8;
/// The single byte of a message with descriptors, and of a refusal.
const DESCRIPTORS: u8 = b'D';
const BUSY: u8 = b'B';
/// The time that a depositor waits for the greeting.
const GREETING_LIMIT: Duration = Duration::from_secs(5);

/// A depositor's connection. It becomes readable when the store has exited.
#[derive(Debug)]
pub struct Depositor(UnixStream);

impl Depositor {
    /// Connects, and returns the descriptors that the store holds.
    ///
    /// # Errors
    /// If no store listens, or [`io::ErrorKind::ResourceBusy`] while another depositor is connected.
    pub fn connect(path: &Path) -> io::Result<(Depositor, Vec<OwnedFd>)> {
        let stream = UnixStream::connect(path)?;
        check_peer(&stream)?;
        stream.set_read_timeout(Some(GREETING_LIMIT))?;
        match receive(&stream)? {
            Some((DESCRIPTORS, held)) => Ok((Depositor(stream), held)),
            Some(_) => Err(io::Error::new(io::ErrorKind::ResourceBusy, "another process is using it")),
            None => Err(io::ErrorKind::UnexpectedEof.into()),
        }
    }

    /// Replaces the descriptors that the store holds.
    ///
    /// # Errors
    /// If the store has exited.
    pub fn deposit(&self, fds: &[BorrowedFd<'_>]) -> io::Result<()> {
        send(&self.0, DESCRIPTORS, fds)
    }
}

impl AsFd for Depositor {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

/// Runs a store on background threads until the process exits. It replaces the socket of a store that has exited.
///
/// # Errors
/// If the socket cannot be created, or another store listens on it.
pub fn serve(path: &Path) -> io::Result<()> {
    crate::mountinfo::pin_namespace();
    crate::sockets::remove_stale(path)?;
    let listener = UnixListener::bind(path)?;
    let held = Arc::new(Mutex::new(Vec::new()));
    let accept = move || {
        for stream in listener.incoming().flatten() {
            if let Err(error) = check_peer(&stream) {
                log::warn!("the descriptor store refuses a process: {error}");
                continue;
            }
            let held = Arc::clone(&held);
            let attend = move || {
                if let Err(error) = attend(&stream, &held) {
                    log::info!("the descriptor store lost its depositor: {error}");
                }
            };
            if let Err(error) = std::thread::Builder::new().name("depositor".into()).spawn(attend) {
                log::error!("the descriptor store cannot start a thread: {error}");
            }
        }
    };
    std::thread::Builder::new().name("fd-store".into()).spawn(accept).map(drop)
}

fn attend(stream: &UnixStream, held: &Mutex<Vec<OwnedFd>>) -> io::Result<()> {
    let Some(mut held) = held.try_lock() else { return send(stream, BUSY, &[]) };
    send(stream, DESCRIPTORS, &held.iter().map(AsFd::as_fd).collect::<Vec<_>>())?;
    while let Some((_, fds)) = receive(stream)? {
        log::info!("the descriptor store holds {} descriptors", fds.len());
        *held = in_descending_order(fds)?;
    }
    Ok(())
}

/// Renumbers the descriptors in descending order. An exit closes the highest number first, so they then close in the list's order.
fn in_descending_order(mut fds: Vec<OwnedFd>) -> io::Result<Vec<OwnedFd>> {
    let mut least = 0;
    for fd in fds.iter_mut().rev() {
        *fd = rustix::io::fcntl_dupfd_cloexec(&*fd, least)?;
        least = std::os::fd::AsRawFd::as_raw_fd(fd);
    }
    Ok(fds)
}

fn check_peer(stream: &UnixStream) -> io::Result<()> {
    match peer_uid(stream)? {
        uid if uid == 0 || uid == rustix::process::geteuid().as_raw() => Ok(()),
        uid => Err(io::Error::new(io::ErrorKind::PermissionDenied, format!("it belongs to user {uid}"))),
    }
}

/// Returns the peer's uid. Uses libc because a peer outside this PID namespace has the pid 0, which rustix's type cannot hold.
fn peer_uid(stream: &UnixStream) -> io::Result<libc::uid_t> {
    let mut peer = libc::ucred { pid: 0, uid: libc::uid_t::MAX, gid: 0 };
    let mut len = libc::socklen_t::try_from(size_of_val(&peer)).map_err(io::Error::other)?;
    let (fd, value) = (stream.as_raw_fd(), (&raw mut peer).cast());
    // SAFETY: `value` points to `len` writable bytes.
    match unsafe { libc::getsockopt(fd, libc::SOL_SOCKET, libc::SO_PEERCRED, value, &raw mut len) } {
        0 => Ok(peer.uid),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Sends a message of one byte with descriptors.
///
/// # Errors
/// If the peer has closed the socket.
///
/// # Panics
/// With more than eight descriptors.
pub fn send(stream: &UnixStream, kind: u8, fds: &[BorrowedFd<'_>]) -> io::Result<()> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(FDS_MAX))];
    let mut ancillary = SendAncillaryBuffer::new(&mut space);
    assert!(fds.is_empty() || ancillary.push(SendAncillaryMessage::ScmRights(fds)), "too many descriptors");
    let send = || rustix::net::sendmsg(stream, &[IoSlice::new(&[kind])], &mut ancillary, SendFlags::NOSIGNAL);
    Ok(rustix::io::retry_on_intr(send).map(drop)?)
}

/// Receives a message of one byte with its descriptors. Returns `None` if the peer has closed the socket.
///
/// # Errors
/// If the socket fails or times out.
pub fn receive(stream: &UnixStream) -> io::Result<Option<(u8, Vec<OwnedFd>)>> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(FDS_MAX))];
    let (mut ancillary, mut kind) = (RecvAncillaryBuffer::new(&mut space), [0]);
    let flags = RecvFlags::CMSG_CLOEXEC;
    let receive = || rustix::net::recvmsg(stream, &mut [IoSliceMut::new(&mut kind)], &mut ancillary, flags);
    if rustix::io::retry_on_intr(receive)?.bytes == 0 {
        return Ok(None);
    }
    let mut fds = Vec::new();
    for message in ancillary.drain() {
        if let RecvAncillaryMessage::ScmRights(received) = message {
            fds.extend(received);
        }
    }
    Ok(Some((kind[0], fds)))
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::io::{Read, Write};

    use super::*;

    /// The store notices a closed connection on its own thread.
    fn connect_when_free(path: &Path) -> (Depositor, Vec<OwnedFd>) {
        let attempt =
            |_| Depositor::connect(path).inspect_err(|_| std::thread::park_timeout(GREETING_LIMIT / 500));
        (0..1000).map(attempt).find_map(Result::ok).unwrap()
    }

    #[test]
    fn regular_file_is_not_replaced() {
        let file = tempfile::NamedTempFile::new().unwrap();
        assert_eq!(serve(file.path()).unwrap_err().kind(), io::ErrorKind::AddrInUse);
        assert!(file.path().is_file());
    }

    #[test]
    fn replacement_receives_the_last_deposit() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("store");
        drop(UnixListener::bind(&path).unwrap());
        serve(&path).unwrap();
        let (first, held) = Depositor::connect(&path).unwrap();
        assert!(held.is_empty());
        assert_eq!(Depositor::connect(&path).unwrap_err().kind(), io::ErrorKind::ResourceBusy);
        assert_eq!(serve(&path).unwrap_err().kind(), io::ErrorKind::AddrInUse);
        let (mut reader, writer) = io::pipe().unwrap();
        first.deposit(&[writer.as_fd()]).unwrap();
        drop((first, writer));

        let (second, mut held) = connect_when_free(&path);
        File::from(held.pop().unwrap()).write_all(b"kept").unwrap();
        second.deposit(&[]).unwrap();
        let mut text = String::new();
        reader.read_to_string(&mut text).unwrap();
        assert_eq!((text.as_str(), held.len()), ("kept", 0));
    }
}
