//! Alerts about a cluster that is not fully protected.

use dfs_proto::security::{DataPath, Mode, SecurityReport};

use super::Alerts;

/// Reports each gap in the protection. An open cluster on loopback has none that the network could use.
pub(super) fn check(report: &SecurityReport, alerts: &mut Alerts) {
    if report.mode == Mode::Open && report.beyond_loopback {
        let todo = "Anyone who can reach it can read and change every file. Run `dfs secure begin` to convert it \
                    without downtime.";
        alerts.warning("The cluster is open and listens beyond loopback", todo);
    }
    if report.mode == Mode::Mixed {
        let peers = report.plaintext_peers.len();
        let what =
            format!("The conversion to a secure cluster is unfinished; peers without a credential: {peers}");
        let todo = "Anyone who can reach the cluster still has full access. Run `dfs join` on the machines that \
                    `dfs status` lists, then `dfs secure finish`.";
        alerts.warning(what, todo);
    }
    if report.data_path == DataPath::AuthenticateOnly {
        let todo = "Anyone on the network path can read and alter it. Run `dfs secure data-path encrypt` \
                    unless the network is trusted.";
        alerts.warning("File data is not encrypted: the data path is authenticate-only", todo);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::admin::alerts::Level;

    #[test]
    fn each_gap_has_a_warning_with_its_remedy() {
        use DataPath::{AuthenticateOnly, Encrypt};
        for (mode, data_path, beyond_loopback, remedies) in [
            (Mode::Open, Encrypt, false, &[][..]),
            (Mode::Open, Encrypt, true, &["dfs secure begin"]),
            (Mode::Mixed, Encrypt, false, &["dfs secure finish"]),
            (Mode::Mixed, AuthenticateOnly, true, &["dfs secure finish", "data-path encrypt"]),
            (Mode::Secure, Encrypt, true, &[]),
            (Mode::Secure, AuthenticateOnly, true, &["data-path encrypt"]),
        ] {
            let report = SecurityReport { mode, data_path, beyond_loopback, ..SecurityReport::default() };
            let mut alerts = Alerts::default();
            check(&report, &mut alerts);
            let alerts = Vec::from_iter(alerts.0.into_iter().map(|alert| (alert.level, alert.todo)));
            assert_eq!(alerts.len(), remedies.len(), "{report:?}");
            for ((level, todo), remedy) in alerts.iter().zip(remedies) {
                assert!(*level == Level::Warning && todo.contains(remedy), "{report:?}: {todo}");
            }
        }
    }
}
