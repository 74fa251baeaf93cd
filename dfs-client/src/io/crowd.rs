//! Prefetches from the following chunks while many clients stream the same file.
//!
//! Ordinary read-ahead keeps a crowd queued at the replicas of one chunk while the file's other servers are idle.
//! Servers report how many clients stream a chunk. If these outnumber its replicas, the client also fetches from later
//! chunks on other servers, until it uses about one server per reader. The memory budget bounds how far it gets ahead.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use dfs_proto::ids::Handle;
use dfs_proto::units::ChunkIndex;

use crate::inode::{Inode, Mapped, Plan, Slot, State};
use crate::io::Io;
use crate::net::Net;
use crate::split::window;

/// A stream that has not read for this long loses its prefetched data.
const IDLE: Duration = Duration::from_secs(10);
/// Most chunks that are considered, including the current one.
const CHUNKS_MAX: u64 = 12;

impl<N: Net> Io<N> {
    /// Advances the prefetch after a sequential read at `offset`.
    pub(super) fn follow_crowd(
        self: &Arc<Self>,
        inode: &Arc<Inode>,
        state: &mut State,
        owner: Handle,
        offset: u64,
        plan: Plan,
    ) {
        let is_ours = match state.crowd.stream().filter(|_| state.crowd.is_watched()) {
            Some((handle, _)) => handle == owner || !state.handles.contains(handle),
            None => plan.ahead_to < state.visible_size(),
        };
        if is_ours && state.crowd.was_reported() {
            state.crowd.follow(owner, offset, self.env.now());
            self.start_prefetch(inode, state);
        } else if is_ours {
            // Everything before that offset will have been requested when `join_crowds` continues from it.
            state.crowd.follow(owner, plan.ahead_to, self.env.now());
        }
    }

    /// Starts the prefetch of streams whose chunks have got lanes. In a crowd, their first replies can take seconds.
    pub(crate) fn join_crowds(self: &Arc<Self>) {
        for inode in self.inodes.all() {
            let Some(offset) = inode.lock().crowd.active_offset(self.env.now()) else { continue };
            let io = Arc::clone(self);
            self.env.spawn(async move {
                let chunk_size = io.session.facts().chunk_size;
                let (first, end) =
                    (chunk_size.locate(offset).0, chunk_size.chunks_for(inode.lock().visible_size()));
                for index in (first.0..end).take(2) {
                    let Some(lanes) = io.chunks.count_lanes(&inode, ChunkIndex(index)).await else {
                        continue;
                    };
                    let mut state = inode.lock();
                    state.crowd.note_readers(lanes.into(), io.env.now());
                    io.start_prefetch(&inode, &mut state);
                }
            });
        }
    }

    fn start_prefetch(self: &Arc<Self>, inode: &Arc<Inode>, state: &mut State) {
        self.prefetch_later_chunks(inode, state);
        if state.crowd.begin_watch() {
            self.env.spawn(Arc::clone(self).evict_when_idle(Arc::clone(inode)));
        }
    }

    fn prefetch_later_chunks(self: &Arc<Self>, inode: &Arc<Inode>, state: &mut State) {
        let Some((owner, offset)) = state.crowd.stream() else { return };
        if !state.may_cache() || !state.gate.is_open() || !state.handles.contains(owner) {
            return;
        }
        let chunk_size = self.session.facts().chunk_size;
        let step = window(chunk_size);
        let per_chunk = u64::from(chunk_size.bytes()) / step;
        let (current, _) = chunk_size.locate(offset);
        let (readers, mut servers) = (state.crowd.readers(self.env.now()), BTreeSet::new());
        for index in current.0..current.0 + CHUNKS_MAX {
            if servers.len() >= readers {
                return;
            }

            let windows = (index * per_chunk).max(offset / step)
                ..((index + 1) * per_chunk).min(state.visible_size().div_ceil(step));
            let pending = windows.clone().filter(|at| state.ahead().is_pending(*at)).count();
            let missing: Vec<u64> = windows.filter(|at| !state.ahead().contains(*at)).collect();
            if missing.is_empty() {
                continue;
            }
            let unused = match state.locations().get(ChunkIndex(index)) {
                Some(Mapped::Place(place)) if !place.lanes.is_empty() => {
                    // Consecutive windows are on different servers, so the chunk needs one in flight for each.
                    let lanes = usize::from(place.lanes[0].lane.count.get());
                    for at in missing.into_iter().take(lanes.saturating_sub(pending)) {
                        self.prefetch_window(inode, state, owner, at, step);
                    }
                    continue;
                }
                Some(Mapped::Place(place)) => {
                    place.members.iter().filter(|member| servers.insert(member.server)).count()
                }
                Some(Mapped::Hole) => continue,
                // The first fetch also looks up the locations of the chunks after it.
                None if pending == 0 => return self.prefetch_window(inode, state, owner, missing[0], step),
                None => return,
            };
            if index == current.0 {
                continue;
            }
            for at in missing.into_iter().take(unused.saturating_sub(pending)) {
                self.prefetch_window(inode, state, owner, at, step);
            }
        }
    }

    /// Fetches window number `at` if memory allows, and continues the prefetch when it has arrived.
    fn prefetch_window(
        self: &Arc<Self>,
        inode: &Arc<Inode>,
        state: &mut State,
        owner: Handle,
        at: u64,
        step: u64,
    ) {
        let (start, len) = (at * step, step.min(state.visible_size() - at * step));
        let Some(far) = self.env.memory.reserve_far(len).filter(|_| !state.buffer.overlaps(start, len))
        else {
            return;
        };
        let fetch = self.add_slot(inode, state, at, Slot::new(start, len, owner, Some(far)));
        let (io, inode) = (Arc::clone(self), Arc::clone(inode));
        self.env.spawn(async move {
            fetch.await;
            io.prefetch_later_chunks(&inode, &mut inode.lock());
        });
    }

    async fn evict_when_idle(self: Arc<Self>, inode: Arc<Inode>) {
        loop {
            let before = inode.lock().crowd.stream();
            tokio::time::sleep(IDLE).await;
            let mut state = inode.lock();
            if state.crowd.stream() == before {
                state.crowd.end_watch();
                return self.env.memory.free(state.evict_ahead(|_, slot| slot.is_far()));
            }
        }
    }
}
