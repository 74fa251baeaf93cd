//! Chooses the replica for a read: the cheaper of two random ones.
//!
//! A server's cost is a decaying peak of its service time per unit of work, multiplied by this client's requests in
//! flight there, and corrected by its last reported load. A new or long idle server costs nothing, so it is tried at
//! once. With a request in flight it counts as the fastest of the others, so that it does not receive all reads before
//! its first reply.

use std::collections::BTreeMap;

use dfs_proto::chunk::Member;
use dfs_proto::header::Load;
use dfs_proto::ids::ServerNum;
use dfs_proto::units::Micros;

use crate::rng::Rng;

/// The half-life of the peak, unless a slower request raises it.
const HALF_LIFE_US: u64 = 5_000_000;
/// A request counts as one unit of work, plus one per this many bytes. The servers measure load the same way.
const UNIT_BYTES: u64 = 64 << 10;
/// A failure counts as this service time, so that the server is avoided for a while.
const FAILURE_US: u64 = 1_000_000;
/// A local server is preferred unless it costs more than this many quarters of the alternative.
const LOCAL_QUARTERS: u64 = 5;

/// A server that reports overload is avoided for this long.
const AVOID_MS: u64 = 1_000;
/// A read waits for the best server in preference to one that costs this many times as much.
const ACCEPTABLE_FACTOR: u64 = 4;
/// Utilisation at which a server has no capacity for hedged reads.
const SATURATED_PERMILLE: u16 = 950;
/// Streams are read in runs for this long after a member has reported a seek.
const SEEKS_MS: u64 = 10_000;

/// This client's observations of each server.
#[derive(Clone, Debug, Default)]
pub(crate) struct Routes {
    servers: BTreeMap<ServerNum, Seen>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Seen {
    /// Microseconds per unit of work, as of `at`.
    peak_us: u64,
    at: Micros,
    in_flight: u64,
    load: Load,
    /// The server refused a request as overloaded, and is avoided until this time.
    avoid_until: Micros,
    /// The last failure, unless a reply has followed it.
    failed: Option<Micros>,
    /// Until this time, its reads count as coming from rotating disks.
    seeks_until: Micros,
}

impl Seen {
    fn peak(&self, now: Micros) -> u64 {
        let halvings = now.0.saturating_sub(self.at.0) / HALF_LIFE_US;
        u32::try_from(halvings).ok().and_then(|by| self.peak_us.checked_shr(by)).unwrap_or(0)
    }

    /// Returns the server's cost. `guess` is the service time of a server without a measurement.
    fn cost(&self, guess: u64, now: Micros) -> u64 {
        if now < self.avoid_until {
            return FAILURE_US;
        }
        let busy = 1000 + u64::from(self.load.utilisation.min(4000));
        let us = match (self.peak(now), self.in_flight) {
            (0, 0) => return 0,
            (0, _) => guess,
            (peak, _) => peak,
        };
        us.saturating_mul(self.in_flight + 1).saturating_mul(busy) / 1000
    }

    fn add_sample(&mut self, us: u64, now: Micros) {
        let old = self.peak(now);
        // A slower sample counts at once. A faster one closes an eighth of the gap.
        self.peak_us = if us >= old { us } else { old - (old - us) / 8 };
        self.at = now;
    }
}

fn units(bytes: u64) -> u64 {
    1 + bytes / UNIT_BYTES
}

impl Routes {
    /// Records the start of a request.
    pub(crate) fn started(&mut self, server: ServerNum) {
        self.servers.entry(server).or_default().in_flight += 1;
    }

    /// Records a reply after `us` microseconds that transferred `bytes`.
    pub(crate) fn note_reply(&mut self, server: ServerNum, us: u64, bytes: u64, load: Load, now: Micros) {
        let seen = self.servers.entry(server).or_default();
        seen.in_flight = seen.in_flight.saturating_sub(1);
        (seen.load, seen.failed) = (load, None);
        if now.0.saturating_sub(us) >= seen.avoid_until.0.saturating_sub(AVOID_MS * 1000) {
            // Stop avoiding the server: it has served a request that was sent after it reported overload.
            seen.avoid_until = Micros(0);
        }
        seen.add_sample(us / units(bytes), now);
    }

    /// Records a request that failed or timed out.
    pub(crate) fn failed(&mut self, server: ServerNum, now: Micros) {
        self.dropped(server);
        self.unresponsive(server, now);
    }

    pub(crate) fn has_failed_lately(&self, server: ServerNum, now: Micros) -> bool {
        let failed = self.servers.get(&server).and_then(|seen| seen.failed);
        failed.is_some_and(|at| now.0.saturating_sub(at.0) < HALF_LIFE_US)
    }

    /// Records that the server is unresponsive. The request stays in flight.
    pub(crate) fn unresponsive(&mut self, server: ServerNum, now: Micros) {
        let seen = self.servers.entry(server).or_default();
        seen.add_sample(FAILURE_US, now);
        seen.failed = Some(now);
    }

