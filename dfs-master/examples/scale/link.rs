//! The connection of a simulated machine to the leader. It uses the production code for TLS and for following failovers.

use std::sync::Arc;
use std::time::Duration;

use dfs_proto::conn::{Conn, Handler, Hello, LeaderDial, Masters};

/// The deadline of a dial or a request, as in the real programs.
pub(crate) const LIMIT: Duration = Duration::from_secs(5);
/// The first and the longest pause before another attempt.
pub(crate) const RETRY_MIN: Duration = Duration::from_millis(50);
const RETRY_MAX: Duration = Duration::from_secs(1);

/// Closes its connection when the machine's task is aborted.
#[derive(Debug)]
pub(crate) struct Link(pub(crate) Conn);

impl Drop for Link {
    fn drop(&mut self) {
        self.0.close();
    }
}

/// Dials until a leader serves.
pub(crate) async fn connect(masters: &Masters, hello: &Hello, handler: Arc<dyn Handler>) -> Link {
    let dial = LeaderDial { hello: hello.clone(), handler, limit: LIMIT, near: false, follow: true };
    let mut pause = RETRY_MIN;
    loop {
        if let Ok((conn, _)) = masters.connect(&dial).await {
            return Link(conn);
        }
        tokio::time::sleep(pause).await;
        pause = (pause * 2).min(RETRY_MAX);
    }
}
