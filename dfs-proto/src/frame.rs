//! Frames. Each has a header, metadata (MessagePack, or the operation's binary format) and a payload.
//!
//! [`Frame`] is a received frame with a valid header checksum. [`Outgoing`] is a frame to send, before the connection
//! assigns its call ID. [`Decoder`] splits a byte stream into frames. This module does no I/O.

pub mod decoder;
mod message;
pub mod wire;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

pub use decoder::Decoder;
pub use message::decode_message;

use crate::actor::Via;
use crate::header::{Flags, Header, Load, META_MAX, PAYLOAD_MAX, Words};
use crate::request::columns::Audit;
use crate::request::{Op, Request};
use crate::status::Status;

/// The longest error detail in bytes, enough for a sentence or two.
pub const DETAIL_MAX: usize = 512;

/// A received frame. Its header and metadata are verified, but its payload is not.
///
/// The metadata and a small payload share the connection's 64 KiB read buffer. Copy any bytes that are kept for long.
#[derive(Clone, Debug)]
pub struct Frame {
    /// The checked header.
    pub header: Header,
    /// `header.meta_len` bytes.
    pub meta: Bytes,
    /// `header.payload_len` bytes.
    pub payload: Bytes,
}

impl Frame {
    /// Decodes the metadata as a MessagePack message.
    pub fn decode<T: DeserializeOwned>(&self) -> Result<T, DecodeError> {
        decode_message(&self.meta).map_err(|source| DecodeError { op: self.header.op, source })
    }

    /// Returns the detail of an error reply; empty if it has none.
    #[must_use]
    pub fn detail(&self) -> String {
        self.decode::<ErrorBody>().map(|body| body.detail).unwrap_or_default()
    }
}

/// A frame's metadata is not a valid message for its operation.
#[derive(Debug, thiserror::Error)]
#[error("cannot decode the {op:?} message")]
pub struct DecodeError {
    /// The frame's operation.
    pub op: Op,
    pub source: rmp_serde::decode::Error,
}

/// A message could not be encoded, which indicates a bug in its `Serialize` implementation.
#[derive(Debug, thiserror::Error)]
#[error("cannot encode the {op:?} message")]
pub struct EncodeError {
    /// The message's operation.
    pub op: Op,
    pub source: rmp_serde::encode::Error,
}

/// The metadata of an error reply.
#[derive(Debug, Serialize, Deserialize)]
struct ErrorBody {
    #[serde(default)]
    detail: String,
}

/// The bytes after the metadata, in the sender's buffers.
#[derive(Clone, Debug, Default)]
pub enum Payload {
    /// No bytes.
    #[default]
    None,
    /// One buffer.
    One(Bytes),
    /// Several buffers, which are sent in order without being joined.
    Many(Vec<Bytes>),
}

impl Payload {
    /// Returns the total length in bytes.
    #[must_use]
    pub fn len(&self) -> usize {
        self.parts().iter().map(Bytes::len).sum()
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the buffers in order.
    #[must_use]
    pub fn parts(&self) -> &[Bytes] {
        match self {
            Payload::None => &[],
            Payload::One(bytes) => std::slice::from_ref(bytes),
            Payload::Many(parts) => parts,
        }
    }
}

impl From<Bytes> for Payload {
    fn from(bytes: Bytes) -> Payload {
        if bytes.is_empty() { Payload::None } else { Payload::One(bytes) }
    }
}

/// A frame to send. The connection adds the call ID, the deadline and the lengths.
#[derive(Clone, Debug)]
pub struct Outgoing {
    /// The operation; a reply carries its request's.
    pub op: Op,
    /// [`Flags::REPLY`] in replies. The connection adds its own flags.
    pub flags: Flags,
    /// `Ok` in requests.
    pub status: Status,
    /// The operation-specific header words.
    pub words: Words,
    /// The load of the replying server.
    pub load: Load,
    /// At most [`META_MAX`] bytes.
    pub meta: Bytes,
    /// At most [`PAYLOAD_MAX`] bytes.
    pub payload: Payload,
}

impl Outgoing {
    /// Returns a request with empty metadata and payload, for operations with a binary format.
    #[must_use]
    pub fn new(op: Op) -> Outgoing {
        Outgoing {
            op,
            flags: Flags::NONE,
            status: Status::Ok,
            words: Words::default(),
            load: Load::default(),
            meta: Bytes::new(),
            payload: Payload::None,
        }
    }

