//! The fake chunk servers: one shared store and operation table, with lease stamps and version checks.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use dfs_proto::checksum::{block_crcs, part_crcs};
use dfs_proto::chunk::{
    Capability, CopyRange, Range, ReadRequest, Sync, Synced, WriteMeta, bytes_read, durable_since,
    flag_durable,
};
use dfs_proto::frame::{Frame, Outgoing};
use dfs_proto::header::Words;
use dfs_proto::ids::{ChunkId, ChunkVersion, OpId, ServerNum, SessionId, SizeEpoch};
use dfs_proto::request::Op;
use dfs_proto::status::Status;
use dfs_proto::units::{IO_MAX, Micros};

use super::{arrive, resize};

#[derive(Default)]
pub(crate) struct Servers {
    pub(crate) chunk_size: u32,
    pub(crate) chunks: BTreeMap<ChunkId, Vec<u8>>,
    pub(crate) versions: BTreeMap<ChunkId, ChunkVersion>,
    /// The epoch of each chunk's last truncation. Writes in an older one are refused.
    pub(crate) epochs: BTreeMap<ChunkId, SizeEpoch>,
    pub(crate) ops: BTreeMap<(SessionId, ChunkId), (OpId, BTreeSet<OpId>)>,
    /// These refuse all writes.
    pub(crate) finalized: BTreeSet<ChunkId>,
    /// Writes that took effect, and repeats that did not.
    pub(crate) applied: usize,
    pub(crate) repeated: usize,
    pub(crate) ranges: Vec<usize>,
    /// The age of this server's stamps in milliseconds. It replies with data that was never written.
    pub(crate) stale: BTreeMap<ServerNum, u64>,
    pub(crate) reads: BTreeMap<ServerNum, usize>,
    /// The reads sent to each server, including cancelled ones.
    pub(crate) requests: BTreeMap<ServerNum, usize>,
    /// The extra read latency of each server.
    pub(crate) slow: BTreeMap<ServerNum, Duration>,
    /// Durable writes are served as plain ones.
    pub(crate) ignores_durable: bool,
    /// The `since` of each durable write that arrived.
    pub(crate) durable: Vec<ChunkVersion>,
}

impl Servers {
    pub(crate) fn serve(&mut self, num: ServerNum, frame: &Frame, now: Micros) -> Result<Outgoing, Status> {
        match frame.header.op {
            Op::Read => self.read(num, frame, now),
            Op::Write => {
                let (since, repeated) = (durable_since(&frame.header), self.repeated);
                self.durable.extend(since);
                let reply = self.write(frame)?;
                Ok(flag_durable(reply, since.is_some() && !self.ignores_durable && self.repeated == repeated))
            }
            Op::CopyRange => self.copy(num, frame, now),
            Op::DataMap => Ok(self.data_map(frame, now)),
            Op::Sync => {
                let sync: Sync = frame.decode().unwrap();
                let ok = |cap: &Capability| match self.check(cap) {
                    Ok(()) => Status::Ok,
                    Err(status) => status,
                };
                let results = sync.chunks.iter().map(|chunk| ok(&chunk.capability)).collect();
                Ok(Outgoing::reply(&frame.header, &Synced { results }))
            }
            _ => Err(Status::UnknownOp),
        }
    }

    pub(crate) fn zero(&mut self, chunk: ChunkId, offset: u32, epoch: SizeEpoch) {
        self.epochs.insert(chunk, epoch);
        if let Some(data) = self.chunks.get_mut(&chunk) {
            let from = usize::try_from(offset).unwrap().min(data.len());
            data[from..].fill(0);
        }
    }

    /// Returns, for each block of a chunk, whether it holds data.
    pub(crate) fn stored_blocks(&self, chunk: ChunkId) -> impl Iterator<Item = bool> {
        let blocks = self.chunks.get(&chunk).into_iter().flat_map(|data| data.chunks(4096));
        blocks.map(|block| block != [0; 4096])
    }

    fn data_map(&self, frame: &Frame, now: Micros) -> Outgoing {
        let (cap, _) = Capability::from_bytes(&frame.meta).unwrap();
        let blocks: Vec<bool> = self.stored_blocks(cap.chunk).collect();
        let bits =
            blocks.chunks(8).map(|eight| eight.iter().rev().fold(0, |bits, bit| bits << 1 | u8::from(*bit)));
        Outgoing::reply_to(&frame.header)
            .with_words(Words { word0: cap.chunk.0, word1: now.as_ms(), word2: 1, word3: 0 })
            .with_meta(bits.collect())
    }

    fn check(&self, cap: &Capability) -> Result<(), Status> {
        match self.versions.get(&cap.chunk) {
            Some(version) if *version != cap.version => Err(Status::WrongChunkVersion),
            _ => Ok(()),
        }
    }

