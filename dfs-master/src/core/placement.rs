//! Replica placement: a pure function that chooses servers from the latest view of the cluster.
//!
//! Replicas always go to distinct servers: in distinct racks if there are enough, otherwise on distinct hosts. Among
//! equivalent candidates, two are drawn at random and the one with more free space and less load wins. This spreads
//! replicas well without herding.

mod fragments;
mod log_mirrors;
mod sample;

use std::cmp::Reverse;
use std::collections::BTreeSet;

use dfs_proto::ids::ServerNum;

pub use self::fragments::{FragmentRule, choose_fragments, survives_a_rack};
pub use self::log_mirrors::{MirrorHost, choose_log_mirrors};
pub use self::sample::Topology;

/// A server that can take replicas.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Candidate {
    pub server: ServerNum,
    /// The label `rack`, if it has one.
    pub rack: Option<String>,
    pub host: String,
    /// The label `class`, if it has one.
    pub class: Option<String>,
    pub total_bytes: u64,
    /// Excludes the server's reserve.
    pub free_bytes: u64,
    pub utilisation_permille: u16,
    /// All of its disks are stalled, so writes to it would wait.
    pub stalled: bool,
    /// All of its disks with space are far slower than their peers.
    pub slow: bool,
    /// One of its disks with space has reflinks.
    pub reflinks: bool,
}

/// The servers that a chunk prefers, where failure domains leave a choice.
#[derive(Clone, Copy, Debug)]
pub struct Wish<'a> {
    pub class: Option<&'a str>,
    /// Snapshots will keep versions of the chunk, which reflinks make small.
    pub reflinks: bool,
}

impl<'a> From<Option<&'a str>> for Wish<'a> {
    fn from(class: Option<&'a str>) -> Wish<'a> {
        Wish { class, reflinks: false }
    }
}

/// A server gets no new replicas when less than 1/`FULL_PARTS` of it is free. It also refuses writes from that point.
/// Its reported free space already excludes its reserve of 5 %.
pub(super) const FULL_PARTS: u64 = 100;

/// A server takes over from a full one only if more than 1/`SPARE_PARTS` of it is left. Otherwise servers that fill
/// evenly would take over in turn, and each takeover would copy a chunk or cost it a replica.
pub(super) const SPARE_PARTS: u64 = 20;

/// Scores that differ by at most this are equal. Otherwise one second's load would send all new chunks to one server
/// until it becomes the busy one.
const NOISE: u64 = 20;

/// How much fuller, and how much busier, than the median a server can be and keep its turn among a file's chunks.
const FULLER_PERMILLE: u64 = 50;
const BUSIER_PERMILLE: u64 = 600;
/// Most members of a configuration. This bounds both the goal and the surplus replicas.
pub const MEMBERS_MAX: usize = dfs_proto::admin::GOAL_MAX as usize;

/// Why no server can be chosen.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum NoTarget {
    /// Too few servers are up.
    Servers,
    /// Enough are up, but too few have free space.
    Space,
    /// Enough are up, but none has a writable disk.
    Disks,
}

impl Candidate {
    pub(crate) fn has_space(&self) -> bool {
        self.free_bytes > self.total_bytes / FULL_PARTS
    }

    /// Returns the bytes that the server can still accept.
    #[must_use]
    pub fn usable_bytes(&self) -> u64 {
        self.free_bytes.saturating_sub(self.total_bytes / FULL_PARTS)
    }

    /// Returns the free share plus the idle share, in permille.
    fn score(&self) -> u64 {
        self.free_permille() + 1000_u64.saturating_sub(u64::from(self.utilisation_permille))
    }

    fn free_permille(&self) -> u64 {
        dfs_proto::units::permille(self.free_bytes, self.total_bytes)
    }

