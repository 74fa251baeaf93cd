//! The request ids of mutations. The master caches a reply until its id is below the client's lowest unanswered id.

use std::collections::BTreeSet;

use dfs_proto::ids::RequestId;

/// The ids of one session.
#[derive(Clone, Debug, Default)]
pub(crate) struct RequestIds {
    last: u64,
    unanswered: BTreeSet<u64>,
}

impl RequestIds {
    /// Continues after a predecessor's last id.
    pub(crate) fn after(last: u64) -> RequestIds {
        RequestIds { last, unanswered: BTreeSet::new() }
    }

    pub(crate) fn take(&mut self) -> RequestId {
        self.last += 1;
        self.unanswered.insert(self.last);
        RequestId(self.last)
    }

    pub(crate) fn retire(&mut self, id: RequestId) {
        assert!(self.unanswered.remove(&id.0), "request {id:?} was retired twice");
    }

    pub(crate) fn lowest_unanswered(&self) -> RequestId {
        RequestId(self.unanswered.first().copied().unwrap_or(self.last + 1))
    }

    /// Returns the id that [`RequestIds::take`] will return next.
    pub(crate) fn next(&self) -> RequestId {
        RequestId(self.last + 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lowest_unanswered_id_waits_for_the_oldest_reply() {
        let mut ids = RequestIds::default();
        assert_eq!(ids.lowest_unanswered(), RequestId(1));
        let (a, b) = (ids.take(), ids.take());
        ids.retire(b);
        assert_eq!((ids.lowest_unanswered(), ids.next()), (a, RequestId(3)));
        ids.retire(a);
        assert_eq!(ids.lowest_unanswered(), RequestId(3));
    }
}
