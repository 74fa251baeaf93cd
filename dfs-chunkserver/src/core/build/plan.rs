//! Decides which ranges a build fetches from which sources. It does no I/O.
//!
//! The work is divided into steps, each over one range of the source's fragments or replicas. A step fetches the data
//! fragments that it wants. If one is unavailable, it fetches any k fragments and decodes. A step that meets too much
//! corruption is split, because the corrupt blocks of different fragments rarely coincide. A verification fetches all its sources.

use std::collections::BTreeMap;

use bytes::Bytes;
use dfs_proto::checksum::HOLE;
use dfs_proto::chunk::Member;
use dfs_proto::coding::{FRAGMENTS_MAX, Shape, matches_entries, table_digest, table_from_bytes};
use dfs_proto::control::{BuildChunk, BuildSource, FRAGMENT_VERSION, Product};
use dfs_proto::ids::{ChunkId, ChunkVersion};
use dfs_proto::status::Status;
use dfs_proto::units::{BLOCK_SIZE, IO_MAX};

use crate::core::io::{Combine, Output, Piece, WantedPiece};

const STEP_BLOCKS: u32 = IO_MAX / BLOCK_SIZE;
/// Steps begin while fewer pieces than this are being fetched or written. At least two steps run at a time.
const PIECES_MAX: usize = 8;

/// A replica or fragment to fetch from.
#[derive(Clone, Copy, Debug)]
pub(super) struct Source {
    pub(super) chunk: ChunkId,
    pub(super) version: ChunkVersion,
    pub(super) member: Member,
}

pub(super) enum Action {
    /// Nothing can be done until a fetch or a disk operation ends.
    Wait,
    /// Fetch `count` blocks for a step, or with `None` the stripe's table.
    Fetch { step: Option<u32>, source: u8, from: Source, first: u32, count: u32 },
    /// Verify and write the pieces of a step.
    Combine(u32, Box<Combine>),
    /// All steps are done. `digest` is that of the chunk's blocks that they covered. A parity fragment ends with `table`.
    Finish { digest: u128, table: Option<(u32, Vec<u32>)> },
    /// The build cannot succeed.
    Fail(Status),
}

pub(super) enum Fetched {
    Blocks(Vec<u32>, Bytes),
    Corrupt,
    Unavailable,
}

/// A set of sources, one bit per number.
type Set = u16;

fn numbers(set: Set) -> impl Iterator<Item = u8> + Clone {
    (0..FRAGMENTS_MAX).filter(move |number| set >> number & 1 == 1)
}

#[derive(Debug, Default)]
struct Step {
    count: u32,
    /// The data fragments that it needs. Replicas all count as fragment 0.
    wanted: Set,
    pieces: Vec<Piece>,
    /// The sources that have been asked, and those that have yet to reply or have corrupt blocks.
    asked: Set,
    pending: Set,
    corrupt: Set,
    /// The chunk's first block in each piece that is on the disk.
    combining: Option<Vec<u32>>,
}

#[derive(Debug)]
pub(super) struct Plan {
    sources: Vec<Option<Source>>,
    /// The source's geometry and digest, if it is a stripe.
    stripe: Option<(Shape, u128)>,
    product: Product,
    only_verifies: bool,
    salvages: bool,
    /// Sources that did not reply. No later step waits for them.
    unavailable: Set,
    /// The stripe's table, the parity fragments that may still be asked for it, and whether one is being asked.
    table: Option<Vec<u32>>,
    table_sources: Set,
    awaits_table: bool,
    /// The ranges that no step has begun, last first.
    todo: Vec<(u32, u32)>,
    /// By their first block.
    steps: BTreeMap<u32, Step>,
    /// The table entries of the chunk, as far as steps have established them.
    entries: Vec<u32>,
}

