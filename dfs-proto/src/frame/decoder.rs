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
            let (meta_len, payload_len) = (header.meta_len as usize, header.payload_len as usize);
            let is_small = payload_len < DIRECT_MIN;
            let needed = HEADER_LEN + meta_len + if is_small { payload_len } else { 0 };
            self.missing = needed.saturating_sub(self.buf.len());
            if self.missing > 0 {
                return Ok(None);
            }
            raw.check_crc(&self.buf[HEADER_LEN..HEADER_LEN + meta_len])?;
            self.buf.advance(HEADER_LEN);
            let meta = self.take(meta_len);
            if is_small {
                self.read_next = READ_SMALL;
                return Ok(Some(Frame { header, meta, payload: self.take(payload_len) }));
            }
            self.start_large(header, meta, payload_len);
        }
        Ok(self.finished_large())
    }

    /// Removes `len` bytes from the shared buffer. An empty result does not keep that buffer alive.
    fn take(&mut self, len: usize) -> Bytes {
        if len == 0 { Bytes::new() } else { self.buf.split_to(len).freeze() }
    }

    fn start_large(&mut self, header: Header, meta: Bytes, payload_len: usize) {
        let mut payload = BytesMut::with_capacity(payload_len);
        let here = payload_len.min(self.buf.len());
        payload.extend_from_slice(&self.buf[..here]);
        self.buf.advance(here);
        self.large = Some(Large { header, meta, payload, missing: payload_len - here });
    }

    fn finished_large(&mut self) -> Option<Frame> {
        let large = self.large.as_mut()?;
        large.missing = large.header.payload_len as usize - large.payload.len();
        if large.missing > 0 {
            return None;
        }
        let large = self.large.take()?;
        self.read_next = READ_BETWEEN_LARGE;
        Some(Frame { header: large.header, meta: large.meta, payload: large.payload.freeze() })
    }
}
