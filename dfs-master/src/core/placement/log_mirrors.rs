//! Chooses the servers that keep a log mirror.

use std::cmp::Reverse;

use dfs_proto::ids::ServerNum;

use super::Site;

/// A server that keeps a log mirror, or could.
#[derive(Clone, Copy, Debug)]
pub struct MirrorHost<'a> {
    pub server: ServerNum,
    pub site: Site<'a>,
    pub free_bytes: u64,
    pub is_chosen: bool,
    /// It has a complete, current mirror.
    pub is_complete: bool,
}

/// Returns up to `count` of the working `hosts`, in different failure domains as far as possible.
///
/// A new mirror costs a copy of all metadata, so chosen hosts stay. At most one gives way to a host in a better failure
/// domain, and only while all are complete.
#[must_use]
pub fn choose_log_mirrors(hosts: &[MirrorHost<'_>], count: usize) -> Vec<ServerNum> {
    let mut taken = Vec::new();
    extend(&mut taken, hosts, count, |host| host.is_chosen);
    if taken.len() == count && taken.iter().all(|host| host.is_complete) {
        // The last one shares the most. It is taken again unless another host shares less.
        taken.pop();
    }
    extend(&mut taken, hosts, count, |_| true);
    taken.iter().map(|host| host.server).collect()
}

fn extend<'a>(
    taken: &mut Vec<MirrorHost<'a>>,
    hosts: &[MirrorHost<'a>],
    count: usize,
    is_eligible: impl Fn(&MirrorHost<'_>) -> bool,
) {
    while taken.len() < count {
        let left =
            hosts.iter().filter(|host| is_eligible(host) && taken.iter().all(|it| it.server != host.server));
        let best = left.min_by_key(|host| {
            let shared = host.site.shares(taken.iter().map(|it| it.site));
            (shared, !host.is_chosen, !host.is_complete, Reverse(host.free_bytes))
        });
        let Some(best) = best else { return };
        taken.push(*best);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Chooses three among servers 0 to 5, two per rack.
    fn choose(chosen: &[u16], complete: &[u16]) -> Vec<u16> {
        let names = ["a1", "a2", "b1", "b2", "c1", "c2"];
        let host = |(num, host): (u16, &'static str)| MirrorHost {
            server: ServerNum(num),
            site: Site { rack: Some(&host[..1]), host },
            free_bytes: num.into(),
            is_chosen: chosen.contains(&num),
            is_complete: complete.contains(&num),
        };
        let hosts: Vec<_> = (0..).zip(names).map(host).collect();
        let mut servers: Vec<u16> = choose_log_mirrors(&hosts, 3).iter().map(|server| server.0).collect();
        servers.sort_unstable();
        servers
    }

    #[test]
    fn racks_come_before_existing_mirrors_and_those_before_space() {
        assert_eq!(choose(&[], &[]), [1, 3, 5]);
        assert_eq!(choose(&[], &[0, 1, 2]), [1, 2, 5]);
    }

    #[test]
    fn chosen_hosts_move_only_to_a_better_rack_and_while_all_are_complete() {
        assert_eq!(choose(&[0, 2, 4], &[0, 1, 2, 3, 4, 5]), [0, 2, 4]);
        assert_eq!(choose(&[0, 1, 2], &[0, 1]), [0, 1, 2]);
        assert_eq!(choose(&[0, 1, 2], &[0, 1, 2]), [1, 2, 5]);
    }
}