    #[must_use]
    pub fn site(&self) -> Site<'_> {
        Site { rack: self.rack.as_deref(), host: &self.host }
    }

    fn shares(&self, taken: &[&Candidate]) -> u8 {
        self.site().shares(taken.iter().map(|other| other.site()))
    }

    /// Returns whether a class is wanted, and the server is not in it.
    fn is_outside(&self, class: Option<&str>) -> bool {
        class.is_some() && self.class.as_deref() != class
    }

    /// Ranks the server for another replica, lowest first. Failure domains come before the class, then speed and reflinks.
    fn rank(&self, taken: &[&Candidate], wish: Wish<'_>) -> (u8, bool, bool, bool) {
        let lacks_reflinks = wish.reflinks && !(self.reflinks && self.has_spare_space());
        (self.shares(taken), self.is_outside(wish.class), self.slow, lacks_reflinks)
    }

    /// Returns whether it has the space for work that can wait, and for taking over from a full server.
    #[must_use]
    pub fn has_spare_space(&self) -> bool {
        self.usable_bytes() > self.total_bytes / SPARE_PARTS
    }
}

/// A server's failure domains.
#[derive(Clone, Copy, Debug)]
pub struct Site<'a> {
    pub rack: Option<&'a str>,
    pub host: &'a str,
}

impl<'a> Site<'a> {
    /// Scores the failure domains shared with existing replicas: 1 for the rack, plus 2 for the host. Servers on one
    /// host can be in different racks if one machine simulates a cluster.
    pub fn shares(self, taken: impl Iterator<Item = Site<'a>> + Clone) -> u8 {
        let host = taken.clone().any(|other| other.host == self.host);
        let rack = self.rack.is_some() && taken.clone().any(|other| other.rack == self.rack);
        2 * u8::from(host) + u8::from(rack)
    }
}

/// Looks a server up. Here and below, `cluster` is ordered by server.
#[must_use]
pub fn find(cluster: &[Candidate], server: ServerNum) -> Option<&Candidate> {
    cluster.binary_search_by_key(&server, |candidate| candidate.server).ok().map(|at| &cluster[at])
}

/// Returns the number of servers with space for replicas, and the number of their hosts.
#[must_use]
pub fn takers(cluster: &[Candidate]) -> (usize, usize) {
    let with_space = || cluster.iter().filter(|candidate| candidate.has_space());
    let hosts: BTreeSet<&str> = with_space().map(|candidate| candidate.host.as_str()).collect();
    (with_space().count(), hosts.len())
}

/// Returns the servers with enough space to take over from a full one.
#[must_use]
pub fn with_spare_space(cluster: &[Candidate]) -> Vec<ServerNum> {
    cluster.iter().filter(|candidate| candidate.has_spare_space()).map(|candidate| candidate.server).collect()
}

/// The splitmix64 generator, whose period covers every seed.
#[derive(Clone, Copy, Debug, Default)]
pub struct Rng(pub u64);

impl Rng {
    pub fn draw(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mut z = self.0;
        z = (z ^ z >> 30).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        z = (z ^ z >> 27).wrapping_mul(0x94D0_49BB_1331_11EB);
        z ^ z >> 31
    }

    /// Returns a number below `end`, which must not be 0.
    pub fn below(&mut self, end: usize) -> usize {
        let end = u64::try_from(end).unwrap_or(u64::MAX).max(1);
        usize::try_from(self.draw() % end).unwrap_or(0)
    }
}

