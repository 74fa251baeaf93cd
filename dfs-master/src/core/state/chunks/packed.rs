//! The in-memory layout of a chunk's entry: 52 bytes for nearly every chunk, plus an overflow entry for the few that do
//! not fit.

use std::sync::Arc;

use dfs_proto::ids::{ChunkVersion, ConfigNum, Ino, OpenNum, ServerNum};
use dfs_proto::units::ChunkIndex;

use super::{ChunkMeta, ChunkSlot, ChunkState, Layout, Members, Stripe};

/// The number of members stored inline. Goals above 4 are rare.
const INLINE: usize = 4;

const OPEN: u8 = 1;
const SYNCED: u8 = 1 << 1;
const WRITTEN: u8 = 1 << 2;
const CODED: u8 = 1 << 3;

/// A chunk's entry. Server number 0 is never assigned, so it marks an unused element of `members`.
#[derive(Clone, Copy, Debug)]
pub(super) struct Packed {
    /// Split in halves, so that the entry needs only 4-byte alignment.
    ino: [u32; 2],
    version: ChunkVersion,
    config: ConfigNum,
    open_num: OpenNum,
    index: u32,
    members: [ServerNum; INLINE],
    /// Split in quarters, for the same reason.
    digest: [u32; 4],
    unwritten_epochs: u16,
    flags: u8,
}

const _: () = assert!(size_of::<Packed>() == 52);

/// The overflow entry, for fields that do not fit in [`Packed`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Rest {
    fence: Option<ChunkVersion>,
    learners: Vec<ServerNum>,
    leaving: Option<ServerNum>,
    /// Members after the first four.
    members: Vec<ServerNum>,
    /// The upper half of the index.
    index: u32,
    lossy: ChunkVersion,
    others: Vec<ChunkSlot>,
    made_for: Option<ChunkSlot>,
    stripe: Option<Arc<Stripe>>,
}

/// Returns the low `N` words of a number, low first.
fn split<const N: usize>(value: impl Into<u128>) -> [u32; N] {
    let bytes = value.into().to_le_bytes();
    std::array::from_fn(|at| u32::from_le_bytes(bytes.as_chunks().0[at]))
}

fn joined(quarters: [u32; 4]) -> u128 {
    quarters.iter().rev().fold(0, |digest, quarter| digest << 32 | u128::from(*quarter))
}

fn join_halves(low: u32, high: u32) -> u64 {
    u64::from(high) << 32 | u64::from(low)
}

impl Packed {
    pub(super) fn pack(meta: &ChunkMeta) -> (Packed, Option<Rest>) {
        let [index, index_high] = split(meta.index.0);
        let list = meta.layout.replicas().as_slice();
        let (near, far) = list.split_at(list.len().min(INLINE));
        let mut members = [ServerNum(0); INLINE];
        members[..near.len()].copy_from_slice(near);
        let flag = |on: bool, bit: u8| if on { bit } else { 0 };
        let packed = Packed {
            ino: split(meta.ino.0),
            version: meta.version,
            config: meta.config,
            open_num: meta.open_num,
            unwritten_epochs: meta.unwritten_epochs,
            index,
            members,
            digest: split(meta.digest),
            flags: flag(meta.open, OPEN)
                | flag(meta.synced, SYNCED)
                | flag(meta.written, WRITTEN)
                | flag(meta.is_coded(), CODED),
        };
        let rest = Rest {
            fence: (!meta.is_active()).then(|| meta.fence()),
            learners: meta.learners.clone(),
            leaving: meta.leaving,
            members: far.to_vec(),
            index: index_high,
            lossy: meta.lossy,
            others: meta.others.clone(),
            made_for: meta.made_for,
            stripe: meta.layout.stripe().cloned(),
        };
        (packed, (rest != Rest::default()).then_some(rest))
    }

    /// Returns whether a sought server holds a piece. Calls `rest` only if the holders may not all fit into the entry.
    pub(super) fn has_member<'a>(
        &self,
        is_sought: impl Fn(ServerNum) -> bool,
        rest: impl FnOnce() -> Option<&'a Rest>,
    ) -> bool {
        let overflows = self.members[INLINE - 1].0 != 0 || self.flags & CODED != 0;
        let holds = |rest: &Rest| {
            let mut fragments = rest.stripe.iter().flat_map(|stripe| stripe.numbered());
            rest.members.iter().any(|server| is_sought(*server))
                || fragments.any(|(_, it)| is_sought(it.server))
        };
        self.members.iter().any(|server| is_sought(*server)) || (overflows && rest().is_some_and(holds))
    }

    pub(super) fn unpack(&self, rest: Option<&Rest>) -> ChunkMeta {
        let (mut members, empty) = (Members::default(), Rest::default());
        let rest = rest.unwrap_or(&empty);
        for server in self.members.iter().filter(|server| server.0 != 0).chain(&rest.members) {
            members.push(*server);
        }
        ChunkMeta {
            version: self.version,
            config: self.config,
            open_num: self.open_num,
            unwritten_epochs: self.unwritten_epochs,
            state: rest.fence.map_or(ChunkState::Active, ChunkState::Recovering),
            layout: Layout::new(members, rest.stripe.clone()),
            learners: rest.learners.clone(),
            leaving: rest.leaving,
            open: self.flags & OPEN != 0,
            synced: self.flags & SYNCED != 0,
            written: self.flags & WRITTEN != 0,
            digest: joined(self.digest),
            lossy: rest.lossy,
            ino: Ino(join_halves(self.ino[0], self.ino[1])),
            index: ChunkIndex(join_halves(self.index, rest.index)),
            others: rest.others.clone(),
            made_for: rest.made_for,
        }
    }
}
