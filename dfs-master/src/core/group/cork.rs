//! Lets the driver batch the log writes and appends of several steps.

use crate::core::Core;
use crate::core::io::Effect;

impl Core {
    /// Lets the records of the following steps share one log write and one message to each follower. Nothing that they
    /// propose or receive makes progress until [`Core::uncork`]. It has no effect on a master that is alone.
    pub fn cork(&mut self) {
        self.engine.raft_mut().cork();
    }

    /// Appends to `out` the messages and writes that have accumulated since [`Core::cork`].
    pub fn uncork(&mut self, out: &mut Vec<Effect>) {
        self.engine.raft_mut().uncork();
        self.send_peer_messages();
        self.persist_ready();
        self.engine.take_effects(out);
    }
}
