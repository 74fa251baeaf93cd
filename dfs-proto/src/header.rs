//! The 64-byte frame header, in its wire format and as validated Rust types.
//!
//! [`RawHeader::check`] is the only conversion from the former to the latter, and it allocates nothing. Each operation
//! defines the meaning of the four words, and its message module reads and writes them.
//!
//! ```text
//!  0 magic u32 "DFS1" | 4 version u8 | 5 header length u8 | 6 op u16 | 8 call id u64
//! 16 word0 u64 | 24 word1 u64
//! 32 word2 u32 | 36 word3 u32 | 40 meta length u32 | 44 payload length u32
//! 48 deadline ms u32 | 52 flags u16 | 54 status u16 | 56 utilisation u16 | 58 queue u16 | 60 crc u32
//! ```
//! In a request, utilisation and queue hold the low and high halves of its [`Trace`], or 0.
//!
//! All fields are little-endian. The checksum is the CRC32C of bytes 0..60 followed by the metadata. It excludes the
//! payload, because data carries per-block checksums, which are also stored on disk.

use zerocopy::little_endian::{U16, U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use crate::checksum::{Crc, crc32c_of_two};
use crate::request::Op;
use crate::status::Status;
use crate::trace::Trace;

/// "DFS1" as bytes on the wire.
pub const MAGIC: u32 = u32::from_le_bytes(*b"DFS1");
/// The version of the frame format. Builds are told apart by [`LEVEL`](crate::conn::LEVEL).
pub const PROTOCOL_VERSION: u8 = 1;
/// The header length in bytes.
pub const HEADER_LEN: usize = 64;
/// `HEADER_LEN` as the header's one-byte field.
const HEADER_LEN_BYTE: u8 = 64;
/// The header bytes that the checksum covers: all before the checksum field.
const CHECKED_LEN: usize = 60;

/// The most bytes of metadata. The longest message is a resumed session's claims: 41 bytes per open file, and up to 78
/// for each of at most 65,536 locks.
pub const META_MAX: u32 = 8 << 20;
/// The most bytes of payload: [`crate::units::IO_MAX`] of data, plus 128 KiB of overhead.
pub const PAYLOAD_MAX: u32 = (1 << 20) + (128 << 10);
/// The most bytes of metadata before the handshake completes. A HELLO has a few hundred bytes, and an unknown peer
/// needs no more.
pub const HANDSHAKE_META_MAX: u32 = 16 << 10;

/// A header in its wire format. Any 64 bytes are a valid value of this type.
#[derive(Clone, Copy, Debug, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
pub struct RawHeader {
    magic: U32,
    version: u8,
    header_len: u8,
    op: U16,
    call: U64,
    word0: U64,
    word1: U64,
    word2: U32,
    word3: U32,
    meta_len: U32,
    payload_len: U32,
    deadline_ms: U32,
    flags: U16,
    status: U16,
    utilisation: U16,
    queue: U16,
    crc: U32,
}

const _: () = assert!(size_of::<RawHeader>() == HEADER_LEN);

/// A checked header.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Header {
    /// The operation; a reply carries its request's.
    pub op: Op,
    /// The kind of frame.
    pub flags: Flags,
    /// The request's outcome; `Ok` in requests.
    pub status: Status,
    /// The call that this frame starts or replies to.
    pub call: CallId,
    /// The operation-specific header words.
    pub words: Words,
    /// The caller's timeout in milliseconds from sending; 0 if unspecified.
    pub deadline_ms: u32,
    /// The load of the replying server. For a request, see [`Header::trace`].
    pub load: Load,
    /// The length of the metadata, which follows the header.
    pub meta_len: u32,
    /// The length of the payload, which follows the metadata.
    pub payload_len: u32,
}

/// Identifies a call on its connection. The caller chooses it, and the reply echoes it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct CallId(pub u64);

/// Four header fields whose meaning depends on the operation:
///
/// | | word0 | word1 | word2 | word3 |
/// |---|---|---|---|---|
/// | request to the master | request id | lowest request id without a reply | the [`Sender`](crate::actor::Sender)'s uid + 1 | its job and urgency |
/// | the master's reply | log index | [`MasterMs`](crate::units::MasterMs) | low half of the term | index minus durable index |
/// | the reply to WRITE | chunk id | sequence number | size epoch, if word3 is 1 | 1: applied earlier, then truncated |
/// | chunk operations | chunk id | version in the high half, configuration in the low | offset | length |
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Words {
    pub word0: u64,
    pub word1: u64,
    pub word2: u32,
    pub word3: u32,
}