    /// Records that a hedged read from another member won after `us`. This server is at least that slow, but has not
    /// failed.
    pub(crate) fn outrun(&mut self, server: ServerNum, us: u64, bytes: u64, now: Micros) {
        let seen = self.servers.entry(server).or_default();
        let us = us / units(bytes);
        if us > seen.peak(now) {
            seen.add_sample(us, now);
        }
    }

    /// Ends a request without taking a sample.
    pub(crate) fn dropped(&mut self, server: ServerNum) {
        let seen = self.servers.entry(server).or_default();
        seen.in_flight = seen.in_flight.saturating_sub(1);
    }

    /// Ends a request that the server refused as overloaded.
    pub(crate) fn overloaded(&mut self, server: ServerNum, now: Micros) {
        self.dropped(server);
        self.servers.entry(server).or_default().avoid_until = now.plus_ms(AVOID_MS);
    }

    pub(crate) fn is_saturated(&self, server: ServerNum, now: Micros) -> bool {
        let recent = self.servers.get(&server).filter(|seen| now.0.saturating_sub(seen.at.0) < HALF_LIFE_US);
        recent.is_some_and(|seen| seen.load.utilisation >= SATURATED_PERMILLE)
    }

    pub(crate) fn note_seek(&mut self, server: ServerNum, now: Micros) {
        self.servers.entry(server).or_default().seeks_until = now.plus_ms(SEEKS_MS);
    }

    /// Returns the member that serves all reads of the run with this key, if the members' disks rotate. The requests in flight
    /// do not count, because they are what the run consists of.
    pub(crate) fn for_run(&self, members: &[Member], run: u64, now: Micros) -> Option<Member> {
        let seen = |member: &Member| self.servers.get(&member.server).copied().unwrap_or_default();
        if members.iter().all(|member| now >= seen(member).seeks_until) {
            return None;
        }
        let best = members.iter().map(|member| seen(member).peak(now)).filter(|peak| *peak > 0).min()?;
        let is_fit =
            |seen: Seen| now >= seen.avoid_until && seen.peak(now) <= best.saturating_mul(ACCEPTABLE_FACTOR);
        let fit = members.iter().copied().filter(|member| is_fit(seen(member)));
        let mix = |value: u64| Rng::new(value).next();
        fit.max_by_key(|member| mix(mix(run) ^ mix(member.server.0.into())))
    }

    /// Returns the members outside `tried` that are not much worse than the best measured one.
    pub(crate) fn acceptable(&self, members: &[Member], tried: &[ServerNum], now: Micros) -> Vec<Member> {
        let cost = |member: &Member| self.servers.get(&member.server).map_or(0, |seen| seen.cost(0, now));
        let open = members.iter().copied().filter(|member| !tried.contains(&member.server));
        let best = open.clone().map(|member| cost(&member)).filter(|cost| *cost > 0).min().unwrap_or(0);
        open.filter(|member| cost(member) <= best.saturating_mul(ACCEPTABLE_FACTOR)).collect()
    }

