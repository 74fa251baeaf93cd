//! Serves READ: on the connection's task if the data is in the page cache, otherwise on the disk's threads.
//!
//! READ_HASHES takes the same path, up to the reply.

use std::sync::Arc;

use bytes::Bytes;
use dfs_proto::actor::reader_class;
use dfs_proto::chunk::{Capability, HashUnit, Range, ReadRequest, SEEKED, Stamp};
use dfs_proto::conn::{Conn, Responder};
use dfs_proto::frame::{Frame, Outgoing};
use dfs_proto::header::{Header, Load};
use dfs_proto::request::Op;
use dfs_proto::status::Status;
use dfs_proto::units::Micros;

use crate::clock;
use crate::core::io::{Input, Reply};
use crate::core::{ReadEnd, ReadStart, ReadTicket, relay};
use crate::driver::disks::{Reader, Ticket};
use crate::driver::load::ReadId;
use crate::driver::server::Server;
use crate::exec::{fault_of, wire_crcs};
use crate::store::{ReadBlocks, ReadMode, StoreError};

/// Most restarts of a read that writes overtake. Each costs one read from the page cache. After that, the client may as
/// well try another replica.
const TRIES_MAX: u32 = 16;

/// A READ that awaits its reply.
pub(crate) struct ReadCall {
    pub(crate) reply: Responder,
    pub(crate) header: Header,
    pub(crate) request: ReadRequest,
    pub(crate) began: Micros,
    pub(crate) tries: u32,
    conn_id: u64,
    /// Clients that are streaming the chunk.
    readers: u16,
    /// See [`SEEKED`].
    has_seeked: bool,
}

impl Server {
    /// Handles a READ or READ_HASHES frame.
    pub(crate) fn read(self: &Arc<Self>, conn: &Conn, frame: &Frame, reply: Responder) {
        let Some(mut request) = ReadRequest::from_frame(frame) else {
            return reply.fail(Status::Malformed, "READ without a capability");
        };
        if frame.header.words.word0 != request.capability.chunk.0 {
            return reply.fail(Status::BadCapability, "");
        }
        self.unbind(&mut request.capability, relay::reader_of(conn.peer().authn, frame));
        let (conn_id, began) = (conn.id(), clock::now());
        let Capability { session, chunk, .. } = request.capability;
        let id = ReadId { session, chunk, offset: request.range.offset };
        if self.load.link.deflects(began, conn_id, id, || self.with_core(|core| core.is_raised(id.chunk))) {
            return reply.fail(Status::Overloaded, "the link is busy with writes; try another replica");
        }
        self.load.begin(0);
        let header = frame.header;
        self.serve_read(ReadCall {
            reply,
            header,
            request,
            began,
            tries: 0,
            conn_id,
            readers: 0,
            has_seeked: false,
        });
    }

    /// Replies with a bitmap of the chunk's data blocks. The bitmap is in the meta bytes, which the header's checksum
    /// covers.
    pub(crate) fn data_map(self: &Arc<Self>, conn: &Conn, frame: &Frame, reply: Responder) {
        let Some((mut cap, _)) = Capability::from_bytes(&frame.meta) else {
            return reply.fail(Status::Malformed, "DATA_MAP without a capability");
        };
        self.unbind(&mut cap, conn.peer().authn.principal());
        let header = frame.header;
        let check = move |server: &Server| server.with_core(|core| core.check_data_map(clock::now(), &cap));
        let words = move |stamp: Stamp| stamp.to_words(cap.chunk);
        let on = match check(self) {
            Err(status) => return reply.send(Outgoing::error(&header, status, "")),
            Ok((stamp, None)) => return reply.send(Outgoing::reply_to(&header).with_words(words(stamp))),
            Ok((_, Some(on))) => on,
        };
        let Some(disk) = self.disk(on) else {
            return reply.send(Outgoing::error(&header, Status::Overloaded, ""));
        };
        let (server, at) = (Arc::clone(self), Arc::clone(&disk));
        // A full queue drops the job, and dropping its responder fails the request.
        let _ = disk.try_submit(Ticket::READ, move || {
            let bits = at.store.data_map(cap.chunk);
            if bits.is_err() {
                server.input(Input::Suspects(vec![cap.chunk]));
            }
            let out = match (check(&server), bits) {
                // The replica has moved to another disk.
                (Ok((_, now_on)), _) if now_on != Some(on) => {
                    Outgoing::error(&header, Status::Overloaded, "")
                }
                (Ok((stamp, _)), Ok(bits)) => {
                    Outgoing::reply_to(&header).with_words(words(stamp)).with_meta(Bytes::from(bits))
                }
                (Err(status), _) => Outgoing::error(&header, status, ""),
                (_, Err(error)) => Outgoing::error(&header, error.status(), ""),
            };
            reply.send(out);
        });
    }

    /// Starts or restarts a read.
    pub(crate) fn serve_read(self: &Arc<Self>, read: ReadCall) {
        match self.with_core(|core| core.begin_read(clock::now(), &read.request)) {
            ReadStart::Refused(status) => self.end_read_with(read, status),
            ReadStart::Nothing(stamp) => self.send_read(read, stamp, None),
            ReadStart::Wait => {
                if let Some(read) = self.park(read) {
                    self.end_read_with(read, Status::Overloaded);
                }
            }
            ReadStart::Go(ticket) => self.read_disk(ReadCall { readers: ticket.readers, ..read }, ticket),
        }
    }

