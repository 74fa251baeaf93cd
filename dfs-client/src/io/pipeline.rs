//! Feeds the latencies of a file's reads and writes to its [`Pipeline`]s.

use std::time::Duration;

use dfs_proto::meta::ChunkPlace;

use crate::inode::{Inode, Pipeline, Started, State};
use crate::io::Io;
use crate::net::Net;

impl<N: Net> Io<N> {
    /// Records that a request of the full size has succeeded at `place`.
    pub(super) fn complete_in_pipeline(
        &self,
        (inode, pipeline): (&Inode, fn(&mut State) -> &mut Pipeline),
        place: &ChunkPlace,
        started: Started,
    ) {
        let is_new = pipeline(&mut inode.lock()).is_new();
        let fragments = place.stripe.iter().flat_map(|stripe| stripe.fragments.iter().flatten());
        let servers = place.members.iter().chain(fragments.map(|fragment| &fragment.member));
        let round_trips = servers.filter(|_| is_new).map(|member| self.rpc.round_trip(member.server));
        let round_trip = round_trips.max().unwrap_or(Duration::ZERO);
        pipeline(&mut inode.lock()).complete(started, self.env.now(), round_trip);
    }
}
