//! Alerts about the masters' disks and memory.

use dfs_proto::group::{MasterUsage, Shortage};

use super::{Alerts, Level};

pub(super) fn check(masters: &[MasterUsage], alerts: &mut Alerts) {
    for MasterUsage { name, resources, .. } in masters {
        for shortage in resources.shortages() {
            let level = if shortage == Shortage::DiskFull { Level::Critical } else { Level::Warning };
            let mut remedy = format!("{}.", shortage.remedy());
            remedy[..1].make_ascii_uppercase();
            alerts.add(level, format!("Master {name}: {}", shortage.text()), &remedy);
        }
    }
}