impl Plan {
    /// Returns `None` if the request is invalid for chunks of `chunk_blocks`.
    pub(super) fn new(request: &BuildChunk, chunk_blocks: u32) -> Option<Plan> {
        let (sources, stripe): (Vec<Option<Source>>, _) = match &request.source {
            &BuildSource::Replicas { chunk, version, ref members } => {
                (members.iter().map(|&member| Some(Source { chunk, version, member })).collect(), None)
            }
            BuildSource::Stripe { shape, digest, fragments } => {
                let is_valid = shape.is_sound() && fragments.len() == usize::from(shape.code.width());
                let source = |(chunk, member)| Source { chunk, version: FRAGMENT_VERSION, member };
                let sources = fragments.iter().map(|fragment| fragment.map(source)).collect();
                (is_valid && shape.blocks <= chunk_blocks).then_some((sources, Some((*shape, *digest))))?
            }
        };
        let (range, blocks) = match (request.product, stripe) {
            (Product::Blocks { first, count }, _) if first.checked_add(count)? > chunk_blocks => return None,
            (Product::Blocks { first, count }, None) => (first..first + count, first + count),
            (Product::Blocks { .. }, Some((shape, _))) => (0..shape.span(), shape.blocks),
            (Product::Parity(number), Some((shape, _)))
                if (shape.code.data..shape.code.width()).contains(&number) =>
            {
                (0..shape.span(), shape.blocks)
            }
            (Product::Parity(_), _) => return None,
        };
        let steps = range.clone().step_by(STEP_BLOCKS as usize);
        let mut plan = Plan {
            sources: (sources.len() <= FRAGMENTS_MAX.into()).then_some(sources)?,
            stripe,
            product: request.product,
            only_verifies: request.to.is_none(),
            salvages: request.salvages,
            unavailable: 0,
            table: None,
            table_sources: 0,
            awaits_table: false,
            todo: steps.map(|first| (first, STEP_BLOCKS.min(range.end - first))).rev().collect(),
            steps: BTreeMap::new(),
            entries: vec![HOLE; blocks as usize],
        };
        plan.table_sources =
            stripe.map_or(0, |(shape, _)| plan.usable() >> shape.code.data << shape.code.data);
        Some(plan)
    }

    fn usable(&self) -> Set {
        let present = self.sources.iter().rev().fold(0, |set, source| set << 1 | Set::from(source.is_some()));
        present & !self.unavailable
    }

    fn fetch(&self, step: Option<u32>, source: u8, first: u32, count: u32) -> Action {
        let from = self.sources[usize::from(source)].expect("only usable sources are chosen");
        Action::Fetch { step, source, from, first, count }
    }

    pub(super) fn next_action(&mut self) -> Action {
        if self.awaits_table {
            return Action::Wait;
        }
        if let (Some(source), Some((shape, _))) = (numbers(self.table_sources).next(), self.stripe) {
            self.awaits_table = true;
            return self.fetch(None, source, shape.span(), shape.table_range(0, shape.blocks).blocks());
        }
        if self.only_verifies && (self.unavailable != 0 || self.table.is_none()) {
            return Action::Fail(if self.unavailable == 0 { Status::Corrupt } else { Status::NoSource });
        }
        loop {
            self.begin_steps();
            let firsts: Vec<u32> = self.steps.keys().copied().collect();
            if let Some(action) = firsts.iter().find_map(|first| self.advance(*first)) {
                return action;
            }
            if self.steps.is_empty() && self.todo.is_empty() {
                return self.finish();
            }
            // A step that was split has left parts to begin.
            if self.steps.len() == firsts.len() {
                return Action::Wait;
            }
        }
    }

    fn begin_steps(&mut self) {
        let pieces = |step: &Step| step.asked.count_ones().max(step.wanted.count_ones()) as usize;
        while (self.steps.len() < 2 || self.steps.values().map(pieces).sum::<usize>() < PIECES_MAX)
            && let Some((first, count)) = self.todo.pop()
        {
            let wanted = self.wanted(first, count);
            if wanted != 0 {
                self.steps.insert(first, Step { count, wanted, ..Step::default() });
            }
        }
    }

    /// Returns the data fragments whose blocks in this range the product needs.
    fn wanted(&self, at: u32, blocks: u32) -> Set {
        let Some((shape, _)) = self.stripe else { return 1 };
        let is_wanted = |number: &u8| match self.product {
            Product::Parity(_) => true,
            Product::Blocks { .. } if self.only_verifies => true,
            Product::Blocks { first, count } => {
                let start = u32::from(*number) * shape.span() + at;
                start.max(first) < (start + blocks).min(first + count).min(shape.blocks)
            }
        };
        (0..shape.code.data).filter(is_wanted).fold(0, |set, number| set | 1 << number)
    }

