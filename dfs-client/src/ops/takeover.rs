//! The session's id, and the end of a dead client's session.

use dfs_proto::ids::SessionId;

use crate::client::Client;
use crate::net::{Net, NetError};

impl<N: Net> Client<N> {
    /// Returns the id of the current session.
    #[must_use]
    pub fn session(&self) -> SessionId {
        self.shared.session.id()
    }

    /// Ends the session of a client that is known to be dead. Its opens and grants end at once, and the servers reject
    /// its writes in flight. Do not use this for a client that is merely unresponsive.
    ///
    /// # Errors
    /// If no master accepts the request. The session then ends with its lease.
    pub async fn end_session_of_dead(&self, session: SessionId) -> Result<(), NetError> {
        self.shared.end_dead_session(session).await
    }
}
