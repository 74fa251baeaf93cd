//! Identifiers. Each is a newtype, so that a session ID cannot be passed as a chunk ID.
//!
//! All are plain numbers on the wire and on disk (little-endian). 128-bit IDs print as 32 hex digits, and chunk and
//! boot IDs as 16. JSON uses the same strings, because its readers parse numbers as floating point.

use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// Defines newtypes of numbers, each with the format in which it prints. After `hex:`, JSON has them in that format too.
macro_rules! ids {
    ($($(#[$doc:meta])* $name:ident($repr:ty), $fmt:literal;)+) => {$(
        ids!(@shown $(#[$doc])* #[derive(serde::Serialize, serde::Deserialize)] #[serde(transparent)] $name($repr), $fmt);
    )+};
    (hex: $($(#[$doc:meta])* $name:ident($repr:ty), $fmt:literal;)+) => {$(
        ids!(@shown $(#[$doc])* $name($repr), $fmt);

        impl Serialize for $name {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                if serializer.is_human_readable() {
                    serializer.collect_str(self)
                } else {
                    self.0.serialize(serializer)
                }
            }
        }

        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                if !deserializer.is_human_readable() {
                    return <$repr>::deserialize(deserializer).map($name);
                }
                let text = String::deserialize(deserializer)?;
                <$repr>::from_str_radix(&text, 16).map($name).map_err(D::Error::custom)
            }
        }
    )+};
    (@shown $(#[$attr:meta])* $name:ident($repr:ty), $fmt:literal) => {
        $(#[$attr])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
        pub struct $name(pub $repr);

        impl std::fmt::Display for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                write!(f, $fmt, self.0)
            }
        }

        impl std::fmt::Debug for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                write!(f, concat!(stringify!($name), "(", $fmt, ")"), self.0)
            }
        }
    };
}
pub(crate) use ids;

ids! {
    hex:
    /// Generated once by the master's `init`. Every handshake, disk label and chunk header has it.
    ClusterId(u128), "{:032x}";
    /// A chunk server's permanent identity, generated with its first disk.
    ServerId(u128), "{:032x}";
    /// A disk's permanent identity, stored in its label.
    DiskId(u128), "{:032x}";
    /// An incarnation: a random number that identifies one start of a process.
    BootId(u64), "{:016x}";
    /// The kernel's boot ID, folded to 128 bits. A reboot changes it, but `kill -9` does not.
    OsBootId(u128), "{:032x}";
    /// `generation << 48 | counter`, allocated by the master's log and never reused.
    ChunkId(u64), "{:016x}";
    /// The holder of a credential in a secure cluster. Random, so that a restored log never reuses one.
    PrincipalId(u64), "{:016x}";
    /// Identifies the bytes of a finalized chunk. No other bytes ever have it, in any chunk or cluster.
    ContentId(u128), "{:032x}";
}

ids! {
    /// A master in its group, counted from 1. A number is never used again; 0 is invalid.
    NodeId(u64), "{}";
    /// Increases only when an operator forces a new history. It is the high 16 bits of every chunk ID.
    Generation(u16), "{}";
    /// The short number that the master assigns to a [`ServerId`] at its first registration. Never reused.
    ServerNum(u16), "s{}";
    /// An inode number. 1 is the root. Never reused.
    Ino(u64), "{}";
    /// A client's session with the master.
    SessionId(u64), "{}";
    /// Identifies a mutation in its session. The master caches the reply until the client confirms it.
    RequestId(u64), "{}";
    /// Identifies a write per session and chunk, so that it takes effect once, however often it is sent.
    OpId(u64), "{}";
    /// An open file or directory of a session, chosen by the client and unique in the session.
    Handle(u64), "{}";
    /// A cache grant on an inode, unique at the master since its start.
    GrantId(u64), "{}";
    /// A Raft term.
    Term(u64), "{}";
    /// An index in the master's log; the first record is 1.
    LogIndex(u64), "{}";
    /// A chunk's data version. Every unclean change increases it, which fences older writers and readers.
    ChunkVersion(u32), "v{}";
    /// A chunk's configuration number. Every change of its member set increases it.
    ConfigNum(u32), "c{}";
    /// A chunk's write epoch: it counts the periods in which the chunk is writable.
    OpenNum(u32), "o{}";
    /// An inode's truncation epoch. A size or a write from an older epoch is refused.
    SizeEpoch(u32), "e{}";
    /// The order in which a chunk's primary applied a write, counted from 1 within one version.
    Seq(u64), "{}";
    /// Identifies the key of a capability's MAC; see [`crate::key`]. 0 means no key.
    KeyId(u32), "{}";
}

impl Ino {
    /// The root directory.
    pub const ROOT: Ino = Ino(1);
}

impl ChunkId {
    /// The number of low bits that hold the counter. The others hold the generation.
    pub const COUNTER_BITS: u32 = 48;

    /// Returns the ID of `counter` in `generation`.
    ///
    /// # Panics
    /// If the counter exceeds its 48 bits, which allow for 2.8e14 chunks per generation.
    #[must_use]
    pub fn new(generation: Generation, counter: u64) -> ChunkId {
        assert!(counter >> Self::COUNTER_BITS == 0, "chunk counter exhausted");
        ChunkId(u64::from(generation.0) << Self::COUNTER_BITS | counter)
    }

    #[must_use]
    pub fn generation(self) -> Generation {
        // Only 16 bits remain after the shift.
        Generation((self.0 >> Self::COUNTER_BITS) as u16)
    }

    /// Returns the counter within the generation.
    #[must_use]
    pub fn counter(self) -> u64 {
        self.0 & ((1 << Self::COUNTER_BITS) - 1)
    }
}

impl Handle {
    const REOPEN: u64 = 1 << 63;
    const EXECUTE: u64 = 1 << 62;
    const SHARED_DATABASE: u64 = 1 << 61;
    const APPEND: u64 = 1 << 60;
    const TRASH: u64 = 1 << 59;

    /// Marks a read-only handle as one with which an owner may open a file in the trash.
    #[must_use]
    pub fn for_trash(self) -> Handle {
        Handle(self.0 | Self::TRASH)
    }

    /// Returns whether the handle has the mark of [`Handle::for_trash`].
    #[must_use]
    pub fn reads_trash(self) -> bool {
        self.0 & Self::TRASH != 0
    }

    /// Marks a write-only handle as an *appender*. It changes data only under the write grant or the append lock, so another session
    /// may hold that grant beside it.
    #[must_use]
    pub fn for_append(self) -> Handle {
        Handle(self.0 | Self::APPEND)
    }

    /// Returns whether the handle has the mark of [`Handle::for_append`].
    #[must_use]
    pub fn appends(self) -> bool {
        self.0 & Self::APPEND != 0
    }

    /// Marks the handle as exempt from the check that an LMDB database is written on one client only.
    #[must_use]
    pub fn for_shared_database(self) -> Handle {
        Handle(self.0 | Self::SHARED_DATABASE)
    }

    /// Returns whether the handle has the mark of [`Handle::for_shared_database`].
    #[must_use]
    pub fn may_share_database(self) -> bool {
        self.0 & Self::SHARED_DATABASE != 0
    }

    /// Marks the handle as that of a running program, which excludes other sessions' writers.
    #[must_use]
    pub fn for_execute(self) -> Handle {
        Handle(self.0 | Self::EXECUTE)
    }

    /// Returns whether the handle has the mark of [`Handle::for_execute`].
    #[must_use]
    pub fn executes(self) -> bool {
        self.0 & Self::EXECUTE != 0
    }

    /// Marks the handle as restoring an open of an expired session.
    #[must_use]
    pub fn for_reopen(self) -> Handle {
        Handle(self.0 | Self::REOPEN)
    }

    /// Returns whether the handle has the mark of [`Handle::for_reopen`].
    #[must_use]
    pub fn is_reopen(self) -> bool {
        self.0 & Self::REOPEN != 0
    }
}

impl ChunkVersion {
    /// The number of low bits that count the changes within a generation.
    const COUNTER_BITS: u32 = 20;

    /// Returns the version after an unclean change in `generation`.
    ///
    /// Each generation has its own range of versions. After an operator has accepted the loss of log records, servers
    /// may hold versions that the log does not know, and a reissued number would not fence them.
    #[must_use]
    pub fn raised(self, generation: Generation) -> ChunkVersion {
        let first = u32::from(generation.0.saturating_sub(1)).saturating_mul(1 << Self::COUNTER_BITS);
        ChunkVersion((self.0 + 1).max(first))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hex_ids_are_json_strings_and_wire_numbers() {
        let ids = (ClusterId(u128::MAX - 1), ChunkId(1 << 48 | 7), Ino(9));
        let json = serde_json::to_string(&ids).unwrap();
        assert_eq!(json, "[\"fffffffffffffffffffffffffffffffe\",\"0001000000000007\",9]");
        assert_eq!(serde_json::from_str::<(ClusterId, ChunkId, Ino)>(&json).unwrap(), ids);
        let bytes = rmp_serde::to_vec(&ids.1).unwrap();
        assert_eq!(bytes, rmp_serde::to_vec(&ids.1.0).unwrap());
        assert_eq!(rmp_serde::from_slice::<ChunkId>(&bytes).unwrap(), ids.1);
    }
}
