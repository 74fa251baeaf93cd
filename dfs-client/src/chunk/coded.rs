//! Reads an erasure-coded chunk. A range comes from its data fragment or a replica for read load, and is
//! [reconstructed](super::reconstruct) if those fail or are slow.
//!
//! A fragment that cannot be read never counts as zeros (E4).

use std::pin::pin;

use bytes::{Bytes, BytesMut};
use dfs_proto::chunk::{Capability, FreshLease, HashUnit, Member, Range, ReadRequest, zeros};
use dfs_proto::coding::{FragmentPlace, StripePlace};
use dfs_proto::contents::has_block;
use dfs_proto::frame::{Frame, Outgoing};
use dfs_proto::ids::ServerNum;
use dfs_proto::meta::ChunkPlace;
use dfs_proto::planted;
use dfs_proto::request::Op;
use dfs_proto::units::BLOCK_SIZE;

use crate::chunk::ChunkOps;
use crate::deadline::Until;
use crate::error::Error;
use crate::net::{Net, NetError};
use crate::rpc::{Admission, Assignment, ChunkNext, Refused};

/// Why a range could not be read with this location.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Miss {
    Unavailable,
    /// Corrupt blocks were among the causes.
    Corrupt,
}

pub(super) type Attempt = Result<Result<Bytes, Miss>, Refused>;

/// A range of one data fragment.
#[derive(Clone, Copy, Debug)]
pub(super) struct Part {
    pub(super) number: u8,
    pub(super) range: Range,
}

impl Part {
    /// Splits the range at a block boundary, unless it lies in one block.
    fn halves(self) -> Option<[Part; 2]> {
        let Part { number, range } = self;
        let middle = (range.offset / BLOCK_SIZE + range.blocks() / 2) * BLOCK_SIZE;
        let part = |offset, end| Part { number, range: Range { offset, len: end - offset } };
        (range.blocks() > 1).then(|| [part(range.offset, middle), part(middle, range.end())])
    }
}

impl<N: Net> ChunkOps<N> {
    pub(super) async fn read_coded(
        &self,
        place: &ChunkPlace,
        stripe: &StripePlace,
        range: Range,
        until: Until,
    ) -> Attempt {
        let mut parts: Vec<Part> =
            stripe.shape.split(range).map(|(number, range)| Part { number, range }).collect();
        parts.reverse();
        let mut read = Vec::new();
        while let Some(part) = parts.pop() {
            match (self.read_part(place, stripe, part, until).await?, part.halves()) {
                (Ok(bytes), _) => read.push(bytes),
                // The corrupt blocks of different fragments rarely coincide.
                (Err(Miss::Corrupt), Some([first, second])) => parts.extend([second, first]),
                (Err(Miss::Unavailable), _) if planted!(LostFragmentIsZeros) => {
                    read.push(zeros(part.range.len))
                }
                (Err(miss), _) => return Ok(Err(miss)),
            }
        }
        let len = range.len as usize;
        Ok(Ok(match read.as_slice() {
            [] => zeros(range.len),
            [whole] if whole.len() == len => whole.clone(),
            parts => {
                let mut all = BytesMut::with_capacity(len);
                parts.iter().for_each(|part| all.extend_from_slice(part));
                // The blocks beyond the stripe are holes.
                all.resize(len, 0);
                all.freeze()
            }
        }))
    }

    async fn read_part(&self, place: &ChunkPlace, stripe: &StripePlace, part: Part, until: Until) -> Attempt {
        let has_replica = |server| place.members.iter().any(|member| member.server == server);
        let fragment = stripe.fragments[usize::from(part.number)].filter(|it| !has_replica(it.member.server));
        let members: Vec<Member> =
            place.members.iter().copied().chain(fragment.map(|it| it.member)).collect();
        let request = |server: ServerNum| match fragment {
            Some(fragment) if fragment.member.server == server => (fragment.capability, part.range),
            _ => {
                let offset = stripe.shape.blocks_of(part.number).0 * BLOCK_SIZE + part.range.offset;
                (place.capability_for(server), Range { offset, ..part.range })
            }
        };
        let reconstruct = || Box::pin(self.reconstruct(stripe, part, until));
        // Without replicas, only a reconstruction can hedge the read.
        let (sole, others) = (fragment.filter(|_| members.len() == 1), stripe.shape.code.data);
        // Otherwise each read would wait for a server that hangs, or lengthen the queue of a slow disk.
        if !members.is_empty()
            && (members.iter().all(|member| self.rpc.has_failed_lately(member.server))
                || sole.is_some_and(|fragment| self.rpc.skips(fragment)))
            && let Ok(bytes) = reconstruct().await?
        {
            return Ok(Ok(bytes));
        }
        let (mut tried, mut worst) = (Vec::new(), Miss::Unavailable);
        let mut admission = Admission::new(&self.rpc, part.range.len);
        loop {
            until.check()?;
            let first = match admission.assign(None, &members, &tried).await {
                Assignment::Member(member) => member,
                Assignment::Retry => continue,
                Assignment::Exhausted => break,
            };
            let message = |server| read_request(request(server)).to_message(Op::Read);
            let (timeouts, fresh) = (until.transfer(self.env.config.chunk_deadline), self.fresh_lease());
            let deadline = timeouts.stall;
            let (from, reply) = {
                let either = (place.chunk(), &members[..], &tried[..]);
                let mut direct = pin!(self.rpc.call_either(either, first, part.range.len, message, timeouts));
                let when_late = async {
                    let Some(fragment) = sole else {
                        self.rpc.becomes_overdue(first.server, deadline).await;
                        return reconstruct().await;
                    };
                    let is_paid = Box::pin(self.rpc.lags(fragment, (part.range.len, others), deadline)).await;
                    let attempt = reconstruct().await;
                    if is_paid && matches!(attempt, Ok(Ok(_))) {
                        self.rpc.note_outrun(fragment, others);
                    }
                    attempt
                };
                tokio::select! {
                    biased;
                    reply = &mut direct => reply,
                    Ok(Ok(bytes)) = when_late => return Ok(Ok(bytes)),
                }
            };
            sole.into_iter().for_each(|fragment| self.rpc.note_in_time(fragment));
            admission.release(reply.is_ok().then_some(from.server));
            match self.data_of(from, request(from.server), (reply, fresh), until).await? {
                Ok(bytes) => return Ok(Ok(bytes)),
                Err(miss) => worst = worst.max(miss),
            }
            tried.push(from.server);
        }
        // A replica on the fragment's server has stood in for it so far.
        if let Some(hidden) = stripe.fragments[usize::from(part.number)].filter(|_| fragment.is_none()) {
            match self.read_fragment(hidden, part.range, until).await? {
                Ok(bytes) => return Ok(Ok(bytes)),
                Err(miss) => worst = worst.max(miss),
            }
        }
        Ok(reconstruct().await?.map_err(|miss| worst.max(miss)))
    }

