//! A chunk server's handling of requests from clients, other servers and the master.

use bytes::Bytes;
use dfs_chunkserver::core::io::{CallToken, DiskFault, Input, Reply};
use dfs_chunkserver::core::{ReadEnd, ReadStart, ReadTicket, relay};
use dfs_chunkserver::exec;
use dfs_chunkserver::store::{ReadBlocks, ReadMode};
use dfs_proto::chunk::{
    AskMend, Capability, Committed, CopyRange, DURABLE, ForwardMeta, ForwardSync, Range, ReadRequest, Stamp,
    Sync, Synced, WriteMeta, durable_since, entries_to_bytes, flag_durable, is_durable, written_words,
};
use dfs_proto::control::{Applied, Deleted};
use dfs_proto::frame::{Frame, Outgoing};
use dfs_proto::group::GroupChanged;
use dfs_proto::header::{Load, Words};
use dfs_proto::ids::{ChunkId, PrincipalId};
use dfs_proto::meta::Done;
use dfs_proto::request::Op;
use dfs_proto::security::{Authn, TrustChanged};
use dfs_proto::status::Status;
use dfs_proto::units::BLOCK_SIZE;

use super::super::fabric::{CallEnd, ConnRef, Fabric};
use super::{Running, Todo};

/// The average number of tries of a read that races with writes, before the client is told to retry.
const READ_TRIES: u64 = 8;
/// One in this many durable writes and forwards is served as by a release without them.
const DURABLE_IGNORED: u64 = 8;

impl Running {
    pub(super) fn request(&mut self, fabric: &mut Fabric, conn: ConnRef, mut frame: Frame) {
        if is_durable(&frame.header) && fabric.one_in(DURABLE_IGNORED) {
            frame.header.flags.0 &= !DURABLE.0;
        }
        let header = frame.header;
        if header.op == Op::GroupChanged {
            if let Some(mirror) = &self.mirror {
                mirror.learn(frame.decode::<GroupChanged>().expect("a master's message decodes").view);
            }
            return;
        }
        if header.op == Op::TrustChanged {
            self.trust = frame.decode::<TrustChanged>().expect("a master's message decodes").trust;
            return;
        }
        let peer = fabric.peer_authn(self.node, conn);
        if peer.is_some_and(|peer| peer.identity().is_some() && self.trust.check_open(peer).is_err()) {
            return fabric.close(self.node, conn);
        }
        if header.op == Op::Committed {
            if let Ok(Committed { chunks }) = frame.decode() {
                self.step(fabric, Input::Committed(chunks));
            }
            return;
        }
        if header.op == Op::AskMend {
            if let Ok(ask) = frame.decode::<AskMend>() {
                self.step(fabric, Input::RequestRepair(ask));
            }
            return;
        }
        if header.op == Op::DataMap {
            let out = self.data_map(fabric, &frame, peer.unwrap_or_default());
            let out = out.unwrap_or_else(|status| Outgoing::error(&header, status, ""));
            return fabric.reply(self.node, conn, header.call, out);
        }
        self.next += 1;
        let call = CallToken(self.next);
        self.calls.insert(call, (conn, header));
        let input = match self.input_of(call, frame, peer.unwrap_or_default()) {
            Ok(input) => input,
            Err(status) => {
                self.reply(fabric, call, Reply::Failed(status));
                return;
            }
        };
        match input {
            Decoded::Input(mut input) => {
                self.replace_seed(fabric, &mut input);
                self.oracle.on_request(call, &input);
                self.step(fabric, input);
            }
            Decoded::Read(request) => {
                self.reads.insert(call, request);
                self.begin_read(fabric, call, request);
            }
            Decoded::Copy(copy, holder) => match fabric.server_of(copy.from.server) {
                Some(node) => {
                    let (out, limit_us) = (relay::read_of(&copy, holder), relay::SOURCE_LIMIT_MS * 1000);
                    self.copies.insert(
                        self.peers.call(fabric, &self.origin, node, out, limit_us),
                        (call, copy, holder),
                    );
                }
                None => self.reply(fabric, call, Reply::Failed(Status::NoSource)),
            },
        }
    }

