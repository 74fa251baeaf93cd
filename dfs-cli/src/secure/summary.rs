//! The security settings in words, for `dfs status` and `dfs doctor`.

use dfs_proto::security::{DataPath, Mode, SecurityReport};

/// The most machines that are listed by name.
const NAMED: usize = 5;

/// One statement about a cluster's security.
#[derive(PartialEq, Eq, Debug)]
pub(crate) struct Statement {
    pub(crate) label: &'static str,
    pub(crate) text: String,
    /// The remedy, if this is a warning.
    pub(crate) remedy: Option<&'static str>,
}

pub(crate) fn statements(report: &SecurityReport) -> Vec<Statement> {
    let (text, remedy) = match report.mode {
        Mode::Open if report.beyond_loopback => (
            "open, and listening beyond loopback: anyone who can reach it can read and change all files",
            Some("convert it with `dfs secure begin`"),
        ),
        Mode::Open => ("open, on loopback only: all users of its machine are trusted", None),
        Mode::Mixed if report.plaintext_peers.is_empty() => (
            "mixed, which is not secure: all connected machines have joined, but others need no credential",
            Some("run `dfs secure finish`"),
        ),
        Mode::Mixed => (
            &*format!("mixed, which is not secure; yet to join: {}", listed(&report.plaintext_peers)),
            Some("run `dfs join` on each, then `dfs secure finish`"),
        ),
        Mode::Secure => (&*format!("secure (mutual TLS), {} credentials", report.credentials), None),
    };
    let mut all = vec![Statement { label: "security", text: text.to_owned(), remedy }];
    if report.mode == Mode::Secure || report.data_path == DataPath::AuthenticateOnly {
        let remedy = (report.data_path == DataPath::AuthenticateOnly)
            .then_some("on an untrusted network, run `dfs secure data-path encrypt`");
        all.push(Statement { label: "data path", text: data_path(report.data_path).to_owned(), remedy });
    }
    all
}

pub(crate) fn data_path(setting: DataPath) -> &'static str {
    match setting {
        DataPath::Encrypt => "encrypt: file data is encrypted on the network",
        DataPath::AuthenticateOnly => {
            "authenticate-only: file contents and paths can be read and altered on the network path"
        }
    }
}

fn listed(peers: &[String]) -> String {
    match peers.split_at_checked(NAMED) {
        Some((named, rest @ [_, ..])) => {
            format!("{} and {} more (see `dfs status --json`)", named.join(", "), rest.len())
        }
        Some(_) | None => peers.join(", "),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_exposed_settings_are_warnings() {
        for (mode, beyond_loopback, data_path, warnings) in [
            (Mode::Open, false, DataPath::Encrypt, 0),
            (Mode::Open, true, DataPath::Encrypt, 1),
            (Mode::Mixed, false, DataPath::Encrypt, 1),
            (Mode::Mixed, true, DataPath::AuthenticateOnly, 2),
            (Mode::Secure, true, DataPath::Encrypt, 0),
            (Mode::Secure, true, DataPath::AuthenticateOnly, 1),
        ] {
            let report = SecurityReport { mode, beyond_loopback, data_path, ..SecurityReport::default() };
            assert_eq!(
                statements(&report).iter().filter_map(|one| one.remedy).count(),
                warnings,
                "{report:?}"
            );
        }
    }

    #[test]
    fn long_lists_of_machines_are_shortened() {
        let peers: Vec<String> = (1..=7).map(|n| n.to_string()).collect();
        assert_eq!(listed(&peers[..5]), "1, 2, 3, 4, 5");
        assert_eq!(listed(&peers), "1, 2, 3, 4, 5 and 2 more (see `dfs status --json`)");
    }
}
