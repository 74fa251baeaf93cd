//! Keeps a program that runs on one mount and the writers of other mounts apart, with ETXTBSY.
//!
//! FUSE does not report when a program stops running. The master therefore goes by its handle, which the kernel releases
//! with the program's last mapping.

use std::time::Duration;

use dfs_client::Error;
use tokio::time::Instant;

/// How long a refused call is repeated. The kernel releases a handle a little after the exit or close that ended its use, and
/// its client reports that a little later again.
const RELEASE_WAIT: Duration = Duration::from_millis(250);
const RETRY: Duration = Duration::from_millis(25);

/// Makes an open or a truncation, and repeats it while the conflicting handle may be about to close.
pub(super) async fn unless_running<T, F: Future<Output = Result<T, Error>>>(
    call: impl Fn() -> F,
) -> Result<T, Error> {
    let mut first_refusal = None;
    loop {
        match call().await {
            Err(Error::Busy) if first_refusal.get_or_insert_with(Instant::now).elapsed() < RELEASE_WAIT => {}
            result => return result,
        }
        tokio::time::sleep(RETRY).await;
    }
}