    fn data_map(&mut self, fabric: &mut Fabric, frame: &Frame, peer: Authn) -> Result<Outgoing, Status> {
        let (capability, _) = Capability::from_bytes(&frame.meta).ok_or(Status::Malformed)?;
        let capability = self.core.unbind(capability, peer.principal());
        let (stamp, disk) = self.core.check_data_map(self.now(fabric), &capability)?;
        let bits =
            disk.and_then(|disk| self.store(disk)).map(|store| store.data_map(capability.chunk)).transpose();
        let bits = bits.map_err(|error| error.status())?.unwrap_or_default();
        Ok(Outgoing::reply_to(&frame.header)
            .with_words(stamp.to_words(capability.chunk))
            .with_meta(bits.into()))
    }

    pub(super) fn on_source_reply(
        &mut self,
        fabric: &mut Fabric,
        call: CallToken,
        (copy, holder): (&CopyRange, Option<PrincipalId>),
        end: CallEnd,
    ) {
        let write = if let CallEnd::Reply(frame) = end { relay::write_of(copy, &frame) } else { None };
        match write {
            Some((mut meta, payload)) => {
                meta.capability = self.core.unbind(meta.capability, holder);
                self.step(fabric, Input::Write { call, meta, payload, durable: None });
            }
            None => self.reply(fabric, call, Reply::Failed(Status::NoSource)),
        }
    }

    fn input_of(&self, call: CallToken, frame: Frame, peer: Authn) -> Result<Decoded, Status> {
        let (header, holder) = (frame.header, peer.principal());
        let bad = |_| Status::Malformed;
        let input = match header.op {
            Op::Write => {
                let mut meta =
                    WriteMeta::from_bytes(&frame.meta, frame.payload.len()).map_err(|_| Status::Malformed)?;
                meta.capability = self.core.unbind(meta.capability, holder);
                Input::Write { call, meta, payload: frame.payload, durable: durable_since(&header) }
            }
            Op::Forward => {
                let meta = ForwardMeta::from_bytes(&frame.meta, frame.payload.len())
                    .map_err(|_| Status::Malformed)?;
                Input::Forward { call, meta, payload: frame.payload, durable: is_durable(&header) }
            }
            Op::Read => {
                let mut request = ReadRequest::from_frame(&frame).ok_or(Status::Malformed)?;
                request.capability = self.core.unbind(request.capability, relay::reader_of(peer, &frame));
                return Ok(Decoded::Read(request));
            }
            Op::CopyRange => return frame.decode().map(|copy| Decoded::Copy(copy, holder)).map_err(bad),
            Op::Sync => {
                let mut chunks = frame.decode::<Sync>().map_err(bad)?.chunks;
                for chunk in &mut chunks {
                    chunk.capability = self.core.unbind(chunk.capability, holder);
                }
                Input::Sync { call, chunks }
            }
            Op::ForwardSync => {
                let chunks = frame.decode::<ForwardSync>().map_err(bad)?.chunks;
                Input::ForwardSync { call, chunks, digest: header.words.word2 == 1 }
            }
            Op::Apply => Input::Apply { call, body: frame.decode().map_err(bad)? },
            Op::Fence => Input::Fence { call, body: frame.decode().map_err(bad)? },
            Op::Close => Input::Close { call, body: frame.decode().map_err(bad)? },
            Op::CloneChunk => Input::CloneChunk { call, body: frame.decode().map_err(bad)? },
            Op::BuildChunk => Input::BuildChunk { call, body: frame.decode().map_err(bad)? },
            Op::Reconcile => Input::Reconcile { call, body: frame.decode().map_err(bad)? },
            Op::AddLearner => Input::AddLearner { call, body: frame.decode().map_err(bad)? },
            Op::Zero => Input::Zero { call, body: frame.decode().map_err(bad)? },
            Op::Delete => Input::Delete { call, body: frame.decode().map_err(bad)? },
            Op::Withdraw => Input::Withdraw { call, body: frame.decode().map_err(bad)? },
            Op::StartScrub => Input::StartScrub { call, body: frame.decode().map_err(bad)? },
            Op::ReportReplicas => Input::ReportReplicas { call, body: frame.decode().map_err(bad)? },
            Op::Look => Input::Look { call, body: frame.decode().map_err(bad)? },
            Op::Examine => Input::Examine { call, body: frame.decode().map_err(bad)? },
            Op::HashReplicas => Input::HashReplicas { call, body: frame.decode().map_err(bad)? },
            Op::ReplicaBlocks => Input::ReplicaBlocks { call, body: frame.decode().map_err(bad)? },
            _ => return Err(Status::UnknownOp),
        };
        Ok(Decoded::Input(input))
    }