    fn advance(&mut self, first: u32) -> Option<Action> {
        let (usable, stripe) = (self.usable(), self.stripe);
        let step = self.steps.get_mut(&first).filter(|step| step.combining.is_none())?;
        let got = step.pieces.iter().fold(0, |set: Set, piece| set | 1 << piece.number);
        let (left, count) = (usable & !step.asked, step.count);
        let expected = got | step.pending;
        let is_direct = step.wanted & !(expected | left) == 0;
        let next = match stripe {
            Some(_) if self.only_verifies => numbers(left).next(),
            // Steps take turns among the replicas.
            None if expected == 0 => {
                numbers(left).cycle().nth((first / STEP_BLOCKS) as usize % usize::from(FRAGMENTS_MAX))
            }
            Some(_) if step.wanted & left != 0 => numbers(step.wanted & left).next(),
            Some((shape, _)) if !is_direct && expected.count_ones() < shape.code.data.into() => {
                numbers(left).next()
            }
            None | Some(_) => None,
        };
        if let Some(source) = next {
            step.asked |= 1 << source;
            step.pending |= 1 << source;
            return Some(self.fetch(Some(first), source, first, count));
        }
        if step.pending != 0 {
            return None;
        }
        let is_decodable = stripe.is_some_and(|(shape, _)| got.count_ones() >= shape.code.data.into());
        if step.wanted & !got == 0 || (is_decodable && self.table.is_some()) {
            return Some(self.combine(first));
        }
        if step.corrupt != 0 && count > 1 {
            self.steps.remove(&first);
            self.todo.extend([(first + count / 2, count - count / 2), (first, count / 2)]);
            return None;
        }
        if self.unavailable != 0 || (step.corrupt == 0 && !is_decodable && !self.salvages) {
            return Some(Action::Fail(Status::NoSource));
        }
        if !self.salvages {
            return Some(Action::Fail(Status::Corrupt));
        }
        step.wanted &= got;
        Some(self.combine(first))
    }

    fn combine(&mut self, at: u32) -> Action {
        let span = self.stripe.map_or(0, |(shape, _)| shape.span());
        let step = self.steps.get_mut(&at).expect("the step is in progress");
        let pieces = std::mem::take(&mut step.pieces);
        let wanted = |number: u8| {
            let first = u32::from(number) * span + at;
            let entry = |block: u32| self.table.as_ref().and_then(|table| table.get(block as usize).copied());
            let decoded = || (first..first + step.count).map(|block| entry(block).unwrap_or(HOLE)).collect();
            WantedPiece {
                number,
                first,
                decoded: pieces.iter().all(|piece| piece.number != number).then(decoded),
            }
        };
        let wanted: Vec<WantedPiece> = numbers(step.wanted).map(wanted).collect();
        step.combining = Some(wanted.iter().map(|piece| piece.first).collect());
        let output = match self.product {
            Product::Blocks { first, count } => Output::Blocks { first, end: first + count },
            Product::Parity(number) => Output::Parity { number, at },
        };
        let code = self.stripe.map(|(shape, _)| shape.code);
        Action::Combine(at, Box::new(Combine { to: None, code, pieces, wanted, output }))
    }

    fn finish(&mut self) -> Action {
        let digest = table_digest(&self.entries);
        match (self.product, self.stripe) {
            (Product::Parity(_), Some((_, of_chunk))) if digest != of_chunk => Action::Fail(Status::Corrupt),
            (Product::Parity(_), Some((shape, _))) => {
                Action::Finish { digest, table: Some((shape.span(), std::mem::take(&mut self.entries))) }
            }
            _ => Action::Finish { digest, table: None },
        }
    }

    pub(super) fn fetched(&mut self, step: Option<u32>, source: u8, fetched: Fetched) {
        let Some(first) = step else { return self.table_fetched(source, fetched) };
        let Some(step) = self.steps.get_mut(&first) else { return };
        step.pending &= !(1 << source);
        match fetched {
            Fetched::Blocks(entries, data) if entries.len() == step.count as usize => {
                let number = if self.stripe.is_some() { source } else { 0 };
                step.pieces.push(Piece { number, entries, data });
            }
            Fetched::Corrupt => step.corrupt |= 1 << source,
            Fetched::Blocks(..) | Fetched::Unavailable => self.unavailable |= 1 << source,
        }
    }

    /// Takes a parity fragment's table if it has the chunk's digest. A verification needs that of every one.
    fn table_fetched(&mut self, source: u8, fetched: Fetched) {
        self.awaits_table = false;
        self.table_sources &= !(1 << source);
        self.table = match fetched {
            Fetched::Blocks(entries, data) => {
                let piece = Piece { number: source, entries, data };
                let bytes = Some(piece.with_holes()).filter(|bytes| matches_entries(bytes, &piece.entries));
                let has_digest =
                    |table: &Vec<u32>| self.stripe.is_some_and(|(_, digest)| table_digest(table) == digest);
                bytes.map(|bytes| table_from_bytes(&bytes)).filter(has_digest)
            }
            Fetched::Corrupt => None,
            Fetched::Unavailable => {
                self.unavailable |= 1 << source;
                None
            }
        };
        if self.table.is_some() != self.only_verifies {
            self.table_sources = 0;
        }
    }

    /// Ends a step whose wanted pieces have these table entries.
    pub(super) fn combined(&mut self, first: u32, entries: &[u32]) {
        let Some(Step { count, combining: Some(firsts), .. }) = self.steps.remove(&first) else { return };
        for (first, entries) in firsts.into_iter().zip(entries.chunks(count as usize)) {
            self.entries.iter_mut().skip(first as usize).zip(entries).for_each(|(to, entry)| *to = *entry);
        }
    }
}