    /// Chooses a member outside `tried`. `local` says whether a server is on this host.
    pub(crate) fn choose(
        &self,
        members: &[Member],
        tried: &[ServerNum],
        local: impl Fn(ServerNum) -> bool,
        now: Micros,
        rng: &mut Rng,
    ) -> Option<Member> {
        let open: Vec<Member> = members.iter().filter(|m| !tried.contains(&m.server)).copied().collect();
        let seen = |member: &Member| self.servers.get(&member.server);
        let peaks = open.iter().filter_map(seen).map(|seen| seen.peak(now)).filter(|peak| *peak > 0);
        let guess = peaks.min().unwrap_or(1);
        let cost = |member: Member| seen(&member).map_or(0, |seen| seen.cost(guess, now));
        let best = match open.as_slice() {
            [] => return None,
            [only] => return Some(*only),
            several => {
                let first = rng.below(several.len());
                let second = (first + 1 + rng.below(several.len() - 1)) % several.len();
                let (a, b) = (several[first], several[second]);
                if cost(b) < cost(a) { b } else { a }
            }
        };
        let here = open.iter().copied().find(|member| local(member.server));
        match here {
            Some(here) if cost(here) <= cost(best).saturating_mul(LOCAL_QUARTERS) / 4 => Some(here),
            Some(_) | None => Some(best),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dfs_proto::ids::BootId;

    fn members(n: u16) -> Vec<Member> {
        (0..n).map(|num| Member { server: ServerNum(num), boot: BootId(1) }).collect()
    }

    #[test]
    fn slow_and_busy_servers_are_avoided() {
        let mut routes = Routes::default();
        let now = Micros(1_000_000);
        for (num, us) in [(0, 10_000), (1, 100), (2, 10_000)] {
            routes.started(ServerNum(num));
            routes.note_reply(ServerNum(num), us, 0, Load::default(), now);
        }
        let mut rng = Rng::new(7);
        let mut hits = [0; 3];
        for _ in 0..300 {
            let chosen = routes.choose(&members(3), &[], |_| false, now, &mut rng).unwrap();
            hits[usize::from(chosen.server.0)] += 1;
        }
        assert!(hits[1] > 150, "{hits:?}");
        // Requests in flight there raise its cost until the others are better.
        for _ in 0..200 {
            routes.started(ServerNum(1));
        }
        let mut again = 0;
        for _ in 0..300 {
            let chosen = routes.choose(&members(3), &[], |_| false, now, &mut rng).unwrap();
            again += usize::from(chosen.server == ServerNum(1));
        }
        assert_eq!(again, 0);
    }

    #[test]
    fn runs_spread_over_rotating_members_except_a_slow_one() {
        let (mut routes, now) = (Routes::default(), Micros(1));
        for (num, us) in [(0, 10_000), (1, 20_000), (2, 300_000)] {
            routes.note_reply(ServerNum(num), us, 0, Load::default(), now);
        }
        assert_eq!(routes.for_run(&members(3), 1, now), None);
        routes.note_seek(ServerNum(0), now);
        let chosen = |routes: &Routes| {
            (0..100).map(|run| routes.for_run(&members(3), run, now).unwrap().server.0).collect()
        };
        let before: Vec<u16> = chosen(&routes);
        assert!((30..70).contains(&before.iter().filter(|num| **num == 0).count()) && !before.contains(&2));
        (0..8).for_each(|_| routes.started(ServerNum(0)));
        assert_eq!(chosen(&routes), before);
        assert_eq!(routes.for_run(&members(3), 1, now.plus_ms(SEEKS_MS)), None);
    }

    #[test]
    fn new_servers_and_long_idle_ones_are_tried() {
        let mut routes = Routes::default();
        routes.started(ServerNum(0));
        routes.note_reply(ServerNum(0), 500, 0, Load::default(), Micros(0));
        let mut rng = Rng::new(3);
        let chosen = routes.choose(&members(2), &[], |_| false, Micros(0), &mut rng).unwrap();
        assert_eq!(chosen.server, ServerNum(1));
        assert_eq!(routes.servers[&ServerNum(0)].cost(1, Micros(3_600_000_000)), 0);
    }

    #[test]
    fn new_server_gets_only_its_share_before_its_first_reply() {
        let mut routes = Routes::default();
        for num in [0, 1] {
            routes.started(ServerNum(num));
            routes.note_reply(ServerNum(num), 500, 0, Load::default(), Micros(0));
        }
        let mut rng = Rng::new(3);
        let mut hits = [0; 3];
        for _ in 0..30 {
            let chosen = routes.choose(&members(3), &[], |_| false, Micros(0), &mut rng).unwrap();
            routes.started(chosen.server);
            hits[usize::from(chosen.server.0)] += 1;
        }
        assert!(hits.iter().all(|hits| (7..=13).contains(hits)), "{hits:?}");
    }

    #[test]
    fn concurrent_reads_spread_over_unmeasured_servers() {
        let mut routes = Routes::default();
        let mut rng = Rng::new(3);
        let mut hits = [0; 4];
        for _ in 0..40 {
            let chosen = routes.choose(&members(4), &[], |_| false, Micros(0), &mut rng).unwrap();
            routes.started(chosen.server);
            hits[usize::from(chosen.server.0)] += 1;
        }
        assert!(hits.iter().all(|hits| (8..=12).contains(hits)), "{hits:?}");
    }

    #[test]
    fn hedge_loser_counts_as_slow_but_not_failed() {
        let mut routes = Routes::default();
        for num in [0, 1] {
            routes.started(ServerNum(num));
            routes.note_reply(ServerNum(num), 500, 0, Load::default(), Micros(0));
        }
        routes.started(ServerNum(1));
        routes.outrun(ServerNum(1), 9_000, 0, Micros(0));
        routes.dropped(ServerNum(1));
        assert_eq!(routes.servers[&ServerNum(1)].cost(1, Micros(0)), 9_000);
        let mut rng = Rng::new(3);
        for _ in 0..20 {
            let chosen = routes.choose(&members(2), &[], |_| false, Micros(0), &mut rng).unwrap();
            assert_eq!(chosen.server, ServerNum(0));
        }
        // The known peak is already higher.
        routes.outrun(ServerNum(1), 10, 0, Micros(0));
        assert_eq!(routes.servers[&ServerNum(1)].cost(1, Micros(0)), 9_000);
    }

    #[test]
    fn local_server_wins_ties_and_tried_servers_are_excluded() {
        let routes = Routes::default();
        let mut rng = Rng::new(3);
        for _ in 0..20 {
            let chosen = routes.choose(&members(5), &[], |s| s == ServerNum(3), Micros(0), &mut rng);
            assert_eq!(chosen.unwrap().server, ServerNum(3));
        }
        let tried = [ServerNum(0), ServerNum(1)];
        assert_eq!(routes.choose(&members(2), &tried, |_| false, Micros(0), &mut rng), None);
    }
}