/// Chooses between `least` and `want` servers other than `holders`. Keeps them in different failure domains from each
/// other and from `holders`, as far as possible. The first is the primary. Uses stalled servers only if there are too
/// few others.
///
/// The chunk's predecessors in the file are on the servers `before`, nearest first. It prefers the least recently used
/// servers, so that readers of a large file can use all servers at once. Among servers in equally good failure domains, it
/// prefers those of the `wish`.
///
/// # Errors
/// If fewer than `least` servers are available.
pub fn choose_after<'a>(
    cluster: impl Iterator<Item = &'a Candidate> + Clone,
    holders: &[ServerNum],
    before: &[ServerNum],
    wish: impl Into<Wish<'a>>,
    want: usize,
    least: usize,
    rng: &mut Rng,
) -> Result<Vec<ServerNum>, NoTarget> {
    let wish = wish.into();
    let up = cluster.clone().filter(|candidate| !holders.contains(&candidate.server));
    let mut taken: Vec<&Candidate> =
        cluster.clone().filter(|candidate| holders.contains(&candidate.server)).collect();
    let mut left: Vec<&Candidate> = up.clone().filter(|candidate| candidate.has_space()).collect();
    if left.iter().filter(|candidate| !candidate.stalled).count() >= least.max(1) {
        left.retain(|candidate| !candidate.stalled);
    }
    let mut chosen = Vec::with_capacity(want);
    while chosen.len() < want {
        let Some(best) = left.iter().map(|candidate| candidate.rank(&taken, wish)).min() else { break };
        let mut equals: Vec<usize> =
            (0..left.len()).filter(|at| left[*at].rank(&taken, wish) == best).collect();
        if !before.is_empty() {
            let avoided = chosen.first().map(|primary| recent_partners(*primary, before, want));
            keep_least_recent(&mut equals, &left, before, &avoided.unwrap_or_default());
        }
        let pick = left.swap_remove(better_of_two(&equals, &left, rng));
        taken.push(pick);
        chosen.push(pick.server);
    }
    if chosen.len() >= least && !chosen.is_empty() { Ok(chosen) } else { Err(why_none(up, least)) }
}

/// Draws two of `choices`, which index `servers` and must not be empty, and returns the better one.
fn better_of_two(choices: &[usize], servers: &[&Candidate], rng: &mut Rng) -> usize {
    let (a, b) = (choices[rng.below(choices.len())], choices[rng.below(choices.len())]);
    if servers[b].score() > servers[a].score() + NOISE { b } else { a }
}

/// Returns a server of `class` that can take over the replica on `from` without sharing more failure domains.
#[must_use]
pub fn into_class(
    cluster: &[&Candidate],
    holders: &[ServerNum],
    from: ServerNum,
    class: &str,
    rng: &mut Rng,
) -> Option<ServerNum> {
    let (old, others): (Vec<&Candidate>, Vec<&Candidate>) =
        cluster.iter().copied().filter(|c| holders.contains(&c.server)).partition(|c| c.server == from);
    // An unknown holder may share any failure domain with the target.
    let most = old.first().filter(|_| others.len() + 1 == holders.len())?.shares(&others);
    let fits = |c: &&Candidate| {
        !c.is_outside(Some(class)) && c.has_spare_space() && !c.stalled && !holders.contains(&c.server)
    };
    let fit: Vec<&Candidate> = cluster.iter().copied().filter(fits).collect();
    let best = fit.iter().map(|candidate| candidate.shares(&others)).min().filter(|best| *best <= most)?;
    let equals: Vec<usize> = (0..fit.len()).filter(|at| fit[*at].shares(&others) == best).collect();
    Some(fit[better_of_two(&equals, &fit, rng)].server)
}

/// Returns the servers of the previous chunk, and those of the last chunk that `primary` holds. `before` is taken to have
/// `goal` servers per chunk.
///
/// A strict rotation would repeat the same groups. After the loss of a server, its one partner would then serve all of
/// their chunks alone.
fn recent_partners(primary: ServerNum, before: &[ServerNum], goal: usize) -> Vec<ServerNum> {
    let mut chunks = before.chunks(goal);
    let previous = chunks.next().unwrap_or_default();
    [previous, chunks.find(|servers| servers.contains(&primary)).unwrap_or_default()].concat()
}

/// Narrows `choices`, which index `servers`, to the least recently used of those that are not `avoided`, if there are any.
/// A server that is much fuller or busier than the median loses its turn.
fn keep_least_recent(
    choices: &mut Vec<usize>,
    servers: &[&Candidate],
    before: &[ServerNum],
    avoided: &[ServerNum],
) {
    let free = median(choices.iter().map(|at| servers[*at].free_permille())).unwrap_or(0);
    let busy = median(choices.iter().map(|at| servers[*at].utilisation_permille.into())).unwrap_or(0);
    let rank = |at: &usize| {
        let server = servers[*at];
        let is_fit = server.free_permille() + FULLER_PERMILLE >= free
            && u64::from(server.utilisation_permille) <= busy + BUSIER_PERMILLE;
        let age = before.iter().position(|used| *used == server.server).unwrap_or(usize::MAX);
        (is_fit, !avoided.contains(&server.server), age)
    };
    let best = choices.iter().map(rank).max();
    choices.retain(|at| Some(rank(at)) == best);
}