    pub(super) fn reply(&mut self, fabric: &mut Fabric, call: CallToken, reply: Reply) {
        self.reads.remove(&call);
        let wrong = self.oracle.check_reply(self.now(fabric), call, &reply);
        self.broken(fabric, wrong);
        let Some((conn, header)) = self.calls.remove(&call) else { return };
        let ok = Outgoing::reply_to(&header);
        let out = match reply {
            Reply::Failed(status) => Outgoing::error(&header, status, ""),
            Reply::Written { chunk, seq, truncated: cut } => ok.with_words(written_words(chunk, seq, cut)),
            Reply::WrittenDurably { chunk, seq } => {
                flag_durable(ok.with_words(written_words(chunk, seq, None)), true)
            }
            Reply::Durable => flag_durable(ok, true),
            Reply::Compared(bits) => ok.with_payload(bits),
            Reply::RepairData { entries, data, .. } => {
                ok.with_meta(Bytes::from(entries_to_bytes(&entries))).with_payload(data)
            }
            Reply::Done if header.op == Op::Forward => ok,
            Reply::Done => Outgoing::reply(&header, &Done {}),
            Reply::Synced { results, digest } => {
                let (high, low) = split(digest.unwrap_or(0));
                let words = Words { word0: high, word1: low, word2: u32::from(digest.is_some()), word3: 0 };
                Outgoing::reply(&header, &Synced { results }).with_words(words)
            }
            Reply::Applied { applied } => Outgoing::reply(&header, &Applied { applied }),
            Reply::Fenced(body) => Outgoing::reply(&header, &body),
            Reply::Closed(body) => Outgoing::reply(&header, &body),
            Reply::Withdrawn(body) => Outgoing::reply(&header, &body),
            Reply::Reconciled(body) => Outgoing::reply(&header, &body),
            Reply::Deleted(results) => Outgoing::reply(&header, &Deleted { results }),
            Reply::Reported(body) => Outgoing::reply(&header, &body),
            Reply::Built(body) => Outgoing::reply(&header, &body),
            Reply::Held(body) => Outgoing::reply(&header, &body),
            Reply::Examined(body) => Outgoing::reply(&header, &body),
            Reply::Hashes(body) => Outgoing::reply(&header, &body),
            Reply::Blocks(body) => Outgoing::reply(&header, &body),
        };
        fabric.reply(self.node, conn, header.call, out);
    }

    pub(super) fn begin_read(&mut self, fabric: &mut Fabric, call: CallToken, request: ReadRequest) {
        let now = self.now(fabric);
        match self.core.begin_read(now, &request) {
            ReadStart::Go(ticket) => {
                let delay = super::disk_delay_us(fabric);
                self.later(fabric, delay, Todo::Read(call, ticket));
                fabric.between_steps(self.node);
            }
            ReadStart::Nothing(stamp) => self.send_blocks(fabric, call, (stamp, 0), None),
            ReadStart::Wait => {
                if !self.core.park_read(call, &request) {
                    self.reply(fabric, call, Reply::Failed(Status::Overloaded));
                }
            }
            ReadStart::Refused(status) => self.reply(fabric, call, Reply::Failed(status)),
        }
    }

