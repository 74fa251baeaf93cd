//! Finds the credentials of machines that are no longer masters.

use dfs_proto::group::GroupReport;
use dfs_proto::security::{CredentialReport, PrincipalRole};

use crate::join::master::ADMIN_PREFIX;

/// Returns the valid master credentials that no member uses, and the admin credentials that are named after such a machine.
///
/// A member that has not reported its credential keeps all those with its name, and all others too unless they are named
/// `removed`. Its credential may have been given another name.
pub(crate) fn find<'a>(
    all: &'a [CredentialReport],
    group: &GroupReport,
    removed: Option<&str>,
) -> Vec<&'a CredentialReport> {
    let masters = || all.iter().filter(|credential| credential.role == PrincipalRole::Master);
    let silent = || group.masters.iter().filter(|member| member.credential.is_none());
    let is_guessable = silent()
        .all(|member| masters().any(|credential| !credential.revoked && credential.name == member.name));
    let is_used = |credential: &CredentialReport| {
        group.masters.iter().any(|member| member.credential == Some(credential.id))
            || silent().any(|member| member.name == credential.name)
            || !(is_guessable || removed == Some(&credential.name))
    };
    let is_former_master = |host: &str| {
        let mut named = masters().filter(|credential| credential.name == host).peekable();
        named.peek().is_some()
            && !named.any(is_used)
            && group.masters.iter().all(|member| member.name != host)
    };
    let is_left = |credential: &&CredentialReport| match credential.role {
        _ if credential.revoked => false,
        PrincipalRole::Master => !is_used(credential),
        // `dfs join` names an admin after the user too. That machine may have become an administrator's desk.
        PrincipalRole::Admin => {
            let host = credential.name.strip_prefix("root@").filter(|host| removed == Some(host));
            is_former_master(host.or(credential.name.strip_prefix(ADMIN_PREFIX)).unwrap_or(&credential.name))
        }
        PrincipalRole::ChunkServer | PrincipalRole::Client | PrincipalRole::Monitor => false,
    };
    all.iter().filter(is_left).collect()
}

#[cfg(test)]
mod tests {
    use dfs_proto::ids::PrincipalId;

    use super::*;
    use crate::master::health::tests::group;

    #[test]
    fn only_unused_credentials_of_former_masters_are_left_over() {
        use PrincipalRole::{Admin, ChunkServer, Master};
        let named = [
            (Master, "m1"),
            (Master, "m2"),
            (Master, "m2"),
            (Master, "old"),
            (Admin, "admin@old"),
            (Admin, "root@old"),
            (Admin, "m2"),
        ];
        let credential = |(id, (role, name)): (u64, (PrincipalRole, &str))| CredentialReport {
            id: PrincipalId(id),
            role,
            name: name.to_owned(),
            export: None,
            created_unix_s: 0,
            renewed_unix_s: 0,
            generation: 1,
            revoked: false,
            connections: 0,
        };
        let all: Vec<_> = (1..)
            .zip(named.into_iter().chain([(ChunkServer, "old"), (Admin, "desk")]))
            .map(credential)
            .collect();
        let left = |report: &GroupReport, removed| {
            Vec::from_iter(find(&all, report, removed).iter().map(|it| it.id.0))
        };
        let mut report = group("LF");
        report.masters[0].credential = Some(PrincipalId(1));
        assert_eq!(left(&report, None), [4, 5]);
        report.masters[1].credential = Some(PrincipalId(3));
        assert_eq!((left(&report, None), left(&report, Some("old"))), (vec![2, 4, 5], vec![2, 4, 5, 6]));
        (report.masters[1].credential, report.masters[1].name) = (None, "renamed".to_owned());
        assert_eq!((left(&report, None), left(&report, Some("old"))), (vec![], vec![4, 5, 6]));
    }
}
