//! Reconstructs a range of a data fragment from the same range of k other fragments.
//!
//! Every reconstructed block is verified against the chunk's checksum table, which each parity fragment carries (E4).

use bytes::Bytes;
use dfs_proto::chunk::Range;
use dfs_proto::coding::{self, FragmentPlace, Shape, StripePlace, matches_entries, table_from_bytes};
use dfs_proto::units::BLOCK_SIZE;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};

use crate::chunk::ChunkOps;
use crate::chunk::coded::{Attempt, Miss, Part};
use crate::deadline::Until;
use crate::net::Net;
use crate::rpc::Refused;

/// A range of a fragment, and from a parity fragment the table entries of the blocks to reconstruct.
type Fetched = (Bytes, Option<Vec<u32>>);

impl<N: Net> ChunkOps<N> {
    pub(super) async fn reconstruct(&self, stripe: &StripePlace, part: Part, until: Until) -> Attempt {
        let (code, skip) = (stripe.shape.code, part.range.offset % BLOCK_SIZE);
        let blocks = Range { offset: part.range.offset - skip, len: part.range.blocks() * BLOCK_SIZE };
        let present =
            (0..).zip(&stripe.fragments).filter_map(|(number, fragment)| Some((number, (*fragment)?)));
        let mut others: Vec<(u8, FragmentPlace)> =
            present.filter(|(number, _)| *number != part.number).collect();
        others
            .sort_by_key(|(_, it)| (self.rpc.has_failed_lately(it.member.server), self.rpc.is_lagging(*it)));
        let (mut others, needed) = (others.into_iter(), usize::from(code.data));
        let (mut running, mut awaited) = (FuturesUnordered::new(), Vec::new());
        let (mut pieces, mut entries, mut worst) = (Vec::new(), None, Miss::Unavailable);
        while pieces.len() < needed {
            if pieces.len() + running.len() + others.len() < needed {
                return Ok(Err(worst));
            }
            for (number, fragment) in
                others.by_ref().take(needed.saturating_sub(pieces.len() + awaited.len()))
            {
                awaited.push(fragment);
                let lost = Part { range: blocks, ..part };
                let fetched = self.fetch_piece(stripe.shape, (number, fragment), lost, until);
                running.push(fetched.map(move |fetched| (number, fragment.member.server, fetched)));
            }
            let oldest = awaited.first().copied().filter(|_| others.len() > 0);
            let overdue = async {
                self.rpc.lags(oldest?, (blocks.len, 1), until.cap(self.env.config.chunk_deadline)).await;
                Some(())
            };
            tokio::select! {
                biased;
                Some((number, server, fetched)) = running.next() => {
                    awaited.retain(|other| other.member.server != server);
                    match fetched? {
                        Ok((bytes, table)) => {
                            pieces.push((number, bytes));
                            entries = entries.or(table);
                        }
                        Err(miss) => worst = worst.max(miss),
                    }
                }
                // Its request stays in flight, and another fragment is asked too.
                Some(()) = overdue => {
                    awaited.remove(0);
                }
            }
        }
        let pieces: Vec<(u8, &[u8])> = pieces.iter().map(|(number, bytes)| (*number, &bytes[..])).collect();
        let decoded = coding::decode(code, &pieces, &[part.number]).and_then(|mut all| all.pop());
        let Some(data) =
            decoded.filter(|data| entries.is_some_and(|entries| matches_entries(data, &entries)))
        else {
            log::error!(fragment = part.number; "discarding reconstructed blocks: checksum mismatch");
            return Ok(Err(Miss::Corrupt));
        };
        Ok(Ok(Bytes::from(data).slice(skip as usize..(skip + part.range.len) as usize)))
    }

    /// Reads the whole blocks of `lost` from another fragment.
    async fn fetch_piece(
        &self,
        shape: Shape,
        (number, fragment): (u8, FragmentPlace),
        lost: Part,
        until: Until,
    ) -> Result<Result<Fetched, Miss>, Refused> {
        let data = self.read_fragment(fragment, lost.range, until);
        if number < shape.code.data {
            return Ok(data.await?.map(|bytes| (bytes, None)));
        }
        let first = shape.blocks_of(lost.number).0 + lost.range.offset / BLOCK_SIZE;
        let table = self.read_fragment(fragment, shape.table_range(first, lost.range.blocks()), until);
        let (data, table) = futures_util::future::join(data, table).await;
        Ok(match (data?, table?) {
            (Ok(bytes), Ok(table)) => Ok((bytes, Some(table_from_bytes(&table)))),
            (Err(miss), _) | (_, Err(miss)) => Err(miss),
        })
    }
}