/// A server's load, reported in every reply.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Load {
    /// The highest of the network, disk, CPU and queue utilisations, in permille.
    pub utilisation: u16,
    /// Requests in flight on the server. In a successful READ reply: clients that are streaming the chunk.
    pub queue: u16,
}

impl Load {
    /// Encodes a trace for the load fields, which requests do not otherwise use.
    #[must_use]
    pub fn of_trace(trace: Option<Trace>) -> Load {
        let [a, b, c, d] = Trace::to_wire(trace).to_le_bytes();
        Load { utilisation: u16::from_le_bytes([a, b]), queue: u16::from_le_bytes([c, d]) }
    }
}

/// A frame's flags. The high byte is operation-specific, and the low one belongs to the connection. Unknown bits are
/// ignored, so that an older build can talk to a newer one.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Flags(pub u16);

impl Flags {
    /// No flags.
    pub const NONE: Flags = Flags(0);
    /// The frame is a reply. Without this flag it is a request.
    pub const REPLY: Flags = Flags(1);
    /// A request that wants no reply.
    pub const ONE_WAY: Flags = Flags(1 << 1);
    /// The sender closes the connection after this frame. The status and detail give the reason.
    pub const CLOSING: Flags = Flags(1 << 2);

    /// Returns whether all bits of `other` are set.
    #[must_use]
    pub const fn contains(self, other: Flags) -> bool {
        self.0 & other.0 == other.0
    }

    /// Returns the union with `other`.
    #[must_use]
    pub const fn with(self, other: Flags) -> Flags {
        Flags(self.0 | other.0)
    }
}

/// The size limits that a receiver enforces.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Limits {
    /// The most bytes of metadata.
    pub meta_max: u32,
    /// The most bytes of payload.
    pub payload_max: u32,
}

impl Limits {
    /// The limits before the peer's HELLO is accepted.
    pub const HANDSHAKE: Limits = Limits { meta_max: HANDSHAKE_META_MAX, payload_max: 0 };
    /// The limits after the peer's HELLO is accepted.
    pub const NORMAL: Limits = Limits { meta_max: META_MAX, payload_max: PAYLOAD_MAX };
}

/// The received bytes are not a valid frame. The connection cannot be used afterwards.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum FrameError {
    /// The first bytes are not [`MAGIC`].
    #[error("not a dfs peer: the frame starts with {0:#010x}")]
    BadMagic(u32),
    /// The peer uses another protocol version.
    #[error("the peer speaks protocol {0}, this build speaks {PROTOCOL_VERSION}")]
    WrongVersion(u8),
    /// The header is not [`HEADER_LEN`] long.
    #[error("header of {0} bytes, expected {HEADER_LEN}")]
    BadHeaderLen(u8),
    /// This build does not know the status.
    #[error("status {0} is not known to this build")]
    UnknownStatus(u16),
    /// The metadata exceeds the limit.
    #[error("metadata of {len} bytes exceeds the limit of {max}")]
    MetaTooLarge {
        /// The length in the header.
        len: u32,
        /// The limit in force.
        max: u32,
    },
    /// The payload exceeds the limit.
    #[error("payload of {len} bytes exceeds the limit of {max}")]
    PayloadTooLarge {
        /// The length in the header.
        len: u32,
        /// The limit in force.
        max: u32,
    },
    /// The header or metadata was corrupted in transit.
    #[error("frame checksum is {got}, expected {want}")]
    BadCrc {
        /// The checksum in the header.
        want: Crc,
        /// The checksum of the received bytes.
        got: Crc,
    },
}

impl FrameError {
    /// Returns the status to report to the peer.
    #[must_use]
    pub fn status(&self) -> Status {
        match self {
            FrameError::BadMagic(_)
            | FrameError::BadHeaderLen(_)
            | FrameError::UnknownStatus(_)
            | FrameError::BadCrc { .. } => Status::Malformed,
            FrameError::WrongVersion(_) => Status::WrongVersion,
            FrameError::MetaTooLarge { .. } | FrameError::PayloadTooLarge { .. } => Status::TooLarge,
        }
    }
}

