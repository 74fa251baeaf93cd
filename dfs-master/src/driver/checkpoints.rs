//! Writes checkpoints on a separate thread, and then prunes the log segments that they cover.
//!
//! A failure is reported to the core after a delay. While deletions wait for a checkpoint, the core would
//! otherwise request one every second, and each writes the whole state.

use std::sync::Arc;
use std::time::Duration;

use dfs_master::core::Input;
use dfs_master::core::state::checkpoint::StateCheckpoint;
use dfs_master::wal::{CheckpointError, CheckpointStore, EntryId};
use dfs_proto::ids::{LogIndex, Term};

use super::clock;
use crate::driver::{Driver, Inner};

/// The delay after the first failure, which doubles with each further one. A disk that was full is retried soon, and a
/// failing one is not written to constantly.
const RETRY_DELAY: Duration = Duration::from_secs(60);
/// Caps the delay at 16 minutes.
const DOUBLINGS_MAX: u32 = 4;

impl Driver {
    pub(super) fn start_checkpoint(
        self: &Arc<Driver>,
        inner: &mut Inner,
        index: LogIndex,
        term: Term,
        image: StateCheckpoint,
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
            // Drop the image before notifying the core: its pages cost memory while they are shared.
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
        RETRY_DELAY * (1 << before.min(DOUBLINGS_MAX))
    }

    fn write_checkpoint(&self, id: EntryId, image: &StateCheckpoint) -> Result<(), CheckpointError> {
        let store = CheckpointStore::new(self.disk.clone(), &self.identity);
        // Leave space for one log segment, because the log keeps growing meanwhile.
        store.check_free_space(crate::config::log_config().segment_bytes)?;
        let mut writer = store.begin(id, image.conf(), image.sections())?;
        image.write(&mut |section, block| writer.block(section, block))?;
        self.sync_audit_log(Some(id.index));
        writer.finish()?;
        // The log must be durable up to this checkpoint before the older checkpoint's log is deleted.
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
