//! Metrics of the cluster's security settings.

use std::fmt;

use dfs_admin::{Page, state};
use dfs_proto::security::{DataPath, Mode, SecurityReport};

pub(super) fn write(page: &mut Page<'_>, report: &SecurityReport) -> fmt::Result {
    let modes = [("open", Mode::Open), ("mixed", Mode::Mixed), ("secure", Mode::Secure)];
    let help = "1 for the cluster's security mode: open, mixed (during a conversion) or secure";
    let rows = modes.map(|(name, mode)| (vec![("mode", name.to_owned())], state(report.mode == mode)));
    page.gauges("dfs_master_security_mode_state", help, rows)?;
    let help = "1 if the leader or a chunk server listens beyond loopback";
    page.gauge("dfs_master_beyond_loopback_state", help, state(report.beyond_loopback))?;
    let help = "1 if connections to chunk servers are authenticated but not encrypted";
    let value = state(report.data_path == DataPath::AuthenticateOnly);
    page.gauge("dfs_master_authenticate_only_state", help, value)
}
