//! Keeps the masters' addresses in the credential, so that a new process finds the group after the masters that it was
//! configured with are gone.
//!
//! The list has the current members first, and then the other addresses that have led to them. It is used only together
//! with an address that it contains. A restored copy of the cluster accepts the same credential, and a command for that
//! copy must not reach the original.

use std::io;

use super::Keyring;
use crate::conn::{Endpoint, MasterList, PeerAddr, endpoint_of};
use crate::security::{Credential, PrincipalRole};

/// The most addresses in a credential. A group has at most 7 members.
const ADDRESSES_MAX: usize = 16;

/// Whether an address list that is unknown to the credential replaces the one in it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Configured {
    /// The list replaces the credential's, because it is a daemon's configuration.
    Permanently,
    /// The credential keeps its list, because the new one is for a single command.
    Once,
}

impl Keyring {
    /// Returns the remembered addresses that belong with `configured` and are not in it.
    #[must_use]
    pub fn other_masters(&self, configured: &MasterList) -> Vec<Endpoint> {
        let stored = self.credential().map(|credential| endpoints(&credential.masters)).unwrap_or_default();
        let (given, others): (Vec<_>, _) =
            stored.into_iter().partition(|it| configured.endpoints().contains(it));
        if given.is_empty() { Vec::new() } else { others }
    }

    /// Stores the `members` that an authenticated leader has listed. A failure is only logged, since the list is a hint.
    pub fn remember_masters(&self, members: &[String], configured: &MasterList, how: Configured) {
        let update = |credential: Credential| {
            let masters = merged(&credential.masters, members, configured, how)?;
            Some(Credential { masters, ..credential })
        };
        // A master has the members in its log.
        let is_master = self.identity().is_some_and(|own| own.role == PrincipalRole::Master);
        let Some(store) = self.store().filter(|_| !is_master && self.credential().and_then(update).is_some())
        else {
            return;
        };
        let save = || -> io::Result<()> {
            let _lock = store.lock()?;
            // Another process may have renewed the key.
            store.load()?.and_then(update).map_or(Ok(()), |credential| store.save(&credential))
        };
        if let Err(error) = save() {
            log::debug!("cannot save the masters' addresses in {store}: {error}");
        }
        self.reload();
    }
}

fn endpoints(addresses: &[String]) -> Vec<Endpoint> {
    addresses.iter().filter_map(|address| endpoint_of(address)).collect()
}

fn leads_elsewhere(endpoint: &Endpoint) -> bool {
    match endpoint {
        Endpoint::Literal(PeerAddr::Tcp(addr)) => !addr.ip().is_loopback(),
        Endpoint::Literal(PeerAddr::Unix(_)) => false,
        Endpoint::Name(host, _) => host != "localhost",
    }
}

/// Returns the new list, or `None` if the stored one stays.
fn merged(
    stored: &[String],
    members: &[String],
    configured: &MasterList,
    how: Configured,
) -> Option<Vec<String>> {
    let (old, mut all) = (endpoints(stored), endpoints(members));
    let is_related = old.is_empty() || all.iter().chain(configured.endpoints()).any(|it| old.contains(it));
    if all.len() < 2 || !(is_related || how == Configured::Permanently) {
        return None;
    }
    let given = configured.endpoints().iter().filter(|it| leads_elsewhere(it) || old.contains(it));
    for endpoint in given.chain(old.iter().filter(|_| is_related)) {
        if !all.contains(endpoint) {
            all.push(endpoint.clone());
        }
    }
    all.truncate(ADDRESSES_MAX);
    // The order of the former addresses alone is not worth a write.
    let is_current = old.starts_with(&endpoints(members)) && all.iter().all(|it| old.contains(it));
    (!is_current).then(|| all.iter().map(Endpoint::to_string).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_come_first_and_only_a_daemon_adopts_another_group() {
        let list =
            |text: &str| text.split_terminator(',').map(|host| format!("{host}:9400")).collect::<Vec<_>>();
        for (stored, members, configured, how, expected) in [
            ("a", "a,b,c", "a", Configured::Once, Some("a,b,c")),
            ("a,b,c", "a,b,c", "127.0.0.1", Configured::Once, None),
            ("a,b,c", "b,c,d", "a", Configured::Once, Some("b,c,d,a")),
            ("a,b,c", "a,b,c", "alias", Configured::Once, Some("a,b,c,alias")),
            ("b,c,d,a,alias", "b,c,d", "alias", Configured::Once, None),
            ("a,b,c", "x,y,z", "x", Configured::Once, None),
            ("a,b,c", "x,y,z", "x", Configured::Permanently, Some("x,y,z")),
            ("a,b,c", "x", "x", Configured::Permanently, None),
        ] {
            let found = merged(&list(stored), &list(members), &MasterList::parse(configured).unwrap(), how);
            assert_eq!(found, expected.map(list), "{stored} {members} {configured}");
        }
    }

    #[test]
    fn oldest_addresses_are_dropped_at_the_bound() {
        let stored: Vec<_> = (0..ADDRESSES_MAX).map(|number| format!("m{number}:9400")).collect();
        let members = ["new:9400".to_owned(), stored[0].clone()];
        let found = merged(&stored, &members, &MasterList::parse("m0").unwrap(), Configured::Once).unwrap();
        assert_eq!(found, [&members[..1], &stored[..ADDRESSES_MAX - 1]].concat());
    }
}
