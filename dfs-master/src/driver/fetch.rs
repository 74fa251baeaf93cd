//! Copies the leader's checkpoint file and loads it, on a separate thread.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use dfs_master::core::Input;
use dfs_master::core::state::checkpoint::StateCheckpoint;
use dfs_master::wal::{CheckpointStore, EntryId};
use dfs_proto::conn::Conn;
use dfs_proto::control::{LOG_READ_MAX, LogFile, ReadLog};
use dfs_proto::words::in_words;

use crate::driver::{Driver, Inner, log_reader};

const READ_TIMEOUT: Duration = Duration::from_secs(5);
/// The leader repeats its offer as soon as a fetch has failed, for example on a full disk.
const FAILURE_PAUSE: Duration = Duration::from_secs(1);

impl Driver {
    pub(super) fn start_fetch(self: &Arc<Driver>, inner: &mut Inner, address: String, id: EntryId) {
        let driver = Arc::clone(self);
        let thread = std::thread::Builder::new().name("fetch".into()).spawn(move || {
            let result = driver.fetch(&address, id).map_err(|error| in_words(error.as_ref()));
            if result.is_err() {
                std::thread::sleep(FAILURE_PAUSE);
            }
            driver.input(Input::CheckpointFetched { result });
        });
        if let Err(error) = thread {
            inner.inputs.push_back(Input::CheckpointFetched { result: Err(error.to_string()) });
        }
    }

    fn fetch(&self, address: &str, id: EntryId) -> anyhow::Result<StateCheckpoint> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let mut download = CheckpointStore::new(self.disk.clone(), &self.identity).download(id)?;
        runtime.block_on(async {
            let conn = self.peers.dial(address).await?;
            loop {
                match self.read_part(&conn, id, download.received()).await? {
                    bytes if bytes.is_empty() => return anyhow::Ok(()),
                    bytes => download.append(&bytes)?,
                }
            }
        })?;
        drop(runtime);
        let image = StateCheckpoint::read(download.read_back()?, || {})?;
        download.publish()?;
        Ok(image)
    }

    async fn read_part(&self, conn: &Conn, id: EntryId, offset: u64) -> anyhow::Result<bytes::Bytes> {
        let (generation, file) = (self.identity.generation, LogFile::Snapshot(id.index));
        let read = ReadLog { generation, file, offset, len: LOG_READ_MAX, before: None };
        let reply = log_reader::read_part(conn, &read, READ_TIMEOUT).await.context("cannot read it")?;
        Ok(reply.context("checksum mismatch in transfer")?.payload)
    }
}