fn why_none<'a>(up: impl Iterator<Item = &'a Candidate> + Clone, least: usize) -> NoTarget {
    if up.clone().nth(least.saturating_sub(1)).is_none() {
        NoTarget::Servers
    } else if up.clone().all(|candidate| candidate.total_bytes == 0) {
        NoTarget::Disks
    } else {
        NoTarget::Space
    }
}

/// Checks that a server which passes `is_fit` can take a replica.
///
/// # Errors
/// If none can.
pub fn check_target<'a>(
    cluster: impl Iterator<Item = &'a Candidate> + Clone,
    is_fit: impl Fn(ServerNum) -> bool,
) -> Result<(), NoTarget> {
    let up = cluster.filter(|candidate| is_fit(candidate.server));
    if up.clone().any(Candidate::has_space) { Ok(()) } else { Err(why_none(up, 1)) }
}

/// Returns a server of `preferred` whose failure domains and class are as good as those of the best candidate, if there
/// is one. This favours a server that already has most of the replica.
#[must_use]
pub fn prefer<'a>(
    cluster: impl Iterator<Item = &'a Candidate> + Clone,
    holders: &[ServerNum],
    preferred: &[ServerNum],
    wish: impl Into<Wish<'a>>,
) -> Option<ServerNum> {
    let wish = wish.into();
    let taken: Vec<&Candidate> = cluster.clone().filter(|c| holders.contains(&c.server)).collect();
    let left = || cluster.clone().filter(|c| c.has_space() && !holders.contains(&c.server));
    let best = left().map(|candidate| candidate.rank(&taken, wish)).min()?;
    let fit = left().filter(|c| c.rank(&taken, wish) == best && !c.stalled && preferred.contains(&c.server));
    fit.max_by_key(|candidate| candidate.score()).map(|candidate| candidate.server)
}

/// Returns the least useful member other than the primary: first one that shares a host or rack with another, then the
/// fullest and busiest.
#[must_use]
pub fn least_useful(cluster: &[Candidate], members: &[ServerNum]) -> Option<ServerNum> {
    let mut known: Vec<&Candidate> = members.iter().filter_map(|member| find(cluster, *member)).collect();
    known.sort_unstable_by_key(|candidate| candidate.server);
    let usefulness = |candidate: &&&Candidate| {
        let others: Vec<&Candidate> =
            known.iter().filter(|c| c.server != candidate.server).copied().collect();
        (Reverse(candidate.shares(&others)), candidate.score())
    };
    let removable = known.iter().filter(|candidate| members.first() != Some(&candidate.server));
    removable.min_by_key(usefulness).map(|candidate| candidate.server)
}

