//! Fetches reports from the leader, for a follower's status page.

use std::sync::Arc;
use std::time::Duration;

use dfs_proto::conn::Conn;
use dfs_proto::request::Request;
use parking_lot::Mutex;

use super::Driver;

/// A leader that takes longer is about to be replaced.
const LIMIT: Duration = Duration::from_secs(1);

/// The connection of the last call, and its address.
#[derive(Debug, Default)]
pub(super) struct LeaderLink(Mutex<Option<(String, Conn)>>);

impl LeaderLink {
    fn replace(&self, link: Option<(String, Conn)>) -> Option<(String, Conn)> {
        std::mem::replace(&mut self.0.lock(), link)
    }
}

/// Closes a connection whose call has failed or was abandoned.
struct Lent(Option<Conn>);

impl Drop for Lent {
    fn drop(&mut self) {
        self.0.iter().for_each(Conn::close);
    }
}

impl Driver {
    /// Sends a request to the master at `address`. Calls must not overlap.
    pub(crate) async fn call_at<R: Request>(
        self: &Arc<Driver>,
        address: &str,
        request: &R,
    ) -> Result<R::Reply, String> {
        let call = async {
            let conn = match self.leader_link.replace(None) {
                Some((known, conn)) if known == address && !conn.is_closed() => conn,
                other => {
                    drop(Lent(other.map(|(_, conn)| conn)));
                    self.peers.dial(address).await?
                }
            };
            let mut lent = Lent(Some(conn.clone()));
            let reply = conn.call(request, LIMIT).await?.body;
            self.leader_link.replace(lent.0.take().map(|conn| (address.to_owned(), conn)));
            anyhow::Ok(reply)
        };
        let reply =
            tokio::time::timeout(LIMIT, call).await.map_err(|_| "the leader does not respond".to_owned())?;
        reply.map_err(|error| error.to_string())
    }
}
