//! Names a file from [`Filesystem::create_atomic`](crate::fs::Filesystem::create_atomic).

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::File;
use crate::Error;
use crate::fs::atomic::{CHANGED, PublishOptions};
use crate::fs::error::{Cause, Result};
use crate::fs::metadata::Metadata;
use crate::fs::view::View;

impl File {
    /// Syncs a file from [`Filesystem::create_atomic`](crate::fs::Filesystem::create_atomic) and gives it its name. Readers see
    /// either the old file or the complete new one, which is durable when the call returns. The file stays open.
    ///
    /// A replaced file goes to the trash as an earlier version. It passes on its owner, group, mode (without setuid and
    /// setgid), ACL and goal, but no other extended attributes. Its other hard links keep the old contents.
    ///
    /// # Errors
    /// Those of `create_atomic`, and the following. After a refusal, the call can be repeated.
    /// - `EEXIST`, `ESTALE`: the [`Condition`](crate::fs::Condition) is not met.
    /// - `ENOENT`: a parent directory is missing.
    /// - `EIO`: written data was lost, or the session expired.
    /// - `ETIMEDOUT`: the file may have been published. It accepts no further write or `publish`.
    /// - `EINVAL`: the file has a name already.
    ///
    /// # Cancellation
    /// A call that is cancelled while it syncs the data publishes nothing. Afterwards, it runs to its end.
    pub async fn publish(&self, options: &PublishOptions) -> Result<Metadata> {
        let publication = options.to_publication().map_err(|error| self.error("publish")(error.into()))?;
        let data_version = options.data_version();
        let published = async {
            let (turn, open) = (self.turn().await, Arc::clone(&self.open));
            if !open.staged.load(Ordering::SeqCst) {
                return Err(Cause::Other(libc::EINVAL, "the file has a name already"));
            }
            // Not a change of the session, so that other calls never wait for the data of a cancelled upload.
            let sync = async move {
                if let Err(error) = open.view.client().sync_staged(&open.handle).await {
                    _ = open.failure.set(if error == Error::Stale { Error::Io } else { error });
                }
                open.check_failure().map(|()| turn)
            };
            let (view, open) = (&self.open.view, Arc::clone(&self.open));
            let turn = view.run_task(sync).await?;
            let name = async move {
                let _turn = turn;
                let attempt = |view: View| {
                    let (open, publication) = (&open, &publication);
                    async move { view.publish(&open.handle, &open.path, publication, data_version).await }
                };
                let published = open.view.until_stable(attempt).await;
                match published {
                    Ok(_) => open.staged.store(false, Ordering::SeqCst),
                    // The file may have its name, so a later write could be neither kept nor discarded.
                    Err(Error::TimedOut) => _ = open.failure.set(Error::TimedOut),
                    Err(_) => {}
                }
                published
            };
            view.session.run_change(view.caller().uid, name).await
        };
        published.await.map(Metadata).map_err(|cause| self.error("publish")(explain(cause)))
    }
}

fn explain(cause: Cause) -> Cause {
    match cause {
        Cause::Client(Error::Busy) => CHANGED,
        // ESTALE is reserved for the condition.
        Cause::Client(Error::Stale) => Cause::Client(Error::Io),
        Cause::Client(Error::CROSS_EXPORT) => {
            Cause::Other(libc::EXDEV, "the path has moved into another export; write the file again")
        }
        _ => cause,
    }
}
