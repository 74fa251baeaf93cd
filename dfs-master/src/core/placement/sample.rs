//! Draws the servers among which placement chooses in a large cluster, so that its cost does not grow with the cluster.
//!
//! A sample is uniform, but is extended until it spans as many racks and hosts as the choice can use. Sampling therefore
//! costs a chunk no failure domain, even if a rack or a class has only a few of the servers.

use std::collections::BTreeMap;

use dfs_proto::ids::ServerNum;

use super::{Candidate, Rng, Site};

/// Uniform draws, in addition to two per replica.
const DRAWS: usize = 6;

/// The registered servers by class and failure domain, whether or not they accept replicas.
#[derive(Debug, Default)]
pub struct Topology {
    all: Pool,
    classes: BTreeMap<String, Pool>,
}

#[derive(Debug, Default)]
struct Pool {
    servers: Vec<ServerNum>,
    /// The servers of each failure domain, for each of [`LEVELS`].
    domains: [Vec<(String, Vec<ServerNum>)>; 2],
}

/// Names a server's failure domains. A host without a rack counts as a rack of its own.
const LEVELS: [fn(Site<'_>) -> &str; 2] = [|site| site.rack.unwrap_or(site.host), |site| site.host];

impl Topology {
    /// Indexes servers, each with its class.
    pub fn new<'a>(servers: impl Iterator<Item = (ServerNum, Site<'a>, Option<&'a str>)>) -> Topology {
        let (mut all, mut classes) = (Vec::new(), BTreeMap::<_, Vec<_>>::new());
        for (server, site, class) in servers {
            all.push((server, site));
            if let Some(class) = class {
                classes.entry(class).or_default().push((server, site));
            }
        }
        let classes = classes.into_iter().map(|(class, servers)| (class.to_owned(), Pool::new(&servers)));
        Topology { all: Pool::new(&all), classes: classes.collect() }
    }

    /// Returns a sample for a chunk that will have `replicas` in all. `fit` returns a server if it can take one.
    pub fn sample<'a>(
        &self,
        class: Option<&str>,
        replicas: usize,
        draws_max: usize,
        fit: impl Fn(ServerNum) -> Option<&'a Candidate>,
        rng: &mut Rng,
    ) -> Vec<&'a Candidate> {
        let (mut sample, draws) = (Vec::new(), draws_max.min(DRAWS + 2 * replicas));
        for pool in class.and_then(|class| self.classes.get(class)).into_iter().chain([&self.all]) {
            pool.extend(&mut sample, replicas, draws, &fit, rng);
        }
        sample.sort_unstable_by_key(|candidate| candidate.server);
        sample.dedup_by_key(|candidate| candidate.server);
        sample
    }
}

impl Pool {
    fn new(servers: &[(ServerNum, Site<'_>)]) -> Pool {
        let domains = LEVELS.map(|domain_of| {
            let mut domains: BTreeMap<&str, Vec<ServerNum>> = BTreeMap::new();
            for (server, site) in servers {
                domains.entry(domain_of(*site)).or_default().push(*server);
            }
            domains.into_iter().map(|(name, servers)| (name.to_owned(), servers)).collect()
        });
        Pool { servers: servers.iter().map(|(server, _)| *server).collect(), domains }
    }

    fn extend<'a>(
        &self,
        sample: &mut Vec<&'a Candidate>,
        replicas: usize,
        draws: usize,
        fit: &impl Fn(ServerNum) -> Option<&'a Candidate>,
        rng: &mut Rng,
    ) {
        let draws = (0..draws).filter_map(|_| self.servers.get(rng.below(self.servers.len())));
        sample.extend(draws.filter_map(|server| fit(*server)));
        for (domain_of, domains) in LEVELS.iter().zip(&self.domains) {
            let mut spanned: Vec<&str> = Vec::with_capacity(replicas);
            for candidate in sample.iter() {
                if spanned.len() < replicas && !spanned.contains(&domain_of(candidate.site())) {
                    spanned.push(domain_of(candidate.site()));
                }
            }
            let others = shuffled(domains, rng).filter(|(name, _)| !spanned.contains(&name.as_str()));
            let found =
                others.filter_map(|(_, servers)| shuffled(servers, rng).find_map(|server| fit(*server)));
            sample.extend(found.take(replicas - spanned.len()));
        }
    }
}

/// Visits all items from a random one on, in random strides. A stride of one would favour the first fit server after a
/// run of full ones.
fn shuffled<'a, T>(items: &'a [T], rng: &mut Rng) -> impl Iterator<Item = &'a T> + use<'a, T> {
    let size = items.len().next_power_of_two();
    let (first, stride) = (rng.below(size), rng.below(size) | 1);
    (0..size).filter_map(move |step| items.get((first + step * stride) % size))
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::super::choose_after;
    use super::*;

    fn cluster(describe: impl Fn(u16) -> (u16, Option<&'static str>)) -> (Vec<Candidate>, Topology) {
        let candidate = |num| Candidate {
            server: ServerNum(num),
            rack: Some(format!("r{}", describe(num).0)),
            host: format!("h{num}"),
            class: describe(num).1.map(str::to_owned),
            total_bytes: 1000,
            free_bytes: 500,
            utilisation_permille: 0,
            stalled: false,
            slow: false,
            reflinks: false,
        };
        let all: Vec<Candidate> = (0..3000).map(candidate).collect();
        let topology = Topology::new(all.iter().map(|it| (it.server, it.site(), it.class.as_deref())));
        (all, topology)
    }

    /// Places three replicas on the servers from `first` on. Also returns the number of servers that were visited.
    fn place(
        (all, topology): &(Vec<Candidate>, Topology),
        class: Option<&str>,
        first: u16,
        seed: u64,
    ) -> (Vec<u16>, usize) {
        let (mut rng, visits) = (Rng(seed), Cell::new(0));
        let fit = |server: ServerNum| {
            visits.set(visits.get() + 1);
            all.get(usize::from(server.0)).filter(|_| server.0 >= first)
        };
        let sample = topology.sample(class, 3, usize::MAX, fit, &mut rng);
        let chosen = choose_after(sample.iter().copied(), &[], &[], class, 3, 3, &mut rng).unwrap();
        (chosen.iter().map(|server| server.0).collect(), visits.get())
    }

    #[test]
    fn small_rack_and_small_class_are_found_with_few_visits() {
        let cluster = cluster(|num| (u16::from(num == 7), (5..8).contains(&num).then_some("ssd")));
        for seed in 0..200 {
            let (servers, visits) = place(&cluster, None, 0, seed);
            assert!(servers.contains(&7) && visits < 20, "{servers:?} after {visits} visits");
            let (mut servers, _) = place(&cluster, Some("ssd"), 0, seed);
            servers.sort_unstable();
            assert_eq!(servers, [5, 6, 7]);
        }
    }

    #[test]
    fn few_servers_with_space_are_used_evenly() {
        let (cluster, mut counts) = (cluster(|_| (0, None)), [0; 20]);
        for server in (0..1000).flat_map(|seed| place(&cluster, None, 2980, seed).0) {
            counts[usize::from(server - 2980)] += 1;
        }
        // The mean is 150. The ends of the run get a little more; with a stride of one, its start would get 1,000.
        assert!(counts.iter().all(|count| (100..225).contains(count)), "{counts:?}");
    }
}