    fn read_disk(self: &Arc<Self>, read: ReadCall, ticket: ReadTicket) {
        let Some(disk) = self.disk(ticket.disk) else {
            return self.end_read_with(read, Status::Overloaded);
        };
        let Range { offset, len } = ticket.range;
        let client = Reader::Client(read.request.capability.session);
        let reader = reader_class(read.header.flags).map_or(client, Reader::Users);
        // A read that misses the page cache starts its I/O even so. A backlog would then wait in the kernel's queue, ahead of others.
        // Hashes always wait for their turn, because the link does not limit how many a client gets.
        if read.header.op == Op::Read && !disk.is_crowded_by(reader, read.began) {
            let cached = disk.store.read(ticket.chunk, offset, len, ReadMode::CachedOnly);
            if !matches!(cached, Err(StoreError::WouldBlock)) {
                return self.finish_read(read, &ticket, cached);
            }
        }
        let (server, waits, reader) = (Arc::clone(self), Arc::clone(&disk), Some((reader, len)));
        // A full queue may drop the job, and dropping `held` refuses the request.
        let mut held = HeldRead { server: Arc::clone(self), read: Some(read) };
        let queued = disk.try_submit(Ticket { reader, ..Ticket::READ }, move || {
            if let Some(read) = held.read.take() {
                let (blocks, has_seeked) = waits.read(ticket.chunk, ticket.range);
                server.finish_read(ReadCall { has_seeked, ..read }, &ticket, blocks);
                if has_seeked {
                    waits.read_ahead(ticket.chunk, ticket.range);
                }
            }
        });
        if !queued {
            log::debug!("disk {}: the read queue is full", disk.path.display());
        }
    }

    fn finish_read(
        self: &Arc<Self>,
        mut read: ReadCall,
        ticket: &ReadTicket,
        blocks: Result<ReadBlocks, StoreError>,
    ) {
        let result = blocks.as_ref().map(|_| ()).map_err(fault_of);
        let mut effects = Vec::new();
        let end = self.with_core(|core| core.end_read(clock::now(), ticket, result, &mut effects));
        self.perform_all(effects, Vec::new());
        match (end, blocks) {
            (ReadEnd::Send(stamp), Ok(blocks)) => self.send_read(read, stamp, Some(blocks)),
            (ReadEnd::Retry, _) if read.tries < TRIES_MAX => {
                read.tries += 1;
                self.serve_read(read);
            }
            (ReadEnd::Retry, _) => self.end_read_with(read, Status::Overloaded),
            (ReadEnd::Refused(status), _) => self.end_read_with(read, status),
            (ReadEnd::Send(_), Err(error)) => self.end_read_with(read, error.status()),
        }
    }

    fn send_read(self: &Arc<Self>, read: ReadCall, stamp: Stamp, blocks: Option<ReadBlocks>) {
        let (bytes, body) = if read.header.op == Op::Read {
            let crcs = blocks.as_ref().map(wire_crcs).unwrap_or_default();
            let data = blocks.map_or_else(Bytes::new, |blocks| blocks.data);
            (data.len(), (crcs.iter().flat_map(|crc| crc.to_le_bytes()).collect(), data))
        } else {
            let unit = HashUnit::from_flags(read.header.flags);
            let hashes = blocks.map(|blocks| unit.hash(&blocks.data)).unwrap_or_default();
            (hashes.len(), (hashes, Bytes::new()))
        };
        match self.load.read_queued(clock::now(), read.conn_id, bytes) {
            None => self.send_now(read, stamp, body),
            Some(wait) => {
                let server = Arc::clone(self);
                self.runtime.spawn(async move {
                    tokio::time::sleep(wait).await;
                    server.send_now(read, stamp, body);
                });
            }
        }
    }

    fn send_now(&self, read: ReadCall, stamp: Stamp, (meta, data): (Vec<u8>, Bytes)) {
        self.load.end(read.header.op, clock::since(read.began), true);
        let words = stamp.to_words(read.request.capability.chunk);
        let load = Load { queue: read.readers, ..self.load.header() };
        let mut out = Outgoing::reply_to(&read.header).with_words(words).with_load(load);
        if read.has_seeked {
            out.flags = out.flags.with(SEEKED);
        }
        read.reply.send(out.with_meta(Bytes::from(meta)).with_payload(data));
    }

    fn end_read_with(&self, read: ReadCall, status: Status) {
        self.load.end(read.header.op, clock::since(read.began), false);
        read.reply.send(Outgoing::error(&read.header, status, "").with_load(self.load.header()));
    }

    /// Fails a parked read whose wait ended with an error.
    pub(crate) fn refuse_read(&self, read: ReadCall, reply: &Reply) {
        let status = if let Reply::Failed(status) = reply { *status } else { Status::NotServing };
        self.end_read_with(read, status);
    }
}

/// A read in a disk's queue. It gets a reply even if its job is dropped.
struct HeldRead {
    server: Arc<Server>,
    read: Option<ReadCall>,
}

impl Drop for HeldRead {
    fn drop(&mut self) {
        if let Some(read) = self.read.take() {
            self.server.end_read_with(read, Status::Overloaded);
        }
    }
}
