//! Fills the mounts' disk caches, so that later steps meet cached data.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, ensure};

use super::Programs;
use crate::real::clock;

/// Covers the finalization of all chunks.
const WARM_LIMIT: Duration = Duration::from_secs(50);

impl Programs {
    /// Closes all files, and repeats `dfs warm` on each mount until all data is cached.
    pub(super) fn warm_caches(&mut self, bin: &Path) -> anyhow::Result<()> {
        self.open.clear();
        self.log_step("warm the caches".to_owned());
        let began = clock::now();
        for (_, mount) in
            self.mounts.iter().enumerate().filter(|(number, _)| self.faulty_mount != Some(*number))
        {
            loop {
                let output = Command::new(bin.join("dfs")).arg("warm").arg(mount).output()?;
                if output.status.success() {
                    break;
                }
                let why = String::from_utf8_lossy(&output.stderr);
                ensure!(clock::now().saturating_sub(began) < WARM_LIMIT, "dfs warm keeps failing: {why}");
                std::thread::sleep(Duration::from_secs(1));
            }
        }
        Ok(())
    }

    pub(super) fn count_cache_hits(&self, bin: &Path) -> anyhow::Result<()> {
        for mount in &self.mounts {
            let output = Command::new(bin.join("dfs")).args(["--json", "cache"]).arg(mount).output()?;
            let status: serde_json::Value = serde_json::from_slice(&output.stdout)?;
            let bytes = status[0]["hit_bytes"].as_u64().context("dfs cache shows no hits")?;
            self.report(|report| report.cached_bytes += bytes);
        }
        Ok(())
    }
}