    /// Encodes a MessagePack request. The payload of a change at the master is the current [`Via`].
    pub fn request<R: Request>(request: &R) -> Result<Outgoing, EncodeError> {
        let meta = encode(R::OP, request)?;
        let via = if R::MUTATION || R::OP.row().audit != Audit::No { Via::current() } else { Via::default() };
        let payload = via.name().map(|name| Bytes::from(name.into_owned())).unwrap_or_default().into();
        Ok(Outgoing { meta, payload, ..Outgoing::new(R::OP) })
    }

    /// Returns a successful reply to `request`, with empty metadata and payload.
    #[must_use]
    pub fn reply_to(request: &Header) -> Outgoing {
        Outgoing { flags: Flags::REPLY, ..Outgoing::new(request.op) }
    }

    /// Encodes a successful MessagePack reply. If it cannot be encoded or exceeds the size limit, an error reply is
    /// sent instead, so the caller always gets one.
    #[must_use]
    pub fn reply<T: Serialize>(request: &Header, body: &T) -> Outgoing {
        match encode(request.op, body) {
            Ok(meta) => Outgoing { meta, ..Outgoing::reply_to(request) },
            Err(error) => {
                log::error!("{error}: {}", error.source);
                Outgoing::error(request, Status::Io, "cannot encode the reply")
            }
        }
    }

    /// Returns an error reply. `detail` is for display, and is truncated to [`DETAIL_MAX`] bytes.
    #[must_use]
    pub fn error(request: &Header, status: Status, detail: &str) -> Outgoing {
        Outgoing::failure(request.op, status, detail)
    }

    /// Like [`Outgoing::error`], for a caller that has the operation but not the request's header.
    #[must_use]
    pub fn failure(op: Op, status: Status, detail: &str) -> Outgoing {
        let end = detail.floor_char_boundary(DETAIL_MAX);
        // Encoding a string cannot fail. If it did, the status alone would be enough.
        let meta = encode(op, &ErrorBody { detail: detail[..end].to_owned() }).unwrap_or_default();
        Outgoing { flags: Flags::REPLY, status, meta, ..Outgoing::new(op) }
    }

    /// Sets the header words.
    #[must_use]
    pub fn with_words(self, words: Words) -> Outgoing {
        Outgoing { words, ..self }
    }

    /// Sets binary metadata.
    #[must_use]
    pub fn with_meta(self, meta: Bytes) -> Outgoing {
        Outgoing { meta, ..self }
    }

    /// Sets the payload.
    #[must_use]
    pub fn with_payload(self, payload: impl Into<Payload>) -> Outgoing {
        Outgoing { payload: payload.into(), ..self }
    }

    /// Sets the load of the replying server.
    #[must_use]
    #[inline]
    pub fn with_load(self, load: Load) -> Outgoing {
        Outgoing { load, ..self }
    }

    /// Checks the lengths against the limits that a peer enforces.
    pub fn check_len(&self) -> Result<(), TooLong> {
        let (meta, payload) = (self.meta.len(), self.payload.len());
        let fits = |len: usize, max: u32| u32::try_from(len).is_ok_and(|len| len <= max);
        if fits(meta, META_MAX) && fits(payload, PAYLOAD_MAX) {
            Ok(())
        } else {
            Err(TooLong { op: self.op, meta, payload })
        }
    }
}

/// The sender's error for a frame that exceeds [`META_MAX`] or [`PAYLOAD_MAX`].
#[derive(Debug, thiserror::Error)]
#[error(
    "{op:?} has {meta} bytes of metadata and {payload} of payload; the limits are {META_MAX} and \
     {PAYLOAD_MAX}"
)]
pub struct TooLong {
    /// The frame's operation.
    pub op: Op,
    /// The metadata length in bytes.
    pub meta: usize,
    /// The payload length in bytes.
    pub payload: usize,
}

fn encode<T: Serialize>(op: Op, body: &T) -> Result<Bytes, EncodeError> {
    rmp_serde::to_vec_named(body).map(Bytes::from).map_err(|source| EncodeError { op, source })
}
