//! Collects the operations in flight across the cluster. Queries all connected processes concurrently, and lists those
//! that do not respond. It passes no input to the core, so it still works if the core cannot serve.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

use dfs_proto::admin::{DaemonOps, InFlight, Ops, OpsReport};
use dfs_proto::conn::{Conn, PeerSaid, Responder, Role, in_flight};
use dfs_proto::frame::{Frame, Outgoing};
use dfs_proto::status::Status;
use tokio::task::JoinSet;

use crate::driver::{Driver, clock};

/// A slower peer is reported as unresponsive. This is far below the tools' timeout for the master.
const TIMEOUT: Duration = Duration::from_secs(2);
/// The most parked requests in a report, regardless of the request.
const WAITING_MAX: u32 = 1000;
/// The most requests in flight, and the most slow ones, of all peers together. The report must fit one message.
const FLIGHTS_MAX: usize = 8192;

impl Driver {
    pub(super) fn ops_request(self: &Arc<Driver>, frame: &Frame, reply: Responder) {
        let request: Ops = match frame.decode() {
            Ok(request) => request,
            Err(error) => return reply.fail(Status::Malformed, &error.to_string()),
        };
        let head = frame.header;
        let (peers, waiting) = {
            let (inner, most) = (self.lock(), request.most.min(WAITING_MAX) as usize);
            let peers =
                inner.conns.values().filter_map(|conn| Some((name_of(conn)?, conn.clone()))).collect();
            let now = clock::now().mono;
            let mut waiting = inner.core.waiting_requests(now, request.min_us, most);
            waiting.extend(inner.core.stalled_writes(now, request.min_us));
            waiting.sort_by_key(|request| Reverse(request.age_us));
            waiting.truncate(most);
            (peers, waiting)
        };
        drop(tokio::spawn(async move {
            let report = OpsReport { daemons: gather(request, peers).await, waiting };
            reply.send(Outgoing::reply(&head, &report));
        }));
    }
}

/// Returns the name of a client or a chunk server. Tools are skipped: they have only their own request in flight.
fn name_of(conn: &Conn) -> Option<String> {
    let peer = conn.peer();
    let PeerSaid::Hello(hello) = &peer.said else { return None };
    matches!(hello.role, Role::Client | Role::ChunkServer)
        .then(|| format!("{} {}", hello.role.word(), hello.name))
}

async fn gather(request: Ops, peers: Vec<(String, Conn)>) -> Vec<DaemonOps> {
    let Ops { min_us, most } = request;
    let request = InFlight { min_us, most };
    let share = u32::try_from(FLIGHTS_MAX / peers.len().clamp(1, FLIGHTS_MAX)).unwrap_or(most);
    let of_peer = InFlight { min_us, most: most.min(share) };
    let mut tasks = JoinSet::new();
    for (name, conn) in peers {
        tasks.spawn(async move {
            let reply = conn.call(&of_peer, TIMEOUT).await;
            let reply = reply
                .inspect_err(|error| log::debug!("cannot list the requests in flight on {name}: {error}"));
            DaemonOps { name, at: reply.ok().map(|reply| reply.body) }
        });
    }
    let mut daemons = vec![DaemonOps { name: "master".to_owned(), at: Some(in_flight(&request)) }];
    while let Some(result) = tasks.join_next().await {
        // A task that panicked has no result.
        daemons.extend(result.ok());
    }
    daemons[1..].sort_by(|one, other| one.name.cmp(&other.name));
    daemons
}
