//! Alerts about a cluster that is not fully protected.

use dfs_proto::security::{DataPath, Mode, SecurityReport};

use super::Level;

/// Reports each gap in the protection. An open cluster on loopback has none that the network could use.
pub(super) fn check(report: &SecurityReport, emit: &mut impl FnMut(Level, String, &str)) {
    match report.mode {
        Mode::Open if report.beyond_loopback => emit(
            Level::Warning,
            "The cluster is open and listens beyond loopback".to_owned(),
            "Anyone who can reach it can read and change every file. Run `dfs secure begin` to convert it without \
             downtime.",
        ),
        Mode::Mixed => emit(
            Level::Warning,
            format!(
                "The conversion to a secure cluster is unfinished; peers without a credential: {}",
                report.plaintext_peers.len()
            ),
            "Anyone who can reach the cluster still has full access. Run `dfs join` on the machines that `dfs status` \
             lists, then `dfs secure finish`.",
        ),
        Mode::Open | Mode::Secure => {}
    }
    if report.data_path == DataPath::AuthenticateOnly {
        emit(
            Level::Warning,
            "File data is not encrypted: the data path is authenticate-only".to_owned(),
            "Anyone on the network path can read and alter it. Run `dfs secure data-path encrypt` unless the network \
             is trusted.",
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
            let mut alerts = Vec::new();
            check(&report, &mut |level, _, todo: &str| alerts.push((level, todo.to_owned())));
            assert_eq!(alerts.len(), remedies.len(), "{report:?}");
            for ((level, todo), remedy) in alerts.iter().zip(remedies) {
                assert!(*level == Level::Warning && todo.contains(remedy), "{report:?}: {todo}");
            }
        }
    }
}
