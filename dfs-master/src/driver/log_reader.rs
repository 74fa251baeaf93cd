//! Reads checkpoints and log segments from another master, for a member that catches up and for a backup.

use std::time::Duration;

use dfs_proto::checksum::crc32c;
use dfs_proto::conn::{CallError, Conn, Reply};
use dfs_proto::control::{LogBytes, ReadLog};
use dfs_proto::request::Request;
use dfs_proto::status::Status;

/// The source limits the bytes per second that it sends to all readers of its log, and prefers chunk servers.
const OVERLOADED_PAUSE: Duration = Duration::from_millis(20);

/// Sends a request, and repeats it while the source is overloaded.
pub(crate) async fn call<R: Request>(
    conn: &Conn,
    request: &R,
    timeout: Duration,
) -> Result<Reply<R::Reply>, CallError> {
    loop {
        match conn.call(request, timeout).await {
            Err(CallError::Status(Status::Overloaded, _)) => tokio::time::sleep(OVERLOADED_PAUSE).await,
            reply => return reply,
        }
    }
}

/// Reads a part of a file. Returns `None` if it was corrupted in transfer.
pub(crate) async fn read_part(
    conn: &Conn,
    read: &ReadLog,
    timeout: Duration,
) -> Result<Option<Reply<LogBytes>>, CallError> {
    let reply = call(conn, read, timeout).await?;
    Ok((crc32c(&reply.payload) == reply.body.crc).then_some(reply))
}
