//! Inspects this machine's sockets: who listens on a TCP port, and whether a Unix socket is stale.

use std::fs::File;
use std::io::{self, BufRead, BufReader};
use std::os::unix::fs::FileTypeExt;
use std::path::Path;

use rustix::io::Errno;
use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType};

/// The state of a listening socket in `/proc/net/tcp`.
const LISTENING: &str = "0A";

/// A listening TCP socket.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Listener {
    pub uid: u32,
    pub inode: u64,
}

/// Returns the sockets of this network namespace that listen on `port`.
pub fn listeners(port: u16) -> impl Iterator<Item = Listener> {
    let tables = ["/proc/net/tcp", "/proc/net/tcp6"].into_iter().filter_map(|path| File::open(path).ok());
    tables.flat_map(move |table| listeners_in(BufReader::new(table), port))
}

/// Stops at the first connection. The kernel lists those last, and a master has thousands.
fn listeners_in(table: impl BufRead, port: u16) -> impl Iterator<Item = Listener> {
    let parse = |line: io::Result<String>| match line.ok()?.split_whitespace().collect::<Vec<_>>()[..] {
        [_, local, _, LISTENING, _, _, _, uid, _, inode, ..] => {
            let port = u16::from_str_radix(local.rsplit_once(':')?.1, 16).ok()?;
            Some((port, Listener { uid: uid.parse().ok()?, inode: inode.parse().ok()? }))
        }
        _ => None,
    };
    table.lines().skip(1).map_while(parse).filter_map(move |(at, found)| (at == port).then_some(found))
}

/// Removes the Unix socket of a process that has exited. Leaves anything else at the path.
///
/// # Errors
/// If the socket cannot be probed or removed.
pub fn remove_stale(path: &Path) -> io::Result<()> {
    // A regular file refuses a connection too.
    if !path.symlink_metadata().is_ok_and(|found| found.file_type().is_socket()) {
        return Ok(());
    }
    // A blocking call would wait for a listener whose backlog is full.
    let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
    let probe = rustix::net::socket_with(AddressFamily::UNIX, SocketType::STREAM, flags, None)?;
    match SocketAddrUnix::new(path).and_then(|addr| rustix::net::connect(&probe, &addr)) {
        Err(Errno::CONNREFUSED) => std::fs::remove_file(path),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixListener;

    use super::*;

    #[test]
    fn connections_are_not_listeners() {
        let table = "  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode\n   \
            0: 0100007F:24B8 00000000:0000 0A 00000000:00000000 00:00000000 00000000     7        0 4711 1 0\n   \
            1: 0100007F:24B9 00000000:0000 01 00000000:00000000 00:00000000 00000000     0        0 11 1 0\n";
        let at = |port| Vec::from_iter(listeners_in(table.as_bytes(), port));
        assert_eq!((at(9400), at(9401)), (vec![Listener { uid: 7, inode: 4711 }], vec![]));
    }

    #[test]
    fn only_a_stale_socket_is_removed() {
        let dir = tempfile::tempdir().unwrap();
        let paths = ["live", "stale", "file"].map(|name| dir.path().join(name));
        let _live = UnixListener::bind(&paths[0]).unwrap();
        drop(UnixListener::bind(&paths[1]).unwrap());
        File::create(&paths[2]).unwrap();
        paths.iter().for_each(|path| remove_stale(path).unwrap());
        assert_eq!(paths.map(|path| path.exists()), [true, false, true]);
    }
}
