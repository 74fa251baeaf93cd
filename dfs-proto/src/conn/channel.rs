//! A stream during its handshake: runs TLS if wanted, and exchanges single frames.
//!
//! TLS records are read one at a time, never beyond their end. Both ends can thus drop TLS after the handshake, as
//! Unix sockets and the authenticate-only data path do.

use std::io::{self, IoSlice, Read, Write};

use bytes::BufMut;
use rustls::Connection;
use tokio::io::AsyncReadExt;

use crate::conn::Stream;
use crate::conn::stream::{ReadHalf, WriteHalf};
use crate::conn::tls::config::identity_of;
use crate::conn::tls::{HANDSHAKE_RECORD, session};
use crate::frame::wire::WireFrame;
use crate::frame::{Decoder, Frame, Outgoing};
use crate::header::{CallId, FrameError, Limits, MAGIC};
use crate::security::Identity;

const RECORD_HEADER: usize = 5;
/// The longest body of a TLS 1.3 record.
const RECORD_MAX: usize = (16 << 10) + 256;
/// The bytes that a peer may send before its HELLO is complete. A real handshake takes 2 KiB.
const HANDSHAKE_BYTES_MAX: usize = 64 << 10;

/// Why a handshake failed.
pub(crate) enum Failure {
    Closed,
    Io(io::Error),
    Frame(FrameError),
    Tls(rustls::Error),
    /// The peer replied to a TLS handshake with a plaintext frame.
    NoTls,
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Failure {
        if error.kind() == io::ErrorKind::UnexpectedEof { Failure::Closed } else { Failure::Io(error) }
    }
}

pub(crate) struct Channel {
    pub(super) read: ReadHalf,
    pub(super) write: WriteHalf,
    decoder: Decoder,
    tls: Option<Box<Connection>>,
    /// The first byte of a TLS stream, which [`Channel::starts_with_tls`] has consumed.
    peeked: Option<u8>,
    received: usize,
}

/// A stream after its handshake. The decoder holds any bytes that the peer has sent since.
pub(crate) struct Established {
    pub(crate) read: ReadHalf,
    pub(crate) write: WriteHalf,
    pub(crate) decoder: Decoder,
}

impl Channel {
    pub(super) fn new(stream: Stream) -> io::Result<Channel> {
        stream.set_options()?;
        let (read, write) = stream.split()?;
        let decoder = Decoder::new(Limits::HANDSHAKE);
        Ok(Channel { read, write, decoder, tls: None, peeked: None, received: 0 })
    }

    /// Waits for the first byte of an accepted stream, and returns whether it begins a TLS handshake.
    pub(super) async fn starts_with_tls(&mut self) -> Result<bool, Failure> {
        match self.read.read_u8().await? {
            HANDSHAKE_RECORD => self.peeked = Some(HANDSHAKE_RECORD),
            other => self.decoder.space().put_u8(other),
        }
        Ok(self.peeked.is_some())
    }

    /// Runs the TLS handshake. Returns the peer's verified identity, or `None` if it has sent no certificate.
    pub(super) async fn secure(&mut self, tls: Connection) -> Result<Option<Identity>, Failure> {
        let mut tls = Box::new(tls);
        loop {
            self.flush(&mut tls).await?;
            if !tls.is_handshaking() {
                break;
            }
            let is_first = self.received == 0;
            let record = self.record().await?;
            let result;
            (tls, result) = if matches!(*tls, Connection::Server(_)) {
                super::handshake_pool::run(is_first, move || process(tls, &record)).await?
            } else {
                process(tls, &record)
            };
            if let Err(failure) = result {
                // The alert tells the peer why.
                drop(self.flush(&mut tls).await);
                return Err(failure);
            }
        }
        let identity = tls.peer_certificates().and_then(<[_]>::first).and_then(identity_of);
        self.tls = Some(tls);
        Ok(identity)
    }

    async fn record(&mut self) -> Result<Vec<u8>, Failure> {
        let mut record: Vec<u8> = self.peeked.take().into_iter().collect();
        let known = record.len();
        record.resize(RECORD_HEADER, 0);
        self.read.read_exact(&mut record[known..]).await?;
        if self.received == 0 && record.starts_with(&MAGIC.to_le_bytes()) {
            return Err(Failure::NoTls);
        }
        let len = usize::from(u16::from_be_bytes([record[3], record[4]]));
        self.received += RECORD_HEADER + len;
        if len > RECORD_MAX || self.received > HANDSHAKE_BYTES_MAX {
            return Err(Failure::Tls(rustls::Error::PeerSentOversizedRecord));
        }
        record.resize(RECORD_HEADER + len, 0);
        self.read.read_exact(&mut record[RECORD_HEADER..]).await?;
        Ok(record)
    }

    async fn flush(&self, tls: &mut Connection) -> io::Result<()> {
        loop {
            match session::send_pending(tls, &self.write) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => self.write.writable().await?,
                other => return other,
            }
        }
    }

    pub(crate) async fn frame(&mut self) -> Result<Frame, Failure> {
        loop {
            if let Some(frame) = self.decoder.next_frame().map_err(Failure::Frame)? {
                return Ok(frame);
            }
            let Some(tls) = self.tls.take() else {
                if self.read.read_buf(&mut self.decoder.space()).await? == 0 {
                    return Err(Failure::Closed);
                }
                continue;
            };
            let (tls, result) = process(tls, &self.record().await?);
            result?;
            let mut plaintext = Vec::new();
            // This ends with `WouldBlock`, after it has appended the available plaintext.
            drop(self.tls.insert(tls).reader().read_to_end(&mut plaintext));
            let mut rest = plaintext.as_slice();
            while !rest.is_empty() {
                let mut space = self.decoder.space();
                let (part, later) = rest.split_at(space.remaining_mut().min(rest.len()));
                space.put_slice(part);
                rest = later;
            }
        }
    }

    pub(crate) async fn send(&mut self, out: Outgoing, call: CallId) -> io::Result<()> {
        let frame = WireFrame::new(out, call, 0).map_err(io::Error::other)?.to_vec();
        if let Some(mut tls) = self.tls.take() {
            tls.writer().write_all(&frame)?;
            self.flush(&mut tls).await?;
            self.tls = Some(tls);
            return Ok(());
        }
        let mut rest = frame.as_slice();
        while !rest.is_empty() {
            match self.write.try_write_vectored(&[IoSlice::new(rest)]) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(written) => rest = &rest[written..],
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => self.write.writable().await?,
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Ends the handshake. Later frames are subject to `limits`, and are encrypted unless `plain` is set.
    pub(super) fn finish(self, limits: Limits, plain: bool) -> Established {
        let Channel { read, write, mut decoder, tls, .. } = self;
        decoder.set_limits(limits);
        let (read, write) = match tls.filter(|_| !plain) {
            Some(tls) => session::wrap(*tls, read, write),
            None => (read, write),
        };
        Established { read, write, decoder }
    }
}

/// Passes one record to rustls. The state is moved in and out, so that this can run on another thread.
fn process(mut tls: Box<Connection>, mut record: &[u8]) -> (Box<Connection>, Result<(), Failure>) {
    let mut feed = || {
        while !record.is_empty() {
            if tls.read_tls(&mut record)? == 0 {
                return Err(Failure::Closed);
            }
            tls.process_new_packets().map_err(Failure::Tls)?;
        }
        Ok(())
    };
    let result = feed();
    (tls, result)
}
