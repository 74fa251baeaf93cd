//! Runs a store's background work, such as compaction and index writes, on its disk's threads.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;

use crate::clock;
use crate::core::io::Input;
use crate::driver::disks::{DiskHandle, Ticket};
use crate::driver::heap::Peak;
use crate::driver::server::Server;

/// The pause after a step that left nothing to do.
const IDLE_PAUSE: Duration = Duration::from_secs(1);
/// The pause between the steps of a backlog. A stopping server needs such a gap to mark the disk clean.
const BUSY_PAUSE: Duration = Duration::from_millis(20);

/// Maintains the disk for as long as it is open. One step runs at a time, so none pile up on a disk that hangs.
pub(crate) async fn run(server: Arc<Server>, disk: Arc<DiskHandle>) {
    let mut logged = None;
    // The start held a header for every replica.
    let mut peak = Peak(disk.store.count());
    loop {
        let (done, result) = oneshot::channel();
        let (server, on) = (Arc::clone(&server), Arc::clone(&disk));
        // A full or closed queue drops the job, and with it the sender.
        let _queued = disk.try_submit(Ticket::UPKEEP, move || {
            let maintained = on.store.maintain(clock::wall_s());
            let suspects = on.store.take_suspects();
            if !suspects.is_empty() {
                server.input(Input::Suspects(suspects));
            }
            drop(done.send(maintained));
        });
        let mut pause = IDLE_PAUSE;
        match result.await {
            Ok(Ok(has_more)) => {
                logged = None;
                pause = if has_more { BUSY_PAUSE } else { IDLE_PAUSE };
            }
            Ok(Err(error)) => {
                let error = error.to_string();
                if logged.as_ref() != Some(&error) {
                    log::warn!(disk:% = disk.path.display(); "maintenance failed: {error}; retrying every second");
                    logged = Some(error);
                }
            }
            Err(_not_queued) => {}
        }
        if peak.has_passed(disk.store.count().saturating_sub(disk.store.resting())) {
            tokio::task::spawn_blocking(dfs_daemon::heap::trim);
        }
        tokio::time::sleep(pause).await;
    }
}