    pub(super) async fn read_fragment(&self, fragment: FragmentPlace, range: Range, until: Until) -> Attempt {
        let request = (fragment.capability, range);
        let (timeouts, fresh) = (until.transfer(self.env.config.chunk_deadline), self.fresh_lease());
        let message = read_request(request).to_message(Op::Read);
        let reply = self.rpc.call_server(fragment.member.server, message, timeouts).await;
        self.data_of(fragment.member, request, (reply, fresh), until).await
    }

    async fn data_of(
        &self,
        from: Member,
        (capability, range): (Capability, Range),
        (reply, fresh): (Result<Frame, NetError>, Option<FreshLease>),
        until: Until,
    ) -> Attempt {
        match reply {
            Ok(frame) => {
                Ok(self.accept(&frame, (Op::Read, range), fresh, until).await?.ok_or(Miss::Unavailable))
            }
            Err(error) => match self.after_read(capability.chunk, from, &error) {
                ChunkNext::Corrupt => Ok(Err(Miss::Corrupt)),
                ChunkNext::OldEpoch => Err(Refused::OldEpoch),
                _ => Ok(Err(Miss::Unavailable)),
            },
        }
    }

    /// Returns the bitmap of the chunk's allocated blocks. Those of a fragment that does not reply count as allocated,
    /// which `SEEK_HOLE` allows.
    pub(super) async fn coded_data_map(&self, stripe: &StripePlace, until: Until) -> Attempt {
        let mut all = vec![0_u8; stripe.shape.blocks.div_ceil(8) as usize];
        for (number, fragment) in (0..stripe.shape.code.data).zip(&stripe.fragments) {
            let query = (Op::DataMap, Range { offset: 0, len: 0 }, HashUnit::Block);
            let known = self.query_fragment(*fragment, query, until).await?;
            let (first, count) = stripe.shape.blocks_of(number);
            for block in (0..count).filter(|at| known.as_ref().is_none_or(|bits| has_block(bits, *at))) {
                all[(first + block) as usize / 8] |= 1 << ((first + block) % 8);
            }
        }
        Ok(Ok(all.into()))
    }

    /// Returns the hashes of a range from its data fragments. Fails with `NotSupported` if one of them would have to be reconstructed.
    pub(super) async fn coded_hashes(
        &self,
        stripe: &StripePlace,
        (range, unit): (Range, HashUnit),
        until: Until,
    ) -> Attempt {
        // A group can span two fragments.
        let asked = if stripe.shape.split(range).count() > 1 { HashUnit::Block } else { unit };
        let mut all = Vec::new();
        for (number, part) in stripe.shape.split(range) {
            let (fragment, query) = (stripe.fragments[usize::from(number)], (Op::ReadHashes, part, asked));
            let hashes = self.query_fragment(fragment, query, until).await?.ok_or(Error::NotSupported)?;
            all.extend(asked.padded(&hashes, part.len));
        }
        Ok(Ok(if asked == unit { all } else { unit.combine(all) }.into()))
    }

    /// Makes one attempt at a fragment, unless its server has failed lately.
    async fn query_fragment(
        &self,
        fragment: Option<FragmentPlace>,
        (op, range, unit): (Op, Range, HashUnit),
        until: Until,
    ) -> Result<Option<Bytes>, Refused> {
        let Some(fragment) = fragment.filter(|it| !self.rpc.has_failed_lately(it.member.server)) else {
            return Ok(None);
        };
        let message = read_request((fragment.capability, range)).to_message(op);
        let message = Outgoing { flags: unit.to_flags(), ..message };
        let (timeouts, fresh) = (until.transfer(self.env.config.chunk_deadline), self.fresh_lease());
        match self.rpc.call_server(fragment.member.server, message, timeouts).await {
            Ok(frame) => self.accept(&frame, (op, range), fresh, until).await,
            Err(_) => Ok(None),
        }
    }
}

fn read_request((capability, range): (Capability, Range)) -> ReadRequest {
    ReadRequest { capability, range, at_rest: false, is_of_lane: false }
}