    fn read(&mut self, num: ServerNum, frame: &Frame, now: Micros) -> Result<Outgoing, Status> {
        *self.reads.entry(num).or_default() += 1;
        let (cap, _) = Capability::from_bytes(&frame.meta).unwrap();
        self.check(&cap)?;
        let data = self.chunks.get(&cap.chunk).ok_or(Status::NoChunk)?;
        let words = frame.header.words;
        assert!(words.word3 <= IO_MAX, "read exceeds the request limit");
        let from = usize::try_from(words.word2).unwrap() / 4096 * 4096;
        let to = usize::try_from(words.word2 + words.word3).unwrap().div_ceil(4096) * 4096;
        let mut blocks = data[from.min(data.len())..to.min(data.len())].to_vec();
        if self.stale.contains_key(&num) {
            blocks.fill(0xee);
        }
        let blocks = &blocks[..];
        let crcs: Vec<u8> = block_crcs(blocks).flat_map(|crc| crc.0.to_le_bytes()).collect();
        let stamp = now.as_ms().saturating_sub(self.stale.get(&num).copied().unwrap_or(0));
        let reply = Outgoing::reply_to(&frame.header)
            .with_words(Words { word0: cap.chunk.0, word1: stamp, word2: 1, word3: 0 })
            .with_meta(Bytes::from(crcs))
            .with_payload(Bytes::copy_from_slice(blocks));
        Ok(reply)
    }

    fn copy(&mut self, num: ServerNum, frame: &Frame, now: Micros) -> Result<Outgoing, Status> {
        let CopyRange { capability, op, done, range, from } = frame.decode().unwrap();
        let there = Range { offset: from.offset, ..range };
        let read =
            ReadRequest { capability: from.capability, range: there, at_rest: false, is_of_lane: false }
                .to_message(Op::Read);
        let blocks = self.read(num, &arrive(read), now).map_err(|_| Status::NoSource)?;
        let (payload, mut crcs) = (bytes_read(&arrive(blocks), there).unwrap(), Vec::new());
        part_crcs(range.offset, std::slice::from_ref(&payload), &mut crcs);
        let (ranges, create) = (vec![range], Vec::new());
        let meta = WriteMeta { capability, op, done, ranges, crcs, zeros: false, create, note: None };
        self.write(&Frame { header: frame.header, meta: meta.to_bytes().into(), payload })
    }

    fn write(&mut self, frame: &Frame) -> Result<Outgoing, Status> {
        let meta = WriteMeta::from_bytes(&frame.meta, frame.payload.len()).unwrap();
        assert!(frame.payload.len() <= IO_MAX as usize, "write exceeds the request limit");
        let cap = meta.capability;
        self.check(&cap)?;
        if self.finalized.contains(&cap.chunk) {
            return Err(Status::BadCapability);
        }
        if self.epochs.get(&cap.chunk).is_some_and(|epoch| cap.size_epoch < *epoch) {
            return Err(Status::OldEpoch);
        }
        let known = self.chunks.contains_key(&cap.chunk);
        assert!(known || !meta.create.is_empty(), "the first write must name the members");
        let (done, ops) = self.ops.entry((cap.session, cap.chunk)).or_default();
        assert!(meta.op.0 < meta.done.0 + 64, "beyond the window");
        *done = (*done).max(meta.done);
        assert!(meta.op >= *done, "an id below done came back");
        if !ops.insert(meta.op) {
            self.repeated += 1;
            return Ok(Outgoing::reply_to(&frame.header));
        }
        let done = *done;
        ops.retain(|op| *op >= done);
        self.applied += 1;
        self.ranges.push(meta.ranges.len());
        let data = self.chunks.entry(cap.chunk).or_default();
        if meta.zeros {
            for range in &meta.ranges {
                let end = data.len();
                let within = |at: u32| usize::try_from(at).unwrap().min(end);
                data[within(range.offset)..within(range.end())].fill(0);
            }
            return Ok(Outgoing::reply_to(&frame.header));
        }
        let mut payload = frame.payload.as_ref();
        let mut crcs = meta.crcs.iter();
        for range in &meta.ranges {
            let (part, rest) = payload.split_at(usize::try_from(range.len).unwrap());
            payload = rest;
            let (from, to) = (usize::try_from(range.offset).unwrap(), usize::try_from(range.end()).unwrap());
            assert!(to <= usize::try_from(self.chunk_size).unwrap());
            let mut at = from;
            while at < to {
                let stop = (at / 4096 + 1) * 4096;
                let stop = stop.min(to);
                let crc = dfs_proto::checksum::crc32c(&part[at - from..stop - from]);
                assert_eq!(Some(&crc.0), crcs.next());
                at = stop;
            }
            if data.len() < to {
                resize(data, to.next_multiple_of(4096));
            }
            data[from..to].copy_from_slice(part);
        }
        Ok(Outgoing::reply_to(&frame.header))
    }
}
