//! Checks E1 to E3 against the log and the servers' disks.

use std::collections::BTreeSet;

use bytes::Bytes;
use dfs_chunkserver::store::ReadMode;
use dfs_master::core::state::chunks::{ChunkMeta, Fragment, Layout, Stripe};
use dfs_proto::coding::{encode, matches_entries, table_digest, table_from_bytes};
use dfs_proto::ids::{ChunkId, ServerNum};
use dfs_proto::units::BLOCK_SIZE;

use crate::replica::Replica;
use crate::sim::World;
use crate::sim::fabric::Node;

type Broken = Option<(&'static str, String)>;

/// Returns the failures that a layout survives, apart from the replicas that come and go with the load.
fn survives(layout: &Layout) -> usize {
    layout
        .stripe()
        .map_or(layout.replicas().len().saturating_sub(1), |stripe| stripe.shape.code.parity.into())
}

impl World {
    /// Checks a master's last step.
    pub(in crate::sim) fn watch_layouts(&mut self) -> Broken {
        let ordered = std::mem::take(&mut self.fabric.ordered_deletions);
        self.shape.coding?;
        if let Some(broken) = ordered.into_iter().find_map(|chunk| self.deleted_early(chunk)) {
            return Some(broken);
        }
        let state = self.masters.state().filter(|state| state.applied != self.coding.checked)?;
        // After a lost tail, the state is no successor of the last one.
        let is_next = state.applied > std::mem::replace(&mut self.coding.checked, state.applied);
        let begun = state.storage.reserved.iter().filter(|(id, _)| !self.coding.reserved.contains(id));
        let mut busy: Vec<ServerNum> = begun.map(|(_, server)| *server).collect();
        self.coding.reserved = state.storage.reserved.keys().copied().collect();
        let map = &self.chunk_map;
        let changes = map
            .changes
            .iter()
            .filter_map(|(at, old)| Some((old.as_ref()?.layout.clone(), map.all[*at].clone())));
        let changes: Vec<_> = changes
            .filter(|(old, (_, meta))| {
                is_next && meta.layout != *old && (meta.is_coded() || old.stripe().is_some())
            })
            .collect();
        for (old, (chunk, meta)) in changes {
            if let Some((invariant, why)) = self.check_change(&old, (chunk, &meta)) {
                return Some((
                    invariant,
                    format!("chunk {chunk} changed from {old:?} to {:?}: {why}", meta.layout),
                ));
            }
            busy.extend(meta.layout.pieces(0).map(|(server, _)| server));
        }
        if !busy.is_empty() {
            self.strike_conversion(&busy);
        }
        None
    }

    fn check_change(&mut self, old: &Layout, (chunk, meta): (ChunkId, &ChunkMeta)) -> Broken {
        let (new, counts) = (&meta.layout, &mut self.coding.conversions);
        let kept = new.fragments().filter(|fragment| old.fragments().any(|other| other == *fragment)).count();
        match new.stripe() {
            None => counts.decoded += 1,
            Some(_) if kept == 0 => counts.encoded += 1,
            Some(_) if kept < new.fragments().count() => counts.replaced += 1,
            Some(_) => counts.raised += u64::from(new.replicas().len() > old.replicas().len()),
        }
        if survives(new) < survives(old) {
            return Some(("E1", "it survives fewer failures".to_owned()));
        }
        let state = self.masters.state()?;
        let hosts: BTreeSet<String> =
            new.fragments().filter_map(|it| Some(state.servers.get(it.server)?.host())).collect();
        if hosts.len() < new.fragments().count() {
            return Some(("E2", "two fragments are on one host".to_owned()));
        }
        match new.stripe() {
            Some(stripe) if kept == 0 => self.check_stripe(chunk, meta, stripe).err().map(|why| ("E1", why)),
            Some(_) => None,
            None => new.replicas().iter().find_map(|server| {
                let digest =
                    self.working_server(server)?.store_of(chunk)?.table(chunk).map(|table| table.digest.0);
                (digest.as_ref().ok() != Some(&meta.digest))
                    .then(|| ("E1", format!("{server} has {digest:?}")))
            }),
        }
    }

    /// Returns a server whose disk works.
    fn working_server(&self, server: ServerNum) -> Option<&crate::sim::server::Server> {
        let Node::Server(num) = self.fabric.server_of(server)? else { return None };
        Some(&self.servers[usize::from(num)]).filter(|server| !server.is_failing() && !server.has_crashed())
    }

    /// Checks that the stored fragments hold the chunk's data and its parity. Passes if one of their servers is down.
    pub(in crate::sim) fn check_stripe(
        &self,
        chunk: ChunkId,
        meta: &ChunkMeta,
        stripe: &Stripe,
    ) -> Result<(), String> {
        let shape = stripe.shape;
        let (span, mut stored) = ((shape.span() * BLOCK_SIZE) as usize, Vec::new());
        for (number, Fragment { id, server, .. }) in stripe.numbered() {
            let Some(store) = self.working_server(server).and_then(|it| it.store_of(id)) else {
                return Ok(());
            };
            let len = shape.fragment_blocks(number) * BLOCK_SIZE;
            let read = if len == 0 {
                Ok(Bytes::new())
            } else {
                store.read(id, 0, len, ReadMode::MayBlock).map(|it| it.data)
            };
            let mut bytes = read.map_err(|error| format!("fragment {number} on {server}: {error}"))?.to_vec();
            bytes.resize(span.max(len as usize), 0);
            stored.push(bytes);
        }
        let (data, parity) = stored.split_at(shape.code.data.into());
        let blocks = data.concat();
        self.comparisons
            .check(chunk, &Replica::of_bytes(&blocks))
            .map_err(|why| format!("the stripe {why}"))?;
        let data: Vec<&[u8]> = data.iter().map(Vec::as_slice).collect();
        for (number, bytes) in (shape.code.data..).zip(parity) {
            let entries = &table_from_bytes(&bytes[span..])[..shape.blocks as usize];
            if table_digest(entries) != meta.digest
                || !matches_entries(&blocks[..entries.len() * BLOCK_SIZE as usize], entries)
            {
                return Err(format!("the data or the table in fragment {number} is not the chunk's"));
            }
            if encode(shape.code, &data, number).as_deref() != Some(&bytes[..span]) {
                return Err(format!("fragment {number} is not the parity of the data"));
            }
        }
        Ok(())
    }

    /// Checks an order to delete a replica: a coded chunk must have no fragment on a server that is known to be down.
    fn deleted_early(&self, chunk: ChunkId) -> Broken {
        let meta = self.masters.state()?.chunks.get(chunk)?;
        let known_us = 2_000 * self.master_config.server_lease_ms;
        let is_down = |fragment: &Fragment| {
            let since =
                self.fabric.server_of(fragment.server).and_then(|node| self.coding.down_since.get(&node));
            since.is_some_and(|since| self.fabric.now_us() - since > known_us)
        };
        let lost = meta.layout.fragments().find(is_down)?;
        Some(("E3", format!("a replica of chunk {chunk} is deleted while the server of {lost:?} is down")))
    }
}