impl RawHeader {
    /// Reads a header from the start of `bytes`. Returns `None` if there are fewer than [`HEADER_LEN`].
    #[must_use]
    pub fn at_start_of(bytes: &[u8]) -> Option<RawHeader> {
        RawHeader::read_from_prefix(bytes).ok().map(|(raw, _rest)| raw)
    }

    /// Checks every field except the checksum, which also needs the metadata ([`RawHeader::check_crc`]).
    pub fn check(&self, limits: Limits) -> Result<Header, FrameError> {
        if self.magic.get() != MAGIC {
            return Err(FrameError::BadMagic(self.magic.get()));
        }
        if self.version != PROTOCOL_VERSION {
            return Err(FrameError::WrongVersion(self.version));
        }
        if self.header_len != HEADER_LEN_BYTE {
            return Err(FrameError::BadHeaderLen(self.header_len));
        }
        let (meta_len, payload_len) = (self.meta_len.get(), self.payload_len.get());
        if meta_len > limits.meta_max {
            return Err(FrameError::MetaTooLarge { len: meta_len, max: limits.meta_max });
        }
        if payload_len > limits.payload_max {
            return Err(FrameError::PayloadTooLarge { len: payload_len, max: limits.payload_max });
        }
        let status = self.status.get();
        let status = Status::from_code(status).ok_or(FrameError::UnknownStatus(status))?;
        // An unknown operation leaves the stream intact. It is passed on as a Ping that has failed, which any peer may send.
        let (op, status) =
            Op::from_code(self.op.get()).map_or((Op::Ping, Status::UnknownOp), |op| (op, status));
        Ok(Header {
            op,
            flags: Flags(self.flags.get()),
            status,
            call: CallId(self.call.get()),
            words: Words {
                word0: self.word0.get(),
                word1: self.word1.get(),
                word2: self.word2.get(),
                word3: self.word3.get(),
            },
            deadline_ms: self.deadline_ms.get(),
            load: Load { utilisation: self.utilisation.get(), queue: self.queue.get() },
            meta_len,
            payload_len,
        })
    }

    /// Verifies the checksum of the header and `meta`.
    pub fn check_crc(&self, meta: &[u8]) -> Result<(), FrameError> {
        let (want, got) = (Crc(self.crc.get()), self.compute_crc(meta));
        if want == got { Ok(()) } else { Err(FrameError::BadCrc { want, got }) }
    }

    fn compute_crc(&self, meta: &[u8]) -> Crc {
        crc32c_of_two(&self.as_bytes()[..CHECKED_LEN], meta)
    }
}

impl Header {
    /// Encodes the header, with the checksum of it and `meta`.
    ///
    /// # Panics
    /// If `meta_len` is not the length of `meta`.
    #[must_use]
    pub fn to_wire(&self, meta: &[u8]) -> RawHeader {
        assert_eq!(usize::try_from(self.meta_len), Ok(meta.len()), "meta length in header");
        let mut raw = RawHeader {
            magic: U32::new(MAGIC),
            version: PROTOCOL_VERSION,
            header_len: HEADER_LEN_BYTE,
            op: U16::new(self.op.code()),
            call: U64::new(self.call.0),
            word0: U64::new(self.words.word0),
            word1: U64::new(self.words.word1),
            word2: U32::new(self.words.word2),
            word3: U32::new(self.words.word3),
            meta_len: U32::new(self.meta_len),
            payload_len: U32::new(self.payload_len),
            deadline_ms: U32::new(self.deadline_ms),
            flags: U16::new(self.flags.0),
            status: U16::new(self.status.into()),
            utilisation: U16::new(self.load.utilisation),
            queue: U16::new(self.load.queue),
            crc: U32::new(0),
        };
        raw.crc = U32::new(raw.compute_crc(meta).0);
        raw
    }

    /// Returns the request's trace, or `None` for a reply or an untraced request.
    #[must_use]
    pub fn trace(&self) -> Option<Trace> {
        let [a, b] = self.load.utilisation.to_le_bytes();
        let [c, d] = self.load.queue.to_le_bytes();
        if self.is_reply() { None } else { Trace::from_wire(u32::from_le_bytes([a, b, c, d])) }
    }

    #[must_use]
    pub fn is_reply(&self) -> bool {
        self.flags.contains(Flags::REPLY)
    }
}
