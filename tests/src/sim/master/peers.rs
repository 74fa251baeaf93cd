//! A simulated master's traffic with the other members: messages and checkpoint transfers.

use dfs_disk::read_file;
use dfs_master::core::Input;
use dfs_master::core::raft::Envelope;
use dfs_master::core::state::checkpoint::StateCheckpoint;
use dfs_master::wal::{CheckpointStore, EntryId, checkpoint};
use dfs_proto::conn::Role;
use dfs_proto::frame::Outgoing;
use dfs_proto::request::Op;
use dfs_sim_disk::SimDisk;

use super::{Master, Running, TIMER_FETCH};
use crate::sim::fabric::{Fabric, Node, NodeEvent, Origin};
use crate::sim::node_of_address;

impl Master {
    /// Returns the member whose checkpoint is to be read, if the event ends a transfer.
    pub(in crate::sim) fn fetch_source(&self, what: &NodeEvent) -> Option<Node> {
        let (source, _) = self.running.as_ref()?.fetching?;
        matches!(what, NodeEvent::Timer(TIMER_FETCH)).then_some(source)
    }
}

impl Running {
    pub(super) fn send_peer(&mut self, fabric: &mut Fabric, address: &str, envelope: &Envelope) {
        let origin = Origin {
            node: self.node,
            role: Role::Master,
            name: "master".to_owned(),
            server: None,
            boot: None,
        };
        // The real transport drops messages while it reconnects or its queue is full.
        if let Some(to) = node_of_address(address).filter(|to| *to != self.node && !fabric.one_in(200)) {
            self.peers.notify(fabric, &origin, to, Outgoing::new(Op::Replicate).with_meta(envelope.encode()));
        }
    }

    pub(super) fn start_fetch(&mut self, fabric: &mut Fabric, address: &str, id: EntryId) {
        self.fetching = Some((node_of_address(address).unwrap_or(self.node), id));
        let longest_us = if fabric.one_in(4) { 1_500_000 } else { 50_000 };
        let delay = fabric.between(500, longest_us);
        fabric.timer(self.node, delay, TIMER_FETCH);
    }

    /// `source` is the other member's disk, if it can be reached.
    pub(super) fn finish_fetch(&mut self, disk: &SimDisk, source: Option<&SimDisk>) {
        let Some((_, id)) = self.fetching.take() else { return };
        let fetch = || {
            let source = source.ok_or_else(|| anyhow::anyhow!("the source is unreachable"))?;
            let mut download = CheckpointStore::new(disk.clone(), &self.identity).download(id)?;
            download.append(&read_file(source, &checkpoint::path(id.index), usize::MAX)?)?;
            let image = StateCheckpoint::read(download.read_back()?, || {})?;
            download.publish()?;
            anyhow::Ok(image)
        };
        self.inputs
            .push_back(Input::CheckpointFetched { result: fetch().map_err(|error| error.to_string()) });
    }
}
