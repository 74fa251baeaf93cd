//! Serves the ioctl of `dfs warm`.

use dfs_client::data_cache::{WarmAction, Warmed};
use dfs_daemon::mount_cache::{Action, parse_request};
use fuser::{Errno, FileHandle, ReplyIoctl};

use super::Context;

pub(super) fn ioctl(cx: Context<'_>, handle: FileHandle, input: &[u8], reply: ReplyIoctl) {
    let Context { shared, caller, .. } = cx;
    let Some((action, range)) = parse_request(input) else { return reply.error(Errno::EINVAL) };
    let Some(file) = shared.files.get(handle.0) else { return reply.error(Errno::EBADF) };
    let Some(cache) = shared.disk_cache.clone() else { return reply.error(Errno::EOPNOTSUPP) };
    let action = match action {
        Action::Fetch => WarmAction::Fetch,
        Action::Check => WarmAction::Check,
        Action::Evict => WarmAction::Evict,
    };
    let client = shared.client.clone();
    let operation = async move {
        cache.started().await;
        let bytes = u32::try_from(range.end - range.start).unwrap_or(u32::MAX);
        let _permit = cache.warming.acquire_many(bytes).await;
        Box::pin(client.warm(&file, range, action)).await
    };
    shared.tasks.run_or_cancel(caller.pid, operation, move |result| match result {
        Ok(Warmed { cached, fetched, missing, uncacheable }) => {
            reply.ioctl(0, [cached, fetched, missing, uncacheable].map(u64::to_ne_bytes).as_flattened())
        }
        Err(code) => reply.error(code),
    });
}
