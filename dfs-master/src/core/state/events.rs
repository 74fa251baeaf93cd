//! The bounded history of logged events.

use std::collections::VecDeque;
use std::sync::Arc;

use dfs_proto::admin::{ClusterEvent, EVENTS_MAX};

use super::State;

const CAPACITY: usize = EVENTS_MAX as usize;

pub(crate) fn push_bounded(events: &mut VecDeque<ClusterEvent>, event: ClusterEvent) {
    if events.len() >= CAPACITY {
        events.pop_front();
    }
    events.push_back(event);
}

impl State {
    pub(crate) fn add_event(&mut self, event: ClusterEvent) {
        push_bounded(Arc::make_mut(&mut self.events), event);
    }
}