    pub(super) fn read_disk(&mut self, fabric: &mut Fabric, call: CallToken, ticket: ReadTicket) {
        let Range { offset, len } = ticket.range;
        let read = self.store(ticket.disk).ok_or(DiskFault::Missing).and_then(|store| {
            store.read(ticket.chunk, offset, len, ReadMode::MayBlock).map_err(|error| exec::fault_of(&error))
        });
        let delay = if fabric.rng.coin() { 0 } else { fabric.between(1, 500) };
        self.later(fabric, delay, Todo::ReadEnd(call, ticket, read));
    }

    pub(super) fn end_read(
        &mut self,
        fabric: &mut Fabric,
        call: CallToken,
        ticket: &ReadTicket,
        read: Result<ReadBlocks, DiskFault>,
    ) {
        let now = self.now(fabric);
        let (blocks, result) = match read {
            Ok(blocks) => (Some(blocks), Ok(())),
            Err(fault) => (None, Err(fault)),
        };
        let mut effects = Vec::new();
        let end = self.core.end_read(now, ticket, result, &mut effects);
        for effect in effects {
            self.perform(fabric, effect);
        }
        match end {
            ReadEnd::Send(stamp) => self.send_blocks(fabric, call, (stamp, ticket.readers), blocks),
            ReadEnd::Retry => match self.reads.get(&call).copied() {
                Some(_) if fabric.one_in(READ_TRIES) => {
                    self.reply(fabric, call, Reply::Failed(Status::Overloaded))
                }
                Some(request) => self.begin_read(fabric, call, request),
                None => {}
            },
            ReadEnd::Refused(status) => self.reply(fabric, call, Reply::Failed(status)),
        }
    }

    fn broken(&self, fabric: &mut Fabric, wrong: Option<(&'static str, String)>) {
        if let Some((invariant, what)) = wrong {
            fabric.broken = Some((invariant, format!("{} {what}", self.origin.name)));
        }
    }

    fn send_blocks(
        &mut self,
        fabric: &mut Fabric,
        call: CallToken,
        (stamp, readers): (Stamp, u16),
        blocks: Option<ReadBlocks>,
    ) {
        fabric.lane_reads += u64::from(self.reads.remove(&call).is_some_and(|read| read.is_of_lane));
        let Some((conn, header)) = self.calls.remove(&call) else { return };
        let wrong = self.oracle.served(self.now(fabric), ChunkId(header.words.word0));
        self.broken(fabric, wrong);
        let words = stamp.to_words(ChunkId(header.words.word0));
        let (data, crcs) = match blocks {
            Some(blocks) => (blocks.data.clone(), exec::wire_crcs(&blocks)),
            None => (Bytes::new(), Vec::new()),
        };
        debug_assert_eq!(data.len(), crcs.len() * usize::try_from(BLOCK_SIZE).unwrap_or(0));
        let meta: Vec<u8> = crcs.iter().flat_map(|crc| crc.to_le_bytes()).collect();
        let out =
            Outgoing::reply_to(&header).with_words(words).with_meta(Bytes::from(meta)).with_payload(data);
        fabric.reply(self.node, conn, header.call, out.with_load(Load { queue: readers, ..Load::default() }));
    }
}

/// A decoded request.
enum Decoded {
    Input(Input),
    Read(ReadRequest),
    Copy(CopyRange, Option<PrincipalId>),
}

fn split(wide: u128) -> (u64, u64) {
    let low = u64::try_from(wide & u128::from(u64::MAX)).unwrap_or(0);
    (u64::try_from(wide >> 64).unwrap_or(0), low)
}
