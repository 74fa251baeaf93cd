//! The `dispatch` folder.

mod takeover;

use crate::net::Net;
use crate::rpc::RpcEvents;
use crate::shared::Shared;

impl<N: Net> RpcEvents for Shared<N> {
    fn on_link_lost(&self) {
        self.forget_absent();
        self.end_promises();
    }

    fn on_outcome_unknown(&self) {
        self.doubt_all();
    }
}
