//! Reads checkpoints and log segments from another master, for a member that catches up and for a backup.

use std::time::Duration;

use dfs_proto::checksum::crc32c;
use dfs_proto::conn::{CallError, Conn, Reply};
use dfs_proto::control::{LogBytes, ReadLog};
use dfs_proto::request::Request;
use dfs_proto::status::Status;

/// The source limits the bytes per second that it sends to all readers of its log, and prefers chunk servers.
const OVERLOADED_PAUSE: Duration = Duration::from_millis(20);
/// A source that refuses one request for this long counts as failed.
const OVERLOADED_MAX: Duration = Duration::from_secs(60);

/// Sends a request, and repeats it for a while if the source is overloaded.
pub(crate) async fn call<R: Request>(
    conn: &Conn,
    request: &R,
    timeout: Duration,
) -> Result<Reply<R::Reply>, CallError> {
    while_overloaded(OVERLOADED_MAX, || conn.call(request, timeout)).await
}

async fn while_overloaded<T, F: Future<Output = Result<T, CallError>>>(
    limit: Duration,
    mut call: impl FnMut() -> F,
) -> Result<T, CallError> {
    let began = tokio::time::Instant::now();
    loop {
        match call().await {
            Err(CallError::Status(Status::Overloaded, _)) if began.elapsed() < limit => {
                tokio::time::sleep(OVERLOADED_PAUSE).await;
            }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn overloaded_source_is_retried_only_up_to_the_limit() {
        let call = |limit, mut refusals: u32| {
            while_overloaded(limit, move || {
                let reply = if refusals == 0 {
                    Ok(())
                } else {
                    Err(CallError::Status(Status::Overloaded, String::new()))
                };
                refusals = refusals.saturating_sub(1);
                std::future::ready(reply)
            })
        };
        assert!(call(OVERLOADED_MAX, 2).await.is_ok());
        assert!(matches!(
            call(OVERLOADED_PAUSE, u32::MAX).await,
            Err(CallError::Status(Status::Overloaded, _))
        ));
    }
}
