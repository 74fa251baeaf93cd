//! The socket through which a client informs its supervisor.

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::sync::Arc;

use dfs_daemon::fd_store;

/// A client's message. The supervisor may be an earlier release, and ignores those that it does not know.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Message {
    /// It carries the descriptors of a new mount.
    Mounted = 1,
    /// The mount responds.
    Alive = 2,
    /// The client now runs the installed binary.
    Restarted = 3,
    /// The client is ending the mount.
    Ending = 4,
}

/// One end of the socket.
#[derive(Clone, Debug)]
pub(crate) struct Channel(Arc<UnixStream>);

impl From<OwnedFd> for Channel {
    fn from(fd: OwnedFd) -> Channel {
        Channel(Arc::new(fd.into()))
    }
}

impl AsFd for Channel {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

impl Channel {
    pub(super) fn pair() -> io::Result<(Channel, Channel)> {
        let (a, b) = UnixStream::pair()?;
        // A supervisor that is stopped must not block its client.
        a.set_nonblocking(true).and(b.set_nonblocking(true))?;
        Ok((Channel(Arc::new(a)), Channel(Arc::new(b))))
    }

    /// Sends a message. If the supervisor was killed, the mount continues without it.
    pub(crate) fn send(&self, message: Message) {
        _ = fd_store::send(&self.0, message as u8, &[]);
    }

    /// Returns whether the supervisor is alive.
    pub(crate) fn is_open(&self) -> bool {
        !has_hung_up(self.as_fd())
    }

    /// Connects this end and its clones to a new peer, which it returns.
    pub(crate) fn reconnect(&self) -> io::Result<Channel> {
        let (ours, theirs) = Channel::pair()?;
        // SAFETY: both descriptors are open, and each keeps its owner.
        crate::checked(unsafe { libc::dup3(ours.0.as_raw_fd(), self.0.as_raw_fd(), libc::O_CLOEXEC) })?;
        Ok(theirs)
    }

    pub(crate) fn deposit(&self, fds: &[BorrowedFd<'_>]) {
        _ = fd_store::send(&self.0, Message::Mounted as u8, fds);
    }

    /// Returns the next message with its descriptors, or `None` if there is none now.
    ///
    /// # Errors
    /// If the client has closed its end.
    pub(super) fn receive(&self) -> io::Result<Option<(Message, Vec<OwnedFd>)>> {
        let known = [Message::Mounted, Message::Alive, Message::Restarted, Message::Ending];
        loop {
            let (kind, fds) = match fd_store::receive(&self.0) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(None),
                received => received?.ok_or(io::ErrorKind::UnexpectedEof)?,
            };
            if let Some(message) = known.into_iter().find(|message| *message as u8 == kind) {
                return Ok(Some((message, fds)));
            }
        }
    }
}

/// Checks a socket whose peer sends nothing, so that it is readable only once it is closed.
pub(super) fn has_hung_up(socket: BorrowedFd<'_>) -> bool {
    let peeked = rustix::net::recv(socket, &mut [0], rustix::net::RecvFlags::DONTWAIT);
    !peeked.is_err_and(|error| io::Error::from(error).kind() == io::ErrorKind::WouldBlock)
}
