//! Keeps the addresses behind the masters' host names in a file, so that a master can restart while the name service is down.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use dfs_proto::conn::resolver::{self, Known};

use crate::driver::Driver;

const FILE: &str = "names.json";
const POLL: Duration = Duration::from_secs(1);

/// Lets lookups fall back on the stored addresses. A missing or damaged file counts as empty.
pub(crate) fn load(data: &Path) {
    let text = std::fs::read(data.join(FILE)).unwrap_or_default();
    resolver::assume(serde_json::from_slice(&text).unwrap_or_default());
}

impl Driver {
    /// Resolves all members' names, and stores each change. A follower would otherwise first need them in an election.
    pub(crate) async fn maintain_names(self: Arc<Driver>) {
        let mut stored = Known::new();
        loop {
            let masters = self.lock().core.group_view().masters;
            resolver::prefetch(masters.iter().map(|master| master.address.as_str()));
            tokio::time::sleep(POLL).await;
            let known = resolver::known();
            if known == stored {
                continue;
            }
            stored.clone_from(&known);
            let driver = Arc::clone(&self);
            let store = move || dfs_disk::replace_file(&driver.disk, FILE, &serde_json::to_vec(&known)?);
            if let Ok(Err(error)) = tokio::task::spawn_blocking(store).await {
                log::warn!("cannot write {FILE}: {error}; a restart will need the name service");
            }
        }
    }
}
