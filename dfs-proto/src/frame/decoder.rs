//! Splits a byte stream into frames.
//!
//! Small frames are slices of one shared buffer. A payload of at least [`DIRECT_MIN`] bytes gets its own buffer, which
//! the reader fills directly from the socket. A length from the peer causes an allocation only if it is within the
//! current limits.

use bytes::buf::Limit;
use bytes::{Buf, BufMut, Bytes, BytesMut};

use crate::frame::Frame;
use crate::header::{FrameError, HEADER_LEN, Header, Limits, RawHeader};

/// The smallest payload that is read into its own buffer. Below it, a copy is cheaper than a system call.
pub const DIRECT_MIN: usize = 16 << 10;
/// The read size for small frames. It holds a few hundred of them.
const READ_SMALL: usize = 64 << 10;
/// The shared buffer is replaced when it has less free space than this, because smaller reads waste system calls.
const READ_MIN: usize = 4 << 10;
/// The read size after a large payload. It likely covers the header and metadata of the next large frame, but little of
/// the payload, which would have to be copied.
const READ_BETWEEN_LARGE: usize = 4 << 10;

/// Splits a byte stream into frames. Read into [`Decoder::space`], then call [`Decoder::next_frame`] until it returns
/// `None`.
#[derive(Debug)]
pub struct Decoder {
    limits: Limits,
    buf: BytesMut,
    large: Option<Large>,
    /// The most bytes to read into `buf` at once.
    read_next: usize,
    /// The bytes that the first frame in `buf` still lacks, excluding a payload that gets its own buffer.
    missing: usize,
}

/// A large frame whose payload is incomplete.
#[derive(Debug)]
struct Large {
    header: Header,
    meta: Bytes,
    payload: BytesMut,
    missing: usize,
}

impl Decoder {
    /// Creates a decoder for the start of a stream.
    #[must_use]
    pub fn new(limits: Limits) -> Decoder {
        Decoder { limits, buf: BytesMut::new(), large: None, read_next: READ_SMALL, missing: 0 }
    }

    /// Sets the limits, starting with the next frame.
    pub fn set_limits(&mut self, limits: Limits) {
        self.limits = limits;
    }

    /// Returns whether the stream is at a frame boundary.
    #[must_use]
    pub fn is_at_border(&self) -> bool {
        self.buf.is_empty() && self.large.is_none()
    }

    /// Returns the buffer for the next read. It always has free space.
    pub fn space(&mut self) -> Limit<&mut BytesMut> {
        match &mut self.large {
            Some(large) => (&mut large.payload).limit(large.missing),
            None => {
                let free = self.buf.capacity() - self.buf.len();
                if free < self.missing.max(READ_MIN) {
                    self.buf.reserve(self.missing.max(READ_SMALL));
                }
                let free = self.buf.capacity() - self.buf.len();
                (&mut self.buf).limit(free.min(self.read_next.max(self.missing)))
            }
        }
    }

    /// Returns the next frame if it is complete.
    pub fn next_frame(&mut self) -> Result<Option<Frame>, FrameError> {
        if self.large.is_none() {
            self.missing = 0;
            let Some(raw) = RawHeader::at_start_of(&self.buf) else { return Ok(None) };
            let header = raw.check(self.limits)?;
            let (meta_len, payload_len) = (length(header.meta_len), length(header.payload_len));
            if payload_len < DIRECT_MIN {
                return self.small_frame(&raw, header, meta_len, payload_len);
            }
            if !self.has_buffered(HEADER_LEN + meta_len) {
                return Ok(None);
            }
            self.start_large(&raw, header, meta_len, payload_len)?;
        }
        Ok(self.finished_large())
    }

    /// Returns whether the shared buffer has at least `len` bytes, and records how many are missing.
    fn has_buffered(&mut self, len: usize) -> bool {
        self.missing = len.saturating_sub(self.buf.len());
        self.missing == 0
    }

    fn small_frame(
        &mut self,
        raw: &RawHeader,
        header: Header,
        meta_len: usize,
        payload_len: usize,
    ) -> Result<Option<Frame>, FrameError> {
        if !self.has_buffered(HEADER_LEN + meta_len + payload_len) {
            return Ok(None);
        }
        let meta = self.take_meta(raw, meta_len)?;
        let payload = if payload_len == 0 { Bytes::new() } else { self.buf.split_to(payload_len).freeze() };
        self.read_next = READ_SMALL;
        Ok(Some(Frame { header, meta, payload }))
    }

    fn start_large(
        &mut self,
        raw: &RawHeader,
        header: Header,
        meta_len: usize,
        payload_len: usize,
    ) -> Result<(), FrameError> {
        let meta = self.take_meta(raw, meta_len)?;
        let mut payload = BytesMut::with_capacity(payload_len);
        let here = payload_len.min(self.buf.len());
        payload.extend_from_slice(&self.buf[..here]);
        self.buf.advance(here);
        self.large = Some(Large { header, meta, payload, missing: payload_len - here });
        Ok(())
    }

    /// Verifies the checksum, then removes the header and metadata from the buffer, which must hold both.
    fn take_meta(&mut self, raw: &RawHeader, meta_len: usize) -> Result<Bytes, FrameError> {
        raw.check_crc(&self.buf[HEADER_LEN..HEADER_LEN + meta_len])?;
        self.buf.advance(HEADER_LEN);
        Ok(if meta_len == 0 { Bytes::new() } else { self.buf.split_to(meta_len).freeze() })
    }

    fn finished_large(&mut self) -> Option<Frame> {
        let large = self.large.as_mut()?;
        let wanted = length(large.header.payload_len);
        large.missing = wanted - large.payload.len();
        if large.missing > 0 {
            return None;
        }
        let large = self.large.take()?;
        self.read_next = READ_BETWEEN_LARGE;
        Some(Frame { header: large.header, meta: large.meta, payload: large.payload.freeze() })
    }
}

/// Converts a length that was checked against the limits.
fn length(len: u32) -> usize {
    usize::try_from(len).unwrap_or(usize::MAX)
}