/// Returns the median; the lower one if the count is even.
pub(crate) fn median(of: impl Iterator<Item = u64>) -> Option<u64> {
    let mut sorted: Vec<u64> = of.collect();
    sorted.sort_unstable();
    sorted.get(sorted.len().saturating_sub(1) / 2).copied()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    fn choose(
        cluster: &[Candidate],
        holders: &[ServerNum],
        want: usize,
        least: usize,
        rng: &mut Rng,
    ) -> Result<Vec<ServerNum>, NoTarget> {
        choose_after(cluster.iter(), holders, &[], None, want, least, rng)
    }

    fn server(num: u16, rack: &str, host: &str) -> Candidate {
        Candidate {
            class: None,
            server: ServerNum(num),
            rack: (!rack.is_empty()).then(|| rack.to_owned()),
            host: host.to_owned(),
            total_bytes: 1000,
            free_bytes: 500,
            utilisation_permille: 100,
            stalled: false,
            slow: false,
            reflinks: false,
        }
    }

    fn chosen(cluster: &[Candidate], holders: &[u16], want: usize, seed: u64) -> Vec<u16> {
        let holders: Vec<ServerNum> = holders.iter().map(|n| ServerNum(*n)).collect();
        let mut picked: Vec<u16> =
            choose(cluster, &holders, want, 1, &mut Rng(seed)).unwrap().iter().map(|s| s.0).collect();
        picked.sort_unstable();
        picked
    }

    #[test]
    fn racks_are_separated_on_one_host() {
        let cluster = [server(1, "a", "h"), server(2, "a", "h"), server(3, "b", "h"), server(4, "b", "h")];
        for seed in 0..50 {
            let racks: Vec<bool> = chosen(&cluster, &[], 2, seed).iter().map(|num| *num <= 2).collect();
            assert_eq!(racks, [true, false], "seed {seed}");
        }
    }

    #[test]
    fn slow_server_is_used_only_where_the_goal_needs_it() {
        let mut cluster = [server(1, "", "h1"), server(2, "", "h2"), server(3, "", "h3")];
        cluster[0].slow = true;
        for seed in 0..50 {
            assert_eq!(
                (chosen(&cluster, &[], 2, seed), chosen(&cluster, &[], 3, seed)),
                (vec![2, 3], vec![1, 2, 3])
            );
        }
    }

    #[test]
    fn racks_first_then_hosts() {
        let cluster = [
            server(1, "a", "h1"),
            server(2, "a", "h2"),
            server(3, "a", "h2"),
            server(4, "b", "h3"),
            server(5, "b", "h4"),
        ];
        for seed in 0..200 {
            let two = chosen(&cluster, &[], 2, seed);
            assert!(two[0] <= 3 && two[1] >= 4, "{two:?}");
            let four = chosen(&cluster, &[], 4, seed);
            // Hosts stay distinct even when every rack is taken.
            assert!(!(four.contains(&2) && four.contains(&3)), "{four:?}");
            let added = chosen(&cluster, &[1, 4], 1, seed);
            assert_ne!(added, [1], "{added:?}");
            assert_eq!(chosen(&cluster, &[], 9, seed), [1, 2, 3, 4, 5]);
        }
    }

    #[test]
    fn hosts_are_separated_without_rack_labels() {
        let cluster = [server(1, "", "h1"), server(2, "", "h1"), server(3, "", "h2")];
        for seed in 0..100 {
            assert!(chosen(&cluster, &[], 2, seed).contains(&3));
            assert_eq!(chosen(&cluster, &[1], 1, seed), [3]);
        }
    }

    #[test]
    fn preference_never_reduces_failure_domain_spread() {
        let mut cluster =
            [server(1, "a", "h1"), server(2, "a", "h2"), server(3, "b", "h3"), server(4, "b", "h4")];
        let prefer = |cluster: &[Candidate], num: u16| {
            prefer(cluster.iter(), &[ServerNum(1)], &[ServerNum(num)], None)
        };
        assert_eq!(prefer(&cluster, 3), Some(ServerNum(3)));
        assert_eq!(prefer(&cluster, 4), Some(ServerNum(4)));
        assert_eq!(prefer(&cluster, 2), None, "same rack as a holder");
        assert_eq!(prefer(&cluster, 1), None, "already a holder");
        cluster[2].free_bytes = 0;
        assert_eq!(prefer(&cluster, 3), None, "full");
    }

    #[test]
    fn least_useful_member_shares_rack_or_is_fullest() {
        let mut cluster =
            [server(1, "a", "h1"), server(2, "b", "h2"), server(3, "b", "h3"), server(4, "c", "h4")];
        let goes = |cluster: &[Candidate], members: &[u16]| {
            let members: Vec<ServerNum> = members.iter().map(|n| ServerNum(*n)).collect();
            least_useful(cluster, &members).map(|server| server.0)
        };
        cluster[3].free_bytes = 1;
        assert!(
            matches!(goes(&cluster, &[1, 2, 3, 4]), Some(2 | 3)),
            "two in one rack, however full another is"
        );
        assert_eq!(goes(&cluster, &[1, 2, 4]), Some(4), "the fullest");
        assert_eq!(goes(&cluster, &[4, 1, 2]).map(|server| server != 4), Some(true), "never the primary");
        assert_eq!(goes(&cluster, &[9]), None);
    }

    #[test]
    fn free_space_and_load_break_ties() {
        let mut cluster: Vec<Candidate> = (1..=4).map(|n| server(n, "", &format!("h{n}"))).collect();
        cluster[0].free_bytes = 10;
        cluster[1].utilisation_permille = 1000;
        let mut count = BTreeMap::new();
        for seed in 0..3000 {
            *count.entry(chosen(&cluster, &[], 1, seed)[0]).or_insert(0) += 1;
        }
        assert_eq!(count.get(&1), None, "a full server gets nothing");
        assert!(count[&2] * 3 < count[&3], "{count:?}");
        // One second's load on a server must not send all chunks to the others.
        cluster.remove(0);
        cluster[0].utilisation_permille = cluster[1].utilisation_permille + 10;
        let first = (0..3000).filter(|seed| chosen(&cluster, &[], 1, *seed)[0] == 2).count();
        assert!((900..1100).contains(&first), "{first}");
    }

    #[test]
    fn consecutive_chunks_rotate_over_all_servers_but_a_fuller_one() {
        let mut cluster: Vec<Candidate> = (1..=9).map(|n| server(n, "", &format!("h{n}"))).collect();
        cluster[8].free_bytes = 300;
        for seed in 0..50 {
            let mut before = vec![ServerNum(1), ServerNum(2)];
            for _ in 0..12 {
                before =
                    [choose_after(cluster.iter(), &[], &before, None, 2, 2, &mut Rng(seed)).unwrap(), before]
                        .concat();
            }
            let used =
                |servers: &[ServerNum]| servers.iter().map(|server| server.0).collect::<BTreeSet<u16>>();
            assert_eq!(used(&before[before.len() - 8..]), (1..=8).collect(), "seed {seed}: the first round");
            for five_chunks in before.windows(10).step_by(2) {
                assert_eq!(used(five_chunks), (1..=8).collect(), "seed {seed}");
                assert_eq!(used(&five_chunks[..6]).len(), 6, "seed {seed}");
                let pairs: BTreeSet<_> = five_chunks.chunks(2).map(used).collect();
                assert_eq!(pairs.len(), 5, "seed {seed}: a pair repeats in {five_chunks:?}");
            }
        }
    }

    #[test]
    fn too_few_candidates_report_the_cause() {
        let mut cluster = vec![server(1, "", "h1"), server(2, "", "h2")];
        let choose =
            |cluster: &[Candidate], least| choose(cluster, &[], 3, least, &mut Rng(7)).map(|c| c.len());
        assert_eq!(choose(&cluster, 2), Ok(2));
        assert_eq!(choose(&cluster, 3), Err(NoTarget::Servers));
        cluster[1].free_bytes = 0;
        assert_eq!(choose(&cluster, 2), Err(NoTarget::Space));
        assert_eq!(choose(&cluster, 1), Ok(1));
        cluster.iter_mut().for_each(|server| (server.total_bytes, server.free_bytes) = (0, 0));
        assert_eq!(choose(&cluster, 2), Err(NoTarget::Disks));
        assert_eq!(choose(&[], 1), Err(NoTarget::Servers));
    }

    #[test]
    fn choice_is_deterministic_per_seed() {
        let cluster: Vec<Candidate> = (1..=9).map(|n| server(n, "", &format!("h{n}"))).collect();
        let run = |seed| choose(&cluster, &[], 3, 1, &mut Rng(seed));
        assert_eq!(run(5), run(5));
        assert!((0..20).any(|seed| run(seed) != run(seed + 1)));
    }
}
