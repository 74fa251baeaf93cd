//! Writes checkpoints on a separate thread, and then prunes the log segments that they cover.
//!
//! A failure is reported to the core after a delay. While deletions wait for a checkpoint, the core would
//! otherwise request one every second, and each writes the whole state.

use std::sync::Arc;
use std::time::Duration;

use dfs_master::core::Input;
use dfs_master::core::state::checkpoint::StateImage;
use dfs_master::wal::{CheckpointError, CheckpointStore, EntryId, LogConfig};
use dfs_proto::ids::{LogIndex, Term};

use super::clock;
use crate::driver::{Driver, Inner};

/// Until the next is tried after the first that failed, and twice as long after each further one: a disk that was full is
/// looked at soon, and one that fails is not written to all the time.
const AGAIN: Duration = Duration::from_secs(60);
/// A quarter of an hour then.
const DOUBLED_MAX: u32 = 4;

impl Driver {
    pub(super) fn start_checkpoint(
        self: &Arc<Driver>,
        inner: &mut Inner,
        index: LogIndex,
        term: Term,
        image: StateImage,
    ) {
        if inner.checkpoint_running {
            inner.inputs.push_back(Input::CheckpointFailed { index });
            return;
        }
        inner.checkpoint_running = true;
        let driver = Arc::clone(self);
        let thread = std::thread::Builder::new().name("snapshot".into()).spawn(move || {
            let began = clock::mono();
            let written = driver.write_checkpoint(EntryId { index, term }, &image);
            if written.is_ok() {
                driver.stats.checkpoint_written(began, clock::mono());
            }
            // The image's pages go before the core is told: they cost memory while they are shared.
            drop(image);
            let input = match written {
                Ok(()) => Input::CheckpointDone { index, term },
                Err(error) => {
                    let pause = driver.pause_after_failure();
                    log::error!(
                        "checkpoint at {index} failed: {error}; the log keeps growing; retrying in {} s",
                        pause.as_secs()
                    );
                    std::thread::sleep(pause);
                    Input::CheckpointFailed { index }
                }
            };
            let mut inner = driver.lock();
            inner.checkpoint_running = false;
            if matches!(input, Input::CheckpointDone { .. }) {
                inner.checkpoints_failed = 0;
            }
            inner.inputs.push_back(input);
            driver.drive(&mut inner);
        });
        if let Err(error) = thread {
            log::error!("checkpoint at {index} failed: cannot start a thread: {error}");
            inner.checkpoint_running = false;
            inner.inputs.push_back(Input::CheckpointFailed { index });
        }
    }

    fn pause_after_failure(&self) -> Duration {
        let mut inner = self.lock();
        let before = inner.checkpoints_failed;
        inner.checkpoints_failed = before.saturating_add(1);
        AGAIN * (1 << before.min(DOUBLED_MAX))
    }

    fn write_checkpoint(&self, id: EntryId, image: &StateImage) -> Result<(), CheckpointError> {
        let store = CheckpointStore::new(self.disk.clone(), &self.identity);
        // Beside it the log goes on.
        store.check_room(LogConfig::default().segment_bytes)?;
        let mut writer = store.begin(id, image.conf(), image.sections())?;
        image.write(&mut |section, block| writer.block(section, block))?;
        writer.finish()?;
        // The log must reach the disk up to the checkpoint before the older checkpoint's log may go.
        if let Some(older) = store.prune(id.index)? {
            let prune = self.lock().log.prune(older);
            match prune.run() {
                Ok(0) => {}
                Ok(segments) => {
                    log::info!("wrote checkpoint at {}; {segments} log segments removed", id.index)
                }
                Err(error) => log::warn!("cannot remove old log segments: {error}; will retry"),
            }
        }
        Ok(())
    }
}
