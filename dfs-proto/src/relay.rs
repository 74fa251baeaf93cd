//! The relay: a mount sends a tool's requests to the leader on behalf of a local user who has no credential.
//!
//! The tool opens a directory of the mount and exchanges messages through ioctls on it. The kernel thus names the user, and
//! proves that the user can reach that directory. The mount passes both to the leader in [`Hello`](crate::conn::Hello).
//!
//! A message is sent in [`Part`]s with [`SEND`], and the reply is fetched with [`RECEIVE`]. Both may be interrupted and
//! repeated.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::conn::Welcome;
use crate::frame::decode_message;
use crate::ids::Ino;
use crate::request::Op;
use crate::request::columns::callers::CLIENT;
use crate::request::columns::{Confine, Route};
use crate::status::Status;

/// The size of an ioctl's argument. FUSE limits it to 14 bits.
pub const PART_LEN: usize = 16_000;
const HEADER_LEN: usize = 8;
/// The longest request. A full batch of trash entries takes a third of it.
pub const REQUEST_MAX: usize = 1 << 20;

/// The ioctl that takes a part of a request. The last part starts its execution. It returns the relay's number.
pub const SEND: u32 = rustix::ioctl::opcode::write::<[u8; PART_LEN]>(b'd', 0xf1) as u32;
/// The ioctl that waits for the reply, and returns the part at the argument's offset.
pub const RECEIVE: u32 = rustix::ioctl::opcode::read_write::<[u8; PART_LEN]>(b'd', 0xf2) as u32;

/// Setting this attribute on the directory to a relay's decimal number permits changes by its next connection.
/// The kernel refuses that on a read-only mount or bind mount, which it does not do for an ioctl.
pub const WRITABLE_XATTR: &str = "system.dfs.relay";

/// The limits that a mount puts on a connection which it opens for a user.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Relayed {
    /// The directory that the user has opened. Requests may name only inodes that the user can reach from it.
    pub top: Ino,
    pub read_only: bool,
}

/// Returns whether a mount relays the operation. These are the commands on a path that a client may run.
#[must_use]
pub fn is_relayed(op: Op) -> bool {
    let row = op.row();
    row.route == Route::Tool && row.callers & CLIENT != 0 && row.export != Confine::No
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum RelayRequest {
    /// Replaces the connection to the leader.
    Connect,
    Call {
        op: u16,
        #[serde(with = "serde_bytes")]
        body: Vec<u8>,
        timeout_ms: u32,
    },
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum RelayReply {
    Connected {
        welcome: Box<Welcome>,
        is_group: bool,
    },
    /// Masters responded, but none of them leads.
    NoLeader(String),
    /// No connection was made, for this reason.
    NotConnected(String),
    Done(#[serde(with = "serde_bytes")] Vec<u8>),
    Failed(Status, String),
    /// The leader did not reply in time.
    TimedOut,
    /// The connection closed before the reply.
    Closed,
    /// The connection had closed before the request, which was not sent.
    Unsent,
}

/// # Panics
/// Never: serializing into memory fails only for types without a length.
#[must_use]
pub fn encode(message: &impl Serialize) -> Vec<u8> {
    rmp_serde::to_vec_named(message).expect("a relay message serializes")
}

#[must_use]
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    decode_message(bytes).ok()
}

/// An ioctl's argument: the offset and the message's length as little-endian `u32`s, and then the bytes at that offset.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Part<'a> {
    pub offset: usize,
    pub total: usize,
    pub bytes: &'a [u8],
}

impl<'a> Part<'a> {
    /// Returns the part of `message` at `offset`, which is empty beyond the end.
    #[must_use]
    pub fn of(message: &'a [u8], offset: usize) -> Part<'a> {
        let rest = message.get(offset..).unwrap_or_default();
        Part { offset, total: message.len(), bytes: &rest[..rest.len().min(PART_LEN - HEADER_LEN)] }
    }

    /// Returns `None` if the argument is too short for the lengths that it states.
    #[must_use]
    pub fn parse(argument: &'a [u8]) -> Option<Part<'a>> {
        let (offset, rest) = argument.split_first_chunk()?;
        let (total, rest) = rest.split_first_chunk()?;
        let [offset, total] = [offset, total].map(|bytes| u32::from_le_bytes(*bytes) as usize);
        let bytes = rest.get(..total.saturating_sub(offset).min(PART_LEN - HEADER_LEN))?;
        Some(Part { offset, total, bytes })
    }

    /// Returns the ioctl's argument.
    #[must_use]
    pub fn to_argument(self) -> Vec<u8> {
        let header = [self.offset, self.total].map(|number| u32::try_from(number).unwrap_or(u32::MAX));
        let mut argument = [&header[0].to_le_bytes(), &header[1].to_le_bytes(), self.bytes].concat();
        argument.resize(PART_LEN, 0);
        argument
    }

    /// Returns the offset of the next part, or `None` if this is the last.
    #[must_use]
    pub fn next(self) -> Option<usize> {
        Some(self.offset + self.bytes.len()).filter(|end| *end < self.total)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_around_the_part_size_are_reassembled() {
        let capacity = PART_LEN - HEADER_LEN;
        for (len, parts) in [(0, 1), (capacity - 1, 1), (capacity, 1), (capacity + 1, 2), (3 * capacity, 3)] {
            let message: Vec<u8> = (0..len).map(|at| at.to_le_bytes()[0]).collect();
            let (mut joined, mut count, mut next) = (Vec::<u8>::new(), 0, Some(0));
            while let Some(offset) = next {
                let argument = Part::of(&message, offset).to_argument();
                let part = Part::parse(&argument).unwrap();
                joined.extend(part.bytes);
                (count, next) = (count + 1, part.next());
            }
            assert_eq!((joined, count), (message, parts));
        }
        assert_eq!(Part::parse(&[0, 0, 0, 0, 9, 0, 0, 0, 1]), None);
    }

    #[test]
    fn only_commands_on_paths_are_relayed() {
        for op in [Op::ListTrash, Op::RestoreTrash, Op::CopyTree, Op::FileInfo, Op::ListQuotas, Op::SetGoal] {
            assert!(is_relayed(op), "{op:?}");
        }
        for op in [Op::Renew, Op::WatchTrust, Op::OpenSession, Op::Lookup, Op::ExportAuthority, Op::Servers] {
            assert!(!is_relayed(op), "{op:?}");
        }
    }
}
