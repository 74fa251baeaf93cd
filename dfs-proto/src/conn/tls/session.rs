//! The halves of an established TLS connection.
//!
//! They drive rustls directly, because the outbox writes from any thread without waiting. Both halves share one state,
//! whose lock is held for a bounded amount of work and never while waiting.

use std::io::{self, BufRead, IoSlice, Write};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use parking_lot::Mutex;
use rustls::Connection;
use tokio::io::{AsyncRead, ReadBuf};

use crate::conn::stream::{ReadHalf, WriteHalf};

/// Plaintext that is encrypted at once. It bounds the buffered ciphertext, and keeps it in the processor's cache.
const ENCRYPT_MAX: usize = 256 << 10;
/// Less than that is sent in steps of this size, so that the peer decrypts one while the next is encrypted. A stream overlaps
/// the two anyway, and would only make more system calls.
const ENCRYPT_STEP: usize = 32 << 10;
/// The buffer for received ciphertext doubles from the first size to the second while reads fill it.
const RECEIVE_MIN: usize = 4 << 10;
const RECEIVE_MAX: usize = 256 << 10;

type State = Arc<Mutex<Connection>>;

/// Wraps the halves of a socket whose handshake is complete.
pub(crate) fn wrap(tls: Connection, read: ReadHalf, write: WriteHalf) -> (ReadHalf, WriteHalf) {
    let (state, received) = (Arc::new(Mutex::new(tls)), vec![0; RECEIVE_MIN]);
    let reader = TlsReader { state: Arc::clone(&state), socket: read, received, start: 0, end: 0 };
    (ReadHalf::Tls(Box::new(reader)), WriteHalf::Tls(Box::new(TlsWriter { state, socket: write })))
}

#[derive(Debug)]
pub(crate) struct TlsReader {
    state: State,
    socket: ReadHalf,
    /// Ciphertext in `start..end` has yet to be passed to rustls.
    received: Vec<u8>,
    start: usize,
    end: usize,
}

impl TlsReader {
    /// Reads plaintext. The end of the socket counts as the end of the stream, since frames reveal a truncation.
    pub(crate) fn poll_read(&mut self, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        loop {
            if self.decrypt(buf)? || buf.filled().len() > before {
                return Poll::Ready(Ok(()));
            }
            if self.end == self.received.len() && self.end < RECEIVE_MAX {
                self.received.resize(2 * self.end, 0);
            }
            (self.start, self.end) = (0, 0);
            let mut space = ReadBuf::new(&mut self.received);
            ready!(Pin::new(&mut self.socket).poll_read(cx, &mut space))?;
            self.end = space.filled().len();
            if self.end == 0 {
                return Poll::Ready(Ok(()));
            }
        }
    }

    /// Decrypts until the received bytes are used up. Returns true if it stopped earlier: `buf` is full, or the peer has
    /// closed the stream. A reply to a key update is queued by rustls, and leaves with the next write.
    fn decrypt(&mut self, buf: &mut ReadBuf<'_>) -> io::Result<bool> {
        let mut tls = self.state.lock();
        while buf.remaining() > 0 {
            let mut reader = tls.reader();
            match reader.fill_buf() {
                Ok([]) => break,
                Ok(plaintext) => {
                    let len = plaintext.len().min(buf.remaining());
                    buf.put_slice(&plaintext[..len]);
                    reader.consume(len);
                }
                Err(error) if error.kind() != io::ErrorKind::WouldBlock => return Err(error),
                Err(_) if self.start == self.end => return Ok(false),
                Err(_) => {
                    self.start += tls.read_tls(&mut &self.received[self.start..self.end])?;
                    tls.process_new_packets()
                        .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
                }
            }
        }
        Ok(true)
    }
}

#[derive(Debug)]
pub(crate) struct TlsWriter {
    state: State,
    pub(crate) socket: WriteHalf,
}

impl TlsWriter {
    /// Encrypts a part of `slices`, once all earlier ciphertext is sent. The caller must end with [`TlsWriter::try_flush`].
    pub(crate) fn try_write_vectored(&self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        self.try_flush()?;
        let is_short = slices.iter().map(|slice| slice.len()).sum::<usize>() < ENCRYPT_MAX;
        let mut tls = self.state.lock();
        tls.set_buffer_limit(Some(if is_short { ENCRYPT_STEP } else { ENCRYPT_MAX }));
        tls.writer().write_vectored(slices)
    }

    /// Sends buffered ciphertext. Fails with `WouldBlock` while some remains.
    pub(crate) fn try_flush(&self) -> io::Result<()> {
        send_pending(&mut self.state.lock(), &self.socket)
    }
}

/// Sends the records that rustls has produced. Fails with `WouldBlock` while some remain.
pub(crate) fn send_pending(tls: &mut Connection, socket: &WriteHalf) -> io::Result<()> {
    while tls.wants_write() {
        if tls.write_tls(&mut Socket(socket))? == 0 {
            return Err(io::ErrorKind::WriteZero.into());
        }
    }
    Ok(())
}

struct Socket<'a>(&'a WriteHalf);

impl Write for Socket<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.write_vectored(&[IoSlice::new(bytes)])
    }

    fn write_vectored(&mut self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        self.0.try_write_vectored(slices)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
