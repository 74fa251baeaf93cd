//! Chooses servers for the fragments of a stripe.
//!
//! No two fragments share a host (E2). A rack gets more than m only if there is no other choice, because its loss would make
//! the chunk unavailable. The class comes after both.

use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::coding::Code;
use dfs_proto::ids::ServerNum;
use dfs_proto::planted;

use super::{Candidate, Rng, Site, better_of_two};

#[derive(Clone, Copy, Debug)]
pub struct FragmentRule<'a> {
    pub code: Code,
    pub class: Option<&'a str>,
}

impl FragmentRule<'_> {
    /// Returns whether one more fragment at `site` would make its rack hold more than m.
    #[must_use]
    pub fn crowds_rack(&self, site: Site<'_>, taken: &[Site<'_>]) -> bool {
        in_rack(site, taken) >= self.code.parity.into()
    }
}

/// Returns false if the cluster has several racks, and a stripe needs more than m fragments in one of them.
#[must_use]
pub fn survives_a_rack(cluster: &[Candidate], code: Code) -> bool {
    let mut hosts: BTreeMap<Option<&str>, BTreeSet<&str>> = BTreeMap::new();
    for site in cluster.iter().map(Candidate::site) {
        hosts.entry(site.rack).or_default().insert(site.host);
    }
    let most = |rack: &Option<&str>| if rack.is_some() { code.parity.into() } else { usize::MAX };
    hosts.len() < 2
        || hosts.iter().map(|(rack, hosts)| hosts.len().min(most(rack))).sum::<usize>() >= code.width().into()
}

fn in_rack(site: Site<'_>, taken: &[Site<'_>]) -> usize {
    taken.iter().filter(|other| site.rack.is_some() && other.rack == site.rack).count()
}

/// Chooses `want` servers that pass `is_fit`, for a stripe whose other fragments are at the sites `taken`.
#[must_use]
pub fn choose_fragments<'a>(
    cluster: impl IntoIterator<Item = &'a Candidate>,
    is_fit: impl Fn(&Candidate) -> bool,
    mut taken: Vec<Site<'a>>,
    rule: FragmentRule<'_>,
    want: usize,
    rng: &mut Rng,
) -> Option<Vec<ServerNum>> {
    let mut left: Vec<&Candidate> = cluster.into_iter().filter(|c| c.has_space() && is_fit(c)).collect();
    let mut chosen = Vec::with_capacity(want);
    while chosen.len() < want {
        left.retain(|c| taken.iter().all(|other| other.host != c.host) || planted!(FragmentsShareHost));
        let rank = |c: &Candidate| {
            let crowds_rack = rule.crowds_rack(c.site(), &taken);
            (c.stalled, crowds_rack, c.is_outside(rule.class), c.slow, in_rack(c.site(), &taken))
        };
        let best = left.iter().map(|candidate| rank(candidate)).min()?;
        let equals: Vec<usize> = (0..left.len()).filter(|at| rank(left[*at]) == best).collect();
        let pick = left.swap_remove(better_of_two(&equals, &left, rng));
        taken.push(pick.site());
        chosen.push(pick.server);
    }
    Some(chosen)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each server is given as its rack, host and class.
    fn cluster(servers: &[(&str, &str, &str)]) -> Vec<Candidate> {
        let candidate = |(num, (rack, host, class)): (u16, &(&str, &str, &str))| Candidate {
            server: ServerNum(num),
            rack: Some((*rack).to_owned()),
            host: (*host).to_owned(),
            class: Some((*class).to_owned()),
            total_bytes: 1000,
            free_bytes: 500,
            utilisation_permille: 0,
            stalled: false,
            slow: false,
            reflinks: false,
        };
        (0..).zip(servers).map(candidate).collect()
    }

    fn chosen(cluster: &[Candidate], code: &str, seed: u64) -> Option<Vec<u16>> {
        let rule = FragmentRule { code: code.parse().unwrap(), class: Some("hdd") };
        let servers =
            choose_fragments(cluster, |_| true, Vec::new(), rule, rule.code.width().into(), &mut Rng(seed))?;
        let mut numbers: Vec<u16> = servers.iter().map(|server| server.0).collect();
        numbers.sort_unstable();
        Some(numbers)
    }

    #[test]
    fn two_racks_cannot_hold_three_fragments_safely() {
        let servers = [("a", "h1", ""), ("a", "h2", ""), ("b", "h3", ""), ("b", "h4", "")];
        let survives = |servers, code: &str| survives_a_rack(&cluster(servers), code.parse().unwrap());
        assert_eq!(
            [survives(&servers[..], "2+2"), survives(&servers, "2+1"), survives(&servers[..2], "2+1")],
            [true, false, true]
        );
    }

    #[test]
    fn hosts_come_before_racks_and_racks_before_the_class() {
        let servers =
            [("a", "1", "hdd"), ("a", "1", "ssd"), ("a", "2", "hdd"), ("b", "3", "hdd"), ("c", "4", "ssd")];
        let cluster = cluster(&servers);
        for seed in 0..50 {
            let three = chosen(&cluster, "2+1", seed).unwrap();
            assert!(three == [0, 3, 4] || three == [2, 3, 4], "{three:?}");
            assert_eq!(chosen(&cluster, "3+1", seed).unwrap(), [0, 2, 3, 4]);
            assert_eq!(chosen(&cluster, "4+1", seed), None, "five servers, but four hosts");
        }
    }
}
