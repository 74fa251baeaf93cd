//! Sends Hadoop to another gateway when this one has lost the cluster.
//!
//! Hadoop's high-availability client tries its next address after a `StandbyException`. It makes 11 attempts without a
//! pause, so an immediate refusal would fail its call during an election, when all gateways are disconnected.

use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use tokio::time::{Instant, sleep};

use super::error::{Error, Kind, Result, error};
use super::query::Query;
use crate::gateway::Gateway;

/// How long a client with several gateways waits for this one to reconnect. Other clients get the library's timeout.
const RECONNECT_WAIT_MAX: Duration = Duration::from_secs(5);
const CHECK_EVERY: Duration = Duration::from_millis(100);

/// The failover rules for one request.
pub(super) struct Failover {
    gateway: Arc<Gateway>,
    has_alternative: bool,
}

impl Failover {
    pub(super) fn new(gateway: &Arc<Gateway>, query: &Query) -> Failover {
        let has_alternative = query.bytes("delegation").is_some_and(is_for_logical_name);
        Failover { gateway: Arc::clone(gateway), has_alternative }
    }

    /// Runs the steps before an operation. A change must not start without a session: it would wait for one, and could
    /// take effect after the client has continued elsewhere.
    pub(super) async fn prepare<T>(&self, steps: impl Future<Output = Result<T>>) -> Result<T> {
        let prepared = self.query(async {
            let output = steps.await?;
            while self.has_alternative && !self.has_session() {
                sleep(CHECK_EVERY).await;
            }
            Ok(output)
        });
        // These steps read only the gateway's state, which another gateway may still reach.
        prepared.await.map_err(|error| if error.kind == Kind::Failed { standby(error) } else { error })
    }

    /// Runs steps that change nothing, and abandons them if another gateway should take over.
    pub(super) async fn query<T>(&self, steps: impl Future<Output = Result<T>>) -> Result<T> {
        tokio::select! {
            biased;
            result = Box::pin(steps) => result.map_err(|error| self.explain(error)),
            () = self.lost(), if self.has_alternative => Err(standby("the master is unreachable or refuses it")),
        }
    }

    /// Attributes a failure to the loss of the session. After a revocation, the library reports denials.
    pub(super) fn explain(&self, error: Error) -> Error {
        if matches!(error.kind, Kind::Failed | Kind::Denied) && !self.has_session() {
            standby(error)
        } else {
            error
        }
    }

    /// Returns once the gateway has had no session for [`RECONNECT_WAIT_MAX`].
    async fn lost(&self) {
        let mut connected = Instant::now();
        while connected.elapsed() < RECONNECT_WAIT_MAX {
            sleep(CHECK_EVERY).await;
            if self.has_session() {
                connected = Instant::now();
            }
        }
    }

    fn has_session(&self) -> bool {
        self.gateway.cluster.files.session_left().is_some_and(|left| !left.is_zero())
    }
}

fn standby(reason: impl std::fmt::Display) -> Error {
    error!(Standby, "this gateway cannot use the cluster: {reason}; use another gateway or retry")
}

/// Returns whether a token's service is a logical name of Hadoop's high-availability settings.
fn is_for_logical_name(token: &[u8]) -> bool {
    let token = BASE64_URL_SAFE_NO_PAD.decode(token).unwrap_or_default();
    let fields = String::from_utf8_lossy(&token);
    fields.contains("ha-webhdfs:") || fields.contains("ha-swebhdfs:")
}
