//! Measures a disk's free space and latency, and empties its trash.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::MissedTickBehavior;

use crate::clock;
use crate::core::io::Input;
use crate::driver::disks::{DiskHandle, Ticket};
use crate::driver::server::Server;
use crate::store::SHORT_RESERVES;

/// Intervals at which disks are measured, and at which their trash is checked.
const SPACE_EVERY: Duration = Duration::from_secs(2);
const TRASH_EVERY: Duration = Duration::from_secs(60);
/// Minimum time between the extra measurements that follow deletions and refused writes.
const REMEASURE_PAUSE: Duration = Duration::from_millis(200);
/// Trash checks that a deleted replica survives, which makes one hour (D3).
const TRASH_CHECKS: usize = 60;

/// Attends to a disk for as long as it is open. The trash's hour counts in this process's running time, so setting the
/// clock forward does not shorten it.
pub(crate) async fn run(server: Arc<Server>, disk: Arc<DiskHandle>) {
    let mut space = tokio::time::interval(SPACE_EVERY);
    let mut trash = tokio::time::interval(TRASH_EVERY);
    trash.set_missed_tick_behavior(MissedTickBehavior::Delay);
    // The trash's mark at each check, oldest first.
    let mut marks = VecDeque::with_capacity(TRASH_CHECKS + 1);
    loop {
        tokio::select! {
            _ = space.tick() => {
                measure_on_thread(&server, &disk);
                disk.probe();
            }
            _ = trash.tick() => {
                marks.push_back(disk.store.trash_mark());
                if marks.len() > TRASH_CHECKS && let Some(mark) = marks.pop_front() {
                    let on = Arc::clone(&disk);
                    let _queued = disk.try_submit(Ticket::UPKEEP, move || empty_trash(&on, mark));
                }
            }
        }
    }
}

/// Measures all disks whenever [`Server::remeasure`] asks for it. Never returns.
pub(crate) async fn remeasure(server: Arc<Server>) {
    loop {
        server.remeasure.notified().await;
        // Extra jobs must not pile up on a disk that hangs.
        for disk in server.disks().iter().filter(|disk| disk.overdue_s(clock::now()).is_none()) {
            measure_on_thread(&server, disk);
        }
        tokio::time::sleep(REMEASURE_PAUSE).await;
    }
}

fn measure_on_thread(server: &Arc<Server>, disk: &Arc<DiskHandle>) {
    let (server, on) = (Arc::clone(server), Arc::clone(disk));
    // A disk with a full queue is measured next time.
    let _queued = !disk.is_stuck() && disk.try_submit(Ticket::UPKEEP, move || measure(&server, &on));
}

/// Reports a disk's free space to the core. Trash counts as free, so a disk that is short of space empties it at once.
pub(crate) fn measure(server: &Arc<Server>, disk: &DiskHandle) {
    let mut space = disk.measure();
    if space.as_ref().is_ok_and(|space| space.trash > 0 && space.free < SHORT_RESERVES * space.reserve) {
        empty_trash(disk, u64::MAX);
        space = disk.measure();
    }
    match space {
        Ok(space) => server.input(Input::DiskSpace {
            disk: disk.ix,
            total_bytes: space.total,
            free_bytes: space.free,
            reclaimable_bytes: space.trash + space.garbage,
        }),
        Err(error) => log::warn!(disk:% = disk.path.display(); "{error}"),
    }
}

fn empty_trash(disk: &DiskHandle, mark: u64) {
    if let Err(error) = disk.store.empty_trash(mark) {
        log::warn!(disk:% = disk.path.display(); "cannot empty the trash: {error}; retrying later");
    }
}
